"""The merge of a total-order reader, which reports each missing sample at its position.

Several members may append the same stream, so its records can be late, reordered or repeated. A
record therefore waits at a gap in its stream as it does for a cause.

A record lists its causes in the agreed order. A reader that has no marks for old streams relies on
that: a cause that is listed before a consumed one has been consumed too.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from math import inf
from operator import attrgetter
from typing import Any, NamedTuple

from orderwire.records.enrolled import covering_alias
from orderwire.records.entries import Entry, HeldRecords, ReaderCheckpoint, ReadState
from orderwire.records.merge import OVERTAKEN_NS
from orderwire.records.one_history import OneHistoryMerge
from orderwire.records.records import TOTAL_CAUSES_MAX, Cause, in_record_time
from orderwire.records.spread import SpreadStream
from orderwire.records.tokens import ReaderToken

_TIME_MARK = 0
"""No stream has this id. A position that may omit streams stores its time as this lost cause."""
_POSITION_STREAMS = 100
"""A position has space for at least this many marks."""
STREAMS_KEPT = 4_096
"""A stream is forgotten once it has been idle while this many others have begun."""


class MergeHole(NamedTuple):
    """The `Entry.sample` of samples that the log lacks, from `Entry.sequence` up to `last`."""

    last: int
    is_explained: bool
    """Whether the reader's start, compaction or a loss that is already counted explains it."""


class TotalMerge(OneHistoryMerge):
    """Releases a `MergeHole` where `Merge` would count a sample as lost."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._resumed_at: int | None = None
        """The time of the token or position from which reading began, if it may omit streams."""
        self._resumed_marks: dict[int, int] = {}
        """Stream → its last consumed sample at the point from which the reader has resumed."""
        self._before_start: dict[int, int] = {}
        """Stream → its last record that was skipped because it precedes the start."""
        self._awaited: dict[int, int] = {}
        """Stream → the last of its absent samples that a held record waits for."""
        self._is_partial = False
        """Whether any partition is `partial`."""
        self._has_forgotten = False
        """Whether idle streams have been forgotten, so that an unknown stream may not be new."""
        self._earlier_marks: dict[int, int] = {}
        """`delivered` at the last search for idle streams."""
        self.on_forget: Callable[[Set[int]], None] = lambda streams: None
        """Called with the idle streams that have been forgotten."""

    def restore(self, marks: Mapping[ReadState, Mapping[int, int]], topic: str) -> None:
        """See `Merge.restore`."""
        super().restore(marks, topic)
        if (stamp := self._waived.pop(_TIME_MARK, None)) is not None:
            del self._orphans[_TIME_MARK, stamp]
            self._resumed_at = stamp
            self._resumed_marks = dict(self.delivered)
            for partition in marks:
                partition.partial = True

    def restore_token(self, token: ReaderToken) -> None:
        """See `Merge.restore_token`."""
        super().restore_token(token)
        if token.is_partial:
            self._resumed_at = token.stamp
            self._resumed_marks = dict(self.delivered)

    def checkpoint(self, unread: Iterable[Entry]) -> ReaderCheckpoint:
        """See `Merge.checkpoint`."""
        checkpoint = super().checkpoint(unread)
        latest = self._latest[2] or self._resumed_at or 0
        stamp = min([latest, *(each.stamp for each in checkpoint.unread)])
        if stamp > 0 and (self._is_partial or len(checkpoint.marks) > _POSITION_STREAMS):
            checkpoint.lost_causes[_TIME_MARK] = stamp
        return checkpoint

    def skips_through(self, stream: int, spread: bool = False) -> float:
        """See `Merge.skips_through`. Any unreleased record may fill a gap among the held ones."""
        return min(super().skips_through(stream, spread), self.delivered.get(stream, 0))

    def take(self, count: int, size: int) -> list[Entry]:
        """See `Merge.take`."""
        if len(self.delivered) >= len(self._earlier_marks) + STREAMS_KEPT and not self._held:
            self._forget_idle_streams()
        self._is_partial = any(each.partial for each in self.partitions)
        out = super().take(count, size)
        while self._held and self._has_capacity() and self._release_hole():
            self._release_held()
        if not self._held:
            self._awaited.clear()
        return out

    def _forget_idle_streams(self) -> None:
        """Continue like a reader that has started here, from a token without these streams."""
        idle = {
            stream
            for stream, last in self._earlier_marks.items()
            if stream > 0
            and self.delivered.get(stream) == last <= self.logged.get(stream, 0)
            and not (stream in self._live or stream in self._waived)
        }
        idle.difference_update(self._successors.values())
        tables: list[dict[Any, Any]] = [self.delivered, self.topics, self.logged, self._offsets]
        tables += self._appended, self._presumed, self._predecessors, self._replaced
        tables += self._spread, self._successors, self._before_start
        for table in tables:
            for stream in idle:
                table.pop(stream, None)
        self._earlier_marks = dict(self.delivered)
        if not idle:
            return
        self._skewed -= idle
        self._incarnations = {key: it for key, it in self._incarnations.items() if it not in idle}
        for partition in self.partitions:
            partition.streams = [each for each in partition.streams if each not in idle]
            partition.partial = True
        self._resumed_at = self._latest[2]
        self._resumed_marks = self._earlier_marks
        self._has_forgotten = True
        self.on_forget(idle)

    def _count_gap(self, partition: ReadState, entry: Entry) -> None:
        if entry.stream in self.delivered or not self._has_forgotten:
            super()._count_gap(partition, entry)

    # Late, reordered and repeated records.

    def _examine(self, partition: ReadState, entry: Entry) -> bool:
        stream = entry.stream
        last = self.delivered.get(stream)
        if last is None and stream > 0:
            is_repeated = self._repeats_omitted_stream(entry)
            if is_repeated or entry.stamp < self._since:
                self._before_start[stream] = max(entry.sequence, self._before_start.get(stream, 0))
            if is_repeated:
                return False
        is_awaited = (last or 0) < entry.sequence <= self._awaited.get(stream, 0)
        if is_awaited and entry.offset >= partition.scanned:
            self._restart_timeout()
        return super()._examine(partition, entry)

    def _repeats_omitted_stream(self, entry: Entry) -> bool:
        """Whether a record precedes the token or position, by both its time and its causes."""
        if self._resumed_at is None or entry.stamp >= self._resumed_at - OVERTAKEN_NS:
            return False
        if not entry.causes:  # a pattern may also match topics of another order
            return len(self.homes) == 1 or entry.stream in self._before_start
        return all(
            each.sequence < self._resumed_marks.get(each.stream, 0)
            for each in entry.causes
            if each.stream in self.delivered
        )

    def _add_to_held(self, held: HeldRecords, entry: Entry) -> bool:
        entries = held.entries
        if entry.sequence >= entries[-1].sequence:
            return super()._add_to_held(held, entry)
        at = bisect_left(entries, entry.sequence, key=attrgetter("sequence"))
        if entries[at].sequence == entry.sequence:
            return False
        entry.offset = min(entry.offset, entries[at].offset)  # a position must not pass the others
        entries.insert(at, entry)
        held.size += entry.size
        self._held_size += entry.size
        if (state := self._spread.get(entry.stream)) is not None:
            state.reorder()
        return at == 0

    def _follows_former(self, first: Entry) -> bool:
        """Whether a stream's first record must wait for its writer's previous incarnation.

        The log's order matters only for a record that begins an incarnation of the group.
        """
        causes = (cause for held in self._held.values() for cause in held.entries[0].causes)
        begins_group = first.sequence == 1 and not first.causes
        return begins_group and all(each.stream != first.stream for each in causes)

    def _overtakes(self, first: Entry) -> bool:
        return not first.causes and super()._overtakes(first)

    def _fills_gap(self, live: Entry) -> bool:
        if (held := self._held.get(live.stream)) is not None:
            return live.sequence < held.entries[0].sequence
        return super()._fills_gap(live)

    # What a record waits for.

    def _is_due(self, partition: ReadState, entry: Entry) -> bool:
        return not self._follows_gap(partition, entry) and super()._is_due(partition, entry)

    def _passes_gap(self, state: SpreadStream, last: int) -> bool:
        """Leave a gap to `_is_due`, so that it does not block the samples before it."""
        held = state.first
        waits = self._follows_gap(held.partition, held.entries[0])
        return waits or super()._passes_gap(state, last)

    def _follows_gap(self, partition: ReadState, entry: Entry) -> bool:
        """Whether a record's stream has earlier samples that this reader must deliver first."""
        stream = entry.stream
        last = self.delivered.get(stream, 0)
        if entry.sequence == last + 1 or stream < 0:
            return False
        partitions = partition.siblings
        passed = max(last, self._waived.get(stream, 0), self._before_start.get(stream, 0))
        if entry.sequence - 1 - passed <= _skipped(partitions):
            return False
        if entry.spread is not None and self._resumed_at is None:
            previous_stamp = entry.stamp - entry.spread.pause_ns
            is_trimmed = self._is_trimmed(partitions, previous_stamp)
            return previous_stamp >= self._since and not is_trimmed
        if stream in self._offsets or (self._since == -inf and (last or not self._is_partial)):
            return True
        if not (self._has_forgotten or any(each.start for each in partitions)):
            return True
        if last:  # near the start, timestamps and the agreed order may disagree
            return entry.stamp > self._since + OVERTAKEN_NS
        # Had the previous sample preceded the start, this one would list every stream since then.
        streams = max(len(self._offsets), len(self._resumed_marks)) - len(self.partitions)
        return 0 < len(entry.causes) < min(streams // 2, TOTAL_CAUSES_MAX)

    def _ready(self, causes: Sequence[Cause], overdue: bool) -> bool:
        return not self._unreleased(causes)

    def _unreleased(self, causes: Sequence[Cause]) -> list[Cause]:
        """Return the causes that must still be released, the last one first."""
        unreleased = []
        precedes_consumed = False
        for cause in reversed(causes):
            stream = cause.stream
            last = self.delivered.get(stream, 0)
            if last >= cause.sequence:
                precedes_consumed = True
            elif not self._reads(cause) or (precedes_consumed and self._is_partial and not last):
                continue
            elif cause.stamp < self._since and not self.logged.get(stream):
                self._presume(cause)
            elif cause.sequence > self._waived.get(stream, 0) or self.logged.get(stream, 0) > last:
                unreleased.append(cause)
        return unreleased

    # Holes.

    def _first_hole(self) -> tuple[HeldRecords, Cause] | None:
        """Return the oldest record that waits only for absent samples, and the first of these."""
        heads: dict[int, HeldRecords] = {}
        for held in sorted(self._held.values(), key=lambda each: each.entries[0].sequence):
            heads.setdefault(held.entries[0].stream, held)
        for held in sorted(heads.values(), key=lambda each: each.entries[0].stamp):
            entry = held.entries[0]
            causes = entry.causes
            if entry.correction_ns:
                causes = in_record_time(causes, entry.stamp, entry.correction_ns)
            needed = self._unreleased(causes)
            if self._follows_gap(held.partition, entry):
                needed.append(Cause(entry.stream, entry.sequence - 1, entry.topic, entry.stamp))
            if needed and not any(
                each.stream in heads and heads[each.stream].entries[0].sequence <= each.sequence
                for each in needed
            ):
                self._awaited = {each.stream: each.sequence for each in needed}
                return held, needed[-1]
        return None

    def _is_deadlocked(self) -> bool:
        return super()._is_deadlocked() and self._first_hole() is None

    def _release_hole(self) -> bool:
        """Stop waiting for the first absent samples, if it is time; return whether it was."""
        is_searching = self._unverified.marks or any(each.rescans for each in self.partitions)
        if is_searching or (found := self._first_hole()) is None:
            return False
        held, absent = found
        stream = absent.stream
        effect = held.entries[0]
        if self.is_pending(stream, absent.sequence):
            self._restart_timeout()
            return False
        is_trimmed = self._resumed_at is None and self._precedes_start(absent)
        if effect.offset >= held.partition.overdue and not (is_trimmed and self._is_gone(absent)):
            return False
        released = len(self._out)
        self._release_live()  # during a replay, they have not been considered yet
        if len(self._out) > released:
            return True
        home = self.homes.get(covering_alias(absent.topic), held.partition)
        is_omitted = self._is_partial and stream not in self.delivered
        first = self.delivered.get(stream, 0) + 1
        count = 1 if is_omitted else absent.sequence - first + 1
        hole = MergeHole(absent.sequence, is_trimmed or _attribute_to_skipped(count, home.siblings))
        if not hole.is_explained:
            self.missing += count
        offset = self.low_water(home)
        self._out.append(
            Entry(
                stream,
                first,
                absent.topic,
                effect.source,
                absent.stamp,
                causes=(),
                size=0,
                offset=offset,
                sample=hole,
            )
        )
        self.resume(stream, absent.sequence, absent.topic)
        self._offsets[stream] = offset
        self._accept_absence(stream, absent.sequence)
        return True


def _skipped(partitions: Iterable[ReadState]) -> int:
    return sum(each.absent + each.corrupt for each in partitions)


def _attribute_to_skipped(count: int, partitions: Sequence[ReadState]) -> bool:
    """Account for absent samples with offsets that have no record, if there are enough."""
    if count > _skipped(partitions):
        return False
    for each in partitions:
        corrupt = min(count, each.corrupt)
        absent = min(count - corrupt, each.absent)
        each.corrupt -= corrupt
        each.absent -= absent
        count -= corrupt + absent
    return True
