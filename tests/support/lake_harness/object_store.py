"""SeaweedFS as an S3 server on loopback."""

import json
import os
import time
from contextlib import contextmanager
from unittest.mock import patch

from loopback import free_members
from polling import DEADLINE_S
from pyarrow.fs import S3FileSystem

from orderwire.base.tabular.locations import locate, put
from orderwire.net.child_process import reap, spawn

KEY, SECRET = "test-key", "test-secret"
BUCKET = "tests"


@contextmanager
def running_store(folder):
    """Yield the endpoint of a server, which may still be starting."""
    user = {"name": "test", "credentials": [{"accessKey": KEY, "secretKey": SECRET}]}
    (folder / "s3.json").write_text(json.dumps({"identities": [user | {"actions": ["Admin"]}]}))
    parts = ("master", "volume", "filer", "s3")
    addresses = free_members(*(f"{part}.port{grpc}" for part in parts for grpc in ("", ".grpc")))
    ports = {name: address.partition(":")[2] for name, address in addresses.items()}
    options = {
        "ip": "127.0.0.1",
        "ip.bind": "127.0.0.1",
        "dir": ".",
        "master.telemetry": "false",
        "master.peers": "none",
        "master.volumeSizeLimitMB": 256,
        "volume.max": 64,
        "volume.minFreeSpace": "50MiB",
        "filer.localSocket": "filer.sock",
        "s3.localSocket": "s3.sock",
        "s3.port.iceberg": 0,
        "s3.config": "s3.json",
    }
    flags = [f"-{name}={value}" for name, value in (options | ports).items()]
    environment = {"PATH": os.environ["PATH"], "AWS_EC2_METADATA_DISABLED": "true"}
    server = spawn(["weed", "server", "-s3", *flags], folder / "log", cwd=folder, env=environment)
    try:
        yield f"http://127.0.0.1:{ports['s3.port']}"
    finally:
        reap(server)


@contextmanager
def using_bucket(endpoint):
    """Yield a bucket, with an environment that keeps every client away from any other endpoint."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("AWS_")}
    environment |= {
        "AWS_ENDPOINT_URL": endpoint,
        "AWS_REGION": "us-east-1",
        "AWS_ACCESS_KEY_ID": KEY,
        "AWS_SECRET_ACCESS_KEY": SECRET,
        "AWS_EC2_METADATA_DISABLED": "true",
    }
    with patch.dict(os.environ, environment, clear=True):
        _create_bucket(endpoint)
        yield locate(f"s3://{BUCKET}")


def _create_bucket(endpoint):
    store = S3FileSystem(
        endpoint_override=endpoint,
        region="us-east-1",
        access_key=KEY,
        secret_key=SECRET,
        allow_bucket_creation=True,
    )
    deadline = time.monotonic() + DEADLINE_S
    while True:
        try:
            store.create_dir(BUCKET)
            put(locate(f"s3://{BUCKET}/ready"), b"yes", sync=False)
            return
        except OSError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.2)
