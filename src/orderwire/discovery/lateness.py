"""Adapts timeouts to a host that is too busy to run a participant on time. [FDP/1 R20]

On overloaded hosts, responses and heartbeats are late although nothing has failed. Each timeout
then causes retransmissions, connections and transfers of MAPs, which add load until no participant
finishes joining. A participant takes the delay of its own timers as the measure of that load.
"""

from collections.abc import Mapping

from orderwire.discovery.settings import PATIENCE_NS_MAX
from orderwire.kernel import NS_PER_S, Instant

DELAYS_PER_RESPONSE = 8
"""A response waits for the processor several times, and at busier processes than this one."""
RESPONSE_NS_MAX = 10 * NS_PER_S
MANY_STALE = 3
"""From this many overdue peers on, a participant under load does not take them for failed."""
PAUSED_SHARE = 1 / 2
"""A single delay of this share of the time between two checks of the peers is a pause."""
LOADED_SHARE = 1 / 10
"""Delays that add up to this share are load."""


class Lateness:
    """Measures how late a participant's timers run."""

    def __init__(self) -> None:
        self.patience_ns = 0
        """How much longer than usual a response may take."""
        self._mean_ns = 0
        """Moving average of the delays."""
        self._sum_ns = self._longest_ns = 0
        """Of the delays since `_checked_at`."""
        self._checked_at = Instant(0)
        self._is_lenient = False
        """Whether the last check extended the timeout."""
        self._stale: Mapping[int, int] = {}
        """The peers that it spared."""

    def woke(self, due: Instant, now: Instant) -> None:
        """Count the delay of a timer."""
        if now >= due:
            self._sum_ns += now - due
            self._longest_ns = max(self._longest_ns, now - due)
            self._mean_ns = (3 * self._mean_ns + now - due) // 4
            self.patience_ns = min(DELAYS_PER_RESPONSE * self._mean_ns, RESPONSE_NS_MAX)

    def restart(self, now: Instant) -> None:
        """Begin the time until the next check."""
        self._sum_ns = self._longest_ns = 0
        self._checked_at = now

    def grace_ns(self, stale: Mapping[int, int], now: Instant) -> int:
        """Return this check's addition to the timeout, given the overdue peers' heartbeat counters.

        A pause gives one once, and so does load if many peers are overdue. That is repeated while
        those peers or their counters change, which failed peers do not.
        """
        elapsed_ns, longest_ns = now - self._checked_at, self._longest_ns
        are_many = max(len(stale), len(self._stale)) >= MANY_STALE
        is_loaded = are_many and self._sum_ns > LOADED_SHARE * elapsed_ns
        if self._is_lenient:
            self._is_lenient = is_loaded and stale != self._stale
        else:
            self._is_lenient = is_loaded or longest_ns > PAUSED_SHARE * elapsed_ns
        self._stale = stale if self._is_lenient else {}
        self.restart(now)
        return PATIENCE_NS_MAX + longest_ns if self._is_lenient else 0
