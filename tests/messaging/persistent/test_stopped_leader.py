"""An offset that a stopped leader has not reported is an error, and not a number."""

import asyncio
import os
import signal

import click
import pytest
from confluent_kafka import KafkaException, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic, OffsetSpec
from polling import DEADLINE_S

from orderwire.cli import topic as commands
from orderwire.server.broker import BrokerProcess
from orderwire.server.console.admin import AdminRequests
from orderwire.server.console.client import ConsoleClient
from orderwire.spool.upload.brokers import Brokers
from orderwire.spool.upload.kafka_topics import request


@pytest.fixture
def stopped(tmp_path):
    """An admin client that still knows a leader which has frozen, and its metadata."""
    with BrokerProcess.start(tmp_path / "data") as broker:
        client = ConsoleClient(AdminClient, {"bootstrap.servers": broker.address, "log_level": 0})
        client.api.create_topics([NewTopic("t", 1)])["t"].result(DEADLINE_S)
        assert commands._offsets(client.api, "t", [0], OffsetSpec.latest()) == {0: 0}
        metadata = client.metadata()
        os.kill(broker.pid, signal.SIGSTOP)
        yield client, metadata
        os.kill(broker.pid, signal.SIGCONT)


def test_a_command_takes_no_timeout_for_the_end_of_the_log(stopped, monkeypatch):
    """`delete-records --before` would otherwise delete all records."""
    monkeypatch.setattr(commands, "_ATTEMPT_SECONDS", 0.2)
    monkeypatch.setattr(commands, "REQUEST_SECONDS", 1)
    with pytest.raises(click.ClickException, match="the leader has not responded"):
        commands._offsets(stopped[0].api, "t", [0], OffsetSpec.for_timestamp(0))


def test_the_console_computes_no_lag_from_a_timeout(stopped, monkeypatch):
    monkeypatch.setattr("orderwire.server.console.admin.REQUEST_S", 0.3)
    client, metadata = stopped
    requests = AdminRequests(client)
    assert requests.offsets(metadata, ["t"], OffsetSpec.latest()) == [{}]
    assert list(requests.warnings) == ["Cannot read some offsets: the leader has not responded"]


def test_a_spool_does_not_search_from_a_timeout(stopped):
    def latest(wanted, **_):
        return admin.list_offsets(dict.fromkeys(wanted, OffsetSpec.latest()), request_timeout=0.2)

    admin = stopped[0].api
    with pytest.raises(KafkaException, match="the leader has not responded"):
        asyncio.run(request(Brokers(None, None), admin, latest, TopicPartition("t", 0)))
