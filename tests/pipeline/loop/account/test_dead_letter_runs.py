"""A dead letter is a gap only of its own topic, and successive ones are one gap."""

from contextlib import closing

import pytest
from lake_harness.plant import Plant
from lake_harness.recorders import EPOCH, SECOND, Recorder, at, located, totals
from polling import DEADLINE_S

from orderwire.pipeline import Lake, find_gaps
from orderwire.pipeline.account.lakes import combined, table_reports

LIMITS = "orderwire.pipeline.account.dead_letters"


@pytest.fixture
def plant(servers, tmp_path):
    with closing(Plant(servers, tmp_path / "lake", "typed")) as plant:
        yield plant


def record(plant, messages, partitions=1, **options):
    """Each letter is a second's message of that device. A capital is undecodable."""
    bridge = Recorder(plant, shared=True, partitions=partitions)
    for number, each in enumerate(messages, 1):
        value = b" " * number + b"\xff\1" if each.isupper() else None  # each has its own reason
        bridge.send(number, sensor=each.lower(), value=value, partition=number % partitions)
    bridge.announce(len(messages))
    plant.ingest(topics=[bridge.kafka_topic], **options)


def runs(plant, device):
    """Return each gap's count, and its first and last second."""
    gaps = located(find_gaps(Lake(plant.root), topics=f"{plant.site}/r1/{device}"))
    assert all(gap.state == "dead_letter" and "invalid JSON" in gap.reason for gap in gaps)
    return [(gap.count, *((ns - EPOCH) // SECOND for ns in gap.bounds)) for gap in gaps]


@pytest.mark.parametrize("partitions", [1, 2])
def test_only_a_row_of_the_same_topic_ends_a_run(plant, partitions):
    record(plant, "bCMbCMbCmbCMb", partitions, rows_max=7)
    assert runs(plant, "b") == []
    assert runs(plant, "c") == [(4, 2, 11)]
    assert runs(plant, "m") == [(2, 3, 6), (1, 12, 12)]
    lake = Lake(plant.root)
    for report in find_gaps(lake), combined(table_reports(lake, recompute=True)):
        assert totals(report) == (6, 7, 0, 0)


def test_a_pause_ends_a_run_if_the_rows_are_too_many_to_read(plant, monkeypatch):
    record(plant, "CbCbbbCbC")
    monkeypatch.setattr(f"{LIMITS}.PAUSE_MS", 2_000)
    assert runs(plant, "c") == [(4, 1, 9)]
    monkeypatch.setattr(f"{LIMITS}.ROWS_MAX", 4)
    assert runs(plant, "c") == [(2, 1, 3), (2, 7, 9)]


def test_a_topic_has_a_limited_number_of_gaps(plant, monkeypatch):
    record(plant, "Cc" * 5 + "cc" + "Cc" * 5)
    monkeypatch.setattr(f"{LIMITS}.RUNS_MAX", 4)
    assert runs(plant, "c") == [(5, 1, 9), (5, 13, 21)]


def produce(plant, kafka_topic, messages):
    """Like `record`, as a plain Kafka producer. A dash is an undecodable record without a key."""
    for number, each in enumerate(messages, 1):
        key = None if each == "-" else f"{plant.site}/r1/{each.lower()}"
        value = b"1" if each.islower() else b"\xff\1"
        plant.producer.produce(kafka_topic, value, key, 0, timestamp=at(number) // 1_000_000)
    assert plant.producer.flush(DEADLINE_S) == 0


@pytest.mark.parametrize("robots", [["r1"], ["r1", "r2"]])
def test_the_key_names_the_topic_of_a_plain_record_in_a_shared_kafka_topic(plant, robots):
    for robot in robots:
        (bridge := Recorder(plant, robot, shared=True)).write(1, sensor="b")
    produce(plant, bridge.kafka_topic, "CbCMcC")
    plant.ingest(topics=[bridge.kafka_topic])
    assert runs(plant, "b") == []
    assert runs(plant, "c") == [(2, 1, 3), (1, 6, 6)]
    assert totals(find_gaps(Lake(plant.root))) == (len(robots) + 2, 4, 0, 0)

    produce(plant, bridge.kafka_topic, "-")
    plant.ingest(topics=[bridge.kafka_topic])
    assert [count for count, *_ in runs(plant, "b")] == [1]


def test_a_bridge_without_samples_shows_that_its_kafka_topic_is_shared(plant):
    (bridge := Recorder(plant, shared=True)).announce(0)
    produce(plant, bridge.kafka_topic, "bC")
    plant.ingest(topics=[bridge.kafka_topic])
    assert (runs(plant, "b"), len(runs(plant, "c"))) == ([], 1)


@pytest.mark.parametrize("names", [[], ["one", "two"]])
def test_elsewhere_a_plain_record_belongs_to_its_kafka_topic(plant, names):
    writer = Recorder(plant)
    for name in names:
        other = Recorder(plant)
        other.topic = f"{plant.site}/{name}"
        other.write(1)
    produce(plant, writer.kafka_topic, "CM")
    plant.ingest(topics=[writer.kafka_topic])
    gaps = located(find_gaps(Lake(plant.root)))
    assert [(gap.topic, gap.count) for gap in gaps] == [(writer.topic, 2)]
