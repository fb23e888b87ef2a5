"""A dead letter is a gap only of its own topic, and successive ones are one gap."""

from contextlib import closing

import pytest
from lake_harness.plant import Plant
from lake_harness.recorders import EPOCH, SECOND, Recorder, totals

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
    gaps = find_gaps(Lake(plant.root), topics=f"{plant.site}/r1/{device}").gaps
    assert all(gap.state == "dead_letter" and "invalid JSON" in gap.reason for gap in gaps)
    return [(gap.count, *((at - EPOCH) // SECOND for at in gap.bounds)) for gap in gaps]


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
