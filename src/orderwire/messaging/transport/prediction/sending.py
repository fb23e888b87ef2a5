"""Sends a PDU for which a lane has nothing to pack, queue or delay."""

from typing import Any

from orderwire.base import NS_PER_MS, ProcessId
from orderwire.messaging.causal.core.prediction.base import Encoder
from orderwire.messaging.transport import frames, local_link
from orderwire.messaging.transport.congestion import NEVER
from orderwire.messaging.transport.link import _SMALL_BYTES, NOTICE_BYTES_MAX, Lane
from orderwire.messaging.transport.local_link import LocalLink
from orderwire.messaging.transport.local_socket import DATA, LocalSocket
from orderwire.messaging.transport.outbound import LaneOutbound
from orderwire.messaging.transport.packet import LARGE_BYTES, OVERHEAD_BYTES, Packet

_DATA, _LONG, _COUNTED, _POLL = frames.DATA, frames.LONG, frames.COUNTED, frames.POLL
_LARGE_BYTES, _LENGTH_BYTES, _NEVER = LARGE_BYTES, frames.LENGTH_BYTES, NEVER
_WINDOW_BYTES, _POLL_COST = local_link.WINDOW_BYTES, local_link.POLL_COST
_OVERHEAD_BYTES = OVERHEAD_BYTES
_HEADER_BYTES_MAX = frames.HEAD_BYTES + frames.COUNTS.size + frames.LENGTH_BYTES


class SendPredictor:
    """Does the work of `Channel.send`, the lane's queue and `Link.pump` for one channel.

    The PDU leaves first, and the lane's counters follow. A *direct* send calls only compiled code,
    and does not use the event loop.
    """

    def __init__(
        self, endpoint: Any, lanes: dict[ProcessId, Lane], lifetime_ns: int | None
    ) -> None:
        self.blocked: list[LocalSocket] = []
        """Sockets that did not take all of a direct send. `watch_blocked` must follow."""
        self._endpoint, self._lanes, self._lifetime_ns = endpoint, lanes, lifetime_ns
        self._clock, self._monotonic_ns = endpoint.clock, endpoint.clock.monotonic_ns
        self._now = self._deadline = 0
        self._local_pause_ns = local_link.HEARTBEAT_PAUSE_NS
        self._encoder = Encoder()

    def send(self, to: ProcessId, pdu: bytes, samples: int) -> bool:
        """Send a PDU with the channel's lifetime at once, or do nothing and return False."""
        lane = self._lanes.get(to)
        self._set_time(self._monotonic_ns())
        if lane is None or not self._is_clear(lane, len(pdu)):
            return False
        link = lane.link
        if link.local is not None:
            self._send_local(lane, pdu, samples)
            self.watch_blocked()
        else:
            is_bare = self._is_bare(lane, len(pdu) + _HEADER_BYTES_MAX)
            self._send_datagram(lane, pdu, samples, is_bare)
        self._endpoint.watch(link, self._now)
        return True

    def can_send_directly(self, peers: tuple[ProcessId, ...], size: int, elapsed: int) -> bool:
        """Whether `send_directly` takes up to `size` bytes per peer, at this monotonic time."""
        self._set_time(elapsed)
        for peer in peers:
            lane = self._lanes.get(peer)
            if lane is None or not self._is_clear(lane, size):
                return False
            link = lane.link
            if link.wake_at == _NEVER and not self._is_timer_early_enough(lane):
                return False
            if link.local is None and not self._is_bare(lane, size + _HEADER_BYTES_MAX):
                return False
        return True

    def send_directly(self, to: ProcessId, pdu: bytes) -> None:
        """Send a PDU of one sample, right after `can_send_directly`."""
        lane = self._lanes[to]
        if lane.link.local is not None:
            self._send_local(lane, pdu, 1)
        else:
            self._send_datagram(lane, pdu, 1, True)

    def alert(self, peers: tuple[ProcessId, ...]) -> None:
        """Let the peers on this host wake up while a large payload is being prepared."""
        for peer in peers:
            lane: Any = self._lanes.get(peer)
            local: LocalLink | None = None if lane is None else lane.link.local
            if local is not None:
                local.alert()

    def share(
        self, peers: tuple[ProcessId, ...], front: bytes, data: bytes | memoryview
    ) -> memoryview | None:
        """Copy a large payload into a slot for `lend`, if all peers have mapped a free one."""
        links: list[Any] = []
        for peer in peers:
            lane = self._lanes.get(peer)
            if lane is None or lane.link.local is None or not self._is_clear(lane, 0):
                return None
            links.append(lane.link.local)
        local: LocalLink = links[0]
        return local.pool.refill(front, data, links)

    def lend(self, to: ProcessId, control: bytes, payload: memoryview, direct: bool) -> None:
        """Send a PDU of one sample, whose payload `share` has just returned."""
        lane: Any = self._lanes[to]
        if not direct:
            self._set_time(self._monotonic_ns())
        local: LocalLink = lane.link.local
        head = self._header(lane, _LONG | _COUNTED, 1, 0) + control
        if not local.lend(head, payload):
            self.blocked.append(local.socket)
        lane.outbound.steady_pause_ns = self._local_pause_ns
        self._keep(lane, head, payload, 1)
        if not direct:
            self.watch_blocked()
            self._endpoint.watch(lane.link, self._now)

    def watch_blocked(self) -> None:
        """Let the event loop send what the sockets have not taken."""
        while self.blocked:
            self.blocked.pop().watch()

    def _set_time(self, elapsed: int) -> None:
        origin_ns = self._clock.origin_ns
        self._now = origin_ns + elapsed
        self._deadline = 0 if self._lifetime_ns is None else self._now + self._lifetime_ns

    def _is_timer_early_enough(self, lane: Any) -> bool:
        """Whether `Endpoint.watch` would leave the link's timer as it is after a send."""
        armed, out = self._endpoint._timers.get(lane.link.peer), lane.outbound
        if lane.link.local is not None:
            steady_pause_ns = self._local_pause_ns
        elif self._ends_interval(out):
            steady_pause_ns = _steady_pause_ns(out, self._smoothed_interval_ns(out))
        else:
            steady_pause_ns = out.steady_pause_ns
        return armed is not None and armed[0] <= self._heartbeat_at(lane, steady_pause_ns)

    def _heartbeat_at(self, lane: Lane, steady_pause_ns: int) -> int:
        rtt_ns = lane.link.trip.rtt_ns
        return self._now + max(steady_pause_ns, lane.outbound.heartbeat_pause_ns, 2 * rtt_ns)

    def _is_clear(self, lane: Any, size: int) -> bool:
        """Whether `Link.pump` would send this PDU now, whole and without a loss notice."""
        out, link = lane.outbound, lane.link
        if size > _LARGE_BYTES or out.open or len(out.queue) or lane.awaited:
            return False
        if link.local is not None:
            socket: LocalSocket = link.local.socket
            return not len(socket.unsent) and out.flight_cost < _WINDOW_BYTES
        flow, now = out.flow, self._now
        return not (
            size + _LENGTH_BYTES > out.payload_bytes_max
            or not link.peer_session
            or link.flight_cost >= min(link.window, link._peer_window)
            or flow.blocked
            or now < flow._overloaded_until
            or out.bytes_in_flight >= flow.window
            or now < flow.send_at
            or (now < out.lossy_until and lane.header_only is not None)
            or out.stream.queued
            or out.settled <= out.last_burst
            or out.next_to_send - out.settled > lane.lead_max
        )

    def _is_bare(self, lane: Any, size: int) -> bool:
        """Whether a datagram needs no poll, probe, pacing, encryption or simulated fault."""
        endpoint, flow = self._endpoint, lane.outbound.flow
        path = endpoint._paths.get(lane.link.peer)
        return not (
            endpoint.overhead_bytes
            or endpoint.is_impaired
            or path is None
            or size > min(path.unchecked, _SMALL_BYTES)
            or self._now < lane.repairing_until
            or flow._pace_ns
            or flow._unpolled + size >= flow.window >> 2
            or self._now >= flow._poll_at
        )

    def _header(self, lane: Any, flags: int, samples: int, size: int) -> bytes:
        """Return the bytes before a DATA datagram's only PDU, as `frames` defines them."""
        out, encoder = lane.outbound, self._encoder
        before = out.packed_extra_samples
        if before or samples > 1:
            flags |= _COUNTED
        encoder.fixed(_DATA, 1)
        encoder.fixed(flags, 1)
        encoder.raw(lane.encoded_way)
        encoder.fixed(out.next_to_send, 8)
        encoder.fixed(self._deadline, 8)
        if flags & _COUNTED:
            encoder.fixed(before, 8)
            encoder.fixed(samples - 1, 4)
        if not flags & _LONG:
            encoder.fixed(size, _LENGTH_BYTES)
        return encoder.take()

    def _send_local(self, lane: Any, pdu: bytes, samples: int) -> None:
        out = lane.outbound
        socket: LocalSocket = lane.link.local.socket
        out.unpolled_cost += len(pdu) + _OVERHEAD_BYTES
        poll = out.unpolled_cost > _POLL_COST or self._now > out.poll_at
        header = self._header(lane, _LONG | _COUNTED | (_POLL if poll else 0), samples, len(pdu))
        if not socket.write(DATA, header, pdu):
            self.blocked.append(socket)
        out.steady_pause_ns = self._local_pause_ns
        self._keep(lane, header, pdu, samples)
        if poll:
            out.unpolled_cost, out.poll_at = 0, self._now + self._local_pause_ns

    def _send_datagram(self, lane: Any, pdu: bytes, samples: int, is_bare: bool) -> None:
        link, out, endpoint = lane.link, lane.outbound, self._endpoint
        header, flow = self._header(lane, 0, samples, len(pdu)), out.flow
        size = len(header) + len(pdu)
        self._measure_interval(out)
        if is_bare:
            endpoint._udp.send_one(header + pdu, endpoint._addresses[link.peer])
            self._keep(lane, header, pdu, samples)
            flow._unpolled += size
            flow._sends += 1
        else:
            self._keep(lane, header, pdu, samples)
            poll = flow.sent(size, out.next_to_send, out.bytes_in_flight, self._now)
            if poll or link._fills_window(size):
                header = frames.polling(header)
            batch = [header + pdu]
            if self._now < lane.repairing_until:
                if out.steady_pause_ns:
                    link.tails.add(lane.channel)
                else:
                    batch.append(link._heartbeat_datagram(lane, frames.QUIET))
            endpoint.datagrams(link.peer, batch)
        flow.newest = self._deadline
        if lane.notice_credit < NOTICE_BYTES_MAX:
            lane.notice_credit += size >> 3

    def _keep(self, lane: Any, header: bytes, pdu: bytes | memoryview, samples: int) -> None:
        """Keep a PDU for retransmission, as `LaneOutbound.pop` and `on_packet_sent` would."""
        out = lane.outbound
        number = out.next_to_send
        packet = Packet.__new__(Packet)
        packet.fill(number, number, self._deadline, header, False, pdu)
        packet.sends, packet.sent_at = 1, self._now
        out.sent_packets.append(packet)
        out.next_number = out.next_to_send = number + 1
        out.last_sent_at, out.last_deadline = self._now, self._deadline
        out.heartbeats = out.expired_heartbeats = 0
        out.bytes_in_flight += packet.size
        out.flight_cost += packet.cost
        lane.link.flight_cost += packet.cost
        if lane.link.wake_at == _NEVER:
            lane.link.wake_at = self._heartbeat_at(lane, out.steady_pause_ns)
        if samples > 1:
            packet.samples = samples
            out.packed_extra_samples += samples - 1
            out.sent_extra_samples += samples - 1

    def _measure_interval(self, out: Any) -> None:
        """Delay the first heartbeat of steady traffic, as `LaneOutbound.on_packet_sent` does."""
        if self._ends_interval(out):
            out._interval_ns = self._smoothed_interval_ns(out)
            out.steady_pause_ns = _steady_pause_ns(out, out._interval_ns)
            out._last_data_at = self._now

    def _ends_interval(self, out: LaneOutbound) -> bool:
        return out._steady_max_ns > 0 and self._now - out._last_data_at > NS_PER_MS

    def _smoothed_interval_ns(self, out: LaneOutbound) -> int:
        latest = min(self._now - out._last_data_at, out._steady_max_ns)
        return max(latest, (3 * out._interval_ns + latest) >> 2)


def _steady_pause_ns(out: LaneOutbound, interval_ns: int) -> int:
    return 3 * interval_ns if 3 * interval_ns <= out._steady_max_ns else 0
