"""How far a table has ingested one topic."""

from collections.abc import Callable, Mapping
from itertools import filterfalse
from typing import Literal, TypeVar

import msgspec
from msgspec.structs import replace

from orderwire.pipeline.decoding.kinds import Kind
from orderwire.pipeline.journal.key_order import KeyOrder
from orderwire.pipeline.log import anchors
from orderwire.pipeline.log.exclusion import WHOLE, Subset
from orderwire.pipeline.log.offsets import Bounds, TopicPartition
from orderwire.pipeline.log.topic_probe import RecordDigest

FORMAT_VERSION = 1

T = TypeVar("T")


class Skipped(msgspec.Struct, frozen=True, kw_only=True):
    """Records that were left out on request, between offsets `start` and `end` (exclusive)."""

    topic: str
    partition: int
    start: int
    end: int
    records: int
    reason: Literal["gap", "bad_record", "corrupt"]
    saved_in: str | None = None
    """The folder that holds the bad records as Parquet, relative to the lake."""

    def __str__(self) -> str:
        why = "no longer on the broker"
        if self.reason == "bad_record":
            why = f"not valid trace records, saved in {self.saved_in}"
        elif self.reason == "corrupt":
            why = "lost to corruption on the broker"
        return (
            f"{self.topic}/{self.partition}: {self.records} records at offsets {self.start} to "
            f"{self.end - 1} are {why}"
        )


class PartitionTally(msgspec.Struct, frozen=True):
    """The rows of one partition in `raw_messages`: their number and their range of offsets."""

    rows: int
    lowest: int
    highest: int


class CommitPosition(msgspec.Struct, frozen=True):
    """One partition's offsets in a commit, which holds those from `start` to `end` (exclusive)."""

    first: int
    """Where the ingest of this partition began."""
    start: int
    end: int
    last: RecordDigest | None = None
    """The record before `end`. It reveals a log that was truncated and has grown again."""
    epoch: int | msgspec.UnsetType | None = msgspec.UNSET
    """The leader epoch of `last`. It does the same if compaction has removed that record."""
    reread_end: int | msgspec.UnsetType = msgspec.UNSET
    """The log's end when a change of it was accepted. Earlier records may have rows already."""

    @property
    def anchor(self) -> anchors.Anchor | None:
        """`last` with its epoch."""
        if self.last is None:
            return None
        epoch = None if self.epoch is msgspec.UNSET else self.epoch
        return anchors.Anchor(self.last.offset, epoch, self.last.sha256)


class TypedBatch(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a commit to a typed table records in addition."""

    batch: int
    dead_letters: dict[str, int]
    """Rows per file that the batch adds to the dead-letter table."""
    record: Kind | None
    """The type of the records, if a transform keeps the table's columns from showing it."""
    retried: bool = False
    """The batch decoded the topic's dead letters again, and replaces them with its own."""
    upsert: bool = False
    keys: KeyOrder | None = None


class TopicPeriod(msgspec.Struct, frozen=True, omit_defaults=True):
    """A time in which a table took the same topics from a shared Kafka topic."""

    subset: Subset
    offsets: int = 0
    """The sum of the partitions' positions at its start."""
    since_ms: int | None = None
    """A record time, or None for the start of the ingest."""
    until_ms: int | None = None


class IngestCommit(msgspec.Struct, frozen=True, kw_only=True):
    """One topic's part of a commit, with everything needed to continue after it."""

    version: int = FORMAT_VERSION
    topic: str
    topic_id: str | None = None
    partitions: dict[int, CommitPosition] = {}
    files: dict[str, int] = {}
    """Rows per added file."""
    tallies: dict[int, PartitionTally] = {}
    """The topic's rows in `raw_messages` after this commit, per partition."""
    read_versions: dict[str, int] = {}
    """The version of each target table that this commit was based on."""
    table_rows: dict[str, int] = {}
    """Rows that each trace or typed table holds at least; used when its history has expired."""
    skipped: tuple[Skipped, ...] = ()
    typed: TypedBatch | msgspec.UnsetType = msgspec.UNSET
    periods: tuple[TopicPeriod, ...] | msgspec.UnsetType = msgspec.UNSET
    """Only if records have been left out. The last one continues."""

    @property
    def history(self) -> tuple[TopicPeriod, ...]:
        """`periods`, or a single one with all topics."""
        return (TopicPeriod(WHOLE),) if self.periods is msgspec.UNSET else self.periods

    @property
    def subset(self) -> Subset:
        """The topics that the table takes from it now."""
        return self.history[-1].subset

    def without_names(self, is_erased: Callable[[str], bool]) -> "IngestCommit":
        """Remove an erased device from the subsets."""
        if self.periods is msgspec.UNSET:
            return self
        periods = []
        for each in self.periods:
            wanted = each.subset.wanted and tuple(filterfalse(is_erased, each.subset.wanted))
            excluded = tuple(filterfalse(is_erased, each.subset.excluded))
            periods.append(replace(each, subset=Subset(wanted, excluded)))
        return replace(self, periods=tuple(periods))


def named(by_topic: Mapping[str, Mapping[int, T]]) -> dict[TopicPartition, T]:
    """Flatten values per topic and partition number."""
    return {
        TopicPartition(topic, number): value
        for topic, values in by_topic.items()
        for number, value in values.items()
    }


def replaced_logs(
    last_records: anchors.LastRecords,
    positions: Mapping[TopicPartition, CommitPosition],
    bounds: Bounds,
) -> dict[TopicPartition, str]:
    """Describe the partitions whose records before the position are not those that were read."""
    known = {where: anchor for where, at in positions.items() if (anchor := at.anchor)}
    ends = {where: at.end for where, at in positions.items()}
    changed = anchors.changes(last_records, known, ends, bounds)
    return {where: f"partition {where.partition} {why}" for where, why in changed.items()}
