"""Reads the counters of a run's streams. Nothing here runs per sample."""

from collections import deque
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from orderwire.records.names import parse_shared
from orderwire.records.status.records import (
    ENDED_STREAMS_MAX,
    Drop,
    LatchedUpload,
    StreamStatus,
)
from orderwire.spool.earlier_boots import end_ns
from orderwire.spool.status.drops import DropLog
from orderwire.spool.status.pages import Slots
from orderwire.spool.stream import Stream

if TYPE_CHECKING:
    from orderwire.spool.backlog import Backlog

FAILED_MAX = ENDED_STREAMS_MAX


class StreamTotals(NamedTuple):
    """The state of all streams together."""

    written: int
    waiting: int
    """Samples that the log has not acknowledged."""
    oldest_waiting_ns: int | None
    oldest_unannounced_ns: int | None


class _Watched:
    def __init__(self, stream: Stream, backlog: "Backlog | None", slot: int, now_ns: int) -> None:
        self.stream = stream
        self.backlog = backlog
        self.slot = slot
        self.settled = 0
        """Its number of samples when the log was last seen to have all of them."""
        self.has_failed = False
        self.unstored_ns = now_ns
        """No sample that is only in memory is older."""


class StreamTable:
    """Maintains the status entry of each of a run's streams.

    A spool's streams and a bridge's announce only the samples that the disk or the log has.

    A bridge gets the others again from an MQTT server, or writes them to another stream.
    """

    def __init__(self, drops: DropLog, *, is_bridge: bool) -> None:
        self.slots: Slots[StreamStatus] = Slots()
        self._drops = drops
        self._is_bridge = is_bridge
        self._watched: dict[_Watched, None] = {}
        self._failed: deque[int] = deque()
        self._ended_latched: deque[int] = deque()
        """They have their own limit, so that a camera's windows do not displace a calibration."""
        self._written_by_failed = 0

    def add(self, stream: Stream, backlog: "Backlog | None", now_ns: int) -> None:
        """List a new or an inherited stream."""
        is_window = stream.is_background
        inherited = backlog is not None and backlog.is_inherited and not is_window
        status = StreamStatus(
            id=stream.id,
            topic=stream.topic,
            kafka_topic=stream.kafka_topic,
            last=0,
            acknowledged=0,
            held=0,
            first_ns=now_ns,
            last_ns=now_ns,
            inherited=inherited,
            is_window=is_window,
        )
        slot = self.slots.add(status)
        self._watched[_Watched(stream, backlog, slot, now_ns)] = None

    def update(self, origin_ns: int) -> StreamTotals:
        """Bring the entries up to date. `origin_ns` is record time minus monotonic time."""
        written = self._written_by_failed
        waiting = 0
        oldest_waiting = []
        oldest_unannounced = []
        for watched in list(self._watched):
            stream = watched.stream
            backlog = watched.backlog
            if backlog is not None and stream.is_background:  # its samples' age is no delay
                waiting += stream.written - self._update(watched, origin_ns).acknowledged
                if backlog.is_finished:
                    self._retire(watched)
                continue
            if backlog is None or not backlog.is_inherited:
                written += stream.written
            if stream.written == watched.settled and not stream.failure:
                continue
            status = self._update(watched, origin_ns)
            if status.acknowledged == stream.written:
                watched.settled = stream.written
            waiting += (status.held if stream.failure else stream.written) - status.acknowledged
            if backlog is not None and backlog.acknowledged < stream.acknowledged:
                oldest_waiting.append(backlog.oldest_stored_ns - origin_ns)
            if stream.acknowledged < stream.written and not stream.failure:
                oldest_waiting.append(watched.unstored_ns)
                if status.last < stream.written:
                    oldest_unannounced.append(watched.unstored_ns)
            if stream.failure and status.acknowledged == status.held:
                self._written_by_failed += stream.written
                self._retire(watched)
        return StreamTotals(
            written,
            waiting,
            min(oldest_waiting, default=None),
            min(oldest_unannounced, default=None),
        )

    def _update(self, watched: _Watched, origin_ns: int) -> StreamStatus:
        stream = watched.stream
        backlog = watched.backlog
        before = self.slots[watched.slot]
        stored = stream.acknowledged
        announces_memory = not self._is_bridge and (backlog is None or stream.failure)
        last = stream.written if announces_memory else stored
        first_ns = before.first_ns
        if backlog is not None and backlog.is_inherited:
            first_ns = min(first_ns, backlog.oldest_stored_ns - origin_ns)
        status = self.slots[watched.slot] = replace(
            before,
            last=last,
            acknowledged=stored if backlog is None else backlog.acknowledged,
            held=stored if stream.failure else last,
            first_ns=first_ns,
            last_ns=end_ns(stream) - origin_ns if last else first_ns,
            latched=_latched_upload(backlog),
        )
        if not stream.failure:
            watched.unstored_ns = _oldest_in_memory_ns(stream) - origin_ns
        elif last > stored and not watched.has_failed:
            watched.has_failed = True
            times = watched.unstored_ns, status.last_ns
            self._drops.add(holes(stream, "append_failed", *times, range(stored + 1, last + 1)))
        return status

    def _retire(self, watched: _Watched) -> None:
        del self._watched[watched]
        if not self.slots[watched.slot].last:
            self.slots.pop(watched.slot)
            return
        ended = self._failed if self.slots[watched.slot].latched is None else self._ended_latched
        ended.append(watched.slot)
        if len(ended) > FAILED_MAX:
            self.slots.pop(ended.popleft())


def holes(stream: Stream, reason: str, start_ns: int, last_ns: int, sequences: range) -> Drop:
    """Describe consecutive samples of a stream that will not reach the log."""
    shared = parse_shared(stream.topic)
    return Drop(
        topic=stream.topic if shared is None else shared[0],
        reason=reason,
        start_ns=min(start_ns, last_ns),
        end_ns=last_ns,
        count=len(sequences),
        stream=stream.id,
        first=sequences[0],
        last=sequences[-1],
    )


def _latched_upload(backlog: "Backlog | None") -> LatchedUpload | None:
    if backlog is None or backlog.latched_writer is None:
        return None
    return LatchedUpload(backlog.latched_writer, tuple(backlog.last_offsets.items()))


def _oldest_in_memory_ns(stream: Stream) -> int:
    """Return the record time of a stream's oldest sample in memory.

    Without a sample in memory, return the record time of the last one.
    """
    samples, _, _ = stream.unreleased(stream.acknowledged, 1)
    if not samples:
        return end_ns(stream)
    return stream.timeline.record_ns(samples[0].sequence, samples[0].stamp)
