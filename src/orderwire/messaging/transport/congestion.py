"""Congestion control, pacing and deadline-aware dropping for one flow.  Decisions 0070, 0145.

The window follows FAST TCP (Wei, Jin, Low and Hegde, 2006). Once per round trip it moves halfway to

    bytes in flight * base RTT / RTT + alpha

which keeps about `alpha` bytes queued at the bottleneck. A tolerance is added to the base RTT,
because acknowledgements come from an event loop. As in TCP Veno (Fu and Liew, 2003), loss halves
the window while the flow has a backlog in the network. So does the loss of a third of the
datagrams, if the window is larger than the delivery rate needs. Other loss leaves it unchanged.

A flow that sees a standing queue drains its own backlog now and then. A queue that remains is
cross traffic, and the flow then queues as much as that traffic does.

A queue counts only if it lasts for two round trips, because jitter looks the same at first. A flow
that competes aims at twice the cross traffic's delay, up to two thirds of the lifetime, and a loss
then cuts its window by 30 %, as in CUBIC. An overloaded flow keeps only the messages of the last
quarter of a lifetime.
"""

from collections import deque
from dataclasses import dataclass

from orderwire.base import NS_PER_MS, NS_PER_S
from orderwire.messaging.transport.prediction.state import FlowState

WINDOW_START_BYTES = 64 << 10
WINDOW_MAX_BYTES = 8 << 20
ALPHA_SEGMENTS = 8
BACKLOG_SEGMENTS = 3
"""Loss with a smaller backlog is taken to be random."""

LOSS_SAMPLES = 16
CAUTION_NS = 2 * NS_PER_S
"""The window grows slowly for this long after congestive loss."""

TOLERANCE_NS = 5 * NS_PER_MS
JITTER_MAX_NS = 50 * NS_PER_MS
TIMER_NS = 2 * NS_PER_MS
"""Timer resolution. On a shorter path only the acknowledgements pace the flow."""

BASE_PERIOD_NS = 60 * NS_PER_S
"""The base RTT is the minimum of the last two such periods, so it follows a route change."""

POLL_PAUSE_NS = 250 * NS_PER_MS
POLLS_MAX = 256
RATE_SAMPLES = 8
OVERLOAD_LIFETIMES = 8
"""How long a flow counts as overloaded after it dropped a message."""

BURST_NS = 1 * NS_PER_MS
"""A burst of messages should occupy the path for no longer than this."""
BURST_START_SEGMENTS = 10
"""A path that has shown no limit gets bursts of at least TCP's initial window (RFC 6928)."""
SLOW_BURSTS = 4
FAST_BYTES = 64 << 10
"""A fast flow carries this much in BURST_NS, which is about 500 Mbit/s."""
PEAK_NS = 1 * NS_PER_S
"""How long the highest measured rate, and a sign that the path is limited, are remembered."""

DRAIN_PERIOD_NS = 4 * NS_PER_S
"""Flows drain at multiples of this on the clock, so that they do not see each other's backlog."""
DRAIN_PAUSE_NS = DRAIN_PERIOD_NS // 8
"""The same while the result is in doubt."""

NEVER = (1 << 63) - 1


@dataclass(slots=True)
class _Drain:
    """A round trip in which a flow keeps no backlog, to measure the queue that remains."""

    window: int
    """The window before it."""
    until: int
    """It ends with the acknowledgement of a later send."""
    excess_ns: list[int]
    size: int = 0
    """Of the latest send."""


class LaneFlow(FlowState):
    """The datagrams, or the streamed messages, of one lane. Sizes are in bytes."""

    def __init__(self, lifetime_ns: int | None) -> None:
        self.window = WINDOW_START_BYTES
        self.rtt_ns = 0
        """The latest measurement, which includes queueing."""
        self.base_ns = 0
        """The minimum round-trip time; 0 before the first measurement."""
        self.cross_ns = 0
        """The queueing delay that other traffic causes; 0 unless this flow competes with it."""
        self.send_at = 0
        """Pacing allows the next send from this instant on."""
        self.blocked = False
        """Whether the window held messages back when the sender last tried."""
        self.newest = 0
        """The `Packet.expires` of the latest message."""
        self._lifetime_ns = lifetime_ns or 0
        self._segment = 1_500
        self._peak_bytes = 0
        """The most that the path has recently carried in `BURST_NS`."""
        self._peak_until = 0
        """When a lower measurement may replace that."""
        self._limited = False
        """Whether the path has recently queued or dropped. That counts until `_limited_until`."""
        self._limited_until = 0
        self._polls: deque[tuple[int, int, int]] = deque(maxlen=POLLS_MAX)
        """Sends that requested a report, each as (position, time, bytes in flight)."""
        self._pace_ns = 0
        """The time over which a window is spread; 0 if only the acknowledgements pace the flow."""
        self._unpolled = 0
        """The bytes sent since the last request for a report."""
        self._poll_at = 0
        self._period_base_ns = NEVER
        """The minimum round-trip time of this period, which is `base_ns` in the next."""
        self._period_ends = 0
        self._jitter_ns = self._samples = 0
        self._queue_ns = 0
        """The least queueing delay of the last round, less the jitter."""
        self._standing_ns = 0
        """The same over the last two rounds, which one outage or stall cannot raise."""
        self._drain: _Drain | None = None
        """The drain in progress, if any."""
        self._drain_at = self._drained_at = 0
        self._drained_rate = 0.0
        self._confirmed = False
        """Whether the last two drains agreed on the presence of cross traffic."""
        self._deliveries: deque[float] = deque(maxlen=RATE_SAMPLES)
        """Bytes acknowledged per nanosecond, each over at least a round trip."""
        self._in_flight = self._outstanding = self._delivery_began = 0
        self._backlog = 0
        """The estimate of this flow's bytes in the bottleneck's queue."""
        self._rates: deque[float] = deque(maxlen=RATE_SAMPLES)
        """Bytes in flight per nanosecond of RTT, at each acknowledgement."""
        self._round_began = 0
        self._round_target = 0
        """The window that this round's acknowledgements suggest, without `alpha`."""
        self._round_rtt_ns = NEVER
        self._reduced_at = 0
        self._cautious_until = 0
        """After a reduction, the window grows in small steps until then."""
        self._overflowed = False
        """Whether a measured queue explained the last reduction."""
        self._sends = self._losses = 0
        self._overloaded_until = 0
        """Until then, the flow counts as overloaded, because it has dropped a message."""
        self._stale_before = 0
        """Messages that expire before this instant are skipped."""

    def set_segment(self, size: int) -> None:
        """Set the unit of `alpha`: the size of a datagram."""
        self._segment = max(1_500, size)
        self.window = max(self.window, ALPHA_SEGMENTS * self._segment)

    def burst_bytes(self) -> int:
        """Return what the path carries in BURST_NS.

        A sender with little to send measures less than that, so a low rate counts only if the path
        has queued or dropped.
        """
        if self._limited:
            return max(1, self._peak_bytes)
        return max(self._peak_bytes, BURST_START_SEGMENTS * self._segment)

    @property
    def is_fast(self) -> bool:
        """Whether the path has recently carried a high rate."""
        return self._peak_bytes >= FAST_BYTES

    def is_slow_for(self, size: int, now: int) -> bool:
        """Whether the path is known to queue or drop much of this many bytes sent at once."""
        return now < self._limited_until and size > SLOW_BURSTS * self._peak_bytes

    def sent(self, size: int, position: int, in_flight: int, now: int, datagrams: int = 1) -> bool:
        """Record a send that ends at `position`; return whether to request an acknowledgement."""
        if self._pace_ns:
            earliest = now - max(TIMER_NS, self.base_ns >> 3)
            self.send_at = max(self.send_at, earliest) + size * self._pace_ns // self.window
        self._unpolled += size
        self._sends += datagrams
        if self._unpolled < self.window >> 2 and now < self._poll_at:
            return False
        self._outstanding += self._unpolled
        self._unpolled, self._in_flight = 0, in_flight
        self._poll_at = now + POLL_PAUSE_NS
        self._polls.append((position, now, in_flight))
        if (elapsed_ns := now - self._delivery_began) > self.base_ns + TOLERANCE_NS:
            self._deliveries.append((self._outstanding - in_flight) / elapsed_ns)
            self._outstanding, self._delivery_began = in_flight, now
        if self._drain:
            self._drain.size = size
        elif now >= self._drain_at:
            self._consider_drain(now)
        return True

    def acknowledged(self, position: int, now: int) -> None:
        """Record that the peer has seen everything up to `position`."""
        polls = self._polls
        if not polls or polls[0][0] > position:
            return
        while polls and polls[0][0] <= position:
            _, sent_at, in_flight = polls.popleft()
        rtt_ns, previous_ns = max(1, now - sent_at), self.rtt_ns
        self.track_base(rtt_ns, now)
        if self._drain:
            self._continue_drain(self._drain, sent_at, in_flight, now)
        if self._drain or sent_at < self._drained_at:
            return
        # A standing queue changes slowly, so sudden decreases measure jitter.
        decrease_ns = min(JITTER_MAX_NS, 4 * max(0, previous_ns - rtt_ns))
        self._samples += 1
        self._jitter_ns += (decrease_ns - self._jitter_ns) // min(self._samples, 8)
        self.rtt_ns = rtt_ns
        if self.cross_ns:  # a queue that others have filled drops bursts
            self._pace_ns = min(rtt_ns, previous_ns) * 3 >> 2
        else:
            self._pace_ns = self.base_ns >> 1 if self.base_ns >= TIMER_NS else 0
        self._rates.append(in_flight / rtt_ns)
        allowed_ns = self.base_ns + TOLERANCE_NS + self._jitter_ns
        carried = in_flight * BURST_NS // rtt_ns
        if carried >= self._peak_bytes or now > self._peak_until:
            self._peak_bytes, self._peak_until = carried, now + PEAK_NS
        if min(rtt_ns, previous_ns) > allowed_ns:  # one long sample may be a lost report
            self._limited_until = max(self._limited_until, now + PEAK_NS)
        self._limited = now < self._limited_until
        target = 2 * in_flight  # slow start, while the path has no queue
        if self.cross_ns:  # the queue varies widely, so the best sample would overfill it
            target = min(target, in_flight * max(allowed_ns, self._shared_ns()) // rtt_ns)
            self._round_target = (target + (self._round_target or target)) >> 1
        else:
            if rtt_ns > allowed_ns - TOLERANCE_NS // 2:
                target = in_flight * allowed_ns // rtt_ns
            self._round_target = max(self._round_target, target)
        self._round_rtt_ns = min(self._round_rtt_ns, rtt_ns)
        if sent_at >= self._round_began:
            self._end_round(in_flight, now)

    def _shared_ns(self) -> int:
        """Return the round-trip time at which this flow has as much queued as the other traffic."""
        return min(
            self.base_ns + TOLERANCE_NS + 2 * self.cross_ns, self._lifetime_ns * 2 // 3 or NEVER
        )

    def _delivered_bytes(self) -> int:
        """Return what the path has recently delivered in a round trip without a queue."""
        return int(max(self._deliveries, default=0) * (self.base_ns + self._jitter_ns))

    def path_bytes(self) -> int:
        """Return the part of the link's window that a long path needs, with kernel overhead."""
        return 4 * self._delivered_bytes() if self.base_ns >= TIMER_NS else 0

    def competes(self, now: int) -> bool:
        """Whether this flow has recently shared a full queue with other traffic."""
        return self.cross_ns > 0 and now < self._drain_at + DRAIN_PERIOD_NS

    def track_base(self, rtt_ns: int, now: int) -> None:
        """Take a round-trip time into the minimum. An earlier ping may have met a shorter queue."""
        if now >= self._period_ends:
            self.base_ns, self._period_base_ns = self._period_base_ns, NEVER
            self._period_ends = now + BASE_PERIOD_NS
        self.base_ns = min(self.base_ns, rtt_ns)
        self._period_base_ns = min(self._period_base_ns, rtt_ns)

    def _end_round(self, in_flight: int, now: int) -> None:
        queue_ns = max(0, self._round_rtt_ns - self.base_ns - self._jitter_ns)
        self._queue_ns, self._standing_ns = queue_ns, min(self._queue_ns, queue_ns)
        self._backlog = in_flight * self._standing_ns // self._round_rtt_ns
        alpha = ALPHA_SEGMENTS * self._segment
        if 0 < self._lifetime_ns < 8 * queue_ns:  # the queue must not use up the lifetime
            alpha = max(self._segment, alpha * self._lifetime_ns // (8 * queue_ns))
        target = self._round_target + alpha
        if target > self.window:
            if queue_ns > TOLERANCE_NS:  # else slow start
                target = (self.window + target) >> 1
            if now < self._cautious_until:  # a shallow queue overflows before it shows as delay
                step = max(self._segment >> (0 if self.cross_ns else 2), self.window >> 5)
                needed = 0 if self._overflowed else self._delivered_bytes()
                target = min(target, max(self.window + step, needed))
            self.window = min(target, 2 * self.window, WINDOW_MAX_BYTES)
        elif self._standing_ns > TOLERANCE_NS and in_flight > alpha:
            self.window = (min(self.window, 2 * target) + target) >> 1
        self._round_began, self._round_target, self._round_rtt_ns = now, 0, NEVER

    def _consider_drain(self, now: int) -> None:
        """Empty this flow's part of a standing queue if the cross traffic needs to be measured."""
        due = now // DRAIN_PERIOD_NS > (self._drain_at - 1) // DRAIN_PERIOD_NS
        self._drain_at = now - now % DRAIN_PAUSE_NS + DRAIN_PAUSE_NS
        if self._standing_ns <= TOLERANCE_NS:
            if due:
                self.cross_ns = 0
        elif 2 * self._in_flight > self.window and self._rates:
            rate = sorted(self._rates)[len(self._rates) // 2]
            slowed = not self.cross_ns and rate < 0.75 * self._drained_rate
            if due or slowed or not self._confirmed:
                self._drain = _Drain(self.window, now + self.rtt_ns * 5 // 4, [])
                self._drained_rate = rate
                self.window = min(self.window, max(self._segment, int(rate * self.base_ns)))

    def _continue_drain(self, drain: _Drain, sent_at: int, in_flight: int, now: int) -> None:
        if in_flight < drain.window >> 1 or sent_at >= drain.until:
            # Without cross traffic, the bytes in flight would pass at the rate before the drain.
            rate = self._drained_rate
            own_ns = max(self.base_ns + drain.size / rate, in_flight / rate)
            drain.excess_ns.append(now - sent_at - int(own_ns))
        if sent_at < drain.until:
            return
        before_ns = self.cross_ns
        mean_ns = min(self.rtt_ns, sum(drain.excess_ns) // len(drain.excess_ns))
        if before_ns:
            remains = mean_ns > max(TOLERANCE_NS, before_ns >> 2)
            self.cross_ns = (mean_ns + before_ns) >> 1 if remains else 0
        elif min(drain.excess_ns) > max(TOLERANCE_NS, self._jitter_ns):
            self.cross_ns, self._cautious_until = mean_ns, 0
        self._confirmed = bool(self._drained_at) and bool(before_ns) == bool(self.cross_ns)
        self._round_began = self._drained_at = now + self.rtt_ns  # until the queue has refilled
        self._end_drain(drain)

    def _end_drain(self, drain: _Drain) -> None:
        self.window, self._drain = drain.window, None
        self._round_target, self._round_rtt_ns = 0, NEVER

    def lost(self, sent_at: int, now: int, datagrams: int = 1, of: int = 1) -> None:
        """Reduce the window, once per round trip, if congestion caused this loss.

        `datagrams` were lost `of` those that were sent together.
        """
        self._losses += datagrams
        # A shallow queue takes the first few segments of a PDU and drops the rest.
        heavy = LOSS_SAMPLES // 2 <= datagrams < of < 2 * datagrams and sent_at > self._reduced_at
        if self._losses >= LOSS_SAMPLES:
            busy = self.blocked or self._in_flight > LOSS_SAMPLES * self._segment
            heavy = heavy or (busy and self._sends < 2 * self._losses)
            self._sends = self._losses = 0
        queued = (
            self._standing_ns > TIMER_NS // 2 + (0 if self.cross_ns else 2 * self._jitter_ns)
            and self._backlog >= BACKLOG_SEGMENTS * self._segment
            and sent_at > self._reduced_at
        )
        if self._drain or not (queued or heavy):
            return
        # Without a measured queue, the loss may be random, an outage or mere reordering. The window
        # is too large only if it exceeds what the delivery rate needs, with time for repairs.
        needed_ns = self.base_ns * 5 // 4 + 3 * max(0, self._jitter_ns - TIMER_NS)
        least = 0 if queued else self._delivered_bytes()
        used = self.window if self.blocked else min(self.window, self._in_flight)
        if queued or used > max(least, needed_ns * max(self._deliveries, default=0)):
            reduced = self.window * 7 // 10 if self.cross_ns else self.window >> 1
            self.window = max(reduced, least, 2 * self._segment)
            self._overflowed = queued
            self._reduced_at, self._cautious_until = now, now + CAUTION_NS
            self._limited, self._limited_until = True, self._cautious_until

    def interrupted(self) -> None:
        """Forget the measurements in progress, which an outage would distort."""
        self._polls.clear()
        self._rates.clear()
        if self._drain:
            self._end_drain(self._drain)

    def is_hopeless(self, deadline: int, ahead: int, now: int) -> bool:
        """Whether a congested path cannot carry `ahead` bytes before the deadline.

        The estimate is optimistic until a message has been dropped, and cautious after that.
        """
        rates = self._rates
        if len(rates) < RATE_SAMPLES or not self._queue_ns:
            return False
        overloaded = self.is_overloaded(now)
        rate = 0.9 * sorted(rates)[RATE_SAMPLES // 2] if overloaded else max(rates)
        return ahead > rate * (deadline - now + self.base_ns // 2)

    def is_stale(self, expires: int, now: int) -> bool:
        """Whether an overloaded flow should skip this message in favour of much newer ones."""
        wait_ns = self._lifetime_ns >> (3 if self.cross_ns else 2)
        if self.is_overloaded(now) and self.newest - expires > wait_ns:
            # One long gap costs less signalling than many short ones.
            self._stale_before = self.newest - (wait_ns * 3 >> 2)
        return expires < self._stale_before

    def is_overloaded(self, now: int) -> bool:
        """Whether a message was dropped recently for lack of capacity."""
        return now < self._overloaded_until

    def dropped(self, now: int) -> None:
        """Record that a message was dropped for lack of capacity."""
        self._overloaded_until = now + OVERLOAD_LIFETIMES * self._lifetime_ns
