"""Adapts timeouts to a host that is too busy to run a participant on time. [FDP/1 R20]

On overloaded hosts, responses and heartbeats are late although nothing has failed. Each timeout
then causes retransmissions, connections and transfers of MAPs, which add load until no participant
finishes joining. A participant takes the delay of its own timers as the measure of that load.
"""

from collections.abc import Mapping

from orderwire.base import NS_PER_S, Instant
from orderwire.messaging.discovery.core.settings import PATIENCE_NS_MAX

DELAYS_PER_RESPONSE = 8
"""A response waits for the processor several times, and at busier processes than this one."""
RESPONSE_NS_MAX = 10 * NS_PER_S
HEAVY_SHARE = 1 / 2
"""Delays of this share of the time between two checks of the peers excuse any overdue peer."""
LIGHT_SHARE = 1 / 10
MANY_STALE = 3
"""A smaller share excuses overdue peers if there are this many."""


class Lateness:
    """Measures how late a participant's timers run."""

    def __init__(self) -> None:
        self.patience_ns = 0
        """How much longer than usual a response may take."""
        self._mean_ns = 0
        """Moving average of the delays."""
        self._sum_ns = 0
        """The delays since `_checked_at`."""
        self._checked_at = Instant(0)
        self._is_lenient = False
        """Whether the last check extended the timeout."""
        self._stale: Mapping[int, int] = {}
        """The heartbeat counters of the peers that it spared, by id."""

    def woke(self, due: Instant, now: Instant) -> None:
        """Count the delay of a timer."""
        if now >= due:
            self._sum_ns += now - due
            self._mean_ns = (3 * self._mean_ns + now - due) // 4
            self.patience_ns = min(DELAYS_PER_RESPONSE * self._mean_ns, RESPONSE_NS_MAX)

    def restart(self, now: Instant) -> None:
        """Begin the time until the next check."""
        self._sum_ns, self._checked_at = 0, now

    def grace_ns(self, stale: Mapping[int, int], now: Instant) -> int:
        """Return this check's addition to the timeout, given the overdue peers' heartbeat counters.

        A pause or load gives one. It is repeated only while those peers or their counters change,
        which failed peers do not.
        """
        late_ns = self._sum_ns
        share = LIGHT_SHARE if max(len(stale), len(self._stale)) >= MANY_STALE else HEAVY_SHARE
        have_failed = self._is_lenient and stale == self._stale
        self._is_lenient = late_ns > share * (now - self._checked_at) and not have_failed
        self._stale = stale if self._is_lenient else {}
        self.restart(now)
        return PATIENCE_NS_MAX + late_ns if self._is_lenient else 0
