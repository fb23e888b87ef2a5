"""The segments of a ring, and where each kept stream's samples and times lie in them.

A segment is overwritten by deleting it, so missing sequence numbers between two segments are
overwritten samples. Those missing within a segment are corrupt, which their upload reports.
If some of its samples must stay, they are first copied to its next revision.
"""

import contextlib
import logging
from bisect import bisect_left, bisect_right
from collections.abc import Container, Iterator, Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from orderwire.base import LocalProtocolError
from orderwire.base.parsing import UNREADABLE
from orderwire.spool.directory import Directory
from orderwire.spool.ring.ledger import KeptHistory
from orderwire.spool.samples import Stored
from orderwire.spool.segment import FrameSegment, Name, SegmentSpan
from orderwire.spool.state import Chunk, StreamState, StreamUpdate
from orderwire.spool.store import LOCK_WAIT_S, available_bytes

_LOG = logging.getLogger(__name__)

SEGMENTS = 32
"""A full ring has about this many, or more if they would exceed the next two limits."""
SEGMENT_BYTES_MAX = 64 << 20
SEGMENT_COMMITS_MAX = 4_096
NAMES_MAX = 8_192
"""A segment is overwritten early if later ones have more topics, because each takes memory."""
_SEGMENT_BYTES_MIN = 32 << 10
_PREALLOCATED_BYTES_MAX = 64 << 10
_RESERVES = 2
"""The ring leaves twice the spool's reserve free, so it shrinks before the spool runs out."""


class KeptState(StreamState, frozen=True, kw_only=True):
    """What each segment stores about a kept stream."""

    name: str
    """The topic. In a shared Kafka topic, `topic` is a shared name."""
    first_stamp: int = 0
    longest_pause_ns: int = 0
    opening_stamp: int = 0
    preceding_stamp: int = 0
    """These two are of the stream's first sample in this segment, and of the sample before it."""
    latched_writer: str | None = None
    """Set if all its samples are from this latched writer."""
    session: int = 0
    """Identifies the process that has received a latched writer's samples."""


class RingPart(NamedTuple):
    """A stream's samples in one segment."""

    segment: FrameSegment
    span: SegmentSpan
    opening_stamp: int
    preceding_stamp: int


class RingExtent(NamedTuple):
    """Consecutive samples, whose stamps lie from `start` to `end`."""

    first: int
    last: int
    start: int
    end: int


class KeptStream:
    """The samples that the ring has of one stream."""

    def __init__(self, state: KeptState) -> None:
        self.state = state
        self.parts: list[RingPart] = []
        self._run_starts: list[int] = []
        """The indexes of the parts that do not continue the one before."""

    def add(self, part: RingPart) -> None:
        """Append a part, or replace the last one, which has grown."""
        if self.parts and self.parts[-1].segment is part.segment:
            self.parts[-1] = part
            return
        self.parts.append(part)
        if self._starts_run(len(self.parts) - 1):
            self._run_starts.append(len(self.parts) - 1)

    def remove(self, segment: FrameSegment, remainder: RingPart | None) -> None:
        """Remove the stream's part in a segment, or replace that part with `remainder`."""
        index = self._index_of(segment)
        self.parts[index : index + 1] = [] if remainder is None else [remainder]
        candidates = {index, *self._run_starts, *(each - 1 for each in self._run_starts)}
        self._run_starts = sorted(filter(self._starts_run, candidates))

    def _starts_run(self, index: int) -> bool:
        if not 0 <= index < len(self.parts):
            return False
        return index == 0 or self.parts[index - 1].span.last + 1 != self.parts[index].span.first

    def runs(self) -> Iterator[tuple[RingPart, RingPart]]:
        """Yield the first and the last part of each series of consecutive samples."""
        for start, stop in pairwise([*self._run_starts, len(self.parts)]):
            yield self.parts[start], self.parts[stop - 1]

    def present(self) -> list[RingExtent]:
        """Return the stream's samples in the ring, in as few extents as possible."""
        return [
            RingExtent(first.span.first, last.span.last, first.opening_stamp, last.span.stamp)
            for first, last in self.runs()
        ]

    def part_in(self, segment: FrameSegment) -> RingPart:
        """Return the stream's part in a segment, which must have samples of the stream."""
        return self.parts[self._index_of(segment)]

    def _index_of(self, segment: FrameSegment) -> int:
        last = segment.spans[self.state.id].last
        return bisect_left(self.parts, last, key=lambda each: each.span.last)

    def stamp_before(self, stamp: int, count: int = 1) -> int:
        """Return the stamp of the oldest of the last `count` samples before `stamp`.

        The ring must have a sample of the stream that is earlier than `stamp`. If it has fewer
        than `count`, the result is that of its first.
        """
        end = bisect_left(self.parts, stamp, key=lambda each: each.opening_stamp)
        for part in reversed(self.parts[:end]):
            if count == 1 and part.span.stamp < stamp:
                return part.span.stamp
            earlier = [its for _, its in part.segment.stamps(self.state.id) if its < stamp]
            earlier = earlier or [part.opening_stamp]
            if count <= len(earlier):
                return earlier[-count]
            count -= len(earlier)
        return self.parts[0].opening_stamp

    def first_from(self, stamp: int) -> int:
        """Return the sequence number of the first sample that may be at or after `stamp`.

        The ring must have a sample of the stream that is that late.
        """
        part = self.parts[bisect_left(self.parts, stamp, key=lambda each: each.span.stamp)]
        first = part.span.first
        if stamp <= part.opening_stamp:
            return first
        for sequence, its_stamp in part.segment.stamps(self.state.id):
            if its_stamp >= stamp:
                break
            first = sequence + 1
        return first

    def last_until(self, stamp: int) -> int:
        """Return the sequence number of the last sample that may be at or before `stamp`, or 0."""
        count = bisect_right(self.parts, stamp, key=lambda each: each.opening_stamp)
        if not count:
            return 0
        segment, span, _, _ = self.parts[count - 1]
        for sequence, its_stamp in segment.stamps(self.state.id) if span.stamp > stamp else ():
            if its_stamp > stamp:
                return sequence - 1
        return span.last

    def parts_with(self, sequences: range) -> list[RingPart]:
        """Return the parts that have a sample with any of the given sequence numbers."""
        start = bisect_left(self.parts, sequences.start, key=lambda each: each.span.last)
        stop = bisect_left(self.parts, sequences.stop, key=lambda each: each.span.first)
        return self.parts[start:stop] if sequences else []

    def size_of(self, sequences: range) -> int:
        """Estimate the bytes of the samples with the given sequence numbers."""
        return sum(
            part.span.size_after(sequences.start - 1) - part.span.size_after(sequences.stop - 1)
            for part in self.parts_with(sequences)
        )

    def samples(self, sequences: range) -> Iterator[Stored]:
        """Yield the intact samples with the given sequence numbers."""
        for part in self.parts_with(sequences):
            for stored in part.segment.samples(self.state.id, sequences.start - 1):
                if stored[0].sequence not in sequences:
                    return
                yield stored


def _part(segment: FrameSegment, state: KeptState) -> RingPart:
    return RingPart(segment, segment.spans[state.id], state.opening_stamp, state.preceding_stamp)


def _updates(additions: Sequence[tuple[KeptState, Chunk]]) -> list[StreamUpdate]:
    """Wrap states and chunks for a segment's commit. Only a spool numbers its streams."""
    return [StreamUpdate(number=0, state=state, chunks=[chunk]) for state, chunk in additions]


class RingFiles:
    """Manages a ring's segment files, and indexes the kept streams in them.

    Its methods block, raise OSError, and must all be called from one thread.
    """

    def __init__(self, directory: Path, bytes_max: int) -> None:
        self.streams: dict[int, KeptStream] = {}
        self.capacity = self.bytes_max = bytes_max
        """`capacity` also respects the free space of the file system."""
        self._directory = Directory(directory)
        self._sealed: dict[FrameSegment, None] = {}
        """An ordered set, oldest first."""
        self._sealed_bytes = 0
        self._surplus_number = 0
        """The segments up to this number are beyond `NAMES_MAX`."""
        self._active: FrameSegment | None = None
        """The segment that is being appended to; `None` until a commit needs one."""
        self._number = 0
        """The number of the newest segment."""
        self._commits = 0
        """The commits in the active segment."""

    @property
    def used_bytes(self) -> int:
        """The size of all segments."""
        return self._sealed_bytes + (self._active.size if self._active else 0)

    @property
    def segment_bytes(self) -> int:
        """The size at which a segment is sealed."""
        return min(max(self.capacity // SEGMENTS, _SEGMENT_BYTES_MIN), SEGMENT_BYTES_MAX)

    def open(self) -> bool:
        """Lock the ring's directory, and index the existing segments.

        Return False if some segment's samples cannot be identified.
        """
        self._directory.acquire(LOCK_WAIT_S)
        is_whole = True
        for segment in self._latest_revisions():
            self._recover(segment)
            self._number = segment.name.number
            self._add_sealed(segment)
            is_whole &= segment.is_accounted
        return is_whole

    def _latest_revisions(self) -> list[FrameSegment]:
        """Return the valid revision of each segment, and delete the other revisions.

        After a crash, a copy is known to be whole only if its original's samples are gone.
        """
        by_number: dict[int, FrameSegment] = {}
        for segment in self._directory.segments():
            if not isinstance(segment, FrameSegment):
                raise OSError(f"{segment.path.name} belongs to a spool; move it away")
            if (original := by_number.get(segment.name.number)) is not None:
                if original.path.exists():
                    segment.remove()
                    continue
                original.remove()
            by_number[segment.name.number] = segment
        return list(by_number.values())

    def _recover(self, segment: FrameSegment) -> None:
        states = segment.recover()
        for stream_id in list(segment.spans):
            try:
                self._add_part(segment, msgspec.convert(states[stream_id], KeptState))
            except (KeyError, LocalProtocolError, *UNREADABLE):
                del segment.spans[stream_id]
                segment.is_accounted = False

    def close(self) -> None:
        """Release the ring."""
        self._seal()
        self._directory.release()

    def check_presence(self) -> bool:
        """Return whether the ring's files still exist, and start a new ring if they do not."""
        if not self._directory.is_owned:
            self._directory.recreate()
        elif self._active is None or not self._active.is_deleted:
            return True
        _LOG.error("the ring %s was deleted while in use; starting a new one", self._directory.path)
        self._seal()
        for segment in [each for each in self._sealed if not each.path.exists()]:
            self.remove(segment)
        return False

    def prepare(self, size: int) -> bool:
        """Prepare a commit of this many bytes, and return whether segments must go first."""
        self._surplus_number = 0
        available = available_bytes(self._directory.path, _RESERVES)
        self.capacity = max(0, min(self.bytes_max, self.used_bytes + available))
        if self._active is not None and (
            self._active.size + size > self.segment_bytes
            or self._commits >= SEGMENT_COMMITS_MAX
            or len(self._active.spans) > NAMES_MAX
        ):
            self._seal()
            self._find_surplus()
        return self._excess(size) > 0 or bool(self._surplus_number)

    def _excess(self, size: int) -> int:
        """Return how many bytes must be freed before a commit of `size` bytes.

        A segment's worth of the capacity is left for the indexes and the ledger.
        """
        return self.used_bytes + size + self.segment_bytes - self.capacity

    def _find_surplus(self) -> None:
        names: set[str] = set()
        for segment in reversed(self._sealed) if len(self.streams) > NAMES_MAX else ():
            if len(names) > NAMES_MAX:
                self._surplus_number = segment.name.number
                return
            names.update(self.streams[each].state.name for each in segment.spans)

    def victims(self, size: int, pinned: Container[FrameSegment]) -> list[FrameSegment] | None:
        """Return the oldest segments that must go for this many bytes; `None` if too few can."""
        excess = self._excess(size)
        victims = []
        for segment in self._sealed:
            if excess <= 0 and segment.name.number > self._surplus_number:
                break
            if segment not in pinned:
                victims.append(segment)
                excess -= segment.size
        return victims if excess <= 0 else None

    def has_newest(self, segment: FrameSegment) -> bool:
        """Return whether a segment has the newest samples of any of its streams.

        No other segment then shows where that stream ends.
        """
        return any(self.streams[each].parts[-1].segment is segment for each in segment.spans)

    def remove(self, segment: FrameSegment) -> None:
        """Overwrite a sealed segment."""
        segment.remove()
        del self._sealed[segment]
        self._sealed_bytes -= segment.size
        for stream_id in segment.spans:
            self.streams[stream_id].remove(segment, None)

    def shrink(self, segment: FrameSegment, counts: Mapping[int, int]) -> None:
        """Overwrite a sealed segment, except for this many last samples of each given stream."""
        if sum(counts.values()) == sum(it.last - it.first + 1 for it in segment.spans.values()):
            return
        additions = [last for each in counts.items() for last in self._last_samples(segment, *each)]
        if not additions:
            self.remove(segment)
            return
        name = Name(segment.name.number, segment.name.revision + 1)
        copy = FrameSegment(name, name.path(self._directory.path, ".db"))
        try:
            copy.create(reserve_bytes=0)
            copy.commit(_updates(additions))
            copy.close()
            segment.remove()
        except OSError:
            copy.remove()
            raise
        self._sealed = {copy if each is segment else each: None for each in self._sealed}
        self._sealed_bytes += copy.size - segment.size
        remainders = {state.id: _part(copy, state) for state, _ in additions}
        for stream_id in segment.spans:
            self.streams[stream_id].remove(segment, remainders.get(stream_id))

    def _last_samples(
        self, segment: FrameSegment, stream_id: int, count: int
    ) -> Iterator[tuple[KeptState, Chunk]]:
        """Yield a stream's last samples in a segment as `commit` takes them, if they are intact."""
        stream = self.streams[stream_id]
        _, span, _, preceding_stamp = stream.part_in(segment)
        intact = list(segment.samples(stream_id, span.last - count))
        while intact and intact[0][0].sequence + len(intact) <= span.last:
            del intact[0]
        if not intact:
            return
        samples, causes, sizes = map(list, zip(*intact, strict=True))
        opening_stamp = samples[0].stamp
        if span.first < samples[0].sequence:
            preceding_stamp = stream.stamp_before(opening_stamp)
        state = replace(stream.state, opening_stamp=opening_stamp, preceding_stamp=preceding_stamp)
        yield state, Chunk(span.last, samples, causes, sizes)

    def commit(self, additions: Sequence[tuple[KeptState, Chunk]]) -> None:
        """Append one chunk per given stream to the active segment.

        Each stream's state must be given as for a new segment.
        """
        try:
            segment = self._active or self._start_segment()
            additions = [(self._within(segment, state), chunk) for state, chunk in additions]
            segment.commit(_updates(additions))
        except OSError:
            self._seal()  # the next attempt uses other blocks
            raise
        self._commits += 1
        for state, _ in additions:
            self._add_part(segment, state)
        with contextlib.suppress(OSError):  # the samples' file has the same summaries
            segment.sync_index()

    def overwritten(self, history: KeptHistory) -> Iterator[RingExtent]:
        """Yield the samples of a stream that the ring no longer has."""
        first = 1
        start = history.first_stamp
        for part, last in self.streams[history.id].runs() if history.id in self.streams else ():
            if first < part.span.first:
                yield RingExtent(first, part.span.first - 1, start, part.preceding_stamp)
            first = last.span.last + 1
            start = last.span.stamp + 1
        if first <= history.last:
            yield RingExtent(first, history.last, start, history.last_stamp)

    def _within(self, segment: FrameSegment, state: KeptState) -> KeptState:
        if state.id not in segment.spans:
            return state
        _, _, opening_stamp, preceding_stamp = self.streams[state.id].parts[-1]
        return replace(state, opening_stamp=opening_stamp, preceding_stamp=preceding_stamp)

    def _add_part(self, segment: FrameSegment, state: KeptState) -> None:
        stream = self.streams.setdefault(state.id, KeptStream(state))
        stream.state = state
        stream.add(_part(segment, state))

    def _start_segment(self) -> FrameSegment:
        self._number += 1
        self._commits = 0
        name = Name(self._number)
        self._active = FrameSegment(name, name.path(self._directory.path, ".db"))
        self._active.create(min(_PREALLOCATED_BYTES_MAX, self.segment_bytes // 8))
        return self._active

    def _seal(self) -> None:
        if (segment := self._active) is not None:
            self._active = None
            segment.close()
            self._add_sealed(segment)

    def _add_sealed(self, segment: FrameSegment) -> None:
        if segment.spans:
            self._sealed[segment] = None
            self._sealed_bytes += segment.size
        else:
            with contextlib.suppress(OSError):
                segment.remove()
