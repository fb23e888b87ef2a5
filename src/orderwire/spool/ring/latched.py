"""Tracks how long latched samples are valid, and spares them when their segment is overwritten.

Each latched writer has a kept stream of its own, so the samples that are valid at some time are
that stream's last ones before it, as many as the writer's depth. Of an overwritten segment, only a
stream's last samples can still be valid at a time that the ring has. They stay in a small copy of
the segment until they are uploaded, or the ring has no time left at which their writer was present.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from orderwire.base.intervals import difference
from orderwire.records.bridged import RETAINED
from orderwire.records.status.records import WriterPresence
from orderwire.spool.ring.files import KeptStream, RingFiles, RingPart
from orderwire.spool.ring.ledger import KeptHistory, Latch, RingLedger, offset_ns
from orderwire.spool.segment import FrameSegment

SHARE_MAX = 0.25
SAMPLES_MAX = 8_192
"""Limits of the spared parts that no window has asked for. The first is a share of the ring."""
_STATE_BYTES = 800


class Spared(NamedTuple):
    """A stream's last samples in a segment that is to be overwritten."""

    history: KeptHistory
    segment: FrameSegment
    samples: int
    size: int
    is_waiting: bool
    """Whether a transfer has yet to upload the last one."""


class LatchedStreams:
    """Tracks the validity of latched samples, by changing a ledger's `latches` in memory."""

    def __init__(self, ledger: RingLedger, files: RingFiles) -> None:
        self._ledger = ledger
        self._files = files
        self._departed: set[str] = set()
        """The writers that had left at the last call of `follow_writers`. They may come back."""

    def follow(self, stream_ids: Sequence[int]) -> None:
        """Account for new samples."""
        latches = self._ledger.latches
        for stream_id in stream_ids:
            state = self._files.streams[stream_id].state
            if state.latched_writer is None:
                continue
            if (latch := latches.get(stream_id)) is None:
                latches[stream_id] = Latch(state.latched_writer, state.session)
            elif latch.end is not None and latch.end < self._ledger.streams[stream_id].last_stamp:
                latch.end = None

    def follow_writers(self, writers: Mapping[str, WriterPresence], session: int) -> bool:
        """Apply the depths and departures of a session's writers. Return whether any is new."""
        latches = self._ledger.latches
        before = [(each.end, each.depth) for each in latches.values()]
        for stream_id, latch in latches.items():
            if latch.session != session or (period := writers.get(latch.writer)) is None:
                continue
            history = self._ledger.streams[stream_id]
            latch.depth = period.depth
            if period.until_ns is None and latch.writer in self._departed:
                latch.end = None
            elif period.until_ns is not None and latch.end is None:
                self._end(history, period.until_ns)
        self._departed = {name for name, each in writers.items() if each.until_ns is not None}
        self._end_replaced()
        return before != [(each.end, each.depth) for each in latches.values()]

    def _end_replaced(self) -> None:
        """End a writer's earlier streams once its newer one has a whole history."""
        earlier: dict[tuple[str, str], list[KeptHistory]] = defaultdict(list)
        for history, latch in self._current():
            streams = earlier[history.name, latch.writer]
            stamp = history.first_stamp if latch.depth == 1 else history.last_stamp
            while streams and history.last >= latch.depth:
                self._end(streams.pop(), stamp + offset_ns(history.timeline))
            streams.append(history)

    def end_other_sessions(self, session: int, now_ns: int) -> None:
        """End the streams of the latched DDS writers that an earlier process has received.

        A new process gets the samples of the writers that still exist again.
        """
        last_ns: dict[str, int] = {}
        for history in self._ledger.streams.values():  # the clock may not be set yet
            boot = history.timeline.boot
            last_ns[boot] = max(last_ns.get(boot, now_ns), _last_ns(history))
        for history, latch in self._current():
            if latch.writer != RETAINED and latch.session != session:
                self._end(history, last_ns[history.timeline.boot])

    def _current(self) -> Iterator[tuple[KeptHistory, Latch]]:
        for stream_id, latch in self._ledger.latches.items():
            if latch.end is None:
                yield self._ledger.streams[stream_id], latch

    def _end(self, history: KeptHistory, time_ns: int) -> None:
        stamp = time_ns - offset_ns(history.timeline)
        self._ledger.latches[history.id].end = max(stamp, history.last_stamp)

    def spared(self, victims: Sequence[FrameSegment]) -> list[Spared]:
        """Return the latched samples that must outlast `victims`, which are sorted oldest first."""
        if not (victims and self._ledger.latches):
            return []
        needed = list(self._needed(victims))
        spared = [each for each in needed if each.is_waiting]
        budget = SHARE_MAX * self._files.capacity
        for each in _by_priority([each for each in needed if not each.is_waiting])[:SAMPLES_MAX]:
            if each.size <= budget:
                budget -= each.size
                spared.append(each)
        return spared

    def _needed(self, victims: Sequence[FrameSegment]) -> Iterator[Spared]:
        ledger = self._ledger
        overwritten_ns = max(
            span.stamp + offset_ns(ledger.streams[stream_id].timeline)
            for stream_id, span in victims[-1].spans.items()
        )
        waiting = {(it.stream, it.waiting.start) for it in ledger.transfers.values() if it.waiting}
        for segment in victims:
            for stream_id, span in segment.spans.items():
                if stream_id not in ledger.latches:
                    continue
                history = ledger.streams[stream_id]
                stream = self._files.streams[stream_id]
                part = stream.part_in(segment)
                is_waiting = (stream_id, span.last) in waiting
                if count := max(self._still_valid(history, part, overwritten_ns), is_waiting):
                    size = _size_of_last(stream, part, count)
                    yield Spared(history, segment, count, size, is_waiting)

    def _still_valid(self, history: KeptHistory, part: RingPart, after_ns: int) -> int:
        """Return how many of a part's last samples a window after this time may need."""
        span = part.span
        latch = self._ledger.latches[history.id]
        after = after_ns - offset_ns(history.timeline)
        if latch.end is not None and latch.end <= after:
            return 0
        stream = self._files.streams[history.id]
        newest = max(span.last, stream.last_until(after))
        for extent in self._files.overwritten(history):
            if extent.end <= after:
                newest = max(newest, extent.last)
        count = min(span.last - newest + latch.depth, span.last - span.first + 1)
        if count < 1:
            return 0
        stamps = stream.stamp_before(span.stamp + 1, count), span.stamp
        return count if difference([stamps], history.requested) else 0


def _last_ns(history: KeptHistory) -> int:
    return history.last_stamp + offset_ns(history.timeline)


def _size_of_last(stream: KeptStream, part: RingPart, count: int) -> int:
    """Estimate the bytes needed to spare this many of a part's last samples.

    Both files of a segment have the stream's state.
    """
    schema = stream.state.schema
    state_bytes = _STATE_BYTES + (len(schema.definition) if schema else 0)
    return part.span.size_after(part.span.last - count) + 2 * state_bytes


def _by_priority(oldest_first: list[Spared]) -> list[Spared]:
    """Sort spared samples so that each topic's newest writers come first.

    A restarting node then displaces no other topic.
    """
    sizes: Counter[str] = Counter()
    ranked = []
    for each in reversed(oldest_first):
        sizes[each.history.name] += each.size
        ranked.append((sizes[each.history.name], each))
    ranked.sort(key=lambda pair: pair[0])
    return [each for _, each in ranked]
