"""Sends a replica's own lane to the other members. [S004:R10, 4.3]

The unordered bytes in flight are limited to what the links carry in a quarter of the round timeout,
because cuts and Done messages queue behind them. On a saturated link each cut releases only a part
of that window: a lane that sent it all at once would leave the link idle until the next cut.

A lane that carries most of the traffic would saturate its owner's link with one copy per member, so
it is relayed from member to member instead.
"""

from orderwire.base import Instant
from orderwire.broker.log import BesideDamaged
from orderwire.broker.replication.effects import Effects, Tell
from orderwire.broker.replication.lanes.lane import whole_batches
from orderwire.broker.replication.lanes.messages import Batches, LaneData, LaneRelay, LaneSlice
from orderwire.broker.replication.lanes.ports import LaneReplica
from orderwire.broker.replication.view import BrokerId

PUSH_BYTES = 64 << 10
"""More unordered bytes than this are a backlog."""
GATHER_BYTES = 12 << 10
"""Fewer unsent bytes wait until the earlier ones are ordered, and then share one message."""
WINDOW_BYTES_MIN = 256 << 10
_HORIZON_DIVISOR = 4
_CREDITS_PER_WINDOW = 8
_PARTS_PER_WINDOW = 16
"""A member relays one part while it receives the next."""
_BUSY_PERCENT = 90
"""A lane is relayed once its direct copies would be this share of the partition's traffic."""
_DIRECT_TIMEOUTS = 10
"""After a relayed part was lost, the lane is sent directly for this many round timeouts."""


class LaneSender:
    """Flow control for the local lane: how far each member has been sent it."""

    def __init__(self, replica: LaneReplica) -> None:
        self._replica = replica
        self._store = replica.store
        self._pushed: dict[BrokerId, int] = {}
        self._released = 0
        """The end of the last part that was sent to any member."""
        self._credit_from = 0
        """The value of `_released` at the last cut, from which the credit counts."""
        self._relayed = 0
        """The end of the last part that was relayed."""
        self._direct_until = Instant(0)
        self._gathering = False
        """Whether unordered bytes are in flight, so that small appends wait."""
        self._gathered = 0
        """The bytes appended since the last `push`."""
        self._recent: dict[int, int] = {}
        """Recently ordered bytes by lane."""
        self._ordered_at = Instant(0)
        self._round_trip: tuple[tuple[BrokerId, ...], int] = (), 0
        """An ISR, and the shortest time between two of its cuts."""
        self._saturated_until = Instant(0)

    def restart(self) -> None:
        """Forget what was sent, so that all unordered bytes are sent again."""
        self._pushed.clear()
        self._released = self._credit_from = self._relayed = 0

    def connected(self, member: BrokerId) -> None:
        """Forget what was sent over an earlier connection."""
        self._pushed.pop(member, None)

    def disconnected(self, committed: int) -> None:
        """Send uncommitted relayed parts again, because the lost member may have had them."""
        if self._relayed > committed:
            self._pushed = dict.fromkeys(self._pushed, committed)
            self._relayed = 0

    def resend(self, member: BrokerId, position: int, now: Instant) -> None:
        """Continue from the position that a member reports."""
        self._pushed[member] = position
        if position < self._relayed:
            timeout = self._replica.settings.round_timeout_ns
            self._direct_until = Instant(now + _DIRECT_TIMEOUTS * timeout)

    def saturated(self, now: Instant) -> None:
        """Record that a link to a member has a standing queue."""
        self._saturated_until = Instant(now + 2 * self._replica.settings.round_timeout_ns)

    def ordered(self, slices: tuple[LaneSlice, ...], now: Instant) -> None:
        """Update the moving averages of the traffic with a cut."""
        settings = self._replica.settings
        for piece in slices:
            size = piece.end - piece.start
            if size <= settings.pending_bytes_max:  # Not a jump to a new stay.
                self._recent[piece.broker] = self._recent.get(piece.broker, 0) + size
        horizon, interval = self._horizon, max(now - self._ordered_at, 0)
        isr, shortest = self._round_trip
        is_same = isr == self._replica.isr
        self._round_trip = self._replica.isr, min(shortest, interval) if is_same else horizon
        span = horizon + interval
        self._recent = {lane: size * horizon // span for lane, size in self._recent.items()}
        self._ordered_at = now
        self._credit_from = self._released

    @property
    def _own_bytes(self) -> int:
        return self._recent.get(self._replica.me, 0)

    @property
    def _horizon(self) -> int:
        return max(self._replica.settings.round_timeout_ns // _HORIZON_DIVISOR, 1)

    @property
    def _window(self) -> int:
        return min(max(self._own_bytes, WINDOW_BYTES_MIN), self._replica.settings.message_bytes_max)

    def _credit(self, now: Instant) -> int:
        """Return how many new bytes each cut releases. On a saturated link it is a part of the
        window, but at least two round trips' worth, so that the rate can grow. Otherwise it is the
        whole window, which slow disks need."""
        window = self._window
        if now >= self._saturated_until:
            return window
        needed = 2 * window * self._round_trip[1] // self._horizon
        return min(max(window // _CREDITS_PER_WINDOW, needed), window)

    def orderable(self) -> int:
        """Return how far the leader may order its own lane: as far as it has been sent."""
        start = self._store.last.end_of(self._replica.me)
        if self._released > start:
            return self._released
        if not self._store.lane.pending_bytes(start):
            return start
        first, data = self._part(start, self._replica.settings.message_bytes_max)
        return first + len(data)

    def taken(self, size: int, now: Instant) -> Effects:
        """Send `size` newly appended bytes, unless they are few and can wait for the next cut."""
        self._gathered += size
        if self._gathering and self._gathered < GATHER_BYTES:
            return []
        return self.push(now)

    def push(self, now: Instant, *, everything: bool = False) -> Effects:
        """Send what the members lack, as far as the window allows."""
        replica, lane = self._replica, self._store.lane
        self._gathered = 0
        self._gathering = False
        if not (lane.uncommitted_bytes or lane.pending_bytes(0)):  # An unused lane.
            return []
        ordered, end = self._store.last.end_of(replica.me), lane.end
        groups: dict[int, list[BrokerId]] = {}
        for member in replica.isr:
            if member != replica.me and member in replica.links:
                at = self._pushed.get(member, ordered)
                if at < end:
                    groups.setdefault(at, []).append(member)
        effects: Effects = []
        for start, members in groups.items():
            at = start
            unsent = lane.pending_bytes(at)
            if not unsent:
                continue
            if not everything and unsent < GATHER_BYTES and lane.pending_bytes(ordered) > unsent:
                self._gathering = True
                continue
            at = self._send(members, at, ordered, effects, now)
            self._pushed.update(dict.fromkeys(members, at))
            self._gathering = self._gathering or at > ordered
        return effects

    def _send(
        self, members: list[BrokerId], at: int, ordered: int, effects: Effects, now: Instant
    ) -> int:
        lane, window = self._store.lane, self._window
        route = self._route(members, now)
        credit = self._credit(now) * max(len(route), 1)  # A relay adds a hop to every round.
        held_back = max(
            lane.pending_bytes(ordered) - window,
            lane.pending_bytes(max(self._credit_from, ordered)) - credit,
            0,
        )
        part_max = window // _PARTS_PER_WINDOW if route else window
        while (allowed := lane.pending_bytes(at) - held_back) > 0:
            try:
                start, data = self._part(at, min(allowed, part_max))
            except BesideDamaged:
                if at >= ordered:
                    raise
                at = ordered  # Peers can copy ordered bytes from the log.
                continue
            if not data:
                break
            part = LaneData(at, start, lane.fresh, data, self._relayed)
            at = start + len(data)
            self._released = max(self._released, at)
            if route:
                self._relayed = at
                effects.append(Tell(route[0], LaneRelay(self._replica.me, route[1:], part)))
            else:
                effects += [Tell(member, part) for member in members]
        return at

    def _route(self, members: list[BrokerId], now: Instant) -> tuple[BrokerId, ...]:
        """Return the members in the order of a relay, or none if the lane is sent directly."""
        replica = self._replica
        if (
            self._own_bytes < PUSH_BYTES
            or len(members) < 2
            or now < self._direct_until
            or 100 * self._own_bytes * len(members) < _BUSY_PERCENT * sum(self._recent.values())
        ):
            return ()
        # The leader comes first, so that ordering never depends on a relay. The member with
        # the busiest lane comes last, where it has nothing to pass on.
        leader = replica.leadership.leader
        if leader != replica.me and leader not in members:
            return ()
        unit = self._own_bytes // 4 + 1  # Small differences do not change the route.
        return tuple(
            sorted(members, key=lambda each: (each != leader, self._recent.get(each, 0) // unit))
        )

    def _part(self, position: int, limit: int) -> tuple[int, Batches]:
        """Read whole requests from `position` on: up to `limit` bytes, but at least one."""
        replica, lane = self._replica, self._store.lane
        if cached := lane.cached(position, limit):
            return position, cached
        start, data = lane.read(position, limit + replica.log.config.max_message_bytes)
        end = replica.waiting.boundary(start, start + limit)
        if end - start > len(data):  # A request of several large batches.
            start, data = lane.read(start, end - start)
        if len(data) <= limit:
            return start, data
        return start, data[: end - start if end > start else whole_batches(data, limit)]
