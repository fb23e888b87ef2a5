"""Group time: the members' common time base, estimated from round trips.  Decision 0074.

A member's group time is its local clock plus an adjustment. A new member adopts the time of its
first peer. From then on it is *anchored* and only moves forward, when a peer is provably ahead.

A reading taken by a peer between local times t1 and t2 places the offset between the two local
clocks in [reading - t2, reading - t1], however asymmetric the path. Successive intervals are
widened for drift and intersected.
"""

from typing import Annotated, TypeAlias

import msgspec

from orderwire.base import NS_PER_MS, NS_PER_S, ProcessId, RemoteProtocolError, probe

TIME_MAX_NS = 7 << 60
"""The year 2225. Later times would soon overflow the 64-bit timestamps of traces."""
POLL_NS = 100 * NS_PER_MS
"""Interval at which the host calls `ClockSync.poll`."""
PROBE_INTERVAL_NS = NS_PER_S
"""Interval between measurements of a peer whose clock does not drift unusually fast."""
DRIFT_MIN = 200e-6
"""Assumed rate difference of two clocks; any drift that is measured is added to it."""
STEP_NS = 5 * NS_PER_MS
"""A clock change of this size triggers a new measurement."""
ANNOUNCE_NS = 50 * NS_PER_MS
"""A larger step of the group time is sent to all peers at once."""
LEAD_REFUSED_NS = 86_400 * NS_PER_S
"""A group time that is further ahead of a trusted clock is refused. Time zone errors are less."""
ROUNDS = 4
"""Round trips after which an estimate is considered settled."""

_Time: TypeAlias = Annotated[int, msgspec.Meta(ge=-TIME_MAX_NS, le=TIME_MAX_NS)]


class ClockReading(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The sender's three clocks at one instant."""

    local_ns: _Time
    group_ns: _Time
    wall_ns: _Time
    anchored: bool
    clock_id: int | None
    """Equal for members that share a local clock."""
    echo_ns: _Time | None
    """`local_ns` of the reading that this one responds to."""
    replies: Annotated[int, msgspec.Meta(ge=0, le=2 * ROUNDS)]
    """Number of readings that follow in this exchange."""
    trusted: bool = False
    """Whether the sender's wall clock is known to be right."""


class PeerClock(msgspec.Struct, frozen=True, gc=False):
    """The measured clock of another member, from `Participant.clocks`."""

    offset_ns: int
    """The member's wall clock minus the local wall clock. Positive if the member is ahead."""
    error_ns: int
    """Bound on the error of `offset_ns`: half the best recent round trip, plus drift."""
    skew_ns: int
    """Bound on the difference in group time (ε). Ages and lifetimes are accurate to within it."""


class _Estimate:
    """Bounds on a peer's local clock minus this member's."""

    def __init__(self, reading: ClockReading, now: int) -> None:
        self.reading = reading
        self.measured_at = self.probed_at = now
        self.low = reading.local_ns - now
        self.high: int | None = None
        self.rounds = 0
        self.drift = DRIFT_MIN
        self._baseline: tuple[int, int, int] | None = None
        self._last_rate = 0.0

    def drifted_ns(self, now: int) -> int:
        return round(abs(now - self.measured_at) * self.drift)

    def update(self, reading: ClockReading, now: int) -> None:
        drifted = self.drifted_ns(now)
        low, high = reading.local_ns - now, None
        if reading.echo_ns is not None and reading.echo_ns <= now:
            high = reading.local_ns - reading.echo_ns
            self.rounds += 1
            self._measure_drift(low, high, now)
        self.low = max(low, self.low - drifted)
        if self.high is not None:
            self.high += drifted
        if high is not None and (self.high is None or high < self.high):
            self.high = high
        if self.high is not None and self.low > self.high:
            probe("clocks: estimate contradicted")
            self.low, self.high, self.rounds = low, high, 0
        self.reading = reading
        self.measured_at = self.probed_at = now

    def _measure_drift(self, low: int, high: int, now: int) -> None:
        if self._baseline is not None:
            then, old_low, old_high = self._baseline
            if abs(now - then) < PROBE_INTERVAL_NS // 2:
                return
            rate = max(0, low - old_high, old_low - high) / abs(now - then)
            # A suspend shows in one interval, drift in both. The rate is a lower bound: double it.
            self.drift = DRIFT_MIN + 2 * min(rate, self._last_rate)
            self._last_rate = rate
        self._baseline = now, low, high


Outgoing: TypeAlias = list[tuple[ProcessId, ClockReading]]


class ClockSync:
    """One member's estimator. `now` is its local clock and `wall` its wall clock.

    The wall clock only serves for reports and as a hint to measure again.
    """

    def __init__(self, *, anchored: bool = False, clock_id: int | None = None) -> None:
        self.adjustment_ns = 0
        """Group time minus local time."""
        self.anchored = anchored
        """Whether the time is trusted or in use. The host sets it once the member has written."""
        self._trusted = anchored
        self._clock_id = clock_id
        self._peers: dict[ProcessId, _Estimate] = {}
        self._announced_ns = 0
        self._shared_ns = 0
        """The adjustment last sent to the peers on the same local clock, which are not polled."""
        self._wall_lead_ns = 0
        self._following: tuple[ProcessId, int] | None = None
        """The peer that caused the last large step, and its size, until the estimate settles."""

    def connected(self, peer: ProcessId, now: int, wall: int) -> Outgoing:
        """Start measuring a peer."""
        self.disconnected(peer)
        self._wall_lead_ns = wall - now
        return [(peer, self._reading(now, wall, ROUNDS))]

    def disconnected(self, peer: ProcessId) -> None:
        """Forget a peer, which may return with another clock."""
        self._peers.pop(peer, None)

    def refused_lead_ns(self, reading: ClockReading, now: int, wall: int) -> int:
        """Return the peer's lead in group time if the two must not match, else 0.

        It is negative if this member is the one that is too far ahead of a trusted clock.
        """
        if self._trusted and not reading.trusted and reading.anchored:
            lead_ns = reading.group_ns - wall
            return lead_ns if lead_ns > LEAD_REFUSED_NS else 0
        if reading.trusted and not self._trusted and self.anchored:
            lead_ns = reading.wall_ns - now - self.adjustment_ns
            return lead_ns if -lead_ns > LEAD_REFUSED_NS else 0
        return 0

    def receive(self, peer: ProcessId, reading: ClockReading, now: int, wall: int) -> Outgoing:
        """Update the peer's estimate and the adjustment."""
        estimate = self._peers.get(peer)
        if estimate is None:
            estimate = self._peers[peer] = _Estimate(reading, now)
        shared = reading.clock_id is not None and reading.clock_id == self._clock_id
        if shared:
            estimate.reading = reading
            estimate.low = estimate.high = estimate.drift = 0
        else:
            estimate.update(reading, now)
        if reading.anchored or not self.anchored:
            self._follow(peer, estimate, 0 if shared else reading.local_ns - now)
        outgoing = self._announce(now, wall)
        if shared and self._lead_ns(reading) < -STEP_NS:
            outgoing.append((peer, self._reading(now, wall, 0)))
        if reading.replies and not shared:
            reply = self._reading(now, wall, reading.replies - 1, reading.local_ns)
            outgoing.append((peer, reply))
        return outgoing

    def _follow(self, peer: ProcessId, estimate: _Estimate, low: int) -> None:
        # `low` is from the latest reading alone: older ones overshoot if the peer was suspended.
        reading = estimate.reading
        theirs = reading.group_ns - reading.local_ns
        step = low + theirs - self.adjustment_ns
        if step > 0 or (reading.anchored and not self.anchored):
            self.adjustment_ns += step
            if not self.anchored or (step > STEP_NS and self._following is None):
                self._following = peer, abs(step)
        self.anchored = True
        if self._following is None or estimate.high is None or reading.echo_ns is None:
            return
        followed, step = self._following
        if followed != peer and followed in self._peers:
            return
        low, high = estimate.low + theirs, estimate.high + theirs
        if self.adjustment_ns < 0 and low <= 0 <= high:
            self.adjustment_ns, self._following = 0, None  # The local clock was right.
        elif estimate.rounds >= ROUNDS:
            # The lower bound lags by the one-way delay. The midpoint may overshoot, so taking it
            # after small steps too would let members push each other forward indefinitely.
            if step > high - low:
                self.adjustment_ns = max(self.adjustment_ns, (low + high) // 2)
            self._following = None

    def observe(self, group_ns: int, now: int, wall: int) -> Outgoing:
        """Advance past a received message's timestamp. Raises RemoteProtocolError if it is absurd.

        Any dependency that its sender dropped as expired has then expired here too, which keeps
        causal order safe however wrong the estimates are.
        """
        if group_ns > TIME_MAX_NS:
            raise RemoteProtocolError(f"timestamp {group_ns} ns is beyond {TIME_MAX_NS} ns")
        if self._trusted and group_ns > max(wall, now + self.adjustment_ns) + LEAD_REFUSED_NS:
            raise RemoteProtocolError(f"timestamp {group_ns} ns is more than a day ahead")
        self.anchored = True
        self.adjustment_ns = max(self.adjustment_ns, group_ns - now)
        return self._announce(now, wall)

    @property
    def needs_polling(self) -> bool:
        """Whether any peer has a clock of its own."""
        return any(estimate.drift for estimate in self._peers.values())

    def poll(self, now: int, wall: int) -> Outgoing:
        """Probe the most overdue peer, or all peers after a wall-clock step or a suspend."""
        moved_ns, self._wall_lead_ns = wall - now - self._wall_lead_ns, wall - now
        if abs(moved_ns) > STEP_NS:
            return self._probe_all(now, wall)
        due = [
            (estimate.probed_at, peer)
            for peer, estimate in self._peers.items()
            if estimate.drift
            and now - estimate.probed_at >= min(PROBE_INTERVAL_NS, STEP_NS / estimate.drift)
        ]
        return self.remeasure(min(due)[1], now, wall) if due else []

    def remeasure(self, peer: ProcessId, now: int, wall: int) -> Outgoing:
        """Probe a peer unless that was just done, for example because its messages are late."""
        estimate = self._peers.get(peer)
        if estimate is None or abs(now - estimate.probed_at) < POLL_NS:
            return []
        estimate.probed_at = now
        return [(peer, self._reading(now, wall, 2 if estimate.rounds >= ROUNDS else 2 * ROUNDS))]

    def local_offset_ns(self, peer: ProcessId) -> int:
        """Return the peer's local clock minus this member's; 0 if they may be equal."""
        estimate = self._peers[peer]
        if estimate.high is not None and estimate.low <= 0 <= estimate.high:
            return 0
        return estimate.low

    def peer_clock(self, peer: ProcessId, now: int, wall: int) -> PeerClock | None:
        """Return a peer's offset and bounds, or `None` before the first round trip."""
        estimate = self._peers.get(peer)
        if estimate is None or estimate.high is None:
            return None
        if not estimate.drift:
            return PeerClock(0, 0, abs(self._lead_ns(estimate.reading)))
        reading = estimate.reading
        middle = (estimate.low + estimate.high) // 2
        error_ns = estimate.high - middle + estimate.drifted_ns(now)
        offset_ns = middle + (reading.wall_ns - reading.local_ns) - (wall - now)
        return PeerClock(offset_ns, error_ns, abs(middle + self._lead_ns(reading)) + error_ns)

    def _lead_ns(self, reading: ClockReading) -> int:
        return reading.group_ns - reading.local_ns - self.adjustment_ns

    def _announce(self, now: int, wall: int) -> Outgoing:
        # Only a single large step counts; with drift, the exchanges would otherwise never end.
        moved_ns, self._announced_ns = self.adjustment_ns - self._announced_ns, self.adjustment_ns
        if abs(moved_ns) > ANNOUNCE_NS:
            probe("clocks: group time stepped")
            return self._probe_all(now, wall)
        if self.adjustment_ns - self._shared_ns < NS_PER_MS:
            return []
        self._shared_ns = self.adjustment_ns
        reading = self._reading(now, wall, 0)
        return [(peer, reading) for peer, estimate in self._peers.items() if not estimate.drift]

    def _probe_all(self, now: int, wall: int) -> Outgoing:
        reading = self._reading(now, wall, 2)
        return [(peer, reading) for peer in self._peers]

    def _reading(
        self, now: int, wall: int, replies: int, echo_ns: int | None = None
    ) -> ClockReading:
        group_ns = now + self.adjustment_ns
        return ClockReading(
            now, group_ns, wall, self.anchored, self._clock_id, echo_ns, replies, self._trusted
        )
