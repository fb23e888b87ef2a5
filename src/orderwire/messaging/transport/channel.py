"""A channel packs PDUs into its lanes, applies backpressure, and passes input to one receiver."""

import asyncio
from collections.abc import Callable, Mapping
from typing import Protocol

from orderwire.base import (
    NS_PER_MS,
    NS_PER_S,
    BufferFullError,
    Instant,
    LocalProtocolError,
    MessageTooLargeError,
    ProcessId,
    Via,
    members_of,
)
from orderwire.messaging.transport import frames, segments
from orderwire.messaging.transport.congestion import NEVER
from orderwire.messaging.transport.frames import COUNT_MAX, LENGTH_BYTES, Range, Way
from orderwire.messaging.transport.link import Lane, LaneCounters, Link
from orderwire.messaging.transport.outbound import WAITING_BYTES_MAX
from orderwire.messaging.transport.packet import LARGE_BYTES, Gathered, Packet
from orderwire.messaging.transport.prediction.sending import SendPredictor
from orderwire.messaging.transport.shared_memory import POOL_BYTES_MAX, Pool
from orderwire.messaging.transport.streaming import BURST_BYTES_MAX, PDU_BYTES_MAX
from orderwire.net.clock import GroupClock
from orderwire.net.datagram import SEGMENTED_BYTES_MAX, SEGMENTS_MAX

FULL_BYTES = WAITING_BYTES_MAX // 2
"""A peer's backlog above this makes the channel full, until it falls to a quarter of this."""

CATCH_UP_NS = 1 * NS_PER_S
"""For this long after a peer became slow, or half the lifetime if that is less, its queue takes
as many large messages as the shared-memory pool. They may merely have been written together."""

BURST_BYTES = 64 << 10
"""A queue of this size is sent immediately, instead of in the next event-loop iteration."""

LOCAL_BURST_BYTES = 512 << 10
"""A burst on a local link. All ordering domains share its socket, so an urgent one waits longer
behind larger bursts."""

REPAIRS_MIN = 2
"""A lost segment loses its PDU, so a burst exceeds a datagram only with time for these repairs."""

NEAR_BURST_MS = 16
"""On a near path without loss, a backlog travels in bursts of this duration,
or of 1/64 of the lifetime. Elsewhere a burst lasts a millisecond."""

_DATAGRAM = Via.DATAGRAM

PduCallback = Callable[[ProcessId, memoryview, Instant], bool | None]
"""It may return True if this PDU needs no call of `on_settled`."""
LostCallback = Callable[[ProcessId, int, int], None]
RestartedCallback = Callable[[ProcessId], None]


class ChannelOwner(Protocol):
    """The part of an endpoint that its channels use."""

    me: ProcessId
    clock: GroupClock
    session: int
    multicasts: bool
    overhead_bytes: int
    pool: Pool
    is_impaired: bool
    predicts: bool

    def schedule(self, lane: Lane) -> None:
        """Send the lane's PDUs in the next event-loop iteration."""

    def schedule_group(self, channel: "Channel") -> None:
        """Send the channel's multicast in the next event-loop iteration."""

    def multicast(self, data: bytes) -> None:
        """Send a datagram to the multicast group."""

    def watch(self, link: Link, now: Instant) -> None:
        """Arm the link's timer after a send."""

    def replay(self, lanes: list[Lane]) -> None:
        """Process what these lanes have received while they were paused."""

    def callback_failed(self, error: Exception) -> None:
        """Report an exception from an application callback."""


class Channel:
    """One lane to each peer. Create it with `Endpoint.channel`.

    With a lifetime, a PDU is retransmitted while it can arrive in time. Without one, it is kept
    until the peer acknowledges it or fails. PDUs are numbered per peer from 0, in the order of
    `send`. A restarted peer starts from 0 again, and gets nothing that was written before.
    """

    def __init__(self, endpoint: ChannelOwner, number: int, lifetime_ns: int | None) -> None:
        self.number = number
        self.lifetime_ns = lifetime_ns
        self.full = False
        """Whether `slow` is not empty. Writers should then await `drain()`."""
        self.before_pack: Callable[[], None] | None = None
        """Flushes the user's own buffers into the channel, before a peer leaves or restarts."""
        self.slow = 0
        """Bit mask of the peers that make the channel full."""
        self.enforces_limit = True
        """Whether `send` raises for a full lane; False if the user decides that beforehand."""
        self.on_missed: Callable[[ProcessId, int], None] = lambda *_: None
        """Called with a source and the number of its samples that were lost."""
        self.on_skipped: Callable[[ProcessId, int, int, int], None] = lambda *_: None
        """Called with the source and the other arguments of a peer's `report_skipped`."""
        self.is_in_use: Callable[[ProcessId], bool] = lambda _: True
        """Whether a peer still has matched writers or readers. One that closes has none."""
        self.on_failed: Callable[[ProcessId], None] = lambda _: None
        """Called when the wait for a peer ends without a reconnection; see `awaits`."""
        self.paused = 0
        """Bit mask of the peers whose input waits; negative if it includes future peers."""
        self.on_paused_for: Callable[[int], None] = lambda _: None
        """Called with the nanoseconds for which input has waited, before it is passed on."""
        self.excess_bytes = 0
        """Input that was passed on in spite of the current pause."""
        self._paused_at = 0
        self._flags = 0
        self._lead_max = NEVER
        self._counted = False
        """Whether a PDU has held several samples. Multicasts cannot carry those counts."""
        self._endpoint = endpoint
        self._now = endpoint.clock.now
        self._loop = asyncio.get_running_loop()
        self._lanes: dict[ProcessId, Lane] = {}
        self.predictor = (
            SendPredictor(endpoint, self._lanes, lifetime_ns) if endpoint.predicts else None
        )
        self._group: list[bytes] = []
        self._group_bytes = 0
        self._group_fit = 0
        self._waiters: list[tuple[Callable[[], bool], asyncio.Future[None]]] = []
        self.on_pdu: PduCallback | None = None
        self._on_lost: LostCallback | None = None
        self._on_settled: Callable[[], None] | None = None
        self._on_restarted: RestartedCallback | None = None
        self._header_only: Callable[[memoryview], bytes] | None = None

    # For the user of the channel.

    def attach(
        self,
        on_pdu: PduCallback,
        on_lost: LostCallback,
        on_settled: Callable[[], None],
        on_restarted: RestartedCallback | None = None,
    ) -> None:
        """Set the receiver. Until then, input is not acknowledged, so the sender retransmits it.

        `on_pdu(source, data, arrived)` gets each PDU once; `data` is valid until it returns.
        `on_lost(source, first, last)` gets each lost range, and `on_settled()` ends each batch.
        `on_restarted(peer)` reports that both directions are numbered from 0 again.
        """
        self.on_pdu, self._on_lost, self._on_settled = on_pdu, on_lost, on_settled
        self._on_restarted = on_restarted

    def notice_with(self, header_only: Callable[[memoryview], bytes]) -> None:
        """Enable loss notices, which `header_only` makes from a PDU. Decision 0013.

        A PDU that cannot arrive in time counts as lost, and the peer's `on_pdu` gets its notice.
        """
        self._header_only = header_only
        for lane in self._lanes.values():
            lane.header_only = header_only

    def limit_lead(self, pdus: int) -> None:
        """Send at most this many PDUs beyond an unacknowledged one: receivers must hold them."""
        self._lead_max = pdus
        for lane in self._lanes.values():
            lane.lead_max = pdus

    def pause(self, peers: int) -> None:
        """Leave the input from the peers in this bit mask unacknowledged, so that they stop.

        The rest of the current datagram is still passed on. Only for channels without a lifetime.
        """
        if peers & ~self.paused:
            if not self.paused:
                self._paused_at = self._now()
            self.paused |= peers
            for peer, lane in self._lanes.items():
                lane.paused = bool(self.paused >> peer & 1)

    def resume(self, peers: int) -> None:
        """Pass on the input that has waited. The receiver may pause again meanwhile."""
        if peers & self.paused:
            self.account_pause()
            self.paused &= ~peers
            if not self.paused:
                self.excess_bytes = 0
            lanes = [
                each for peer, each in self._lanes.items() if each.paused and peers >> peer & 1
            ]
            for lane in lanes:
                lane.paused, lane.flags = False, self._flags
            self._endpoint.replay(lanes)

    def account_pause(self) -> None:
        """Call `on_paused_for` with the part of the pause that it has not been given yet."""
        before, self._paused_at = self._paused_at, self._now()
        self.on_paused_for(self._paused_at - before)

    def set_lossless(self, lossless: bool) -> None:
        """Advertise whether the receiver has a reader for which writers should wait."""
        self._flags = frames.LOSSLESS if lossless else 0
        self.set_stalled(0)

    def is_lossless(self, peer: ProcessId) -> bool:
        """Whether a peer has advertised a reader for which writers should wait."""
        return bool(self._lanes[peer].peer_flags & frames.LOSSLESS)

    def advertise_lossless(self, peer: ProcessId) -> None:
        """Notify a peer of a holding reader now, instead of with the first acknowledgement."""
        if self._flags and (lane := self._lanes.get(peer)) is not None:
            lane.link.report_over_stream(lane)

    def awaits(self, peer: ProcessId) -> bool:
        """Whether a peer is disconnected, and its lane is kept because of a holding reader."""
        return peer in self._lanes and self._lanes[peer].awaited

    def has_exited(self, peer: ProcessId) -> bool:
        """Whether an awaited peer's stream was closed, as at an exit, and not lost in an outage."""
        return self.awaits(peer) and self._lanes[peer].link.was_closed

    def abandon(self, peer: ProcessId) -> None:
        """Discard and count what is queued for a peer that has failed, and end any wait for it."""
        lane = self._lanes[peer]
        self.pack(lane)
        lane.link.abandon(lane)
        self.stop_awaiting(peer)
        self.settle()

    def stop_awaiting(self, peer: ProcessId) -> None:
        """End the wait for a peer that has failed or restarted."""
        if self.awaits(peer):
            self._lanes[peer].awaited = False
            self.on_failed(peer)

    def probe(self, peer: ProcessId) -> Instant:
        """Request a response from a peer, and return the time for `has_responded`."""
        now = self._now()
        self._lanes[peer].link.ping(now)
        return now

    def has_responded(self, peer: ProcessId, since: Instant) -> bool:
        """Whether anything has arrived from a peer after this time."""
        return self._lanes[peer].link.last_received_at > since

    def set_stalled(self, peers: int) -> int:
        """Advertise to these peers that their pause is not ending; return those that do so too."""
        mutual = 0
        for peer, lane in self._lanes.items():
            lane.flags = self._flags | (frames.STALLED if peers >> peer & 1 else 0)
            if lane.flags & lane.peer_flags & frames.STALLED and lane.outbound.unsettled:
                mutual |= 1 << peer
        return mutual

    def fail_waiters(self, error: Exception) -> None:
        """Make the calls of `drain` that are waiting raise."""
        for _, waiter in self._waiters:
            if not waiter.done():
                waiter.set_exception(error)
        self._waiters.clear()

    def session_of(self, peer: ProcessId) -> int:
        """Return a peer's incarnation, or 0 if it is unknown."""
        lane = self._lanes.get(peer)
        return 0 if lane is None else lane.link.peer_session

    def report_skipped(self, peer: ProcessId, topic: int, total: int, stamp: int) -> None:
        """Notify a peer of the total number of a topic's samples that were not sent to it."""
        lane = self._lane(peer)
        lane.link.send_skipped(lane, topic, total, stamp)

    def slow_for(self, size: int) -> int:
        """Return the part of `slow` that cannot take this size: small messages pass large ones."""
        if size > LARGE_BYTES:
            return self.slow
        lanes = self._lanes
        return sum(
            1 << peer
            for peer in members_of(self.slow)
            if lanes[peer].outbound.queue_bytes > FULL_BYTES // 4
        )

    def slow_since(self, time: float) -> int:
        """Return the part of `slow` that has not recovered since this time of the event loop."""
        lanes = self._lanes
        return sum(1 << peer for peer in members_of(self.slow) if lanes[peer].slow_since <= time)

    def overflows(self, peer: ProcessId, size: int) -> bool:
        """Whether the backlog of messages of this size has exceeded WAITING_BYTES_MAX."""
        out = self._lanes[peer].outbound
        return (out.backlog if size > LARGE_BYTES else out.queue_bytes) > WAITING_BYTES_MAX

    def detach(self) -> None:
        """Remove the receiver."""
        self.on_pdu = self._on_lost = self._on_settled = self._on_restarted = None

    @property
    def fit(self) -> int:
        """`burst_bytes` for all peers."""
        return self.burst_bytes(sum(1 << peer for peer in self._lanes))

    def burst_bytes(self, destinations: int, lifetime_ns: int | None = None) -> int:
        """Return how large a PDU of several messages should be now; 0 if no peer is addressed.

        It follows the rate of the slowest path, from one datagram up to BURST_BYTES_MAX.
        `lifetime_ns` is that of the messages, if it is not the channel's.
        """
        lifetime_ns = lifetime_ns or self.lifetime_ns
        least = 0
        while destinations:
            peer = ProcessId(destinations.bit_length() - 1)
            destinations ^= 1 << peer
            lane = self._lanes.get(peer)
            if lane is not None:
                size = self._burst_bytes(lane, lifetime_ns or NEVER)
                least = min(least, size) if least else size
        return least

    def _burst_bytes(self, lane: Lane, lifetime_ns: int) -> int:
        link, out = lane.link, lane.outbound
        if link.local is not None:
            return LOCAL_BURST_BYTES
        rtt_ns = link.trip.rtt_ns
        count, content = 1, out.payload_bytes_max - segments.EXTRA_BYTES
        if lifetime_ns >= rtt_ns + REPAIRS_MIN * (rtt_ns + out.heartbeat_pause_ns):
            size = out.bulk_flow.burst_bytes()
            if link.is_near and out.last_sent_at >= lane.repairing_until:
                size *= min(NEAR_BURST_MS, max(1, lifetime_ns // (64 * NS_PER_MS)))
            if size > 2 * LARGE_BYTES and not self._endpoint.is_impaired:
                return min(size, BURST_BYTES_MAX)
            datagram = content + segments.HEADER_BYTES + self._endpoint.overhead_bytes
            count = min(SEGMENTS_MAX, min(SEGMENTED_BYTES_MAX, out.flow.burst_bytes()) // datagram)
        return count * content if count > 1 else out.payload_bytes_max - LENGTH_BYTES

    def share(self, front: bytes, data: bytes | memoryview, destinations: int) -> memoryview | None:
        """Copy a large payload into shared memory, if destinations on this host can map it."""
        links = [lane.link for peer, lane in self._lanes.items() if destinations >> peer & 1]
        return self._endpoint.pool.place(front, data, [each.local for each in links if each.local])

    @property
    def attached(self) -> bool:
        """Whether there is a receiver."""
        return self.on_pdu is not None

    @property
    def lanes(self) -> Mapping[ProcessId, Lane]:
        """The lanes by peer. The mapping follows later changes."""
        return self._lanes

    @property
    def peers(self) -> list[ProcessId]:
        """All members that have ever joined, ascending."""
        return sorted(self._lanes)

    @property
    def busy_peers(self) -> list[ProcessId]:
        """The members for which `drain(empty=True)` waits."""
        return [
            peer
            for peer, lane in self._lanes.items()
            if self._group
            or lane.outbound.open
            or lane.outbound.queue
            or lane.outbound.stream.queued
            or lane.outbound.unsettled
        ]

    def counters(self, peer: ProcessId) -> LaneCounters:
        """Return the up-to-date counters of a peer's lane."""
        lane = self._lane(peer)
        out = lane.outbound
        lane.counters.sent = lane.sent_before + out.next_number + len(out.open) + len(self._group)
        lane.count()
        return lane.counters

    def send(
        self,
        to: ProcessId,
        data: bytes,
        deadline: Instant | None = None,
        via: Via = Via.DATAGRAM,
        samples: int = 1,
        at_once: bool = False,
    ) -> None:
        """Send one PDU of `samples` samples, `at_once` or packed in the next event-loop iteration.

        It expires after the channel's lifetime, or at `deadline` if that is earlier. Raises
        LocalProtocolError for an unknown peer or a PDU above PDU_BYTES_MAX. A channel without a
        lifetime also raises for a `deadline`, and for a backlog above WAITING_BYTES_MAX.
        """
        lane = self._lanes.get(to) or self._lane(to)
        if self._group:
            self._seal_group()
        plain = at_once and deadline is None and via is _DATAGRAM
        if plain and self.predictor is not None and self.predictor.send(to, data, samples):
            self._counted |= samples > 1
            return
        out = lane.outbound
        size = len(data) + LENGTH_BYTES
        if via is not _DATAGRAM or size > out.payload_bytes_max:
            self._send_single(lane, data, deadline, via, samples)
            return
        if deadline is not out.deadline:
            self._open_until(lane, deadline)
        if out.open and (
            out.open_bytes + size > out.payload_bytes_max or len(out.open) == COUNT_MAX
        ):
            self.seal(lane)
            self._check_backlog(lane)
            out.deadline = deadline
        out.open.append(data)
        out.open_bytes += size
        if samples > 1:
            out.open_extra_samples += samples - 1
            self._counted = True
        if at_once:
            self._transmit(lane)
        elif len(out.open) == 1:
            self._endpoint.schedule(lane)

    def broadcast(
        self,
        data: bytes,
        deadline: Instant | None = None,
        via: Via = Via.DATAGRAM,
        samples: int = 1,
    ) -> None:
        """Send one PDU to every other member: as one multicast where the endpoint has a group.

        Raises LocalProtocolError as `send` does.
        """
        size = len(data) + LENGTH_BYTES
        if (
            via is not Via.DATAGRAM
            or deadline is not None
            or size > self._group_fit
            or samples > 1
            or self._counted
        ):
            for peer in self._lanes:
                self.send(peer, data, deadline, via, samples)
            return
        if self._group:
            if self._group_bytes + size > self._group_fit or len(self._group) == COUNT_MAX:
                self._seal_group()
                for lane in self._lanes.values():
                    self._check_backlog(lane)
        else:
            for lane in self._lanes.values():
                self.seal(lane)
            self._endpoint.schedule_group(self)
        self._group.append(data)
        self._group_bytes += size

    def flush(self) -> None:
        """Send the PDUs given so far now, instead of in the next event-loop iteration."""
        self.flush_group()
        for lane in self._lanes.values():
            if lane.outbound.open or lane.outbound.queue:
                self._transmit(lane)

    async def drain(
        self, *, empty: bool = False, waits: Callable[[], bool] | None = None, held: int = 0
    ) -> None:
        """Wait until the channel is not full, or with `empty` until every PDU is settled.

        With a lifetime, the wait for an unresponsive peer ends HEARTBEATS_AWAITED heartbeats after
        the PDUs expire. Without one, it ends at the failure-detection timeout. Either wait ends
        GONE_AFTER_S after the peer closed its stream, unless the channel `awaits` it. `waits`
        replaces the condition, and `held` is the bytes that the caller is about to send.
        """
        for lane in self._lanes.values():  # unpacked PDUs count against the limit too
            out = lane.outbound
            if out.queue_bytes + out.open_bytes + self._group_bytes + held > FULL_BYTES:
                self._mark_slow(lane)
            if empty and out.steady_pause_ns:
                out.end_steady()
                lane.link.wake_at = now = self._now()
                if lane.link.local is not None and out.needs_heartbeat:
                    lane.link.heartbeat(lane, now)
                self._endpoint.watch(lane.link, now)
        if not empty and not self.full:
            return
        must_wait = waits or (self._is_busy if empty else lambda: self.full)
        if not must_wait():
            return
        waiter = self._loop.create_future()
        self._waiters.append((must_wait, waiter))
        await waiter

    def close(self) -> None:
        """Detach, and wake all calls of `drain`."""
        self.detach()
        for _, waiter in self._waiters:
            if not waiter.done():
                waiter.set_result(None)
        self._waiters.clear()

    # For the endpoint and its links.

    def join(self, link: Link, fit: int) -> None:
        """Add a peer's lane. `fit` is its `LaneOutbound.payload_bytes_max`."""
        lane = link.lane(self.number, self.lifetime_ns, self)
        lane.lead_max = self._lead_max
        lane.paused, lane.flags = bool(self.paused >> link.peer & 1), self._flags
        lane.on_missed = lambda source, samples: self.on_missed(source, samples)
        lane.header_only = self._header_only
        self._lanes[link.peer] = lane
        self.resize(lane, fit)

    def resize(self, lane: Lane, fit: int) -> None:
        """Pack at most `fit` bytes into this lane's future datagrams."""
        lane.outbound.resize(fit)
        self._group_fit = min(each.outbound.payload_bytes_max for each in self._lanes.values())
        if self._endpoint.multicasts:
            self._group_fit -= frames.multicast_entry_bytes(len(self._lanes))

    def seal(self, lane: Lane) -> None:
        """Pack the open PDUs into a datagram and queue it."""
        out = lane.outbound
        if out.open:
            now = self._now()
            self._pack(lane, now)
            if out.queue_bytes >= BURST_BYTES and not out.flow.blocked:
                lane.link.pump(lane, now)

    def _transmit(self, lane: Lane) -> None:
        now = self._now()
        if lane.outbound.open:
            self._pack(lane, now)
        lane.link.pump(lane, now)
        self._endpoint.watch(lane.link, now)

    def _pack(self, lane: Lane, now: Instant) -> None:
        out = lane.outbound
        pdus = out.open
        first = out.next_number
        expires = self._deadline(now)
        deadline = expires if out.deadline is None else min(expires, out.deadline)
        # The header has `expires`, because a gap inherits it and earlier PDUs may live longer.
        way, body, samples = lane.way, b"", len(pdus) + out.open_extra_samples
        before = out.packed_extra_samples
        if len(pdus) == 1:
            body = pdus[0]
            data = frames.single_header(way, first, expires, len(body), before, samples)
        else:
            data = frames.data_datagram(way, first, expires, pdus, before, out.open_extra_samples)
        out.next_number = first + len(pdus)
        out.open = []
        out.open_bytes = 0
        out.deadline = None
        packet = Packet(first, out.next_number - 1, deadline, data, False, body)
        packet.expires, packet.samples = expires, samples
        out.packed_extra_samples += out.open_extra_samples
        out.open_extra_samples = 0
        self._enqueue(lane, packet)

    def flush_group(self) -> None:
        """Send the open multicast."""
        if self._group:
            self._seal_group()

    def pack(self, lane: Lane) -> None:
        """Move everything written for this peer into the lane's queue."""
        if self.before_pack is not None:
            self.before_pack()
        self.flush_group()
        self.seal(lane)

    def restarted(self, source: ProcessId) -> None:
        """Notify the receiver that a peer has restarted."""
        if self._on_restarted is not None:
            self._on_restarted(source)

    def take(self, source: ProcessId, pdus: list[memoryview], arrived: Instant) -> None:
        """Pass PDUs to the receiver. An exception from one does not lose the others."""
        on_pdu = self.on_pdu
        if on_pdu is None:
            return
        for pdu in pdus:
            try:
                on_pdu(source, pdu, arrived)
            except Exception as error:
                self._endpoint.callback_failed(error)

    def lose(self, source: ProcessId, lost: list[Range]) -> None:
        """Report lost ranges to the receiver."""
        if self._on_lost is not None:
            for first, last, _ in lost:
                self._on_lost(source, first, last)

    def settle(self) -> None:
        """Notify the receiver that a batch has ended."""
        if self._on_settled is not None:
            self._on_settled()

    def has_room(self) -> None:
        """Update `slow` and `full`, and wake the calls of `drain` whose condition is met."""
        if self.full:
            for peer in members_of(self.slow):
                if self._lanes[peer].outbound.backlog <= FULL_BYTES // 4:
                    self.slow &= ~(1 << peer)
            self.full = self.slow != 0
        if self._waiters:
            still = []
            for must_wait, waiter in self._waiters:
                if not waiter.done() and must_wait():
                    still.append((must_wait, waiter))
                elif not waiter.done():
                    waiter.set_result(None)
            self._waiters = still

    # Internals.

    def _lane(self, peer: ProcessId) -> Lane:
        lane = self._lanes.get(peer)
        if lane is None:
            raise LocalProtocolError(
                f"process {peer} is not a peer of {self._endpoint.me}, "
                f"expected one of {sorted(self._lanes)}"
            )
        return lane

    def _deadline(self, now: Instant) -> int:
        return 0 if self.lifetime_ns is None else now + self.lifetime_ns

    def _checked_deadline(self, deadline: Instant) -> Instant:
        if self.lifetime_ns is None:
            raise LocalProtocolError(
                f"deadline {deadline} is not allowed on channel {self.number}, which has no "
                "lifetime"
            )
        return deadline

    def _open_until(self, lane: Lane, deadline: Instant | None) -> None:
        """Keep PDUs with and without an explicit deadline in separate datagrams."""
        out = lane.outbound
        if deadline is None or out.deadline is None:
            self.seal(lane)
            out.deadline = None if deadline is None else self._checked_deadline(deadline)
        else:
            out.deadline = max(out.deadline, deadline)

    def _is_busy(self) -> bool:
        return bool(self.busy_peers)

    def _enqueue(self, lane: Lane, packet: Packet) -> None:
        out = lane.outbound
        out.enqueue(packet)
        if packet.streamed or packet.segments > 1:
            self._transmit(lane)
        if out.queue_bytes + out.large_bytes > FULL_BYTES and out.backlog > FULL_BYTES:
            self._mark_slow(lane)
            if self.lifetime_ns is None:
                return
            if packet.large:
                slow_ns = (self._loop.time() - lane.slow_since) * NS_PER_S
                may_catch_up = slow_ns < min(CATCH_UP_NS, self.lifetime_ns // 2)
                limit = POOL_BYTES_MAX if may_catch_up else WAITING_BYTES_MAX + 2 * packet.size
                dropped = out.drop_large(limit)
            else:
                dropped = out.drop_oldest(WAITING_BYTES_MAX)
            lane.link.send_drop_notices(lane, dropped)

    def _mark_slow(self, lane: Lane) -> None:
        bit = 1 << lane.link.peer
        if not self.slow & bit:
            lane.slow_since = self._loop.time()
            self.slow |= bit
            self.full = True

    def _check_backlog(self, lane: Lane) -> None:
        if (
            self.enforces_limit
            and self.lifetime_ns is None
            and lane.outbound.backlog > WAITING_BYTES_MAX
        ):
            raise BufferFullError(
                f"send buffer full: {lane.outbound.backlog} bytes queued for process "
                f"{lane.link.peer} on channel {self.number}, more than WAITING_BYTES_MAX = "
                f"{WAITING_BYTES_MAX}: await drain()"
            )

    def _segments_of(self, lane: Lane, size: int) -> int:
        """Return into how many segments a PDU is cut, or 0 if it must use the stream."""
        content = lane.outbound.payload_bytes_max - segments.EXTRA_BYTES
        if size > min(LARGE_BYTES, content * segments.SEGMENTS_MAX):
            return 0
        return (size + content - 1) // content

    def _send_single(
        self, lane: Lane, data: bytes, deadline: Instant | None, via: Via, samples: int
    ) -> None:
        if len(data) > PDU_BYTES_MAX:
            raise MessageTooLargeError(
                f"PDU of {len(data)} bytes is larger than PDU_BYTES_MAX = {PDU_BYTES_MAX}"
            )
        self._check_backlog(lane)
        self.seal(lane)
        out = lane.outbound
        count = self._segments_of(lane, len(data)) if via is _DATAGRAM else 0
        first = out.next_number
        expires = self._deadline(self._now())
        until = expires if deadline is None else min(expires, self._checked_deadline(deadline))
        flags, before = frames.LONG | frames.COUNTED, out.packed_extra_samples
        head = frames.data_head(lane.way, first, expires, 1, flags, before, samples - 1)
        out.next_number = first + 1
        out.packed_extra_samples += samples - 1
        self._counted |= samples > 1
        body: bytes | memoryview = data
        if isinstance(data, Gathered):
            head, body = head + bytes(data), data.body
        packet = Packet(first, first, until, head, not count, body)
        packet.large &= samples == 1  # a burst counts against the limits for small messages
        if count:
            packet.divide(count, segments.HEADER_BYTES)
        packet.expires, packet.samples = expires, samples
        self._enqueue(lane, packet)

    def _seal_group(self) -> None:
        endpoint = self._endpoint
        now = self._now()
        pdus, deadline = self._group, self._deadline(now)
        self._group, self._group_bytes = [], 0
        lanes = list(self._lanes.values())
        use_multicast = endpoint.multicasts and all(
            lane.link.has_room()
            and not lane.outbound.queue
            and lane.outbound.bytes_in_flight < lane.outbound.flow.window
            for lane in lanes
        )
        if use_multicast:
            way = Way(endpoint.me, endpoint.session, 0, self.number)
            firsts = [
                (lane.link.peer, lane.way.target, lane.outbound.next_number) for lane in lanes
            ]
            data = frames.multicast_datagram(way, firsts, deadline, pdus)
            endpoint.multicast(data)
        else:
            body = frames.data_body(pdus)
        for lane in lanes:
            out = lane.outbound
            first = out.next_number
            out.next_number = first + len(pdus)
            if use_multicast:
                packet = Packet(first, out.next_number - 1, deadline, data, False)
                lane.link.on_multicast_sent(lane, packet, now)
                endpoint.watch(lane.link, now)
                continue
            head = frames.data_head(lane.way, first, deadline, len(pdus))
            self._enqueue(lane, Packet(first, out.next_number - 1, deadline, head + body, False))
            lane.link.pump(lane, now)
            endpoint.watch(lane.link, now)
