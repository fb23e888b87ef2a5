from contextlib import closing

import pytest
from broker_harness.secured import KINDS, Site, secured_brokers


@pytest.fixture(scope="module", params=KINDS)
def strict_brokers(request, tmp_path_factory):
    """They deny whatever no ACL allows."""
    with secured_brokers(request.param, tmp_path_factory.mktemp("strict")) as brokers:
        yield brokers


@pytest.fixture
def site(strict_brokers, tmp_path):
    with closing(Site(strict_brokers, tmp_path)) as site:
        yield site
