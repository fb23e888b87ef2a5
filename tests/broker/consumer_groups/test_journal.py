"""The coordinator's journal: torn tails, snapshots, damage."""

import pytest
from broker_harness.group_journal import write_journal, write_snapshot
from hypothesis import given
from hypothesis import strategies as st

from orderwire.base import Instant
from orderwire.broker.consumer_groups.group_model import (
    CommittedOffset,
    DurableRecord,
    GroupDeleted,
    OffsetRecord,
)
from orderwire.broker.consumer_groups.journal import GroupJournal, SnapshotDamaged
from orderwire.broker.log import MemoryStorage


def record(number: int) -> DurableRecord:
    if number % 3 == 2:
        return GroupDeleted(f"g{number}")
    return OffsetRecord("g", "t", number, CommittedOffset(number, 0, "m", Instant(5)))


def written(files: MemoryStorage, count: int) -> list[DurableRecord]:
    assert GroupJournal(files).recover() == []
    records = [record(number) for number in range(count)]
    write_journal(files, records)
    return records


def test_records_are_recovered_in_order() -> None:
    files = MemoryStorage()
    records = written(files, 7)
    assert GroupJournal(files).recover() == records


@given(cut=st.integers(1, 300))
def test_torn_tail_is_cut_at_the_last_whole_record(cut: int) -> None:
    files = MemoryStorage()
    records = written(files, 9)
    content = files.files["groups-0.journal"].content
    del content[max(len(content) - cut, 0) :]
    kept = GroupJournal(files).recover()
    assert kept == records[: len(kept)]
    whole = MemoryStorage()
    write_journal(whole, kept)
    assert files.read_file("groups-0.journal") == whole.read_file("groups-0.journal")


@given(place=st.integers(0, 10_000), bit=st.integers(0, 7))
def test_flipped_bit_ends_the_journal_before_it(place: int, bit: int) -> None:
    files = MemoryStorage()
    records = written(files, 9)
    content = files.files["groups-0.journal"].content
    content[place % len(content)] ^= 1 << bit
    kept = GroupJournal(files).recover()
    assert len(kept) < len(records)
    assert kept == records[: len(kept)]


def test_journal_continues_its_snapshot() -> None:
    files = MemoryStorage()
    write_snapshot(files, [record(1), record(2)])
    write_journal(files, [record(3)], number=1)
    assert GroupJournal(files).recover() == [record(1), record(2), record(3)]


def test_journal_that_a_crash_left_beside_its_snapshot_is_not_read_again() -> None:
    files = MemoryStorage()
    written(files, 3)
    write_snapshot(files, [record(7)])
    assert GroupJournal(files).recover() == [record(7)]
    assert files.names() == ["groups.snapshot"]


@pytest.mark.parametrize("place", [0, 5, 20, -1])
def test_corrupt_snapshot_is_not_treated_as_a_torn_write(place: int) -> None:
    files = MemoryStorage()
    write_snapshot(files, [record(1)])
    files.files["groups.snapshot"].content[place] ^= 1
    with pytest.raises(SnapshotDamaged, match="restore it"):
        GroupJournal(files).recover()
