"""Tracks how long latched samples are valid, and spares them when their segment is overwritten.

Each latched writer has a kept stream of its own, so the sample that is valid at some time is that
stream's last one before it. Of an overwritten segment, only a stream's last sample can still be
valid at a time that the ring has. It stays in a small copy of the segment until it is uploaded.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from orderwire.persistence.bridged import RETAINED
from orderwire.recorder.ring.files import KeptStream, Part, RingFiles
from orderwire.recorder.ring.ledger import History, Latch, Ledger, offset_ns
from orderwire.recorder.spool.segment import FrameSegment

SHARE_MAX = 0.25
SAMPLES_MAX = 8_192
"""Limits of the spared samples that no window has asked for. The first is a share of the ring."""
_STATE_BYTES = 800


class Spared(NamedTuple):
    """A stream's last sample in a segment that is to be overwritten."""

    history: History
    segment: FrameSegment
    size: int
    is_waiting: bool
    """Whether a transfer has yet to upload it."""


class LatchedStreams:
    """Tracks the validity of latched samples, by changing a ledger's `latches` in memory."""

    def __init__(self, ledger: Ledger, files: RingFiles) -> None:
        self._ledger = ledger
        self._files = files

    def follow(self, stream_ids: Sequence[int]) -> None:
        """Account for new samples. A writer's new stream ends its earlier one."""
        latches = self._ledger.latches
        has_new = False
        for stream_id in stream_ids:
            state = self._files.streams[stream_id].state
            if state.latched_writer is None:
                continue
            if (latch := latches.get(stream_id)) is None:
                latches[stream_id] = Latch(state.latched_writer, state.session)
                has_new = True
            elif latch.end is not None and latch.end < self._ledger.streams[stream_id].last_stamp:
                latch.end = None
        if has_new:
            self._end_replaced()

    def _end_replaced(self) -> None:
        newest: dict[tuple[str, str], History] = {}
        for history, latch in self._current():
            if (earlier := newest.get((history.name, latch.writer))) is not None:
                self._end(earlier, history.first_stamp + offset_ns(history.timeline))
            newest[history.name, latch.writer] = history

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

    def end_topics(self, times_ns: Mapping[str, int]) -> None:
        """End the streams of topics whose writers had all left at these record times."""
        for history, _ in self._current():
            if history.name in times_ns and _last_ns(history) <= times_ns[history.name]:
                self._end(history, times_ns[history.name])

    def _current(self) -> Iterator[tuple[History, Latch]]:
        for stream_id, latch in self._ledger.latches.items():
            if latch.end is None:
                yield self._ledger.streams[stream_id], latch

    def _end(self, history: History, time_ns: int) -> None:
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
                if is_waiting or self._may_be_requested(history, part, overwritten_ns):
                    yield Spared(history, segment, _size_of_last(stream, part), is_waiting)

    def _may_be_requested(self, history: History, part: Part, after_ns: int) -> bool:
        """Return whether a window that starts after this time may need a part's last sample."""
        span = part.span
        if history.is_requested(span.stamp):
            return False
        end = self._ledger.latches[history.id].end
        if span.last < history.last:
            following = self._files.streams[history.id].parts_with(
                range(span.last + 1, span.last + 2)
            )
            if not following:
                return False
            end = following[0].opening_stamp
        return end is None or end + offset_ns(history.timeline) > after_ns


def _last_ns(history: History) -> int:
    return history.last_stamp + offset_ns(history.timeline)


def _size_of_last(stream: KeptStream, part: Part) -> int:
    """Estimate the bytes needed to spare a part's last sample.

    Both files of a segment have the stream's state.
    """
    schema = stream.state.schema
    state_bytes = _STATE_BYTES + (len(schema.definition) if schema else 0)
    return part.span.size_after(part.span.last - 1) + 2 * state_bytes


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
