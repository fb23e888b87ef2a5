"""Decides which streams a position must remember, from where their records were seen in the log.

A stream whose consumed samples all lie before the committed offsets cannot be repeated. The size
of a position therefore depends on the writers that are active at its offsets, not on their total.
"""

from collections.abc import Mapping, Sequence, Set

from orderwire.records.entries import Entry, ReadState
from orderwire.records.marks import LOST_CAUSE, Needed

UNLOGGED_MAX = 8_192
"""The last samples of a killed writer never reach the log, so only the newest such are needed."""


class Sightings:
    """What one reader has fetched of each stream."""

    def __init__(self) -> None:
        self.live: set[int] = set()
        """The streams of which a sample may have been consumed before its record was fetched."""
        self._highest: dict[int, int] = {}
        """Stream → the highest sequence number that has been fetched or waived."""
        self._ends: dict[ReadState, dict[int, int]] = {}
        """Partition → stream → an offset after its last fetched record."""
        self._counts: dict[int, dict[ReadState, int]] = {}
        """Stream in several partitions → how many of its records each is known to have."""
        self._inherited: dict[ReadState, set[int]] = {}
        """Home partition → the streams that were ahead of the commit from which reading began."""

    def restore(self, partition: ReadState, needed: Needed) -> None:
        """Continue from what a partition's commit needed."""
        self.live.update(needed.unlogged)
        self._inherited.setdefault(partition.siblings[0], set()).update(needed.ahead)

    def add(self, partition: ReadState, entries: Sequence[Entry], fetched: int) -> None:
        """Account for fetched records. An entry may represent all offsets up to the next one."""
        ends = self._ends.setdefault(partition, {})
        seen = set()
        for entry in reversed(entries):
            if (stream := entry.stream) not in seen:
                seen.add(stream)
                ends[stream] = max(fetched, ends.get(stream, 0))
                self._highest[stream] = max(entry.sequence, self._highest.get(stream, 0))
                if entry.spread is not None:
                    counts = self._counts.setdefault(stream, {})
                    counts[partition] = max(entry.spread.index, counts.get(partition, 0))
            fetched = entry.offset

    def waive(self, stream: int, sequence: int) -> None:
        """Expect no record for the samples of a stream up to this one."""
        self._highest[stream] = max(sequence, self._highest.get(stream, 0))

    def forget(self, streams: Set[int]) -> None:
        """Remove the streams for which the reader no longer has marks."""
        self.live -= streams
        for stream in streams:
            self._counts.pop(stream, None)
            for table in self._highest, *self._ends.values():
                table.pop(stream, None)

    def needed(self, marks: Mapping[int, int], offsets: Mapping[ReadState, int]) -> Needed:
        """Return the streams of a Kafka topic whose marks a position must keep.

        `offsets` has all partitions of that topic.
        """
        unlogged = [
            stream
            for stream, mark in marks.items()
            if stream in self.live and mark > self._highest.get(stream, 0)
        ]
        ahead = {each for each in marks if each >= LOST_CAUSE or self._may_be_incomplete(each)}
        for partition, offset in offsets.items():
            ends = self._ends.get(partition, {})
            ahead.update(stream for stream, end in ends.items() if end > offset)
            if partition.fetched < partition.history:
                ahead.update(self._inherited.get(partition.siblings[0], ()))
        return Needed(set(unlogged[-UNLOGGED_MAX:]), ahead)

    def _may_be_incomplete(self, stream: int) -> bool:
        """Whether a live sample before the highest fetched one may be due in another partition."""
        counts = self._counts.get(stream) if stream in self.live else None
        return counts is not None and sum(counts.values()) < self._highest[stream]
