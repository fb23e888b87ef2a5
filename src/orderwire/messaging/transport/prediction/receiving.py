"""Accepts a datagram whose only PDU is the next one of a lane without gaps."""

from collections.abc import Callable
from typing import Any

from orderwire.base import Instant
from orderwire.messaging.transport import frames
from orderwire.messaging.transport.link import REPORT_BYTES, REPORT_DATAGRAMS, Lane, Link
from orderwire.net.clock import GroupClock

_DATA, _LONG, _COUNTED, _POLL = frames.DATA, frames.LONG, frames.COUNTED, frames.POLL
_HEAD_BYTES, _COUNTS_BYTES = frames.HEAD_BYTES, frames.COUNTS.size
_LENGTH_BYTES = frames.LENGTH_BYTES
_unpack_head, _unpack_counts = frames.HEAD.unpack_from, frames.COUNTS.unpack_from


class ReceivePredictor:
    """Does the work of an endpoint's dispatch and of `Link.on_data`.

    Args:
        clock: The endpoint's.
        dispatch: Takes a local link's datagrams that are not predicted.
        touched: Adds a lane to the current batch, whose end sends reports and arms timers.
        polled: Has a local link's report sent, behind the delivery.
        failed: Takes the exception of a channel's receiver.
    """

    def __init__(
        self,
        clock: GroupClock,
        *,
        dispatch: Callable[[Link, memoryview], None],
        touched: Callable[[Lane], None],
        polled: Callable[[], None],
        failed: Callable[[Exception], None],
    ) -> None:
        self._touched, self._polled, self._failed = touched, polled, failed
        self._clock, self._monotonic_ns = clock, clock.monotonic_ns
        self._dispatch = dispatch
        self._is_done = False
        """Whether the channel's receiver has predicted the latest PDU too."""

    def receive_local(self, link: Link, data: memoryview) -> bool:
        """Process any datagram of a local link; return whether it leaves no batch to end."""
        origin_ns, elapsed = self._clock.origin_ns, self._monotonic_ns()
        now: Any = origin_ns + elapsed
        link.last_received_at = now
        if not self.receive(link, data, now, True):
            self._dispatch(link, data)
            return False
        return self._is_done

    def receive(self, link: Link, data: memoryview, arrived: Instant, is_local: bool) -> bool:
        """Process a datagram, or do nothing and return False."""
        size = end = len(data)
        if size < _HEAD_BYTES + _COUNTS_BYTES + _LENGTH_BYTES:
            return False
        kind, flags, source, channel, count, session, target, number, deadline = _unpack_head(data)
        if kind != _DATA or count != 1 or flags & ~(_LONG | _COUNTED | _POLL):
            return False
        lane: Any = link.lanes.get(channel)
        if lane is None or lane.paused:
            return False
        if source != link.peer or session != link.peer_session or target != link.session:
            return False
        inbound, on_pdu = lane.inbound, lane.receiver.on_pdu
        if number != inbound.expected or inbound.gaps or inbound.assemblies or on_pdu is None:
            return False
        at, before, extra_samples = _HEAD_BYTES, 0, 0
        if flags & _COUNTED:
            before, extra_samples = _unpack_counts(data, at)
            at += _COUNTS_BYTES
        if not flags & _LONG:
            length = data[at] + 256 * data[at + 1]
            at += _LENGTH_BYTES
            end = at + length
            if end > size:
                return False

        link.trip.unanswered = 0
        inbound.expected, inbound.extra_samples = number + 1, before + extra_samples
        inbound.unreported_datagrams += 1
        lane.counters.received += 1
        if not deadline or arrived <= deadline - link.clock_offset_ns:
            inbound.received += 1 + extra_samples
        self._is_done = False
        try:
            self._is_done = on_pdu(source, data[at:end], arrived) is True
        except Exception as error:
            self._failed(error)
        inbound.unreported_bytes += size
        if flags & _POLL:
            lane.report_now = True
        if is_local and self._is_done:
            if flags & _POLL:
                self._polled()
            return True
        if not self._is_done or _owes_response(link, lane, arrived):
            self._touched(lane)
        return True


def _owes_response(link: Link, lane: Lane, now: Instant) -> bool:
    """Whether `Link.after_batch` would send a report or a ping."""
    inbound = lane.inbound
    return (
        lane.report_now
        or inbound.unreported_datagrams >= REPORT_DATAGRAMS
        or inbound.unreported_bytes >= REPORT_BYTES
        or now >= link.trip.due_at
    )
