"""A stored fleet with commit records of version 3 continues. Run this file to store one."""

import tarfile
import tempfile
from contextlib import suppress
from pathlib import Path
from unittest.mock import patch

import pytest
from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic
from lake_harness.ingest_model import Killed, expire_history
from lake_harness.inline_spark import inline_spark
from polling import DEADLINE_S

from orderwire.pipeline import Lake, LakeError, TopicSource, find_gaps, ingest_fleet, status
from orderwire.pipeline.ingestion.typed import dead_letters
from orderwire.server.broker import BrokerProcess

FIXTURE = Path(__file__).with_name("fleet-3.tar.xz")
TOPICS = ("a", "b", "quiet")


@pytest.fixture
def lake(tmp_path):
    with tarfile.open(FIXTURE) as archive:
        archive.extractall(tmp_path, filter="data")
    return Lake(tmp_path / "lake")


def publish_and_ingest(servers, lake, topics, *values):
    producer = Producer({"bootstrap.servers": servers, "log_level": 0})
    for topic in topics:
        producer.list_topics(topic, DEADLINE_S)
        for value in values:
            producer.produce(topic, value)
    assert producer.flush(DEADLINE_S) == 0
    ingest_fleet(inline_spark(), TopicSource(bootstrap=servers), lake, topics=TOPICS)


def test_an_unfinished_batch_is_completed(lake, tmp_path):
    gaps = [(gap.topic, gap.state, gap.count) for gap in find_gaps(lake).gaps]
    assert gaps == [("a", "dead_letter", 1), ("b", "pending", 2)]
    with BrokerProcess.start(tmp_path / "broker") as broker:
        publish_and_ingest(broker.address, lake, TOPICS, '{"n": 2}')
    rows = {name: sorted(lake.read_arrow(name)["n"].to_pylist()) for name in TOPICS}
    assert rows == {"a": [0, 1, 2], "b": [0, 1, 2], "quiet": [0, 2]}
    assert lake.rows("a_dead_letters") == lake.rows("b_dead_letters") == 1


def test_lost_or_later_records_are_refused(lake):
    file = lake.root / "_fleet/records/0.json"
    file.write_text('{"version": 4}')
    with pytest.raises(LakeError, match="upgrade Orderwire"):
        status(lake, "quiet")
    file.unlink()
    with pytest.raises(LakeError, match=r"Restore the folder \S+/_fleet/records"):
        status(lake, "quiet")


@pytest.mark.parametrize("size", [0, -1])
def test_a_truncated_staged_file_is_refused(lake, size):
    for file in lake.root.glob("_fleet/staged/*/*"):
        file.write_bytes(file.read_bytes()[:size])
    with pytest.raises(LakeError, match="truncated or corrupt"):
        find_gaps(lake)


def test_rows_are_deleted_from_a_version_that_has_a_checkpoint(lake):
    dead_letters.delete(lake, "quiet", "n = 0")
    assert lake.rows("quiet") == 0


def capture(folder):
    """Stop after table `a` has its rows, and before it has its dead letters."""
    lake = Lake(folder / "lake")
    with BrokerProcess.start(folder / "broker") as broker:
        admin = AdminClient({"bootstrap.servers": broker.address, "log_level": 0})
        topics = [NewTopic(name, 1, 1, config={"retention.ms": "-1"}) for name in TOPICS]
        for created in admin.create_topics(topics).values():
            created.result()
        publish_and_ingest(broker.address, lake, TOPICS, '{"n": 0}')
        expire_history(lake, "quiet")
        publishing = "orderwire.pipeline.ingestion.typed.dead_letters._publish"
        with patch(publishing, side_effect=Killed), suppress(Killed):
            publish_and_ingest(broker.address, lake, "ab", '{"n": 1}', "{")
    with tarfile.open(FIXTURE, "w:xz") as archive:
        for name in ("broker", "lake"):
            archive.add(
                folder / name, name, filter=lambda each: None if "lock" in each.name else each
            )


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        capture(Path(scratch))
