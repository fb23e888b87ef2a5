"""The segments of a ring, and where each kept stream's samples and times lie in them.

A segment is overwritten by deleting it, so missing sequence numbers between two segments are
overwritten samples. Those missing within a segment are corrupt, which their upload reports.
"""

import contextlib
import logging
from bisect import bisect_left, bisect_right
from collections.abc import Container, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from orderwire.kernel import LocalProtocolError
from orderwire.kernel.parsing import UNREADABLE
from orderwire.participant.persistent.ring.ledger import History
from orderwire.participant.persistent.spool.directory import Directory
from orderwire.participant.persistent.spool.samples import Stored
from orderwire.participant.persistent.spool.segment import FrameSegment, Name, Span
from orderwire.participant.persistent.spool.state import Chunk, StreamState, Update
from orderwire.participant.persistent.spool.store import LOCK_WAIT_S, available_bytes

_LOG = logging.getLogger(__name__)

SEGMENTS = 32
"""A full ring has about this many, or more if they would exceed the next two limits."""
SEGMENT_BYTES_MAX = 64 << 20
SEGMENT_COMMITS_MAX = 4_096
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


class Part(NamedTuple):
    """A stream's samples in one segment."""

    segment: FrameSegment
    span: Span
    opening_stamp: int
    preceding_stamp: int


class Extent(NamedTuple):
    """Consecutive samples, whose stamps lie from `start` to `end`."""

    first: int
    last: int
    start: int
    end: int


class KeptStream:
    """The samples that the ring has of one stream."""

    def __init__(self, state: KeptState) -> None:
        self.state = state
        self.parts: list[Part] = []

    def present(self) -> list[Extent]:
        """Return them in as few extents as possible."""
        extents: list[Extent] = []
        for _, span, opening_stamp, _ in self.parts:
            if extents and extents[-1].last + 1 == span.first:
                extents[-1] = Extent(extents[-1].first, span.last, extents[-1].start, span.stamp)
            else:
                extents.append(Extent(span.first, span.last, opening_stamp, span.stamp))
        return extents

    def first_from(self, stamp: int) -> int:
        """Return the first sample that may be this late. A present one must be."""
        part = self.parts[bisect_left(self.parts, stamp, key=lambda each: each.span.stamp)]
        first = part.span.first
        for sequence, its_stamp in part.segment.stamps(self.state.id):
            if its_stamp >= stamp:
                break
            first = sequence + 1
        return first

    def last_until(self, stamp: int) -> int:
        """Return the last sample that may be this early, or 0."""
        count = bisect_right(self.parts, stamp, key=lambda each: each.opening_stamp)
        if not count:
            return 0
        segment, span, _, _ = self.parts[count - 1]
        for sequence, its_stamp in segment.stamps(self.state.id) if span.stamp > stamp else ():
            if its_stamp > stamp:
                return sequence - 1
        return span.last

    def parts_with(self, sequences: range) -> list[Part]:
        """Return the parts that have any of these samples."""
        start = bisect_left(self.parts, sequences.start, key=lambda each: each.span.last)
        stop = bisect_left(self.parts, sequences.stop, key=lambda each: each.span.first)
        return self.parts[start:stop] if sequences else []

    def size_of(self, sequences: range) -> int:
        """Estimate the bytes of these samples."""
        return sum(
            part.span.size_after(sequences.start - 1) - part.span.size_after(sequences.stop - 1)
            for part in self.parts_with(sequences)
        )

    def samples(self, sequences: range) -> Iterator[Stored]:
        """Yield those of these samples that are intact."""
        for part in self.parts_with(sequences):
            for stored in part.segment.samples(self.state.id, sequences.start - 1):
                if stored[0].sequence not in sequences:
                    return
                yield stored


class RingFiles:
    """Its methods block, raise OSError, and must all be called from one thread."""

    def __init__(self, directory: Path, bytes_max: int) -> None:
        self.streams: dict[int, KeptStream] = {}
        self.capacity = self.bytes_max = bytes_max
        """`capacity` also respects the free space of the file system."""
        self._directory = Directory(directory)
        self._sealed: dict[FrameSegment, None] = {}
        self._sealed_bytes = 0
        self._active: FrameSegment | None = None
        self._number = self._commits = 0

    @property
    def used_bytes(self) -> int:
        """The size of all segments."""
        return self._sealed_bytes + (self._active.size if self._active else 0)

    @property
    def segment_bytes(self) -> int:
        """The size at which a segment is sealed."""
        return min(max(self.capacity // SEGMENTS, _SEGMENT_BYTES_MIN), SEGMENT_BYTES_MAX)

    def open(self) -> bool:
        """Become the owner. Return False if some segment's samples cannot be identified."""
        self._directory.acquire(LOCK_WAIT_S)
        is_whole = True
        for segment in self._directory.segments():
            if not isinstance(segment, FrameSegment):
                raise OSError(f"{segment.path.name} belongs to a spool; move it away")
            self._recover(segment)
            self._number = segment.name.number
            self._add_sealed(segment)
            is_whole &= segment.is_accounted
        return is_whole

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
        """Start again if the files were deleted, and return whether they were there."""
        if not self._directory.is_owned:
            self._directory.recreate()
        elif self._active is None or not self._active.is_deleted:
            return True
        _LOG.error("the ring %s was deleted while in use; starting a new one", self._directory.path)
        self._seal()
        for segment in [each for each in self._sealed if not each.path.exists()]:
            self.remove(segment)
        return False

    def victims(self, size: int, pinned: Container[FrameSegment]) -> list[FrameSegment] | None:
        """Return the oldest segments that must go for this many bytes; `None` if too few can."""
        available = available_bytes(self._directory.path, _RESERVES)
        self.capacity = max(0, min(self.bytes_max, self.used_bytes + available))
        if self._active is not None and (
            self._active.size + size > self.segment_bytes or self._commits >= SEGMENT_COMMITS_MAX
        ):
            self._seal()
        # A segment's worth is left for the indexes and the ledger.
        excess, victims = self.used_bytes + size + self.segment_bytes - self.capacity, []
        for segment in self._sealed:
            if excess <= 0:
                break
            if segment not in pinned:
                victims.append(segment)
                excess -= segment.size
        return victims if excess <= 0 else None

    def has_newest(self, segment: FrameSegment) -> bool:
        """Return whether no other segment shows where one of its streams ends."""
        return any(self.streams[each].parts[-1].segment is segment for each in segment.spans)

    def remove(self, segment: FrameSegment) -> None:
        """Overwrite a sealed segment."""
        segment.remove()
        del self._sealed[segment]
        self._sealed_bytes -= segment.size
        for stream_id, span in segment.spans.items():
            parts = self.streams[stream_id].parts
            del parts[bisect_left(parts, span.last, key=lambda each: each.span.last)]

    def commit(self, additions: Sequence[tuple[KeptState, Chunk]]) -> None:
        """Append a chunk to each of some streams, whose states are as for a new segment."""
        try:
            segment = self._active or self._start_segment()
            additions = [(self._within(segment, state), chunk) for state, chunk in additions]
            segment.commit([Update(0, state, [chunk]) for state, chunk in additions])
        except OSError:
            self._seal()  # the next attempt uses other blocks
            raise
        self._commits += 1
        for state, _ in additions:
            self._add_part(segment, state)
        with contextlib.suppress(OSError):  # the samples' file has the same summaries
            segment.sync_index()

    def overwritten(self, history: History) -> Iterator[Extent]:
        """Yield the samples of a stream that the ring no longer has."""
        first, start = 1, history.first_stamp
        for part in self.streams[history.id].parts if history.id in self.streams else ():
            if first < part.span.first:
                yield Extent(first, part.span.first - 1, start, part.preceding_stamp)
            first, start = part.span.last + 1, part.span.stamp + 1
        if first <= history.last:
            yield Extent(first, history.last, start, history.last_stamp)

    def _within(self, segment: FrameSegment, state: KeptState) -> KeptState:
        if state.id not in segment.spans:
            return state
        _, _, opening_stamp, preceding_stamp = self.streams[state.id].parts[-1]
        return replace(state, opening_stamp=opening_stamp, preceding_stamp=preceding_stamp)

    def _add_part(self, segment: FrameSegment, state: KeptState) -> None:
        stream = self.streams.setdefault(state.id, KeptStream(state))
        stream.state = state
        if stream.parts and stream.parts[-1].segment is segment:
            stream.parts.pop()
        span = segment.spans[state.id]
        stream.parts.append(Part(segment, span, state.opening_stamp, state.preceding_stamp))

    def _start_segment(self) -> FrameSegment:
        self._number, self._commits = self._number + 1, 0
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
