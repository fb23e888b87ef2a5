"""Congestion control, pacing and deadline-aware dropping for one flow.  Decision 0070.

The window follows FAST TCP (Wei, Jin, Low and Hegde, 2006). Once per round trip it moves halfway to

    bytes in flight * base RTT / RTT + alpha

which keeps about `alpha` bytes queued at the bottleneck. A tolerance is added to the base RTT,
because acknowledgements come from an event loop. As in TCP Veno (Fu and Liew, 2003), loss halves
the window while the flow has a backlog in the network. So does the loss of a third of a full
window. Unlike in Veno, other loss leaves it unchanged.
"""

from collections import deque

from orderwire.kernel import NS_PER_MS, NS_PER_S

WINDOW_START_BYTES = 64 << 10
WINDOW_MAX_BYTES = 4 << 20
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
PEAK_NS = 1 * NS_PER_S
"""How long the highest measured rate, and a sign that the path is limited, are remembered."""

NEVER = (1 << 63) - 1


class Flow:
    """The datagrams, or the streamed messages, of one lane. Sizes are in bytes."""

    def __init__(self, lifetime_ns: int | None) -> None:
        self.window = WINDOW_START_BYTES
        self.rtt_ns = 0
        """The latest measurement, which includes queueing."""
        self.send_at = 0
        """Pacing allows the next send from this instant on."""
        self.blocked = False
        """Whether the window held messages back when the sender last tried."""
        self.newest = 0
        """The `Packet.expires` of the latest message."""
        self._lifetime_ns = lifetime_ns or 0
        self._segment = 1_500
        self._peak_bytes = self._peak_until = 0
        self._limited = False
        self._limited_until = 0
        self._polls: deque[tuple[int, int, int]] = deque(maxlen=POLLS_MAX)
        self._unpolled = 0
        self._poll_at = 0
        self._base_ns = 0
        self._period_base_ns = NEVER
        self._period_ends = 0
        self._jitter_ns = 0
        self._queue_ns = 0
        """The least queueing delay of the last round, less the jitter."""
        self._backlog = 0
        self._rates: deque[float] = deque(maxlen=RATE_SAMPLES)
        self._round_began = 0
        self._round_target = 0
        self._round_rtt_ns = NEVER
        self._reduced_at = 0
        self._cautious_until = 0
        self._sends = self._losses = 0
        self._overloaded_until = self._stale_before = 0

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

    def is_slow_for(self, size: int, now: int) -> bool:
        """Whether the path is known to queue or drop much of this many bytes sent at once."""
        return now < self._limited_until and size > SLOW_BURSTS * self._peak_bytes

    def sent(self, size: int, position: int, in_flight: int, now: int, datagrams: int = 1) -> bool:
        """Record a send that ends at `position`; return whether to request an acknowledgement."""
        if self._base_ns >= TIMER_NS:  # at two windows per round trip, with a small burst
            earliest = now - max(TIMER_NS, self._base_ns >> 3)
            self.send_at = max(self.send_at, earliest) + size * self._base_ns // (2 * self.window)
        self._unpolled += size
        self._sends += datagrams
        if self._unpolled < self.window >> 2 and now < self._poll_at:
            return False
        self._unpolled = 0
        self._poll_at = now + POLL_PAUSE_NS
        self._polls.append((position, now, in_flight))
        return True

    def acknowledged(self, position: int, now: int) -> None:
        """Record that the peer has seen everything up to `position`."""
        polls = self._polls
        if not polls or polls[0][0] > position:
            return
        while polls and polls[0][0] <= position:
            _, sent_at, in_flight = polls.popleft()
        rtt_ns, previous_ns = max(1, now - sent_at), self.rtt_ns
        self._measure(rtt_ns, now)
        self._rates.append(in_flight / rtt_ns)
        allowed_ns = self._base_ns + TOLERANCE_NS + self._jitter_ns
        carried = in_flight * BURST_NS // rtt_ns
        if carried >= self._peak_bytes or now > self._peak_until:
            self._peak_bytes, self._peak_until = carried, now + PEAK_NS
        if min(rtt_ns, previous_ns) > allowed_ns:  # one long sample may be a lost report
            self._limited_until = max(self._limited_until, now + PEAK_NS)
        self._limited = now < self._limited_until
        target = 2 * in_flight  # slow start, while the path has no queue
        if rtt_ns > allowed_ns - TOLERANCE_NS // 2:
            target = in_flight * allowed_ns // rtt_ns
        self._round_target = max(self._round_target, target)
        self._round_rtt_ns = min(self._round_rtt_ns, rtt_ns)
        if sent_at >= self._round_began:
            self._end_round(in_flight, now)

    def _measure(self, rtt_ns: int, now: int) -> None:
        # A standing queue changes slowly, so sudden decreases measure jitter.
        decrease_ns = min(JITTER_MAX_NS, 4 * max(0, self.rtt_ns - rtt_ns))
        self._jitter_ns += (decrease_ns - self._jitter_ns) >> 3
        self.rtt_ns = rtt_ns
        if now >= self._period_ends:
            self._base_ns, self._period_base_ns = self._period_base_ns, NEVER
            self._period_ends = now + BASE_PERIOD_NS
        self._base_ns = min(self._base_ns, rtt_ns)
        self._period_base_ns = min(self._period_base_ns, rtt_ns)

    def _end_round(self, in_flight: int, now: int) -> None:
        queue_ns = self._queue_ns = max(0, self._round_rtt_ns - self._base_ns - self._jitter_ns)
        self._backlog = in_flight * queue_ns // self._round_rtt_ns
        alpha = ALPHA_SEGMENTS * self._segment
        if 0 < self._lifetime_ns < 8 * queue_ns:  # the queue must not use up the lifetime
            alpha = max(self._segment, alpha * self._lifetime_ns // (8 * queue_ns))
        target = self._round_target + alpha
        if target > self.window:
            if queue_ns > TOLERANCE_NS:  # else slow start
                target = (self.window + target) >> 1
            if now < self._cautious_until:  # a shallow queue overflows before it shows as delay
                target = min(target, self.window + max(self._segment >> 2, self.window >> 5))
            self.window = min(target, 2 * self.window, WINDOW_MAX_BYTES)
        elif queue_ns > TOLERANCE_NS and in_flight > alpha:
            self.window = (min(self.window, 2 * target) + target) >> 1
        self._round_began, self._round_target, self._round_rtt_ns = now, 0, NEVER

    def lost(self, sent_at: int, now: int, datagrams: int = 1, of: int = 1) -> None:
        """Halve the window, once per round trip, if congestion caused this loss.

        `datagrams` were lost `of` those that were sent together.
        """
        self._losses += datagrams
        # A shallow queue takes the first few segments of a PDU and drops the rest.
        heavy = LOSS_SAMPLES // 2 <= datagrams < of < 2 * datagrams and sent_at > self._reduced_at
        if self._losses >= LOSS_SAMPLES:
            heavy = heavy or (self.blocked and self._sends < 2 * self._losses)
            self._sends = self._losses = 0
        heavy = heavy and self._jitter_ns < 4 * TOLERANCE_NS
        queued = (
            self._queue_ns > TIMER_NS // 2 + 2 * self._jitter_ns
            and self._backlog >= BACKLOG_SEGMENTS * self._segment
        )
        if heavy or (queued and sent_at > self._reduced_at):
            self._reduced_at, self._cautious_until = now, now + CAUTION_NS
            self._limited, self._limited_until = True, self._cautious_until
            self.window = max(self.window >> 1, 2 * self._segment)

    def interrupted(self) -> None:
        """Forget the measurements in progress, which an outage would distort."""
        self._polls.clear()
        self._rates.clear()

    def is_hopeless(self, deadline: int, ahead: int, now: int) -> bool:
        """Whether a congested path cannot carry `ahead` bytes before the deadline.

        The estimate is optimistic until a message has been dropped, and cautious after that.
        """
        rates = self._rates
        if len(rates) < RATE_SAMPLES or not self._queue_ns:
            return False
        overloaded = self.is_overloaded(now)
        rate = 0.9 * sorted(rates)[RATE_SAMPLES // 2] if overloaded else max(rates)
        return ahead > rate * (deadline - now + self._base_ns // 2)

    def is_stale(self, expires: int, now: int) -> bool:
        """Whether an overloaded flow should skip this message in favour of much newer ones."""
        if self.is_overloaded(now) and self.newest - expires > self._lifetime_ns >> 2:
            # One long gap costs less signalling than many short ones.
            self._stale_before = self.newest - (self._lifetime_ns * 3 >> 4)
        return expires < self._stale_before

    def is_overloaded(self, now: int) -> bool:
        """Whether a message was dropped recently for lack of capacity."""
        return now < self._overloaded_until

    def dropped(self, now: int) -> None:
        """Record that a message was dropped for lack of capacity."""
        self._overloaded_until = now + OVERLOAD_LIFETIMES * self._lifetime_ns
