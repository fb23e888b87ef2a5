"""RTT estimation and failure detection for one peer, from PING and PONG."""

from collections import deque
from dataclasses import KW_ONLY, dataclass, field

from orderwire.base import NS_PER_MS, NS_PER_S, NS_PER_US, Instant
from orderwire.messaging.transport.prediction.state import RoundTripState

PING_PAUSE_NS = 1 * NS_PER_S
"""The ping interval while there is traffic."""

FIRST_PING_PAUSE_NS = 50 * NS_PER_MS
"""The interval until there are FIRST_SAMPLES samples."""

FIRST_SAMPLES = 4
"""Up to this many samples, the estimate is their minimum. A peer that is still starting responds
slowly, and smoothing such a sample would delay NACKs long afterwards."""

SILENT_PINGS = 4
"""Unanswered pings before a failure. Time alone would blame the peer for this process's pause."""

RTT_START_NS = 10 * NS_PER_MS
RTT_MIN_NS = 100 * NS_PER_US
RTT_MAX_NS = 2 * NS_PER_S
RTT_SAMPLES = 8


@dataclass(slots=True, eq=False)
class RoundTrip(RoundTripState):
    """One peer's estimator. The caller passes the time."""

    silence_ns: int
    _: KW_ONLY
    rtt_ns: int = RTT_START_NS
    """RFC 9002's `smoothed_rtt`. It sets the NACK and heartbeat timers."""
    fastest_ns: int = RTT_MIN_NS
    """`min_rtt`, over the last RTT_SAMPLES. It decides whether a repair can be in time."""
    unanswered: int = 0
    """Pings sent since the peer last responded. The receive path resets it."""
    due_at: int = FIRST_PING_PAUSE_NS
    """When the next ping is due, if there is traffic."""
    _pinged_at: int = 0
    _unanswered_since: int = 0
    _samples: deque[int] = field(default_factory=lambda: deque(maxlen=RTT_SAMPLES))

    @property
    def is_measured(self) -> bool:
        """Whether `fastest_ns` comes from a ping."""
        return bool(self._samples)

    def _schedule(self) -> None:
        interval_ns = min(PING_PAUSE_NS, self.silence_ns // SILENT_PINGS)
        is_known = len(self._samples) >= FIRST_SAMPLES
        self.due_at = self._pinged_at + (interval_ns if is_known else FIRST_PING_PAUSE_NS)

    def on_ping_sent(self, now: Instant) -> None:
        """Record a ping, and schedule the next."""
        if not self.unanswered:
            self._unanswered_since = now
        self.unanswered += 1
        self._pinged_at = now
        self._schedule()

    def add_sample(self, sample_ns: int) -> None:
        """Update the estimates. A negative or implausibly long sample is ignored."""
        if not 0 <= sample_ns <= RTT_MAX_NS:
            return
        sample_ns = max(RTT_MIN_NS, sample_ns)
        self._samples.append(sample_ns)
        self._schedule()
        self.fastest_ns = min(self._samples)
        if len(self._samples) <= FIRST_SAMPLES:
            self.rtt_ns = self.fastest_ns
        else:
            self.rtt_ns = (7 * self.rtt_ns + sample_ns) // 8

    def is_unresponsive(self, now: Instant) -> bool:
        """Whether SILENT_PINGS pings have gone unanswered, the first for the whole timeout."""
        return self.unanswered >= SILENT_PINGS and now - self._unanswered_since >= self.silence_ns
