"""A stored lake with commit records of version 2 continues. Run this file to store one."""

import tarfile
import tempfile
from datetime import UTC, datetime
from pathlib import Path

from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic
from lake_harness.inline_spark import inline_spark
from polling import DEADLINE_S
from pyspark.sql.types import StructType

from orderwire.pipeline import Lake, TopicSource, ingest_fleet, ingest_table
from orderwire.pipeline.ingestion.builtin import ingest
from orderwire.server.broker import BrokerProcess

FIXTURE = Path(__file__).with_name("lake-2.tar.xz")


def publish_and_ingest(servers, folder, topic, number, **declarations):
    producer = Producer({"bootstrap.servers": servers, "log_level": 0})
    producer.produce(topic, f'{{"celsius": "{number},5", "at": "2026-07-01T12:00:00"}}')
    assert producer.flush(DEADLINE_S) == 0
    given = inline_spark(), TopicSource(bootstrap=servers), Lake(folder / "lake")
    ingest(*given, topics=["plant/#"])
    ingest_table(*given, topics="plant/#", table="typed", **declarations)
    ingest_fleet(*given, topics="plant/#")


def test_positions_and_declarations_continue(tmp_path):
    with tarfile.open(FIXTURE) as archive:
        archive.extractall(tmp_path, filter="data")
    with BrokerProcess.start(tmp_path / "broker") as broker:
        publish_and_ingest(broker.address, tmp_path, "plant.a", 2)
    lake = Lake(tmp_path / "lake")
    rows = lake.read_arrow("typed").sort_by("celsius")
    assert rows["celsius"].to_pylist() == [0.5, 1.5, 2.5]
    assert rows["at"].to_pylist() == [datetime(2026, 7, 1, 10, tzinfo=UTC)] * 3
    assert sorted(lake.read_arrow("plant.a")["celsius"].to_pylist()) == ["0,5", "2,5"]
    assert (lake.rows("plant.b"), lake.rows("raw_messages")) == (1, 3)


def capture(folder):
    declared = {
        "schema": StructType().add("celsius", "double").add("at", "timestamp"),
        "decimal_comma": True,
        "time_zone": "Europe/Berlin",
    }
    with BrokerProcess.start(folder / "broker") as broker:
        admin = AdminClient({"bootstrap.servers": broker.address, "log_level": 0})
        for number, topic in enumerate(["plant.a", "plant.b"]):
            admin.create_topics([NewTopic(topic, 1, 1, config={"retention.ms": "-1"})])[
                topic
            ].result()
            publish_and_ingest(broker.address, folder, topic, number, **declared)
    with tarfile.open(FIXTURE, "w:xz") as archive:
        for name in ("broker", "lake"):
            archive.add(
                folder / name, name, filter=lambda each: None if "lock" in each.name else each
            )


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        capture(Path(scratch))
