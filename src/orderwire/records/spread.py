"""A reader's knowledge of one stream that is spread over the partitions of a Kafka topic.

Each partition has its share of the stream in order, but the partitions advance independently. A
gap in the sequence numbers may therefore be a record that has not been fetched, one that its
writer is still appending, or one that compaction, retention or a crash has removed for good.
"""

from bisect import bisect_left
from collections.abc import Mapping
from heapq import heapify, heappop, heappush, heapreplace
from math import inf

from orderwire.records.entries import Entry, HeldRecords, ReadState

HOLES_MAX = 16_384
"""A writer's buffer cannot hold more separate ranges of unacknowledged samples."""


class SpreadStream:
    """Merges a stream's waiting records by sequence number, and decides when a gap is final."""

    def __init__(self, partitions: list[ReadState]) -> None:
        self.partitions = partitions
        self.used = 1
        """The writer has appended to no partition from this number on."""
        self.held: dict[ReadState, HeldRecords] = {}
        self.seen: dict[ReadState, int] = {}
        """The highest sequence number examined in each partition."""
        self.acknowledged = 0
        """According to the records, the samples up to this one have been appended."""
        self.settled = 0
        """Like `acknowledged`, but every partition has been scanned since."""
        self.awaits_former = False
        """Whether a partition may have unexamined records of its writer's previous incarnation."""
        self.seen_live_at = -inf
        """When a live sample last showed that its writer is running."""
        self._heads: list[tuple[int, int, HeldRecords]] = []
        self._indexes: dict[ReadState, int] = {}
        self._count = self._highest = self._complete = 0
        self._holes: list[tuple[int, int]] = []
        """Last and first number of each skipped range whose absence is not proven, ascending."""
        self._abandoned: tuple[int, int] | None = None
        """First and last number of the span of holes that were skipped after a timeout."""

    def see(self, partition: ReadState, sequence: int, entry: Entry | None = None) -> bool:
        """Account for a record; return whether it is examined for the first time."""
        if sequence <= self.seen.get(partition, 0):
            return False
        self.seen[partition] = index = sequence
        if entry is not None and (spread := entry.spread) is not None:
            index = spread.index
            if spread.acknowledged > self.acknowledged:
                self.acknowledged = spread.acknowledged
            if spread.partitions > self.used:
                self.used = spread.partitions
        self._count += index - self._indexes.get(partition, 0)
        self._indexes[partition] = index
        if sequence > self._highest:
            self._highest = sequence
        if self._count == self._highest:  # no partition can have a further record below that
            self._complete = self._highest
        return True

    def forget(self, partition: ReadState) -> int:
        """Forget a partition's records that are not held; return the highest number left."""
        self._count -= self._indexes.pop(partition, 0)
        self._complete = self.settled = 0
        self.seen.pop(partition, 0)
        if (held := self.held.get(partition)) is not None:
            self.seen[partition] = held.entries[-1].sequence
        return max(self.seen.values(), default=0)

    @property
    def first(self) -> HeldRecords:
        """The waiting records of the partition with the lowest sequence number."""
        return self._heads[0][2]

    def add(self, held: HeldRecords) -> None:
        """Take the waiting records of another partition."""
        self.held[held.partition] = held
        heappush(self._heads, (held.entries[0].sequence, held.partition.plain, held))

    def reorder(self) -> None:
        """Continue after a record was inserted among the waiting ones."""
        self._heads = [(held.entries[0].sequence, plain, held) for _, plain, held in self._heads]
        heapify(self._heads)

    def popped(self) -> None:
        """Continue after the first record of `first` was removed."""
        _, plain, held = self._heads[0]
        if held.entries:
            heapreplace(self._heads, (held.entries[0].sequence, plain, held))
        else:
            heappop(self._heads)
            del self.held[held.partition]

    def refetches(self, last: int) -> bool:
        """Whether records after `last` did not fit in memory and have not been fetched again."""
        return any(
            seen > last and partition not in self.held and partition.rescans
            for partition, seen in self.seen.items()
        )

    @property
    def is_everywhere(self) -> bool:
        """Whether every partition has shown a record."""
        return len(self.seen) >= max(self.used, len(self.partitions))

    def is_complete(self, sequence: int) -> bool:
        """Whether no partition can have an unexamined record up to this one."""
        return sequence <= max(self._complete, self.settled)

    def lacks_predecessors(self, entry: Entry) -> bool:
        """Whether it is proven that no partition has, or will get, a record before `entry`.

        `entry` is the stream's first waiting record.
        """
        if entry.spread is None or entry.sequence <= self._complete:
            return True
        used = entry.spread.partitions
        return len(self.held) >= used and all(each in self.held for each in self.partitions[:used])

    def settle(self, acknowledged: int, ends: Mapping[ReadState, int]) -> None:
        """Accept a scan up to end offsets that were requested after `acknowledged` was known."""
        if sum(each in ends for each in self.partitions) >= self.used:
            self.settled = max(self.settled, acknowledged)
            self.awaits_former = False

    def skip(self, first: int, last: int, *, abandons: bool) -> None:
        """Remember a skipped range, so that a record that appears in it is no duplicate."""
        self._holes.append((last, first))
        if len(self._holes) > 2 * HOLES_MAX:
            del self._holes[:HOLES_MAX]
        if abandons:
            self._abandoned = (self._abandoned or (first,))[0], last

    def has_holes(self) -> bool:
        """Whether a skipped record may still appear."""
        if self._holes and self._holes[-1][0] <= self._complete:
            self._holes.clear()
            self._abandoned = None
        return bool(self._holes)

    def was_skipped(self, sequence: int) -> bool:
        """Whether a record that is examined for the first time lies in a skipped range."""
        at = bisect_left(self._holes, (sequence, 0))
        return at < len(self._holes) and self._holes[at][1] <= sequence

    def marks(self) -> dict[ReadState, int]:
        """Return the consumed prefix of each partition in which an abandoned record may appear."""
        if not self.has_holes() or self._abandoned is None:
            return {}
        first, last = self._abandoned
        seen = ((each, self.seen.get(each, 0)) for each in self.partitions)
        return {each: max(number, first - 1) for each, number in seen if number < last}
