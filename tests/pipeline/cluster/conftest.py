"""An S3 server and a standalone Spark cluster, both on loopback."""

import os
import shutil
import subprocess
from contextlib import ExitStack

import pytest
from lake_harness.object_store import running_store, using_bucket
from lake_harness.spark_cluster import Cluster


def require(available, reason):
    if not available:
        (pytest.fail if os.environ.get("CI") else pytest.skip)(reason)


@pytest.fixture(scope="session")
def seaweedfs(tmp_path_factory):
    """The endpoint of a SeaweedFS server, which may still be starting."""
    require(shutil.which("weed"), "needs SeaweedFS (conda-forge: seaweedfs)")
    with running_store(tmp_path_factory.mktemp("s3")) as endpoint:
        yield endpoint


@pytest.fixture(scope="module")
def bucket(seaweedfs):
    with using_bucket(seaweedfs) as bucket:
        yield bucket


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    isolates = shutil.which("unshare") and not subprocess.call(["unshare", "-Urm", "true"])
    require(isolates, "needs user and mount namespaces")
    with ExitStack() as held:
        yield Cluster(tmp_path_factory.mktemp("cluster"), held)
