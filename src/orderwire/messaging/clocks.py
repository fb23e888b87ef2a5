"""A participant's group time: runs the clock estimator over the control streams.

Two members exchange clock readings before they match, so that no message is aged by an unrelated
clock. The local time is *anchored* if the host's clock is trusted, and becomes so once an ordering
domain has used it. From then on it only steps forward. With discovery, a member also measures its
sponsor, to which it needs no data connection. The estimator knows that peer as `~id`.

A peer is refused if sharing its time would move a trusted clock by more than a day. Smaller offsets
are compensated and logged. If the remaining skew stays above half the shortest lifetime, an error
is logged, because messages may then expire early or late.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence
from typing import Protocol, cast

import msgspec

from orderwire.base import NS_PER_MS, NS_PER_S, Instant, ProcessId, parsed
from orderwire.messaging.causal.core.clock_sync import (
    LEAD_REFUSED_NS,
    POLL_NS,
    ClockReading,
    ClockSync,
    Outgoing,
    PeerClock,
)
from orderwire.messaging.samples import Sample
from orderwire.messaging.transport.endpoint import Endpoint
from orderwire.net.clock import AdjustedClock
from orderwire.spool.wall_time import PeerWall, WallTime

_LOG = logging.getLogger(__name__)

READING_PREFIX = b"\xc1"
"""First byte of a clock reading. MessagePack never uses it, so no other control message does."""
REPORTED_OFFSET_NS = 100 * NS_PER_MS
"""Smallest wall-clock offset that is logged."""
STRIKES_MAX = 18
"""Score at which a peer is reported: 3 per reading with too large a skew, -1 per good one."""

_decode = msgspec.msgpack.Decoder(ClockReading).decode


class ClockUser(Protocol):
    """An ordering domain, as far as the group time concerns it."""

    @property
    def has_timestamps(self) -> bool:
        """Whether the domain has used the group time, which must then never go back."""
        ...

    def clock_stepped(self, by_ns: int) -> None:
        """React to a step of the group time."""
        ...

    def peer_changed(self, peer: ProcessId, reachable: bool) -> None:
        """React to a peer's first clock reading, or to its disconnection."""
        ...


class Clocks:
    """Keeps `clock` at the group time and reports peers whose clocks are off."""

    def __init__(
        self,
        endpoint: Endpoint,
        names: Sequence[str],
        *,
        trusted: bool = False,
        clock_id: int | None = None,
        wall_time: WallTime | None = None,
    ) -> None:
        """Set up the group time on an endpoint.

        Pass a `wall_time` that is already in use, so that its clock continues without going back.
        """
        self.wall_time = wall_time or WallTime(AdjustedClock(endpoint.clock), tuple, trusted=False)
        self.wall_time.use_peers(self._peer_walls, trusted=trusted)
        self.clock = cast(AdjustedClock, self.wall_time.clock)
        lead_ns = max(0, self.clock.origin_ns - endpoint.clock.origin_ns)
        self.clock.origin_ns = endpoint.clock.origin_ns + lead_ns
        self.clock.adjustment_ns = lead_ns
        self.wall_time.follow_group()
        self.has_synced = False
        """Whether any peer's reading has arrived."""
        self.on_settled: Callable[[], None] | None = None
        """Called once: after the first complete exchange of readings, or on closing."""
        self.refused: dict[ProcessId, str] = {}
        """Connected peers whose group time cannot be shared, with the reason."""
        self.on_refused: Callable[[ProcessId], None] = lambda peer: None
        self.send_indirectly: Callable[[ProcessId, bytes], None] = lambda peer, data: None
        """Sends a reading through discovery."""
        self.is_trusted = trusted
        self._sponsor: ProcessId | None = None
        """`~id` of the sponsor."""
        self._endpoint = endpoint
        self._names = names
        self._sync = ClockSync(anchored=trusted and lead_ns <= LEAD_REFUSED_NS, clock_id=clock_id)
        self._sync.adjustment_ns = lead_ns
        self._users: list[ClockUser] = []
        self._lifetimes_ns: set[int] = set()
        self._peers: dict[ProcessId, _Reported] = {}
        """The connected peers whose first reading has been accepted."""
        self._timer: asyncio.TimerHandle | None = None
        self._closed = False

    def group_stamp(self, sample: Sample) -> int:
        """Return a persistent sample's timestamp in group time, from which its age follows."""
        is_record = sample.replayed and (sample.meta is None or sample.tombstone)
        return sample.stamp - self.wall_time.correction_ns() if is_record else sample.stamp

    def add(self, user: ClockUser, lifetime_ns: int | None) -> None:
        """Register an ordering domain."""
        self._users.append(user)
        if lifetime_ns is not None:
            self._lifetimes_ns.add(lifetime_ns)
        for peer in self._peers:
            if peer != self._sponsor:
                user.peer_changed(peer, reachable=True)

    def connected(self, peer: ProcessId) -> None:
        """Send the first reading. It must precede matching, so that no message is sent sooner."""
        self.refused.pop(peer, None)
        self._anchor_if_used()
        self._apply(self._sync.connected(peer, *self._read()))

    def disconnected(self, peer: ProcessId) -> None:
        """Forget a peer's clock."""
        if peer in self._peers and self._peers[peer].trusted:
            self.wall_time.origin_ns()  # learns its time for later
        self.refused.pop(peer, None)
        self._sync.disconnected(peer)
        if self._peers.pop(peer, None) is not None and peer != self._sponsor:
            for user in self._users:
                user.peer_changed(peer, reachable=False)

    def receive(self, peer: ProcessId, data: memoryview) -> None:
        """Process a control message that starts with the prefix. Raises RemoteProtocolError."""
        if self._closed or peer in self.refused:
            return
        reading = parsed(_decode, data[1:], "clock reading")
        self._anchor_if_used()
        if lead_ns := self._sync.refused_lead_ns(reading, *self._read()):
            self._refuse(peer, lead_ns)
            return
        before = self._sync.peer_clock(peer, *self._read())
        self._apply(self._sync.receive(peer, reading, *self._read()))
        self._endpoint.link(peer).clock_offset_ns = self._sync.local_offset_ns(peer)
        if peer not in self._peers:
            self._peers[peer] = _Reported(trusted=reading.trusted)
            for user in self._users:
                user.peer_changed(peer, reachable=True)
            self._arm()
        self.has_synced = True
        if not reading.replies:
            self._settle()
        self._report(peer, before)

    def set_sponsor(self, member: ProcessId | None) -> None:
        """Keep measuring this member once it has sent a reading, in place of the previous one."""
        if self._sponsor is not None:
            self.disconnected(self._sponsor)
        self._sponsor = None if member is None else ProcessId(~member)

    def introduce(self, member: ProcessId) -> None:
        """Send the first reading to a member that has chosen this one as its sponsor."""
        self._anchor_if_used()
        self._apply(self._sync.connected(ProcessId(~member), *self._read()))

    def receive_indirectly(self, member: ProcessId, data: memoryview) -> None:
        """Like `receive`, for a reading from discovery. Only the sponsor's clock is remembered."""
        peer = ProcessId(~member)
        reading = parsed(_decode, data[1:], "clock reading")
        self._anchor_if_used()
        if self._closed or self._sync.refused_lead_ns(reading, *self._read()):
            return  # a data connection would report it
        self._apply(self._sync.receive(peer, reading, *self._read()))
        if peer == self._sponsor:
            self._peers.setdefault(peer, _Reported(trusted=reading.trusted))
            self._arm()
        else:
            self._sync.disconnected(peer)
        self.has_synced = True
        if not reading.replies:
            self._settle()

    def catch_up(self, group_ns: int) -> Instant:
        """Advance the group time to at least `group_ns`. Raises RemoteProtocolError."""
        self._apply(self._sync.observe(group_ns, *self._read()))
        return Instant(group_ns)

    def remeasure(self, peer: ProcessId) -> None:
        """Check the clock of a peer whose message was late."""
        self._apply(self._sync.remeasure(peer, *self._read()))

    def measured(self) -> dict[str, PeerClock]:
        """Return the clocks of the connected peers by name."""
        measured = self._measured_by_id().items()
        return {self._names[peer]: clock for peer, clock in measured if peer != self._sponsor}

    def _measured_by_id(self) -> dict[ProcessId, PeerClock]:
        now, wall = self._read()
        return {
            peer: clock
            for peer in sorted(self._peers)
            if (clock := self._sync.peer_clock(peer, now, wall)) is not None
        }

    def skew_ns(self) -> int:
        """Return the measured ε: a bound on the group-time difference of any two members."""
        return 2 * max((clock.skew_ns for clock in self._measured_by_id().values()), default=0)

    def close(self) -> None:
        """Stop measuring."""
        self._closed = True
        self._users.clear()
        if self._timer is not None:
            self._timer.cancel()
        self._settle()

    def _peer_walls(self) -> list[PeerWall]:
        now, wall = self._read()
        return [
            PeerWall(clock.offset_ns, reported.trusted)
            for peer, reported in self._peers.items()
            if (clock := self._sync.peer_clock(peer, now, wall)) is not None
        ]

    def _refuse(self, peer: ProcessId, lead_ns: int) -> None:
        name = self._names[peer]
        ahead, right = (name, "this participant") if lead_ns > 0 else ("this participant", name)
        self._apply(self._sync.connected(peer, *self._read()))  # so that the peer refuses, too
        self.disconnected(peer)
        days = abs(lead_ns) / NS_PER_S / 86_400
        self.refused[peer] = (
            f"not matching with {name}: the time of {ahead} is {days:.1f} days ahead of the "
            f"synchronised clock of {right}, and at most 1 day is allowed. Correct the wrong "
            f"clock, then restart {ahead} and the members that adopted its time"
        )
        _LOG.error("%s", self.refused[peer])
        self.on_refused(peer)

    def _settle(self) -> None:
        callback = self.on_settled
        self.on_settled = None
        if callback is not None:
            callback()

    def _read(self) -> tuple[int, int]:
        local = self._endpoint.clock
        return int(local.now()), int(local.wall_ns())

    def _anchor_if_used(self) -> None:
        if not self._sync.anchored:
            self._sync.anchored = any(user.has_timestamps for user in self._users)

    def _apply(self, outgoing: Outgoing) -> None:
        for peer, reading in outgoing:
            data = READING_PREFIX + msgspec.msgpack.encode(reading)
            if peer < 0:
                self.send_indirectly(ProcessId(~peer), data)
            elif self._endpoint.is_connected(peer) and peer in self._endpoint.peers:
                self._endpoint.send_control(peer, data)
        if by_ns := self._sync.adjustment_ns - self.clock.adjustment_ns:
            self.clock.step(by_ns)
            self.wall_time.follow_group()
            for user in self._users:
                user.clock_stepped(by_ns)

    def _arm(self) -> None:
        if self._timer is None and self._sync.needs_polling:
            self._timer = asyncio.get_running_loop().call_later(POLL_NS / NS_PER_S, self._poll)

    def _poll(self) -> None:
        self._timer = None
        if self._sponsor in self._peers or any(map(self._endpoint.is_connected, self._peers)):
            self._arm()
            self._apply(self._sync.poll(*self._read()))

    def _report(self, peer: ProcessId, before: PeerClock | None) -> None:
        clock = self._sync.peer_clock(peer, *self._read())
        if clock is None:
            return
        reported = self._peers[peer]
        change_ns = abs(clock.offset_ns - reported.offset_ns) - 10 * clock.error_ns
        if change_ns > max(REPORTED_OFFSET_NS, abs(reported.offset_ns) // 2):
            reported.offset_ns = clock.offset_ns
            _LOG.warning("%s; the offset is compensated", self._describe(peer, clock))
        if before is None or not self._lifetimes_ns:
            return
        # The skew peaks just before a reading corrects it, which is once in three readings.
        lifetime_ns = min(self._lifetimes_ns)
        strikes = 3 if 2 * before.skew_ns > lifetime_ns else -1
        reported.strikes = max(0, min(reported.strikes + strikes, STRIKES_MAX))
        if not reported.strikes:
            reported.imprecise = False
        elif reported.strikes == STRIKES_MAX and not reported.imprecise:
            reported.imprecise = True
            _LOG.error(
                "%s and can only be matched to within %.3f ms, more than half the lifetime of "
                "%g ms. Order is preserved, but messages may expire early or late: raise "
                "lifetime_ms, or check the network delay and the clock's rate",
                self._describe(peer, clock),
                before.skew_ns / NS_PER_MS,
                lifetime_ns / NS_PER_MS,
            )

    def _describe(self, peer: ProcessId, clock: PeerClock) -> str:
        return (
            f"the clock of {self._names[peer]} is {abs(clock.offset_ns) / NS_PER_S:.3f} s "
            f"{'ahead of' if clock.offset_ns > 0 else 'behind'} the local clock"
        )


class _Reported(msgspec.Struct):
    """What has been logged about one peer, and whether its wall clock is known to be right."""

    trusted: bool
    offset_ns: int = 0
    """The offset of its clock that was logged last."""
    strikes: int = 0
    """Its score; see `STRIKES_MAX`."""
    imprecise: bool = False
    """Whether its skew has been logged since that score was last 0."""
