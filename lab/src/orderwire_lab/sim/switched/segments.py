"""Streams as TCP segments: slow start, AIMD, fast retransmit, timeouts, one ACK per segment.

The receive window is 64 kB, the initial window is ten segments, and there is no SACK. Three
duplicate ACKs trigger one retransmission, and a partial ACK reveals the next gap (NewReno). The
retransmission timeout is at least 200 ms, doubles, and resends from the first unacknowledged byte.
As in current TCP stacks, the handshake gives the first RTT sample. An application that opens many
connections at once and then fills its own queue therefore sees spurious timeouts. [S002:dec.9]
"""

from bisect import insort
from collections import deque
from dataclasses import dataclass, field
from typing import Any

from orderwire_lab.sim.engine.world import TIMER
from orderwire_lab.sim.switched.link import Frame
from orderwire_lab.sim.switched.streams import (
    MSS_BYTES,
    SYN_RETRY_NS,
    TCP_OVERHEAD_BYTES,
    SimConnection,
    SimStreams,
)

WINDOW_BYTES = 65_536
"""The receive window: most bytes in flight."""
FIRST_WINDOW_BYTES = 10 * MSS_BYTES
RTO_MIN_NS = 200_000_000
RTO_MAX_NS = 60_000_000_000
DUPLICATES = 3
"""Duplicate acknowledgements that mean a loss."""


@dataclass(slots=True)
class _Half:
    """The sender's and receiver's state for one direction of a connection."""

    messages: deque[tuple[int, Any]] = field(default_factory=deque)
    """The end offset and item of each undelivered message."""
    end: int = 0
    """Bytes of all messages so far."""
    next: int = 0
    unacknowledged: int = 0
    congestion: int = FIRST_WINDOW_BYTES
    threshold: int = WINDOW_BYTES
    duplicates: int = 0
    recovering: bool = False
    recover: int = 0
    """The send offset when the last loss was detected, as in NewReno."""
    rto_ns: int = SYN_RETRY_NS
    smoothed_ns: int = 0
    deviation_ns: int = 0
    timed: tuple[int, int] | None = None
    """Byte whose acknowledgement ends a measured round trip, and when it was sent."""
    deadline_ns: int | None = None
    timer: bool = False
    """Whether a timer event is scheduled."""
    unanswered_ns: int = 0
    """The time since which data has been in flight without a new acknowledgement."""
    received: int = 0
    """Contiguous bytes received."""
    early: list[tuple[int, int]] = field(default_factory=list)
    """Byte ranges received out of order, sorted."""


class SegmentStreams(SimStreams):
    """Every segment and every acknowledgement is a frame."""

    def _half(self, connection: SimConnection, side: int) -> _Half:
        if connection.halves is None:
            connection.halves = (_Half(), _Half())
        half: _Half = connection.halves[side]
        return half

    def _begin(self, connection: SimConnection, side: int) -> None:
        trip_ns = self._world.now_ns - connection.asked_ns[side]
        if trip_ns < SYN_RETRY_NS:  # After a retransmission, the RTT sample is ambiguous.
            self._measure(self._half(connection, side), trip_ns)
        super()._begin(connection, side)

    def _transmit(
        self, connection: SimConnection, side: int, payload_bytes: int, item: Any
    ) -> None:
        half = self._half(connection, side)
        half.end += payload_bytes
        half.messages.append((half.end, item))
        self._send_more(connection, side, half)

    def _send_more(self, connection: SimConnection, side: int, half: _Half) -> None:
        """Send as many segments as the window allows."""
        window = min(half.congestion, WINDOW_BYTES)
        if half.next == half.unacknowledged:
            half.unanswered_ns = self._world.now_ns
        while half.next < half.end:
            size = min(MSS_BYTES, half.end - half.next)
            in_flight = half.next - half.unacknowledged
            if in_flight and in_flight + size > window:
                break
            end = half.next + size
            if half.timed is None:
                half.timed = (end, self._world.now_ns)
            self._send_segment(connection, side, half.next, end)
            half.next = end
        if half.deadline_ns is None and half.next > half.unacknowledged:
            self._set_deadline(connection, side, half)

    def _send_segment(self, connection: SimConnection, side: int, start: int, end: int) -> None:
        self._link.send_frame(
            connection.ends[side],
            connection.ends[1 - side],
            end - start + TCP_OVERHEAD_BYTES,
            0,
            self._segment_arrives,
            (connection, side, start, end),
        )

    def _segment_arrives(self, to: int, frame: Frame) -> None:
        source, (connection, side, start, end) = frame[0], frame[4]
        if not self._accepted(to, source, connection):
            return
        if not connection.open[1 - side]:
            self._begin(connection, 1 - side)  # The acknowledgement of the handshake was lost.
        half = self._half(connection, side)
        if start > half.received:
            if (start, end) not in half.early:
                insort(half.early, (start, end))
        elif end > half.received:
            half.received = end
            early = half.early
            while early and early[0][0] <= half.received:
                half.received = max(half.received, early.pop(0)[1])
        self._link.send_frame(
            to,
            source,
            TCP_OVERHEAD_BYTES,
            0,
            self._acknowledgement_arrives,
            (connection, side, half.received),
        )
        messages = half.messages
        while messages and messages[0][0] <= half.received:
            self._deliver(to, source, messages.popleft()[1])
            if not self._holds(to, source, connection):
                return  # The delivery callback closed the connection.

    def _acknowledgement_arrives(self, to: int, frame: Frame) -> None:
        source, (connection, side, acknowledged) = frame[0], frame[4]
        if not self._accepted(to, source, connection):
            return
        half = self._half(connection, side)
        if acknowledged > half.unacknowledged:
            self._advance(connection, side, half, acknowledged)
        elif acknowledged == half.unacknowledged and half.next > acknowledged:
            half.duplicates += 1
            if half.recovering:
                half.congestion += MSS_BYTES
            elif half.duplicates == DUPLICATES and acknowledged >= half.recover:
                half.threshold = max((half.next - acknowledged) // 2, 2 * MSS_BYTES)
                half.congestion = half.threshold + DUPLICATES * MSS_BYTES
                half.recovering, half.recover = True, half.next
                self._repeat(connection, side, half)
        self._send_more(connection, side, half)

    def _advance(
        self, connection: SimConnection, side: int, half: _Half, acknowledged: int
    ) -> None:
        """Handle an acknowledgement of new data."""
        now_ns = self._world.now_ns
        newly = acknowledged - half.unacknowledged
        half.unacknowledged = acknowledged
        half.next = max(half.next, acknowledged)
        half.duplicates = 0
        half.unanswered_ns = now_ns
        if half.timed is not None and acknowledged >= half.timed[0]:
            self._measure(half, now_ns - half.timed[1])
            half.timed = None
        if half.recovering and acknowledged < half.recover:
            half.congestion = max(half.congestion - newly + MSS_BYTES, MSS_BYTES)
            self._repeat(connection, side, half)
        elif half.recovering:
            half.recovering = False
            half.congestion = half.threshold
        elif half.congestion < half.threshold:
            half.congestion += min(newly, MSS_BYTES)
        else:
            half.congestion += max(1, MSS_BYTES * MSS_BYTES // half.congestion)
        if half.next > acknowledged:
            self._set_deadline(connection, side, half)
        else:
            half.deadline_ns = None

    def _repeat(self, connection: SimConnection, side: int, half: _Half) -> None:
        """Retransmit the first unacknowledged segment, and discard the ambiguous RTT sample."""
        half.timed = None
        start = half.unacknowledged
        self._send_segment(connection, side, start, min(start + MSS_BYTES, half.next))

    def _measure(self, half: _Half, trip_ns: int) -> None:
        if half.smoothed_ns == 0:
            half.smoothed_ns, half.deviation_ns = trip_ns, trip_ns // 2
        else:
            off_ns = abs(half.smoothed_ns - trip_ns)
            half.deviation_ns = (3 * half.deviation_ns + off_ns) // 4
            half.smoothed_ns = (7 * half.smoothed_ns + trip_ns) // 8
        half.rto_ns = max(RTO_MIN_NS, half.smoothed_ns + 4 * half.deviation_ns)

    def _set_deadline(self, connection: SimConnection, side: int, half: _Half) -> None:
        half.deadline_ns = self._world.now_ns + half.rto_ns
        if not half.timer:
            half.timer = True
            self._world.at(half.deadline_ns, TIMER, self._on_timer, connection, side)

    def _on_timer(self, connection: SimConnection, side: int) -> None:
        """Handle the retransmission timer, whose deadline may have moved or been cancelled."""
        half = self._half(connection, side)
        half.timer = False
        source, to = connection.ends[side], connection.ends[1 - side]
        if half.deadline_ns is None or not self._holds(source, to, connection):
            return
        if half.deadline_ns > self._world.now_ns:
            half.timer = True
            self._world.at(half.deadline_ns, TIMER, self._on_timer, connection, side)
            return
        if self._world.now_ns - half.unanswered_ns >= self._give_up_ns:
            self._break(source, to, connection)
            self._reset(source, to, connection)
            return
        half.threshold = max((half.next - half.unacknowledged) // 2, 2 * MSS_BYTES)
        half.congestion = MSS_BYTES
        half.recovering, half.recover = False, half.next
        half.duplicates = 0
        half.timed = None
        half.rto_ns = min(2 * half.rto_ns, RTO_MAX_NS)
        half.next = half.unacknowledged
        unanswered_ns = half.unanswered_ns
        half.deadline_ns = None
        self._send_more(connection, side, half)
        half.timed = None
        half.unanswered_ns = unanswered_ns
