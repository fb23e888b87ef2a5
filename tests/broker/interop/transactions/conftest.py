"""The servers that every client's transactions run against, with Apache Kafka as the reference."""

import pytest
from apache_kafka import running_kafka

from orderwire.server.broker import BrokerProcess
from orderwire_lab.chaos.cluster_process import ClusterProcess


@pytest.fixture(scope="session")
def standalone(tmp_path_factory):
    with BrokerProcess.start(tmp_path_factory.mktemp("broker") / "data") as process:
        yield process.address
    assert "Traceback" not in process.log.read_text()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with ClusterProcess.start(tmp_path_factory.mktemp("cluster")) as processes:
        yield processes
    assert not any("Traceback" in one.log.read_text() for one in processes.brokers)


@pytest.fixture(scope="module")
def kafka(tmp_path_factory):
    timeouts = "transaction.abort.timed.out.transaction.cleanup.interval.ms=200"
    with running_kafka(tmp_path_factory.mktemp("kafka"), timeouts) as address:
        yield address


@pytest.fixture(
    scope="module",
    params=[
        "standalone",
        "cluster",
        pytest.param("kafka", marks=pytest.mark.needs("maven")),
    ],
)
def address(request):
    server = request.getfixturevalue(request.param)
    return server if isinstance(server, str) else server.address
