"""Finds the places where a total-order group and its log do not share one history.

A plain Kafka record is always foreign. Voters mark their records, and those without this group's
mark are its *prehistory*. That ends with the first marked sample, or else where the log ended when
reading began. Any later record without the mark is foreign.

A marked record lists the group's previous sample as a cause, so timestamps never place it.
"""

import zlib
from collections.abc import Callable, Iterable, Mapping
from math import inf
from typing import Any, Literal, NamedTuple

from msgspec.structs import replace

from orderwire.records.entries import Entry, ReaderCheckpoint, ReadState
from orderwire.records.merge import Merge
from orderwire.records.records import Cause
from orderwire.records.tokens import Mark, ReaderToken
from orderwire.records.unverified import Unverified

NO_STREAM = 0
"""The stream of an entry that represents no record."""
MARKED = 2**63 - 1
"""A token or a position after the prehistory has this lost cause, with the group's checksum."""


class Stop(NamedTuple):
    """The `Entry.sample` at which a reader must stop."""

    kind: Literal["foreign", "unordered", "ahead"]
    """The entry is a foreign record; or a copy of the next entry, whose place is unknown; or it
    reports that the log lacks samples which were consumed before the reader's start."""
    sample: Any = None
    """That of a foreign record."""


class OneHistoryMerge(Merge):
    """Releases a `Stop` for a foreign record, an unknown order, or a start ahead of the log.

    A reader has two states that are independent of each other. The first concerns its start:

    - *Verifying:* `verify` has found consumed samples whose records are still to be seen, and no
      sample is released. A sample is verified by its record, or excused by a gap in the log.
    - *Verified:* none is left. If the rest prove to be absent, `take` releases `Stop("ahead")` and
      then accepts their absence.

    The second concerns the records:

    - *Prehistory:* an unmarked sample is released if it is before its partition's
      `_prehistory_ends`.
    - *Marked:* `_marked_by` is this group's checksum, and every unmarked record is foreign. This
      begins with the first marked sample, or with a token or a position from after it.
    """

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.agreed = True
        self.is_exclusive = False
        """Set by the runtime if voters append the records, in transactions."""
        self.group = b""
        """Set by the runtime with `is_exclusive`: the `GROUP_HEADER` of the group's records."""
        self.is_pending: Callable[[int, int], bool] = lambda stream, sequence: False
        """Set by the runtime: whether a running member has yet to append this sample."""
        self.on_absent: Callable[[int, int], None] = lambda stream, sequence: None
        """Called with a sample that counts as consumed although the log lacks it."""
        self._prehistory_ends: dict[ReadState, int] = {}
        """By partition, the offset from which a record without the mark is foreign."""
        self._prehistory_last = 0, 0
        """The stream and the sequence number of the last sample before the marked ones."""
        self._marked_by = 0
        """The `_checksum` of the group of which a marked sample has been released, or 0."""
        self._has_new_sample = False
        """Whether a sample has been released after the replay."""
        self._unverified = Unverified(self._limits.cause_timeout_ns)
        self._is_ahead = False
        """Whether the log has diverged before the reader's start, until `take` reports that."""

    @property
    def blocked(self) -> bool:
        """See `Merge.blocked`."""
        return bool(self._held or self._unverified.marks)

    def add_partition(self, offset: int, end: int, home: ReadState | None = None) -> ReadState:
        """See `Merge.add_partition`."""
        partition = super().add_partition(offset, end, home)
        self._prehistory_ends[partition] = 0 if self.attached else end
        return partition

    def restore(self, marks: Mapping[ReadState, Mapping[int, int]], topic: str) -> None:
        """See `Merge.restore`."""
        super().restore(marks, topic)
        if (checksum := self._waived.pop(MARKED, None)) is not None:
            del self._orphans[MARKED, checksum]
            self._marked_by = checksum

    def restore_token(self, token: ReaderToken) -> None:
        """See `Merge.restore_token`."""
        super().restore_token(token)
        self._marked_by = self._waived.pop(MARKED, 0)
        if token.marks:
            stream = next(reversed(token.marks))
            self._latest = stream, token.marks[stream].sequence, token.stamp, 0

    def lost_causes(self) -> dict[int, int]:
        """See `Merge.lost_causes`."""
        return super().lost_causes() | ({MARKED: self._marked_by} if self._marked_by else {})

    def checkpoint(self, unread: Iterable[Entry]) -> ReaderCheckpoint:
        """See `Merge.checkpoint`."""
        checkpoint = super().checkpoint(unread)
        stream, sequence = self._prehistory_last
        if self._marked_by and checkpoint.marks.get(stream, sequence) >= sequence:
            checkpoint.lost_causes[MARKED] = self._marked_by
        return checkpoint

    # A start that is ahead of the log.

    def verify(self, marks: Mapping[int, Mark]) -> None:
        """Release nothing until the log has shown the last consumed samples."""
        for stream, mark in marks.items():
            if (mark.ahead or not mark.is_logged) and mark.sequence > self.logged.get(stream, 0):
                self._unverified.marks[stream] = mark.sequence
                self.replaying = True

    def diverge(self, partition: ReadState, offset: int) -> None:
        """See `Merge.diverge`."""
        self._is_ahead |= offset < partition.start and self.replays and bool(self.delivered)
        self._prehistory_ends[partition] = min(offset, self._prehistory_ends[partition])
        super().diverge(partition, offset)

    def probed(self, now: int, ends: Mapping[ReadState, int] | None) -> None:
        """See `Merge.probed`."""
        super().probed(now, ends)
        self._unverified.probed(now, ends, self.is_pending)

    def take(self, count: int, size: int) -> list[Entry]:
        """See `Merge.take`."""
        unverified = self._unverified
        if unverified.marks and all(each.scanned >= each.history for each in self.partitions):
            self._excuse_absent_marks()
        if count > 0 and (self._is_ahead or (unverified.marks and unverified.are_absent)):
            for stream, sequence in unverified.marks.items():
                self._accept_absence(stream, sequence)
            unverified.marks.clear()
            self._is_ahead = False
            self._out = [Entry(NO_STREAM, 1, "", "", 0, (), 0, 0, Stop("ahead"))]
            self._count = 0  # the tokens of later samples need a new snapshot
            return self._out
        out = super().take(count, size)
        self.replaying |= bool(unverified.marks)
        return out

    def _excuse_absent_marks(self) -> None:
        """Trust the marks whose records may have been removed, or may precede a start by time."""
        marks = self._unverified.marks
        has_gaps = any(each.absent or each.losses for each in self.partitions)
        for stream in list(marks):
            if has_gaps or (self._since > -inf and stream not in self.logged):
                self._accept_absence(stream, marks.pop(stream))

    def _accept_absence(self, stream: int, sequence: int) -> None:
        self.logged[stream] = max(sequence, self.logged.get(stream, 0))
        self.on_absent(stream, sequence)

    def _is_due(self, partition: ReadState, entry: Entry) -> bool:
        return not self._unverified.marks and super()._is_due(partition, entry)

    def _is_next(self, entry: Entry) -> bool:
        return not self._unverified.marks and super()._is_next(entry)

    def _is_deadlocked(self) -> bool:
        return not self._unverified.marks and super()._is_deadlocked()

    # Foreign records.

    @property
    def _checksum(self) -> int:
        return zlib.crc32(self.group) + 1

    def _end_prehistory(self, marked: Entry) -> None:
        if self._marked_by != self._checksum:
            self._marked_by = self._checksum
            self._prehistory_last = self._latest[:2]
            self.lost_causes_from[marked.stream, marked.sequence] = {MARKED: self._marked_by}

    def _is_foreign(self, partition: ReadState, entry: Entry) -> bool:
        if entry.stream > 0 and entry.group == self.group:
            return False
        is_late = entry.offset >= self._prehistory_ends[partition]
        return entry.stream < 0 or is_late or self._marked_by == self._checksum

    def defer(self, entry: Entry, previous_stamp: int) -> None:
        """See `Merge.defer`."""
        entry.group = self.group
        super().defer(entry, previous_stamp)

    def _examine(self, partition: ReadState, entry: Entry) -> bool:
        stream = entry.stream
        if self.is_exclusive and entry.group == self.group and stream > 0:
            if entry.offset < self._prehistory_ends[partition]:
                self._prehistory_ends[partition] = entry.offset
            if entry.sequence <= self.delivered.get(stream, 0):
                self._end_prehistory(entry)
        if self._is_foreign(partition, entry) and not self._holds(stream):
            self._examine_foreign(partition, entry)
            changed = False
        else:
            changed = super()._examine(partition, entry)
        marks = self._unverified.marks
        if marks and self.logged.get(stream, 0) >= marks.get(stream, inf):
            del marks[stream]
            return True
        return changed

    def _holds(self, stream: int) -> bool:
        return any(each.entries[0].stream == stream for each in self._held.values())

    def _examine_foreign(self, partition: ReadState, entry: Entry) -> None:
        stream = entry.stream
        is_old = entry.stamp < self._since and self._is_earlier(partition, entry)
        if is_old and stream not in self.delivered:
            return
        if stream > 0:
            self.topics[stream] = entry.topic
            self.logged[stream] = max(entry.sequence, self.logged.get(stream, 0))
        if entry.sequence > self.delivered.get(stream, 0):
            self._refuse(entry)

    def _refuse(self, entry: Entry) -> None:
        self.delivered[entry.stream] = entry.sequence
        self._offsets[entry.stream] = entry.offset
        entry.lost_so_far = self.lost
        if entry.sample is not None:  # else it is of a topic that is not read
            entry.sample = Stop("foreign", entry.sample)
        self._out.append(entry)
        self._size -= entry.size

    def _is_plain_run(self, partition: ReadState, first: Entry) -> bool:
        is_own = first.group == self.group or partition.fetched <= self._prehistory_ends[partition]
        is_last = bool(self._out) and self._out[-1] is first
        is_released = is_last and type(first.sample) is not Stop
        return is_own and is_released and super()._is_plain_run(partition, first)

    def _release(self, entry: Entry) -> None:
        if entry.group != self.group and self._marked_by == self._checksum:
            self._refuse(entry)  # it has waited since before the first marked sample
        else:
            super()._release(entry)
            self._has_new_sample |= not self.replaying

    # An order that the log does not show.

    def _follow_latest(self, entry: Entry) -> bool:
        before = self._latest
        is_marked = self.is_exclusive and entry.group == self.group
        is_unordered = self._lacks_link(entry, is_marked)
        if is_marked:
            self._end_prehistory(entry)
        is_unordered |= super()._follow_latest(entry) and not is_marked
        sample = Cause(entry.stream, entry.sequence, entry.topic, entry.stamp)
        if is_unordered and not self._reads(sample):  # nothing has waited for it
            self._latest = before
            return False
        return is_unordered

    def _lacks_link(self, entry: Entry, is_marked: bool) -> bool:
        """Whether an entry should have listed the last released sample as a cause, but has not."""
        stream, sequence, _, _ = self._latest
        if stream in (NO_STREAM, entry.stream) or self.lost or self.missing:
            return False
        for cause in reversed(entry.causes):
            if cause.stream == stream and cause.sequence >= sequence:
                return False
        if not is_marked:  # a running group has given it no place
            is_first = entry.sequence == 1 and not entry.causes
            return is_first and self._has_new_sample and entry.stream not in self._live
        if any(each.absent for each in self.partitions):  # the link may have been compacted
            return False
        if self._marked_by != self._checksum:
            return entry.sequence == 1 and self.topics.get(stream) == entry.topic
        return len(self.partitions) > 1

    def _report_disorder(self, entry: Entry) -> None:
        stop = replace(entry, sample=Stop("unordered"), size=0)
        if stop not in self._out[-1:]:
            super()._report_disorder(entry)
            self._out.append(stop)
