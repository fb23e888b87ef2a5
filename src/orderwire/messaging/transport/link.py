"""The transport state for one peer: its lanes, their shared flow-control window and one timer.

That window protects the peer's socket buffer; each lane's `LaneFlow` protects the network. A link
does no I/O: it sends through a `Wire`, and the caller passes input and the time.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import KW_ONLY, InitVar, dataclass, field
from functools import partial
from itertools import groupby
from typing import Protocol

import msgspec

from orderwire.base import NS_PER_S, Instant, ProcessId
from orderwire.messaging.transport import frames, segments
from orderwire.messaging.transport.backlog import ReceiveBacklog
from orderwire.messaging.transport.congestion import NEVER
from orderwire.messaging.transport.frames import AckReport, DatagramKind, Range, Way
from orderwire.messaging.transport.inbound import LaneInbound
from orderwire.messaging.transport.local_link import LocalLink
from orderwire.messaging.transport.outbound import HEARTBEAT_PAUSE_MAX_NS, LOSSY_NS, LaneOutbound
from orderwire.messaging.transport.packet import LARGE_BYTES, Packet
from orderwire.messaging.transport.prediction.state import LaneBase, LinkState
from orderwire.messaging.transport.roundtrip import RoundTrip
from orderwire.messaging.transport.segments import SegmentRun
from orderwire.messaging.transport.streaming import QUEUED_MAX, Reassembly

WINDOW_BYTES_MIN = 128 << 10
WINDOW_BYTES_START = 256 << 10
WINDOW_BYTES_MAX = 4 << 20
"""Bounds of `Link.window`."""

LANE_BYTES_MIN = 64 << 10
"""A lane may always have this much in flight, so that one stalled lane cannot block the others."""

REPORT_BYTES = 512 << 10
REPORT_DATAGRAMS = 16
"""On a network, a receiver reports unprompted after this many bytes or datagrams."""
_SMALL_BYTES = LANE_BYTES_MIN // (2 * REPORT_DATAGRAMS)

NOTICE_BYTES_MAX = 16 << 10
"""The token bucket for drop notices. It refills by an eighth of the bytes that the lane sends."""

STREAM_RETRANSMIT_NS = 1 * NS_PER_S
"""A streamed packet that is still NACKed this long after delivery is retransmitted."""

FORMER_MAX = 64

SILENCE_NS = 10 * NS_PER_S
"""The default failure-detection timeout."""


class LaneCounters(msgspec.Struct):
    """One lane's totals, in PDUs unless stated otherwise."""

    sent: int = 0
    received: int = 0
    """Passed to the receiver, without duplicates."""
    retransmitted: int = 0
    nacked: int = 0
    """Counted once per NACK."""
    lost: int = 0
    """Declared lost and reported to the receiver."""
    duplicate: int = 0
    late: int = 0
    """Arrived after being declared lost, and dropped."""
    refused: int = 0
    """Dropped because too many gaps were open. They are retransmitted."""
    dropped: int = 0
    """Never sent, because of expiry, a full send buffer or the peer's failure."""
    unconfirmed: int = 0
    """In flight when the peer left, failed or restarted. It may or may not have them."""
    notices: int = 0
    """Loss notices sent, including advance ones."""
    reports: int = 0
    heartbeats: int = 0
    """These two count the datagrams sent."""
    lost_samples: int = 0
    """`lost` in samples. `retransmitted`, `dropped` and `unconfirmed` are in samples too."""
    missed: int = 0
    """Samples that the peer did not receive in time, or never acknowledged, for any reason."""


class LaneReceiver(Protocol):
    """The part of a channel that its lanes call."""

    def take(self, source: ProcessId, pdus: list[memoryview], arrived: Instant) -> None:
        """Accept new PDUs, in arrival order."""

    def lose(self, source: ProcessId, lost: list[Range]) -> None:
        """Handle ranges that were declared lost."""

    def settle(self) -> None:
        """Finish a batch of `take` and `lose` calls."""

    def has_room(self) -> None:
        """Wake blocked writers: packets have been sent, settled or dropped."""

    def pack(self, lane: "Lane") -> None:
        """Move everything written for this peer into the lane's queue."""

    def restarted(self, source: ProcessId) -> None:
        """Handle a peer's restart, after which both directions are numbered from 0."""


class Wire(Protocol):
    """The part of an endpoint that its links send through."""

    def datagrams(self, to: ProcessId, data: list[bytes]) -> None:
        """Send datagrams, unreliably."""

    def over_stream(self, to: ProcessId, data: bytes, body: bytes | memoryview = b"") -> bool:
        """Send a datagram over the TCP stream; return False if there is none."""


@dataclass(slots=True, eq=False, repr=False)
class Lane(LaneBase):
    """One channel to and from one peer."""

    link: "Link" = field()  # otherwise the base's descriptor would be its default
    way: Way
    lifetime_ns: InitVar[int | None]
    receiver: LaneReceiver = field()
    _: KW_ONLY
    encoded_way: bytes = field(init=False)
    """`frames.encode_way` of `way`."""
    outbound: LaneOutbound = field(init=False)
    inbound: LaneInbound = field(default_factory=LaneInbound)
    reassembly: Reassembly = field(default_factory=Reassembly)
    counters: LaneCounters = field(default_factory=LaneCounters)
    report_now: bool = False
    header_only: Callable[[memoryview], bytes] | None = None
    """Makes a PDU's loss notice; None if the ordering protocol does not use notices."""
    on_missed: Callable[[ProcessId, int], None] | None = None
    """Receives the number of lost samples, before their successors are delivered."""
    notice_credit: int = NOTICE_BYTES_MAX
    repairing_until: int = 0
    """After a retransmission, the lane probes for tail loss and keeps bursts short until then."""
    lead_max: int = NEVER
    """How many PDUs the sender may run ahead of the oldest unacknowledged one."""
    sent_before: int = 0
    """PDUs that were numbered for earlier incarnations of the peer."""
    served_at: int = 0
    """When its queue last had a turn at a local socket that had been full."""
    slow_since: float = 0.0
    """The event loop's time when the peer last entered `Channel.slow`."""
    awaited: bool = False
    """Whether the lane is kept, without sending, for a peer that may reconnect."""
    paused: bool = False
    """Whether input goes to `backlog`. Gaps are not NACKed meanwhile."""
    backlog: ReceiveBacklog = field(default_factory=ReceiveBacklog)
    delayed: bool = False
    """Whether the next report has the flag DELAYED."""
    flags: int = 0
    peer_flags: int = 0
    """The other flags of this side's reports, and all those of the peer's last one."""

    def __post_init__(self, lifetime_ns: int | None) -> None:
        self.outbound = LaneOutbound(lifetime_ns)
        self._set_target(self.way.target)

    def _set_target(self, session: int) -> None:
        self.way = self.way._replace(target=session)
        self.encoded_way = frames.encode_way(self.way)

    @property
    def channel(self) -> int:
        """The channel's number."""
        return self.way.channel

    @property
    def is_lossless(self) -> bool:
        """Whether it serves a member that has a holding reader, in either direction."""
        if self.peer_flags & frames.LOSSLESS:
            return True
        has_input = self.inbound.expected > 0 or self.backlog.size > 0
        return has_input and bool(self.flags & frames.LOSSLESS)

    def readdress(self, session: int) -> None:
        """Address the lane and its queued packets to the peer's first known incarnation."""
        self._set_target(session)
        self.outbound.readdress(session)

    def restart(self, session: int) -> list[Range]:
        """Reset both directions for a new incarnation; return the old one's gaps, now lost."""
        missing = self.inbound.unrequested()
        self.inbound.gone(missing)
        before, self.inbound = self.inbound, LaneInbound()
        self.inbound.lost_extra_samples = before.lost_extra_samples
        self.peer_flags = 0
        self.sent_before += self.outbound.next_number
        self.outbound = self.outbound.for_new_incarnation()
        self._set_target(session)
        return missing

    def count(self) -> None:
        """Copy the sending half's totals into `counters`."""
        self.outbound.count_missed()
        self.counters.missed = self.outbound.missed
        self.counters.dropped = self.outbound.dropped
        self.counters.unconfirmed = self.outbound.unconfirmed


class Link(LinkState):
    """One peer. The `now` of successive calls never decreases."""

    def __init__(
        self,
        me: ProcessId,
        peer: ProcessId,
        session: int,
        wire: Wire,
        *,
        monotonic_ns: Callable[[], int],
        receive_window: int = WINDOW_BYTES_MAX,
        silence_ns: int = SILENCE_NS,
    ) -> None:
        self.me = me
        self.peer = peer
        self.session = session
        self.peer_session = 0
        """The peer's incarnation; 0 until a handshake, and no data is sent meanwhile."""
        self.first_session = 0
        """The first incarnation that completed a handshake, for `StreamHello.known`."""
        self.former: deque[int] = deque(maxlen=FORMER_MAX)
        """Its ended incarnations, whose late handshakes are refused."""
        self.lanes: dict[int, Lane] = {}
        self.trip = RoundTrip(silence_ns)
        self.last_received_at = 0
        """When a datagram or a part of the stream last arrived from the peer."""
        self.was_closed = False
        """Whether its last stream ended by being closed, as opposed to timing out."""
        self.window = WINDOW_BYTES_START
        """Limits `flight_cost`, the sum over all lanes. It grows and shrinks like TCP's `cwnd`."""
        self.has_udp = True
        """False while datagrams do not reach the peer and travel over the stream instead."""
        self.is_near = False
        """Whether the network's round trip is under a millisecond."""
        self.local: LocalLink | None = None
        """Replaces datagrams and the stream for a peer on this host."""
        self.flight_cost = 0
        self.restarts = 0
        self.malformed = 0
        """Datagrams dropped as invalid."""
        self.unclaimed = 0
        """Datagrams of channels that are not open here."""
        self.stale = 0
        """Datagrams dropped for a wrong incarnation of either side."""
        self.clock_offset_ns = 0
        """The peer's clock minus the local one, to convert its deadlines."""
        self.wake_at = NEVER
        """The timer must fire by this instant because of recent sends. Arming it resets this."""
        self.tails: set[int] = set()
        """Channels with steady traffic and recent loss that have sent since `probe_tails`."""
        self._wire = wire
        self._write = partial(wire.over_stream, peer)
        self._monotonic_ns = monotonic_ns
        self._receive_window = receive_window
        self._peer_window = WINDOW_BYTES_MAX
        self._ssthresh = WINDOW_BYTES_MAX
        self._reduced_at = 0
        self._paced_at = 0
        self._delayed: set[Lane] = set()
        """Lanes whose datagrams in flight are in the peer's backlog, and so not in its socket."""

    def lane(self, channel: int, lifetime_ns: int | None, receiver: LaneReceiver) -> Lane:
        """Add a channel."""
        assert channel not in self.lanes, f"channel {channel} is open already"
        way = Way(self.me, self.session, self.peer_session, channel)
        lane = self.lanes[channel] = Lane(self, way, lifetime_ns, receiver)
        self.limit_local_queue()
        return lane

    def limit_local_queue(self) -> None:
        """Keep one lane's backlog out of a local socket that other lanes need too."""
        if self.local is not None and len(self.lanes) > 1:
            self.local.socket.shorten_queue()

    # Sending.

    def pump(self, lane: Lane, now: Instant) -> None:
        """Send queued packets as far as the windows and pacing allow, and drop late ones."""
        out = lane.outbound
        if not self.peer_session or lane.awaited:
            out.drop_expired(now)
            return
        window, flow, queue, local = self._send_window(), out.flow, out.queue, self.local
        if self._delayed and lane not in self._delayed:
            window += sum(each.outbound.flight_cost for each in self._delayed)
        if flow.blocked or self.flight_cost >= window:
            self.flight_cost -= out.expire(now)
        if out.stream.queued:
            self._pump_stream(lane, now)
        batch: list[bytes] = []
        blocked = False
        while queue:
            packet = queue[0]
            if packet.deadline and (flow.blocked or packet.deadline < now) and out.drop_late(now):
                late = [packet]
                while queue and (further := out.drop_late(now)):
                    late.append(further)
                batch += self._drop_notices(lane, [each for each in late if each.deadline >= now])
                continue
            if lane.lead_max != NEVER and (
                (out.sent_packets and packet.first - out.sent_packets[0].first > lane.lead_max)
                or (out.stream.large and not packet.large)
            ):
                break  # it would wait in the receiver's hold-back queue, which is bounded
            if local is not None:
                if blocked := not local.has_room(out):
                    if not out.heartbeats and out.needs_heartbeat:
                        self.heartbeat(lane, now)
                    break
                self.flight_cost += local.send(out, out.pop(), now)
                lane.notice_credit = NOTICE_BYTES_MAX
                continue
            if packet.streamed:
                if not packet.large and len(packet.body) > LARGE_BYTES:
                    out.last_burst = packet.last
            elif (out.settled <= out.last_burst and out.stream.is_busy) or (
                packet.segments > 1 and self._prefers_stream(out, packet, now)
            ):
                packet.use_stream()  # after a burst, so that it does not overtake that
            if packet.streamed:
                if out.stream.queued >= QUEUED_MAX:
                    break
                if batch:
                    self._wire.datagrams(self.peer, batch)
                    batch = []
                out.on_packet_sent(out.pop(), now)
                self._pump_stream(lane, now)
                continue
            blocked = out.bytes_in_flight >= flow.window or (
                self.flight_cost >= window and out.flight_cost >= LANE_BYTES_MIN
            )
            if blocked:
                break
            if now < flow.send_at:
                blocked = flow.blocked
                self.wake_at = self._paced_at = min(self._paced_at or NEVER, flow.send_at)
                break
            packet = out.pop_merged(lane.way) if flow.blocked else out.pop()
            out.on_packet_sent(packet, now)
            self.flight_cost += packet.cost
            size = packet.size
            poll = flow.sent(size, out.next_to_send, out.bytes_in_flight, now, packet.segments)
            poll = poll or self._fills_window(size)
            if packet.segments > 1:
                batch += segments.cut(packet.data, bytes(packet.body), packet.segments, poll)
            else:
                batch.append(packet.datagram(poll))
            if lane.notice_credit < NOTICE_BYTES_MAX:
                lane.notice_credit += size >> 3
            if now < out.lossy_until and lane.header_only is not None:
                at_risk = out.packet_at_risk(now, self.trip.fastest_ns)
                if at_risk is not None:
                    batch += self._notice(lane, at_risk, sure=False)
        flow.blocked = blocked
        if batch:
            if now < lane.repairing_until and not queue:
                if out.steady_pause_ns:
                    self.tails.add(lane.channel)
                else:  # this reveals a lost last datagram without waiting for a timer
                    batch.append(self._heartbeat_datagram(lane, frames.QUIET))
            if flow.is_overloaded(now):  # segmentation offload would pad unequal datagrams
                for _, equal in groupby(batch, len):
                    self._wire.datagrams(self.peer, list(equal))
            else:
                self._wire.datagrams(self.peer, batch)
        if self.wake_at == NEVER and out.settled < out.next_to_send:
            pause_ns = 0 if queue else out.steady_pause_ns
            self.wake_at = now + max(pause_ns, out.heartbeat_pause_ns, 2 * self.trip.rtt_ns)

    def _prefers_stream(self, out: LaneOutbound, packet: Packet, now: Instant) -> bool:
        """Whether segments would flood a slow path. TCP sends them at the path's pace."""
        size = len(packet.body)
        return (
            not self.has_udp
            or out.flow.is_slow_for(size, now)
            or out.stream.flow.is_slow_for(size, now)
        )

    def _fills_window(self, size: int) -> bool:
        """Whether datagrams of this size could fill the window before an unprompted report."""
        return size > _SMALL_BYTES and 2 * (self.flight_cost + size) > self._send_window()

    def _pump_stream(self, lane: Lane, now: Instant) -> None:
        out = lane.outbound
        before = out.stream.sent
        if not before and self.trip.is_measured:
            out.stream.flow.track_base(self.trip.fastest_ns, now)
        done = out.stream.pump(lane.way, self._write, now)
        if out.stream.sent != before:
            out.last_sent_at, out.heartbeats = now, 0
            credit = lane.notice_credit + (out.stream.sent - before >> 3)
            lane.notice_credit = min(NOTICE_BYTES_MAX, credit)
        for packet in done:
            out.left_stream(packet)
        if late := [each for each in done if not each.position and each.deadline >= now]:
            self.send_drop_notices(lane, late)

    def send_drop_notices(self, lane: Lane, packets: list[Packet]) -> None:
        """Send loss notices for packets that were dropped before transmission."""
        batch = self._drop_notices(lane, packets)
        if batch:
            self._wire.datagrams(self.peer, batch)

    def _drop_notices(self, lane: Lane, packets: list[Packet]) -> list[bytes]:
        notices: list[bytes] = []
        if lane.header_only is None or not self.peer_session or lane.notice_credit <= 0:
            return notices
        parts = ((packet.data, packet.body) for packet in packets)
        for notice in frames.notice_datagrams(
            parts, lane.header_only, lane.outbound.payload_bytes_max, sure=True
        ):
            notices.append(notice)
            lane.counters.notices += frames.HEAD.unpack_from(notice)[4]
            lane.notice_credit -= len(notice)
            if lane.notice_credit <= 0:
                break
        return notices

    def send_skipped(self, lane: Lane, topic: int, total: int, stamp: int) -> None:
        """Send a SKIPPED: as a datagram to precede the next data, and reliably over the stream."""
        data = frames.signal(DatagramKind.SKIPPED, lane.way, topic, total) + frames.STAMP.pack(
            stamp
        )
        self._wire.datagrams(self.peer, [data])
        self._wire.over_stream(self.peer, data)

    def _notice(self, lane: Lane, packet: Packet, *, sure: bool) -> list[bytes]:
        assert lane.header_only is not None
        notice = frames.notice_datagram(packet.datagram(), lane.header_only, sure=sure)
        if notice is None:
            return []
        lane.counters.notices += packet.last - packet.first + 1
        return [notice]

    def on_multicast_sent(self, lane: Lane, packet: Packet, now: Instant) -> None:
        """Record a packet that the channel has sent to all peers in one multicast."""
        out = lane.outbound
        out.next_to_send = packet.last + 1
        out.last_deadline = max(out.last_deadline, packet.deadline)
        out.on_packet_sent(packet, now)
        self.flight_cost += packet.cost
        if out.flow.sent(packet.size, out.next_to_send, out.bytes_in_flight, now):
            self._wire.datagrams(self.peer, [self._heartbeat_datagram(lane, 0)])

    def has_room(self) -> bool:
        """Whether the handshake is complete and the link's window is open."""
        return self.peer_session != 0 and self.flight_cost < self._send_window()

    def _send_window(self) -> int:
        return min(self.window, self._peer_window)

    def ping(self, now: Instant) -> None:
        """Measure the round-trip time."""
        self.trip.on_ping_sent(now)
        ping = frames.ping_datagram(DatagramKind.PING, self.me, self.session, self._monotonic_ns())
        self._wire.datagrams(self.peer, [ping])

    # Receiving. `data` begins with the header, which the caller has parsed.

    def set_peer_session(self, session: int) -> None:
        """Set the peer's incarnation. A change abandons and resets every lane."""
        before = self.peer_session
        if session == before:
            return
        self.peer_session = session
        if not before:
            self.first_session = self.first_session or session
            for lane in self.lanes.values():
                lane.readdress(session)
            return
        self.reset(before)

    def reset(self, ended: int) -> None:
        """Abandon and reset every lane after this incarnation, which is 0 if it never connected."""
        self.former.append(ended)
        self.restarts += 1
        for lane in self.lanes.values():
            lane.receiver.pack(lane)
            self.flight_cost -= lane.outbound.abandon()
            missing = lane.restart(self.peer_session)
            lane.receiver.restarted(self.peer)
            self._report_lost(lane, missing)
            lane.receiver.has_room()

    def on_data(
        self,
        lane: Lane,
        flags: int,
        count: int,
        first: int,
        deadline: int,
        data: memoryview,
        at: int,
        arrived: Instant,
    ) -> None:
        """Process a DATA datagram: PDUs, notices or a heartbeat. Raises RemoteProtocolError."""
        inbound = lane.inbound
        if deadline and self.clock_offset_ns:
            deadline = max(1, deadline - self.clock_offset_ns)
        before = extra_samples = 0
        if flags & frames.COUNTED:
            before, extra_samples = frames.COUNTS.unpack_from(data, at)
            at += frames.COUNTS.size
        if count == 0:
            missing = first > inbound.expected
            if flags & frames.QUIET and (not missing or inbound.grace_ns(arrived, 0)):
                return
            lane.report_now = True
            if missing:
                inbound.skip_to(first, deadline, arrived, 0, before)
            return
        if flags & frames.POLL:
            lane.report_now = True
        pdus = frames.split(data, at, count, flags)
        if flags & frames.NOTICE:
            self._on_notices(lane, flags, first, deadline, pdus, arrived, before + extra_samples)
        else:
            self._accept(lane, first, deadline, pdus, before, extra_samples, len(data), arrived)

    def on_segments(
        self, lane: Lane, flags: int, number: int, deadline: int, run: SegmentRun, arrived: Instant
    ) -> None:
        """Process consecutive SEGMENT datagrams of one PDU. Raises RemoteProtocolError."""
        inbound = lane.inbound
        if deadline and self.clock_offset_ns:
            deadline = max(1, deadline - self.clock_offset_ns)
        pdu: bytes | None = b""  # of a duplicate, which is only counted
        if not inbound.is_missing(number):
            if not run.is_last:
                return
        elif number > inbound.expected and not self._open_gap(
            lane, number, deadline, run.before, arrived
        ):
            lane.counters.refused += run.is_last
            return
        else:
            pdu = inbound.assemble(number, run, deadline, arrived, self.trip.fastest_ns)
        if pdu is not None:
            if flags & frames.POLL:
                lane.report_now = True
            pdus, extra = [memoryview(pdu)], run.extra_samples
            self._accept(lane, number, deadline, pdus, run.before, extra, run.size, arrived)
        elif run.is_last and number == inbound.expected:
            self._open_gap(lane, number + 1, deadline, run.before + run.extra_samples, arrived)

    def _open_gap(
        self, lane: Lane, first: int, deadline: int, before: int, arrived: Instant
    ) -> bool:
        """Open a gap up to `first`; return False if there are too many."""
        grace = lane.inbound.grace_ns(arrived, self.trip.rtt_ns)
        opened = lane.inbound.skip_to(first, deadline, arrived, grace, before)
        if opened and not grace:
            lane.report_now = True
        return opened

    def _accept(
        self,
        lane: Lane,
        first: int,
        deadline: int,
        pdus: list[memoryview],
        before: int,
        extra_samples: int,
        size: int,
        arrived: Instant,
    ) -> None:
        """Pass the new PDUs among these to the receiver, and count the others."""
        inbound, counters, count = lane.inbound, lane.counters, len(pdus)
        if inbound.assemblies:
            inbound.discard(first)
        if first == inbound.expected:
            inbound.expected, inbound.extra_samples = first + count, before + extra_samples
        elif first > inbound.expected:
            if not self._open_gap(lane, first, deadline, before, arrived):
                counters.refused += count
                return
            inbound.expected, inbound.extra_samples = first + count, before + extra_samples
        elif inbound.exceeds_gap_limit(first, count):
            counters.refused += count
            return
        else:
            offsets = inbound.fill(first, count, arrived, self.trip.fastest_ns, extra_samples)
            if inbound.lost_extra_samples:
                self._report_lost(lane, [])
            if len(offsets) < count:
                late = sum(
                    inbound.was_declared_lost(first + index)
                    for index in set(range(count)).difference(offsets)
                )
                counters.late += late
                if late and arrived <= deadline:
                    inbound.reordered_at = arrived  # the loss was spurious
                counters.duplicate += count - len(offsets) - late
                pdus = [pdus[index] for index in offsets]
                if not pdus:
                    return
        inbound.unreported_bytes += size
        inbound.unreported_datagrams += 1
        counters.received += len(pdus)
        if not deadline or arrived <= deadline:
            inbound.received += len(pdus) + extra_samples
        lane.receiver.take(self.peer, pdus, arrived)

    def _on_notices(
        self,
        lane: Lane,
        flags: int,
        first: int,
        deadline: int,
        pdus: list[memoryview],
        arrived: Instant,
        extra_samples: int,
    ) -> None:
        """Process loss notices, which also show that their numbers have been used."""
        inbound = lane.inbound
        end = first + len(pdus)
        if end > inbound.expected:
            grace = inbound.grace_ns(arrived, self.trip.rtt_ns)
            if not inbound.skip_to(end, deadline, arrived, grace, extra_samples):
                return
            lane.report_now = True
        if flags & frames.SURE:
            lost = inbound.gone([Range(first, end - 1)])
            numbers = [number for each in lost for number in range(each.first, each.last + 1)]
            self._deliver_notices(lane, lost, [pdus[number - first] for number in numbers], arrived)
        else:
            inbound.add_notices(first, pdus)
            self._substitute_notices(lane, arrived)

    def _substitute_notices(self, lane: Lane, now: Instant) -> None:
        """Deliver advance notices in place of the PDUs that can no longer arrive in time."""
        if lane.inbound.notices:
            lost, notices = lane.inbound.substitute_notices(now, self.trip.fastest_ns)
            self._deliver_notices(lane, lost, [memoryview(each) for each in notices], now)

    def _deliver_notices(
        self, lane: Lane, lost: list[Range], notices: list[memoryview], now: Instant
    ) -> None:
        self._report_lost(lane, lost)
        if notices:
            lane.receiver.take(self.peer, notices, now)

    def on_report(self, lane: Lane, report: AckReport, now: Instant) -> None:
        """Process a REPORT: free the window, retransmit, answer with GONE and send more."""
        if report.missing:
            lane.outbound.lossy_until = now + LOSSY_NS
        lane.peer_flags = report.flags
        if report.flags & frames.DELAYED:
            self._delayed.add(lane)
            lane.outbound.flow.interrupted()
            lane.outbound.stream.flow.interrupted()
        elif self._delayed:
            self._delayed.discard(lane)
        self._peer_window = max(WINDOW_BYTES_MIN, min(WINDOW_BYTES_MAX, report.window))
        freed, retransmit, gone = lane.outbound.on_report(report, now, self.trip.fastest_ns)
        self.flight_cost -= freed
        self._grow_window(freed)
        if retransmit:
            self._retransmit(lane, retransmit, now)
        if gone:
            self._wire.datagrams(self.peer, [frames.gone_datagram(lane.way, gone)])
        self.pump(lane, now)
        lane.receiver.has_room()

    def _retransmit(self, lane: Lane, packets: list[tuple[Packet, int]], now: Instant) -> None:
        batch: list[bytes] = []
        flow = lane.outbound.flow
        for packet, asked in packets:
            if packet.streamed:
                if not self._stream_lost(lane, packet, now):
                    continue
                lane.outbound.to_stream(packet)
            elif self.local is not None:
                self.local.resend(packet)
            elif packet.segments == 1 and packet.data[1] & frames.LONG:
                # From a local link that has ended. Without a length, it would not survive padding.
                self.flight_cost -= lane.outbound.divert(packet)
            else:
                lane.repairing_until = now + LOSSY_NS
                if packet.segments > 1:
                    batch += self._lost_segments(lane, packet, asked, now)
                else:
                    flow.lost(packet.sent_at, now)
                    batch.append(packet.datagram(flow.blocked))
            packet.sends += 1
            packet.sent_at = now
            lane.counters.retransmitted += packet.samples
        if batch:
            self._wire.datagrams(self.peer, batch)
            if now - self._reduced_at > self.trip.rtt_ns:
                self._reduced_at = now
                least = min(self.window, WINDOW_BYTES_MIN + flow.path_bytes())
                self.window = self._ssthresh = max(least, self.window * 7 // 10)

    def _lost_segments(self, lane: Lane, packet: Packet, asked: int, now: Instant) -> list[bytes]:
        """Return the requested segments, or none if the stream takes the packet over."""
        out = lane.outbound
        lost = segments.cut(packet.data, bytes(packet.body), packet.segments, out.flow.blocked)
        if not asked & 1:
            lost = [each for bit, each in enumerate(lost, 1) if asked >> bit & 1]
        out.flow.lost(packet.sent_at, now, len(lost), packet.segments)
        if len(lost) > 2 and self._prefers_stream(out, packet, now):
            self.flight_cost -= out.divert(packet)
            return []
        return lost

    def _stream_lost(self, lane: Lane, packet: Packet, now: Instant) -> bool:
        """Whether a NACKed packet went over a stream that broke, or the peer discarded it."""
        stream = lane.outbound.stream
        if not packet.position:
            return False
        if packet.position <= stream.broken_at:
            return True
        if now - packet.sent_at < STREAM_RETRANSMIT_NS:
            return False
        if packet.position <= stream.acknowledged_at_nack:
            return True
        # This NACK may predate the stream's acknowledgement, so wait for another.
        packet.sent_at, stream.acknowledged_at_nack = now, stream.acknowledged
        self._write(frames.signal(DatagramKind.MARK, lane.way, stream.sent), b"")
        return False

    def _grow_window(self, freed: int) -> None:
        if self.window < self._ssthresh:
            self.window += freed
        else:
            self.window += (64 << 10) * freed // self.window
        self.window = min(self.window, WINDOW_BYTES_MAX)

    def abandon(self, lane: Lane) -> None:
        """Discard a lane's packets for a failed peer, and declare its gaps lost."""
        self.flight_cost -= lane.outbound.abandon()
        lane.peer_flags &= frames.LOSSLESS
        self._report_lost(lane, lane.inbound.gone(lane.inbound.unrequested()))
        lane.inbound.discard(lane.inbound.expected)
        lane.receiver.has_room()

    def drop_unexpired(self, now: Instant) -> None:
        """Drop and count the messages with a lifetime that are kept for a peer that has exited."""
        for lane in list(self.lanes.values()):
            out = lane.outbound
            if out.lifetime_ns is not None:
                lane.receiver.pack(lane)
                self.flight_cost -= out.expire(now) + out.abandon()
                lane.receiver.has_room()

    def on_gone(self, lane: Lane, ranges: list[Range]) -> None:
        """Process a GONE."""
        self._report_lost(lane, lane.inbound.gone(ranges))

    def _report_lost(self, lane: Lane, lost: list[Range]) -> None:
        pdus = sum(each.last - each.first + 1 for each in lost)
        samples, lane.inbound.lost_extra_samples = pdus + lane.inbound.lost_extra_samples, 0
        if lost:
            lane.inbound.release()
        lane.counters.lost += pdus
        lane.counters.lost_samples += samples
        if samples and lane.on_missed is not None:
            lane.on_missed(self.peer, samples)
        if lost:
            lane.receiver.lose(self.peer, lost)

    def on_ping(self, echoed: int) -> None:
        """Respond to a PING."""
        pong = frames.ping_datagram(DatagramKind.PONG, self.me, self.session, echoed)
        self._wire.datagrams(self.peer, [pong])

    def on_pong(self, echoed: int) -> None:
        """Take an RTT sample from a PONG."""
        self.trip.add_sample(self._monotonic_ns() - echoed)

    # Reports and timers.

    def after_batch(self, lane: Lane, now: Instant) -> None:
        """Send a report and a ping if they are due, after a batch of this lane's input."""
        inbound = lane.inbound
        unprompted = self.local is None and (
            inbound.unreported_bytes >= REPORT_BYTES
            or inbound.unreported_datagrams >= REPORT_DATAGRAMS
        )
        if lane.report_now or unprompted:
            if lane.paused:
                self._report(lane, now, inbound.unrequested(), 0)
            else:
                self._report_missing(lane, now)
        elif self.local is not None:
            return  # its pings go with its reports
        self._ping_when_due(now)

    def resumed(self, lane: Lane, now: Instant) -> None:
        """Reopen the peer's window after a pause, and NACK what is missing."""
        gaps = lane.inbound.gaps
        # What was requested before may be waiting in the backlog.
        if gaps and not (lane.backlog.size and all(gap.nacks for gap in gaps)):
            self._report_missing(lane, now)
        elif lane.inbound.unreported_datagrams:
            lane.report_now = True

    def _report_missing(self, lane: Lane, now: Instant) -> None:
        self._report(lane, now, *lane.inbound.missing(now, self.trip.rtt_ns, self.trip.fastest_ns))

    def _report(self, lane: Lane, now: Instant, missing: list[Range], asked: int) -> None:
        lane.report_now = False
        lane.inbound.unreported_bytes = lane.inbound.unreported_datagrams = 0
        lane.counters.nacked += asked
        lane.counters.reports += 1
        self._wire.datagrams(self.peer, [self._report_datagram(lane, missing)])

    def _report_datagram(self, lane: Lane, missing: list[Range]) -> bytes:
        inbound = lane.inbound
        window = self._receive_window
        flags, lane.delayed = lane.flags | (frames.DELAYED if lane.delayed else 0), False
        report = AckReport(
            inbound.settled, inbound.expected, window, missing, inbound.received, flags
        )
        return frames.report_datagram(lane.way, report)

    def acknowledge(self, now: Instant) -> None:
        """Report on each lane that has received something since its last report."""
        for lane in self.lanes.values():
            if lane.inbound.unreported_datagrams:
                lane.report_now = True
                self.after_batch(lane, now)

    def acknowledge_over_stream(self) -> None:
        """Report new input reliably, so that the peer need not wait for a member that leaves."""
        for lane in self.lanes.values():
            if lane.inbound.unreported_datagrams:
                self.report_over_stream(lane)

    def report_over_stream(self, lane: Lane) -> None:
        """Send a lane's report reliably, without NACKs."""
        self._wire.over_stream(self.peer, self._report_datagram(lane, lane.inbound.unrequested()))

    def close(self) -> None:
        """Count what will not be sent again, and let a peer with a lossless reader count it too."""
        for lane in self.lanes.values():
            out = lane.outbound
            out.abandon()
            if lane.peer_flags & frames.LOSSLESS and out.settled < out.next_to_send:
                self._wire.over_stream(self.peer, self._heartbeat_datagram(lane, 0))

    def on_timer(self, now: Instant) -> None:
        """Expire gaps and packets; send the NACKs, packets, heartbeats and ping that are due."""
        self._paced_at = 0
        for lane in list(self.lanes.values()):
            inbound, outbound = lane.inbound, lane.outbound
            if inbound.assemblies:
                inbound.release(now)
            if inbound.gaps and not lane.paused:
                lost = inbound.expire_gaps(now)
                if lost:
                    self._report_lost(lane, lost)
                self._substitute_notices(lane, now)
                missing, asked = inbound.missing(now, self.trip.rtt_ns, self.trip.fastest_ns)
                if asked or lost:
                    self._report(lane, now, missing, asked)
            freed = outbound.expire(now)
            self.flight_cost -= freed
            if freed or outbound.queue or outbound.stream.queued:
                self.pump(lane, now)
                lane.receiver.has_room()
            due = outbound.heartbeat_due(self.trip.rtt_ns)
            if due is not None and due <= now:
                self.heartbeat(lane, now)
                if not outbound.unsettled:
                    lane.receiver.has_room()
        if self._waits_for_peer():
            self._ping_when_due(now)

    def is_unresponsive(self, now: Instant) -> bool:
        """Whether output waits for a peer that has exceeded the failure-detection timeout."""
        return self.peer_session != 0 and self._waits_for_peer() and self.trip.is_unresponsive(now)

    def _ping_when_due(self, now: Instant) -> None:
        if now >= self.trip.due_at:
            self.ping(now)

    def probe_tails(self) -> None:
        """Send tail loss probes. The peer responds only if one reveals a gap."""
        while self.tails:
            lane = self.lanes[self.tails.pop()]
            if lane.outbound.sent_packets:
                self._wire.datagrams(self.peer, [self._heartbeat_datagram(lane, frames.QUIET)])

    def heartbeat(self, lane: Lane, now: Instant) -> None:
        """Advertise `next_to_send` and request a report."""
        out = lane.outbound
        out.heartbeat_sent(now)
        lane.counters.heartbeats += 1
        self._wire.datagrams(self.peer, [self._heartbeat_datagram(lane, 0)])

    def _heartbeat_datagram(self, lane: Lane, flags: int) -> bytes:
        out, extra = lane.outbound, lane.outbound.sent_extra_samples
        return frames.data_head(lane.way, out.next_to_send, out.last_deadline, 0, flags, extra)

    def _waits_for_peer(self) -> bool:
        return any(
            lane.outbound.needs_heartbeat or lane.outbound.queue for lane in self.lanes.values()
        )

    def next_due(self, now: Instant) -> int | None:
        """When `on_timer` is next due."""
        waits = self.peer_session != 0 and self._waits_for_peer()
        due = self.trip.due_at if waits else None
        if self._paced_at:
            due = min(due or NEVER, max(now, self._paced_at))
        for lane in self.lanes.values():
            for at in (
                None if lane.paused else lane.inbound.next_due(self.trip.fastest_ns),
                lane.outbound.heartbeat_due(self.trip.rtt_ns),
                _expiry(lane.outbound, now) if self.local is None or lane.outbound.queue else None,
            ):
                if at is not None and (due is None or at < due):
                    due = at
        return due


def _expiry(out: LaneOutbound, now: Instant) -> int | None:
    """Return when the oldest packet expires, or when to retry a queue that has no deadline."""
    if not out.queue and not out.sent_packets:
        return now + HEARTBEAT_PAUSE_MAX_NS if out.stream.queued else None
    first = out.sent_packets[0] if out.sent_packets else out.queue[0]
    if first.deadline:
        return max(now, first.deadline + 1)
    return now + HEARTBEAT_PAUSE_MAX_NS if out.queue else None
