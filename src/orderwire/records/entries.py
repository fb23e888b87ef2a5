"""What a `Merge` works on: samples, the partitions that they come from, and reading positions."""

from collections import deque
from collections.abc import Collection, Iterable, Sequence
from typing import Any

import msgspec

from orderwire.base import NS_PER_S
from orderwire.records.epochs import Epochs
from orderwire.records.marks import with_lost_causes
from orderwire.records.records import Cause, StreamSpread, series_of


class MergeLimits(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Limits of one reader."""

    cause_timeout_ns: int = 5 * NS_PER_S
    """A cause is lost if the available log still lacks it this long after its effect."""
    live_bytes: int = 16 << 20
    """Live samples that wait for the log or for space in the reader's queue."""
    stream_bytes: int = 8 << 20
    """Records of one stream in one partition that wait for other samples."""
    held_bytes: int = 64 << 20
    """The same for all streams together."""


class Entry(msgspec.Struct, gc=False):
    """A sample with its ordering metadata."""

    stream: int
    """Negative for a plain Kafka record: see `ReadState.plain`."""
    sequence: int
    topic: str
    source: str
    stamp: int
    causes: tuple[Cause, ...]
    size: int
    offset: int
    """Its offset in the log. For a live sample, a lower bound in partition 0."""
    sample: Any
    spread: StreamSpread | None = None
    bounds: dict[int, int] | None = None
    """`Merge.bounds` from before its release, if a position needs that."""
    correction_ns: int = 0
    """`stamp` minus the group time of the write."""
    lost_so_far: int = 0
    """`Merge.lost` at its release; 0 within a run of records, where that does not change."""
    preceding: Sequence[Any] = ()
    """The samples between the previous entry and this one, which `size` includes.

    They and both entries have one stream, equal causes and consecutive offsets. Their cursors share
    one `PendingRun`.
    """
    group: bytes = b""
    """The record's `GROUP_HEADER`."""

    def split(self) -> "list[Entry]":
        """Return one entry for each of the samples."""
        samples = [*self.preceding, self.sample]
        overhead, rest = divmod(self.size - sum([len(each.data) for each in samples]), len(samples))
        entries = [
            Entry(
                self.stream,
                self.sequence + distance,
                self.topic,
                self.source,
                sample.stamp,
                self.causes,
                overhead + len(sample.data),
                self.offset + distance,
                sample,
                group=self.group,
            )
            for distance, sample in enumerate(samples, -len(self.preceding))
        ]
        entries[-1].size += rest
        return entries


class ReadState:
    """The reading state of one partition."""

    def __init__(self, plain: int, offset: int, end: int) -> None:
        self.plain = plain
        """Stream id of its plain Kafka records, whose sequence number is their offset plus one."""
        self.siblings = [self]
        """The known partitions of its Kafka topic, by number."""
        self.start = offset
        self.fetched = offset
        """The next offset to fetch."""
        self.scanned = offset
        """Every record below this offset has been examined at least once."""
        self.history = self.end = end
        """The end offset when reading began, and the latest known one."""
        self.first_end = end
        """The end offset when this reader, or the first in its chain of tokens, began."""
        self.overdue = 0
        """Records below this offset no longer wait for causes that are not in the log."""
        self.rewound = False
        """Asks the runtime to continue fetching at `fetched`, and to reset this flag."""
        self.queue: deque[Entry] = deque()
        """The fetched entries that the merge has yet to examine. `size` has their bytes."""
        self.size = 0
        self.streams: list[int] = []
        """The streams whose first examined record was in this partition."""
        self.partial = False
        """Whether streams that the reader has no marks for may have ended before `start`."""
        self.first_stamp: int | None = None
        self.epochs = Epochs()
        self.absent = 0
        """Offsets without a record, or already counted as lost. They explain gaps in streams."""
        self.losses: list[range] = []
        """All offsets that were skipped because of corruption."""
        self.losses_ahead: deque[tuple[int, int]] = deque()
        """First offset and size of each loss that has not been counted yet."""
        self.corrupt = 0
        """Counted losses that no gap in a stream and no absent cause has been attributed to."""

    def add_loss(self, lost: range) -> bool:
        """Record offsets that are lost to corruption; return whether any of them are new."""
        new = [lost]
        for known in self.losses:
            before = [range(each.start, min(each.stop, known.start)) for each in new]
            after = [range(max(each.start, known.stop), each.stop) for each in new]
            new = [each for each in before + after if each]
        if new:
            self.losses += new
            self.losses_ahead.append((lost.start, sum(map(len, new))))
        return bool(new)

    def extend(self, entries: Sequence[Entry], fetched: int) -> None:
        """Add fetched records. Offsets may have gaps."""
        if entries and self.first_stamp is None:
            self.first_stamp = entries[0].stamp
        self.queue.extend(entries)
        self.size += sum([entry.size for entry in entries])
        self.fetched = fetched

    @property
    def position(self) -> int:
        """The next offset to examine."""
        return self.queue[0].offset if self.queue else self.fetched

    @property
    def rescans(self) -> bool:
        """Whether records that did not fit in memory are being examined again."""
        return self.position < min(self.scanned, self.end)


class ReaderCheckpoint(msgspec.Struct, frozen=True):
    """What the application had consumed at one moment."""

    marks: dict[int, int]
    """Stream → last sequence number consumed, most recently active last."""
    topics: dict[int, str]
    unread: list[Entry]
    """Copies of each stream's first entry that was released but not consumed."""
    low_water: dict[ReadState, int]
    epochs: dict[ReadState, dict[int, int]] = {}
    uneven: dict[int, dict[ReadState, int]] = {}
    """Stream with abandoned samples → its mark in each partition, above which they may appear."""
    lost_causes: dict[int, int] = {}
    """Stream → its last sample that the log lacked when an effect was consumed, newest last."""

    def of(self, partition: ReadState, topics: Collection[str]) -> tuple[int, int, dict[int, int]]:
        """Return offset, plain records' mark and streams' marks of a partition of these topics."""
        is_home = partition is partition.siblings[0]
        marks = {}
        for stream, mark in self.marks.items():
            if mark and self.topics.get(stream) in topics:
                if stream in self.uneven:
                    marks[stream] = min(mark, self.uneven[stream].get(partition, mark))
                elif is_home:
                    marks[stream] = mark
        if is_home:
            marks = with_lost_causes(marks, self.lost_causes)
        offset = self.low_water.get(partition, 0)
        for entry in self.unread:
            if entry.stream == partition.plain:
                offset = min(offset, entry.offset)
            elif entry.stream > 0 and entry.topic in topics:
                bound = (entry.bounds or {}).get(partition.plain, 0)
                offset = min(offset, entry.offset if is_home and not entry.spread else bound)
        return max(offset, partition.start), self.marks.get(partition.plain, 0), marks


class HeldRecords(msgspec.Struct):
    """Records of one stream in one partition, the first of which waits for other samples."""

    partition: ReadState
    entries: deque[Entry]
    size: int = 0
    skipped: int | None = None
    """Offset of the first record that did not fit."""


def waits_in_series(entry: Entry, partition: ReadState, waiting: Iterable[HeldRecords]) -> bool:
    """Return whether an earlier record of an entry's series may not have been released."""
    series = series_of(entry.stream, entry.causes)
    if series is None:
        return False
    if entry.offset > partition.position:  # earlier records are being fetched again
        return True
    for held in waiting:
        first = held.entries[0]
        is_earlier = first.offset < entry.offset and held.partition is partition
        if is_earlier and series_of(first.stream, first.causes) == series:
            return True
    return False
