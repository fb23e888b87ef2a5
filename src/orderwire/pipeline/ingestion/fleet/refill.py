"""Plans how the tables of a fleet get the batches that they lack from the log again.

A table lacks batches after a suspension, a restore or its deletion, and if another writer has
replaced one of its commits. The position's commit records show which offsets those were: each
names the batch that every table had before it.

The batches are read in rounds, oldest first, with one commit per table and round. That commit names
its last batch, so a refill continues after a crash. Tables share a round if they can.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import NamedTuple

from pyspark.sql import SparkSession

from orderwire.pipeline.errors import LakeError
from orderwire.pipeline.ingestion.fleet import stored_records
from orderwire.pipeline.ingestion.fleet.members import FleetTables
from orderwire.pipeline.ingestion.fleet.table import MissingBatches
from orderwire.pipeline.ingestion.planner import Planner
from orderwire.pipeline.journal.records import CommitRecord, CommitRecords
from orderwire.pipeline.journal.state import IngestCommit
from orderwire.pipeline.log import offsets
from orderwire.pipeline.log.exclusion import RecordFilter
from orderwire.pipeline.log.offsets import OffsetRange, TopicPartition
from orderwire.pipeline.spark.jobs import map_tasks
from orderwire.pipeline.storage.concurrency import TABLES_AT_ONCE, concurrently


class _Past(NamedTuple):
    """An earlier batch of the fleet."""

    number: int
    ranges: list[OffsetRange]
    """What the log still has of it."""
    loss: str
    """Why reading these ranges does not restore all of its records; empty if it does."""


class RefillRound(NamedTuple):
    """Records to read again."""

    ranges: list[OffsetRange]
    tables: dict[str, int]
    """The tables that take their part of them, and the batch that each then holds."""


class Refill:
    """The rounds for the tables that are behind. Its methods raise PipelineError."""

    def __init__(self, spark: SparkSession, planner: Planner, members: FleetTables) -> None:
        self._spark = spark
        self._planner = planner
        self._members = members
        self._batches: dict[str, list[_Past]] = {}
        """What each table lacked when the rounds were planned, oldest first."""

    def next_round(self, rows_max: int) -> RefillRound | None:
        """Return a round of at least one batch; None if no table is behind.

        Commit the position before the round if the planner then demands it.
        """
        members = self._members
        tables = sorted(members.opened.items())
        lacks = {n: lack for n, table in tables if (lack := table.lack(members.due.get(n)))}
        left = self._left(lacks)
        if lacks and not left:
            self._plan(lacks)
            left = self._left(lacks)
        if not left:
            self._batches = {}
            return None
        for name, batches in left.items():
            if lacks[name].hole:  # a single commit, because the next one would not show the hole
                del self._batches[name]
                ranges = _span(each for batch in batches for each in batch.ranges)
                return RefillRound(ranges, {name: members.opened[name].held or 0})
        return _shared_round(left, {name: lacks[name].after for name in left}, rows_max)

    def new_records(self, planned: RefillRound) -> RecordFilter:
        """Return a filter that leaves out the unwanted records, and those that the tables have."""
        tables = (self._members.opened[name] for name in planned.tables)
        first = min((each.start for each in planned.ranges), default=0)
        files = [file for table in tables for file in table.files_ahead(first)]
        found = map_tasks(self._spark, partial(stored_records.find_offsets, planned.ranges), files)
        stored = stored_records.joined(found)
        return partial(stored_records.without_stored, stored, self._planner.record_filter)

    def _left(self, lacks: Mapping[str, MissingBatches]) -> dict[str, list[_Past]]:
        left = {}
        for name in sorted(lacks.keys() & self._batches.keys() & self._members.opened.keys()):
            if own := [each for each in self._batches[name] if each.number > lacks[name].after]:
                left[name] = own
        return left

    def _plan(self, lacks: Mapping[str, MissingBatches]) -> None:
        """Find the batches. Without consent, suspend each table that cannot get all of them."""
        planner = self._planner
        recovery = planner.recovery
        self._batches = self._find_batches(lacks)
        for name, batches in list(self._batches.items()):
            if not (loss := next((each.loss for each in batches if each.loss), "")):
                continue
            if recovery.skip_gaps or recovery.accept_deleted_rows:
                planner.must_commit = planner.ledger.has_lost_tables = True
                continue
            del self._batches[name]
            error = LakeError(
                f"table {name} lacks rows that were ingested, and the log no longer has them all: "
                f"{loss}. Restore the table from a backup; or pass --skip-gaps to take what the "
                "log has, or --accept-deleted-rows if the table was deleted or restored on purpose"
            )
            self._members.suspend(name, error, awaits_change=True)
        ranges = (each for own in self._batches.values() for past in own for each in past.ranges)
        if any(planner.brokers.compacted({each.topic for each in ranges}).values()):
            planner.must_commit = planner.ledger.has_lost_tables = True

    def _find_batches(self, lacks: Mapping[str, MissingBatches]) -> dict[str, list[_Past]]:
        found: dict[str, list[_Past]] = {name: [] for name in lacks}
        wanted = {name: lack.through for name, lack in lacks.items()}
        read_ahead: dict[int, CommitRecord | None] = {}
        while wanted := {name: at for name, at in wanted.items() if at > lacks[name].after}:
            number = max(wanted.values())
            if number not in read_ahead:
                read_ahead = _read_back_from(self._planner.journal.records, number)
            record = read_ahead[number]
            past = self._past(record) if record else _Past(number, [], _unknown_offsets(number))
            earlier = record.fleet.tables if record and record.fleet else {}
            for name in [name for name, at in wanted.items() if at == number]:
                found[name].append(past)
                wanted[name] = earlier.get(name, -1)
        return {name: batches[::-1] for name, batches in found.items()}

    def _past(self, record: CommitRecord) -> _Past:
        is_from_log = record.fleet is not None and not record.fleet.retried
        loss = "" if is_from_log else _unknown_offsets(record.batch)
        ranges = []
        for read in _ranges_of(record):
            start, why = self._readable_from(read, record.topics[read.topic])
            if start > read.start:
                loss = loss or f"batch {record.batch} read {read}, {why}"
            if start < read.end:
                ranges.append(read._replace(start=start))
        return _Past(record.batch, ranges, loss)

    def _readable_from(self, read: OffsetRange, state: IngestCommit) -> tuple[int, str]:
        """Return the offset from which a range can be read again, and why none before it can."""
        planner = self._planner
        marks = planner.surveyed.bounds.get(read.topic, {}).get(read.partition)
        if marks is None:
            return read.end, "which no longer exists or is no longer selected"
        if state.topic_id != planner.states[read.topic].topic_id:
            return read.end, "whose topic has been recreated"
        # Where a replaced log was read again, the batch has left out the samples it knew.
        reread_end = state.partitions[read.partition].reread_end
        if reread_end != planner.position(read.where).reread_end or read.start < (reread_end or 0):
            return read.end, "whose log has been replaced"
        return max(read.start, marks.low), f"whose log now begins at offset {marks.low}"


def _unknown_offsets(number: int) -> str:
    return f"no commit record names the offsets of batch {number}"


def _read_back_from(records: CommitRecords, newest: int) -> dict[int, CommitRecord | None]:
    numbers = range(max(0, newest - TABLES_AT_ONCE + 1), newest + 1)
    return dict(zip(numbers, concurrently(records.folder, records.read_file, numbers), strict=True))


def _ranges_of(record: CommitRecord) -> Iterator[OffsetRange]:
    """Yield what a batch has read. A complete record also repeats the states of earlier ones."""
    for topic, state in record.topics.items():
        if record.read_version in state.read_versions.values():
            moved = ((number, at) for number, at in state.partitions.items() if at.start < at.end)
            yield from (OffsetRange(topic, number, at.start, at.end) for number, at in moved)


def _shared_round(
    left: Mapping[str, Sequence[_Past]], held: Mapping[str, int], rows_max: int
) -> RefillRound:
    """Take the oldest batches. The round ends where a further table can join the next one."""
    first = min(own[0].number for own in left.values())
    names = [name for name in left if held[name] < first]
    joins_after = min((at for at in held.values() if at >= first), default=None)
    batches = {each.number: each for name in names for each in left[name]}
    ranges: list[OffsetRange] = []
    last = first
    for number in sorted(batches):
        wider = _span([*ranges, *batches[number].ranges])
        is_beyond = joins_after is not None and number > joins_after
        if number > first and (is_beyond or offsets.size(wider) > rows_max):
            break
        ranges, last = wider, number
    within = {name: [each.number for each in left[name] if each.number <= last] for name in names}
    return RefillRound(ranges, {name: numbers[-1] for name, numbers in within.items() if numbers})


def _span(in_order: Iterable[OffsetRange]) -> list[OffsetRange]:
    """Return one range per partition, from the first of these to the last."""
    ranges: dict[TopicPartition, OffsetRange] = {}
    for each in in_order:
        ranges[each.where] = ranges.get(each.where, each)._replace(end=each.end)
    return sorted(ranges.values())
