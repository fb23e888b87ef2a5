"""What the server knows about an ingest that runs elsewhere."""

import time
from contextlib import closing
from threading import Event

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import (
    AclBinding,
    AclOperation,
    AclPermissionType,
    AdminClient,
    ResourcePatternType,
    ResourceType,
)
from lake_harness.inline_spark import inline_spark
from lake_harness.plant import Plant, Polls
from polling import DEADLINE_S
from view_cluster import until

from orderwire.pipeline import DataLossError, Lake, TopicSource, ingest_table
from orderwire.pipeline.ingestion import lag
from orderwire.server.broker import BrokerProcess
from orderwire.server.console.admin import AdminRequests
from orderwire.server.console.client import ConsoleClient
from orderwire.server.console.fleet import ingests


@pytest.fixture
def plant(request, servers, tmp_path, monkeypatch):
    monkeypatch.setattr(lag, "HEARTBEAT_S", 0.05)
    with closing(Plant(servers, tmp_path / "lake", getattr(request, "param", "typed"))) as made:
        yield made


@pytest.fixture
def shown(plant):
    """Return the states and lags of the plant's ingests, as the console computes them."""
    client, watched = ConsoleClient(AdminClient, plant.settings), ingests.Ingests()

    def poll():
        rows = watched.rows(AdminRequests(client), client.metadata())
        return [(r["state"], r["lag"]) for r in rows if r["ingest"].startswith(str(plant.root))]

    yield poll
    del client.api


@pytest.mark.parametrize("plant", ["raw", "typed", "fleet"], indirect=True)
def test_the_lag_keeps_growing_after_an_ingest_has_ended(plant, shown):
    def polls():
        until(lambda: shown() == [("running", 0)])
        plant.write(where, 2)
        assert shown() == [("running", 2)]
        yield

    plant.write(where := plant.add_topic(), 3)
    plant.ingest(Polls(polls()))
    until(lambda: shown() == [("stopped", 0)])
    plant.write(where, 4)
    assert shown() == [("stopped", 4)]
    plant.ingest()
    until(lambda: shown() == [("finished", 0)])


def test_a_failed_ingest_is_shown_as_failed(plant, shown):
    def polls():
        plant.write(where, 5)
        plant.expire(where, 3)
        yield

    plant.write(where := plant.add_topic())
    with pytest.raises(DataLossError):
        plant.ingest(Polls(polls()))
    until(lambda: shown() == [("failed", 5)])


@pytest.mark.parametrize("ahead_ms", [10**9, -(10**9)])
def test_an_ingest_is_dead_without_heartbeats_whatever_its_clock(
    plant, shown, monkeypatch, ahead_ms
):
    def report(number):
        stored = f'[1,7,{number},{time.time_ns() // 10**6 + ahead_ms},0,"running"]'  # version 1
        consumer.commit(offsets=[TopicPartition(*where, 1, stored)], asynchronous=False)

    plant.write(where := plant.add_topic())
    with Consumer(plant.settings | {"group.id": f"orderwire-ingest:{plant.root}/t"}) as consumer:
        report(1)
        shown()
        report(2)
    assert shown() == [("running", 0)]
    monkeypatch.setattr(ingests, "DEAD_S", 0.05)
    plant.write(where, 6)
    until(lambda: shown() == [("dead", 6)])


def test_a_report_that_hangs_does_not_block_the_ingest(plant, monkeypatch):
    released = Event()
    monkeypatch.setattr(lag._Sender, "_send", lambda *_: released.wait())
    monkeypatch.setattr(lag, "LAST_REPORT_S", 0.01)
    plant.write(plant.add_topic(), 3)
    try:
        plant.ingest(rows_max=1)
    finally:
        released.set()
    assert plant.stored() == [0, 1, 2]


def test_an_ingest_without_permission_continues_with_one_warning(tmp_path, caplog):
    def login(user):
        sasl = {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "SCRAM-SHA-256"}
        return sasl | {"sasl.username": user, "sasl.password": "secret"}

    (users := tmp_path / "users").touch(0o600)
    users.write_text("root=secret\nlake=secret\n")
    options = "--sasl=SCRAM-SHA-256", f"--users={users}", "--authorize", "--super-user=User:root"
    with BrokerProcess.start(tmp_path / "log", *options) as broker:
        root = {"bootstrap.servers": broker.address, **login("root")}
        admin, producer = AdminClient(root), Producer(root)
        topic = ResourceType.TOPIC, "t", ResourcePatternType.LITERAL
        grant = AclBinding(*topic, "User:lake", "*", AclOperation.READ, AclPermissionType.ALLOW)
        admin.create_acls([grant])[grant].result(DEADLINE_S)
        producer.produce("t", '{"n": 1}')
        assert producer.flush(DEADLINE_S) == 0
        source, lake = (
            TopicSource(bootstrap=broker.address, client=login("lake")),
            Lake(tmp_path / "lake"),
        )
        ingest_table(inline_spark(), source, lake, topics=["t"], table="t")
        until(lambda: "cannot show its lag" in caplog.text)
    assert lake.rows("t") == 1
    assert caplog.text.count("Read on the groups with the prefix 'orderwire-ingest:'") == 1
