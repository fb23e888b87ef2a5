"""The logs that persistent topics are tested on: Orderwire's broker and Apache Kafka."""

import uuid
from contextlib import ExitStack, closing

import pytest
from apache_kafka import running_kafka
from broker_harness.voters_log import VotersLog

from orderwire.server.broker import BrokerProcess


@pytest.fixture(scope="module")
def orderwire_broker(tmp_path_factory):
    with BrokerProcess.start(tmp_path_factory.mktemp("log") / "data", tied=True) as broker:
        yield broker.address


@pytest.fixture(scope="session")
def apache_kafka(tmp_path_factory):
    with running_kafka(tmp_path_factory.mktemp("kafka")) as address:
        yield address


@pytest.fixture(
    params=["orderwire_broker", pytest.param("apache_kafka", marks=pytest.mark.needs("maven"))]
)
def brokers(request):
    return request.getfixturevalue(request.param)


@pytest.fixture
def name():
    """A topic name of this test's own, which is also its Kafka name."""
    return uuid.uuid4().hex


@pytest.fixture
def new_log():
    """Creates a `VotersLog`, which is closed after the test."""
    with ExitStack() as stack:
        yield lambda *given, **named: stack.enter_context(closing(VotersLog(*given, **named)))
