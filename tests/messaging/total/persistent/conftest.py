import pytest
from view_cluster import QUICK

from orderwire.net.zookeeper.server import managed_zookeeper


@pytest.fixture(scope="session")
def zookeeper():
    with managed_zookeeper(settings=QUICK) as server:
        yield server.address
