"""The sending half of a transport lane: queueing, retransmission and heartbeats.

PDUs move from `open` to `queue` to `sent_packets`, where they stay until acknowledged or expired.
Unlike QUIC (RFC 9002), the receiver detects loss and a retransmission keeps its number. A heartbeat
serves as the probe timeout: it reveals tail loss and elicits a report. The caller passes the time.
"""

from collections import deque
from dataclasses import KW_ONLY, dataclass, field

from orderwire.base import NS_PER_MS, Instant
from orderwire.messaging.transport.congestion import LaneFlow
from orderwire.messaging.transport.frames import (
    COUNT_MAX,
    HEAD_BYTES,
    RANGES_MAX,
    AckReport,
    Range,
    Way,
    data_datagram,
    pdus_of,
    readdressed,
)
from orderwire.messaging.transport.packet import OVERHEAD_BYTES, Packet, discard_below
from orderwire.messaging.transport.prediction.state import OutboundState
from orderwire.messaging.transport.segments import HEADER_BYTES as SEGMENT_HEADER_BYTES
from orderwire.messaging.transport.streaming import StreamSender

WAITING_BYTES_MAX = 16 << 20
"""A lane's send buffer. Overflow drops the oldest packets, or raises if there is no lifetime."""

HEARTBEAT_PAUSE_MIN_NS = 2 * NS_PER_MS
HEARTBEAT_PAUSE_NS = 10 * NS_PER_MS
"""Delay of the first heartbeat after a packet, or an eighth of the lifetime if that is less."""

STEADY_PAUSE_MAX_NS = 50 * NS_PER_MS
"""In steady traffic the next datagram reveals a loss, so the first heartbeat waits for three
intervals. Traffic is steady if that is within this time and a sixth of the lifetime."""

LOSSY_NS = 2_000 * NS_PER_MS
"""How long a path counts as lossy after a report with gaps."""

RESEND_PAUSE_MAX_NS = 200 * NS_PER_MS
HEARTBEAT_PAUSE_MAX_NS = 1_000 * NS_PER_MS
HEARTBEATS_AFTER_EXPIRY_MAX = 16
"""Limits the heartbeats that let a peer count its tail loss after all packets have expired."""

HEARTBEATS_AWAITED = 10
"""The first of those have no backoff. `drain` waits for no more, so a dead peer cannot block it."""


@dataclass(slots=True, eq=False, repr=False)
class LaneOutbound(OutboundState):
    """A lane's send state. Invariant: `settled <= next_to_send <= next_number`."""

    lifetime_ns: int | None = None
    _: KW_ONLY
    payload_bytes_max: int = 0
    """Space for PDUs and their lengths in one datagram. It follows the path MTU."""
    flow: LaneFlow = field(init=False)
    """The congestion controller of the datagrams. `stream` has its own."""
    stream: StreamSender = field(init=False)
    bulk_flow: LaneFlow = field(init=False)
    """The flow of the latest PDU that exceeded a datagram, whose rate is the most recent."""

    open: list[bytes] = field(default_factory=list)
    """The PDUs of the datagram being filled. The first will be numbered `next_number`."""
    open_bytes: int = 0
    deadline: Instant | None = None
    """The latest explicit deadline in `open`. Either all its PDUs have one, or none has."""
    next_number: int = 0
    queue: deque[Packet] = field(default_factory=deque)
    """Unsent packets, which hold the numbers from `next_to_send` to `next_number - 1`."""
    queue_bytes: int = 0
    large_bytes: int = 0
    """The sizes of the small and of the large packets in `queue` and in the stream's queues."""
    next_to_send: int = 0
    """TCP's SND.NXT: lower numbers were sent, passed to `stream` or dropped."""
    sent_packets: deque[Packet] = field(default_factory=deque)
    """Packets kept for retransmission, in ascending order. It includes those in `stream`."""
    bytes_in_flight: int = 0
    flight_cost: int = 0
    """The sums of `size` and of `cost` over the `sent_packets` that are not streamed."""
    settled: int = 0
    """TCP's SND.UNA: the peer has received or declared lost every lower number."""
    last_burst: int = -1
    """The number of the latest streamed burst. Datagrams must not overtake it."""

    open_extra_samples: int = 0
    packed_extra_samples: int = 0
    sent_extra_samples: int = 0
    """Samples minus PDUs: in `open`, below `next_number`, and below `next_to_send`."""
    dropped: int = 0
    """Samples that expired or were dropped before transmission."""
    unconfirmed: int = 0
    """Samples that were in flight at an `abandon`. The peer may or may not have them."""
    missed: int = 0
    """Samples that the peer has not acknowledged as received in time. It never decreases."""
    _samples_acked: int = 0
    _samples_unacked: int = 0

    heartbeat_pause_ns: int = HEARTBEAT_PAUSE_NS
    heartbeats: int = 0
    """Heartbeats since the last new packet: the backoff exponent (RFC 9002's `pto_count`)."""
    expired_heartbeats: int = 0
    """Those of them that were sent while `sent_packets` was empty."""
    last_sent_at: int = 0
    last_deadline: int = 0
    """The latest deadline below `next_to_send`. A heartbeat gives it to the gap that it reveals."""
    steady_pause_ns: int = 0
    """Delays the first heartbeat in steady traffic, or on a local link; otherwise 0."""
    _steady_max_ns: int = 0
    _last_data_at: int = 0
    _interval_ns: int = 0
    lossy_until: int = 0
    """The path counts as lossy until this instant."""
    unpolled_cost: int = 0
    poll_at: int = 0
    """A local link's cost since it last requested a report, and when it requests the next."""

    def __post_init__(self) -> None:
        lifetime_ns = self.lifetime_ns
        self.flow = self.bulk_flow = LaneFlow(lifetime_ns)
        self.stream = StreamSender(lifetime_ns)
        if lifetime_ns is not None:
            pause_ns = min(HEARTBEAT_PAUSE_NS, lifetime_ns // 8)
            self.heartbeat_pause_ns = max(HEARTBEAT_PAUSE_MIN_NS, pause_ns)
            self._steady_max_ns = min(STEADY_PAUSE_MAX_NS, lifetime_ns // 6)

    def resize(self, fit: int) -> None:
        """Set `payload_bytes_max`, and the controllers' segment size with it."""
        self.payload_bytes_max = fit
        self.flow.set_segment(fit)
        self.stream.flow.set_segment(2 * fit)

    @property
    def backlog(self) -> int:
        """Unsent bytes, without the large message that is being sent."""
        large = self.stream.large
        return self.queue_bytes + self.large_bytes - (large[0].size if large else 0)

    def enqueue(self, packet: Packet) -> None:
        """Append a packet to the send queue."""
        self.queue.append(packet)
        if not packet.streamed:
            self.flow.newest = packet.expires
        if packet.streamed or packet.segments > 1:
            self.stream.flow.newest = packet.expires
            self.bulk_flow = self.stream.flow if packet.streamed else self.flow
        self._count_queued(packet, packet.size)

    def _count_queued(self, packet: Packet, size: int) -> None:
        if packet.large:
            self.large_bytes += size
        else:
            self.queue_bytes += size

    def pop(self) -> Packet:
        """Take the first queued packet, to send or to drop it, and advance `next_to_send`."""
        packet = self.queue.popleft()
        self._count_queued(packet, -packet.size)
        self.next_to_send = packet.last + 1
        self.sent_extra_samples += packet.samples - (self.next_to_send - packet.first)
        if packet.deadline > self.last_deadline:
            self.last_deadline = packet.deadline
        return packet

    def pop_merged(self, way: Way) -> Packet:
        """Pop as many packets as fit one datagram. Those with explicit deadlines are not merged."""
        before, queue = self.sent_extra_samples, self.queue
        first = self.pop()
        parts, size = [first], first.size - HEAD_BYTES
        while queue and first.deadline == first.expires:
            after = queue[0]
            size += after.size - HEAD_BYTES
            if (
                size > self.payload_bytes_max
                or after.streamed
                or after.deadline != after.expires
                or after.last - first.first >= COUNT_MAX
            ):
                break
            parts.append(self.pop())
        if len(parts) == 1:
            return first
        pdus, last = [pdu for part in parts for pdu in pdus_of(part.datagram())], parts[-1]
        extra_samples = self.sent_extra_samples - before
        data = data_datagram(way, first.first, last.deadline, pdus, before, extra_samples)
        merged = Packet(first.first, last.last, last.deadline, data, False)
        merged.samples += extra_samples
        return merged

    def on_packet_sent(self, packet: Packet, now: Instant) -> None:
        """Record a first transmission, reset the heartbeat backoff and measure the interval."""
        packet.sends = 1
        packet.sent_at = self.last_sent_at = now
        self.heartbeats = self.expired_heartbeats = 0
        if self._steady_max_ns and now - self._last_data_at > NS_PER_MS:
            latest = min(now - self._last_data_at, self._steady_max_ns)
            interval = self._interval_ns = max(latest, (3 * self._interval_ns + latest) >> 2)
            self.steady_pause_ns = 3 * interval if 3 * interval <= self._steady_max_ns else 0
            self._last_data_at = now
        self.sent_packets.append(packet)
        if packet.streamed:
            self.to_stream(packet)
        else:
            self.flight_cost += packet.cost
            self.bytes_in_flight += packet.size

    def end_steady(self) -> None:
        """Expect no further datagram, because the application waits for an acknowledgement."""
        self.steady_pause_ns, self._interval_ns = 0, self._steady_max_ns

    def to_stream(self, packet: Packet) -> None:
        """Queue one of `sent_packets` for the stream."""
        self.stream.add(packet)
        self._count_queued(packet, packet.size)

    def left_stream(self, packet: Packet) -> None:
        """Account for a packet that the stream has sent or dropped."""
        self._count_queued(packet, -packet.size)
        if not packet.position:
            self.dropped += packet.samples
            if packet in self.sent_packets:
                self.sent_packets.remove(packet)

    def drop_late(self, now: Instant) -> Packet | None:
        """Drop and return the first queued packet, which has a deadline, if it would be late."""
        packet, flow = self.queue[0], self.flow
        if packet.streamed:
            if packet.deadline >= now:
                return None
        elif (
            packet.deadline < now
            or flow.is_stale(packet.expires, now)
            or flow.is_hopeless(packet.deadline, self.bytes_in_flight + packet.size, now)
        ):
            flow.dropped(now)
        else:
            return None
        self.expired_heartbeats = 0
        return self._drop_first()

    def drop_large(self, bytes_max: int) -> list[Packet]:
        """Drop the oldest large packets down to `bytes_max`, except the one being streamed.

        If the stream has no other, this drops from the front of `queue`, small packets included.
        """
        dropped = []
        large = self.stream.large
        while self.backlog - self.queue_bytes > bytes_max:
            dropped.append(self._drop_streamed(large[1]) if len(large) > 1 else self._drop_first())
        return dropped

    def _drop_streamed(self, packet: Packet) -> Packet:
        self.stream.remove(packet)
        self.left_stream(packet)
        return packet

    def readdress(self, target: int) -> None:
        """Write the peer's incarnation into the packets that were queued before the handshake."""
        for packet in self.queue:
            packet.data = readdressed(packet.data, target)

    def drop_expired(self, now: Instant) -> None:
        """Drop expired packets from the front of the queue."""
        queue = self.queue
        while queue and queue[0].deadline and queue[0].deadline < now:
            self._drop_first()

    def drop_oldest(self, bytes_max: int) -> list[Packet]:
        """Drop and return the oldest queued packets until `queue_bytes <= bytes_max`."""
        dropped = []
        while self.queue and self.queue_bytes > bytes_max:
            dropped.append(self._drop_first())
        return dropped

    def packet_at_risk(self, now: Instant, fastest_ns: int) -> Packet | None:
        """Return the last packet but one if the path is lossy and too slow to repair it.

        The peer would see the gap after half a round trip, and the repair takes a whole one more.
        """
        if now >= self.lossy_until or len(self.sent_packets) < 2:
            return None
        before = self.sent_packets[-2]
        left_ns = before.deadline - now
        return (
            before if not before.streamed and fastest_ns <= 2 * left_ns < 3 * fastest_ns else None
        )

    def _drop_first(self) -> Packet:
        packet = self.pop()
        self.dropped += packet.samples
        return packet

    def expire(self, now: Instant) -> int:
        """Discard expired packets from the front of `sent_packets`; return the cost freed."""
        flight = self.sent_packets
        freed = 0
        while flight and flight[0].deadline and flight[0].deadline < now:
            packet = flight.popleft()
            if not packet.streamed:
                freed += packet.cost
                self.bytes_in_flight -= packet.size
        self.flight_cost -= freed
        return freed

    def abandon(self) -> int:
        """Discard and count all packets, and stop the heartbeats; return the cost freed."""
        while self.queue:
            self._drop_first()
        for packet in (*self.stream.small, *self.stream.large):
            self._drop_streamed(packet)
        self.flow.interrupted()
        freed = self.flight_cost
        self.unconfirmed += sum(packet.samples for packet in self.sent_packets)
        self.sent_packets.clear()
        self.flight_cost = self.bytes_in_flight = 0
        self.expired_heartbeats = HEARTBEATS_AFTER_EXPIRY_MAX + 1
        self.count_missed()
        return freed

    def count_missed(self) -> None:
        """Update `missed`, unless a report on some sample is still expected."""
        if not self.sent_packets and not self.unsettled:
            unacked = self.next_to_send + self.sent_extra_samples - self._samples_acked
            self.missed += max(0, unacked - self._samples_unacked)
            self._samples_unacked = unacked

    def for_new_incarnation(self) -> "LaneOutbound":
        """Return empty state for a restarted peer, with the loss counters. Call `abandon` first."""
        assert not self.open, "abandoned with PDUs that are not packed"
        fresh = LaneOutbound(self.lifetime_ns)
        fresh.resize(self.payload_bytes_max)
        fresh.dropped, fresh.unconfirmed = self.dropped, self.unconfirmed
        fresh.missed = self.missed
        return fresh

    def resume(self) -> None:
        """Restart heartbeats after a reconnection, so that the peer can count what it lost."""
        self.heartbeats = self.expired_heartbeats = 0

    def on_report(
        self, report: AckReport, now: Instant, fastest_ns: int
    ) -> tuple[int, list[tuple[Packet, int]], list[Range]]:
        """Discard acknowledged packets, and missing ones that have expired.

        Returns the cost freed, the packets to retransmit with their `Range.asked`, and the NACKed
        ranges that are no longer kept. The peer's numbers are capped at what was sent.
        """
        self.settled = max(self.settled, min(report.settled, self.next_to_send))
        seen = min(report.seen, self.next_to_send)
        acked = min(report.received, self.next_to_send + self.sent_extra_samples)
        self._samples_acked = max(self._samples_acked, acked)
        self.flow.acknowledged(seen, now)
        missing = report.missing
        # A retransmission needs as long as other datagrams to pass the bottleneck's queue.
        pause_ns = self.flow.rtt_ns if self.flow.blocked else 0
        flight = self.sent_packets
        size, freed = discard_below(flight, min(seen, missing[0].first) if missing else seen)
        self.bytes_in_flight -= size
        kept: list[Packet] = []
        retransmit: list[tuple[Packet, int]] = []
        at = 0
        while flight and flight[0].last < seen:
            packet = flight.popleft()
            while at < len(missing) and missing[at].last < packet.first:
                at += 1
            received = at == len(missing) or missing[at].first > packet.last
            if received or (packet.deadline and packet.deadline < now):
                if not packet.streamed:
                    freed += packet.cost
                    self.bytes_in_flight -= packet.size
                continue
            kept.append(packet)
            asked = _requested(missing, at, packet)
            if asked and not asked & 1 and packet.segments > 1:
                freed += self._keep_segments(packet, asked.bit_count())
            if packet.sends > 1 and now - packet.sent_at < min(pause_ns, RESEND_PAUSE_MAX_NS):
                continue
            if asked and _may_retransmit(packet, now, fastest_ns):
                retransmit.append((packet, asked))
        flight.extendleft(reversed(kept))
        self.flight_cost -= freed
        self.count_missed()
        return freed, retransmit, self._gone_ranges(missing, kept)

    def _keep_segments(self, packet: Packet, count: int) -> int:
        """Count only this many segments of a packet as in flight; return the cost freed."""
        size = count * (len(packet.body) // packet.segments + SEGMENT_HEADER_BYTES)
        if size >= packet.size:
            return 0
        freed = packet.cost - size - count * OVERHEAD_BYTES
        self.bytes_in_flight -= packet.size - size
        packet.size = size
        packet.cost -= freed
        return freed

    def divert(self, packet: Packet) -> int:
        """Move one of `sent_packets` from datagrams to the stream; return the cost freed."""
        freed = packet.cost
        self.flight_cost -= freed
        self.bytes_in_flight -= packet.size
        packet.size = len(packet.data) + len(packet.body)
        packet.use_stream()
        self.to_stream(packet)
        return freed

    def _gone_ranges(self, missing: list[Range], kept: list[Packet]) -> list[Range]:
        """Return the NACKed numbers below `next_to_send` that no `kept` packet holds."""
        gone: list[Range] = []
        at = 0
        for first, last, asked in missing:
            if not asked:
                continue
            last = min(last, self.next_to_send - 1)
            while at < len(kept) and kept[at].last < first:
                at += 1
            index = at
            while first <= last and len(gone) < RANGES_MAX:
                if index == len(kept) or kept[index].first > last:
                    gone.append(Range(first, last))
                    break
                if kept[index].first > first:
                    gone.append(Range(first, kept[index].first - 1))
                first = kept[index].last + 1
                index += 1
        return gone

    @property
    def unsettled(self) -> bool:
        """Whether some PDUs are not settled, and a report on them is still worth waiting for."""
        return self.settled < self.next_to_send and self.expired_heartbeats <= HEARTBEATS_AWAITED

    @property
    def needs_heartbeat(self) -> bool:
        """Whether some PDUs are not settled, and heartbeats for them have not run out."""
        unsettled = self.settled < self.next_to_send
        return unsettled and self.expired_heartbeats <= HEARTBEATS_AFTER_EXPIRY_MAX

    def heartbeat_due(self, rtt_ns: int) -> int | None:
        """Return when the next heartbeat is due. It backs off while packets are unacknowledged."""
        if not self.needs_heartbeat:
            return None
        doublings = self.heartbeats
        if not self.sent_packets:
            doublings = max(0, self.expired_heartbeats - HEARTBEATS_AWAITED)
        pause = max(self.heartbeat_pause_ns, 2 * rtt_ns) << min(doublings, 16)
        if not self.heartbeats and not self.queue:
            pause = max(pause, self.steady_pause_ns)
        return self.last_sent_at + min(pause, max(HEARTBEAT_PAUSE_MAX_NS, 2 * rtt_ns))

    def heartbeat_sent(self, now: Instant) -> None:
        """Record a heartbeat."""
        self.last_sent_at = now
        self.heartbeats += 1
        if not self.sent_packets:
            self.expired_heartbeats += 1
            self.count_missed()


def _requested(missing: list[Range], at: int, packet: Packet) -> int:
    """Return the first `Range.asked` that covers this packet, or 0. Ranges before `at` do not."""
    while at < len(missing) and missing[at].first <= packet.last:
        if missing[at].asked:
            return missing[at].asked
        at += 1
    return 0


def _may_retransmit(packet: Packet, now: Instant, fastest_ns: int) -> bool:
    """Whether a retransmission would arrive in time, and would not duplicate the previous one.

    A NACK that arrives within a round trip of a retransmission was sent before that could arrive.
    """
    if packet.sends > 1 and now - packet.sent_at < fastest_ns * 3 // 4:
        return False
    return not (packet.deadline and now + fastest_ns // 2 > packet.deadline)
