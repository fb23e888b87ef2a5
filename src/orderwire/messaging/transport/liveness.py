"""Detects a frozen member while nothing is being sent to it.  Decision 0142.

The kernel of a stopped process keeps its connections open, so only a response from the process
shows that it is alive. A member has failed once nothing has arrived for the failure-detection
timeout and it has also left `PROBES_MIN` probes unanswered.
"""

import asyncio
from collections.abc import Callable

from orderwire.base import NS_PER_S, Instant
from orderwire.messaging.transport.link import Link

CHECKS = 5
"""Checks per failure-detection timeout."""
PROBES_MIN = 3
"""Unanswered probes before a failure. Time alone would blame peers for this process's pause."""


class LivenessTimer:
    """One timer for all watched links. It probes only those on which nothing has arrived lately.

    `probe(link, is_repeated)` requests a response, and `unresponsive(link)` disconnects a member.
    """

    def __init__(
        self,
        silence_ns: int,
        now: Callable[[], Instant],
        probe: Callable[[Link, bool], None],
        unresponsive: Callable[[Link], None],
    ) -> None:
        self._failure_timeout_ns, self._now = silence_ns, now
        self._probe, self._unresponsive = probe, unresponsive
        self._interval_ns = silence_ns // CHECKS
        self._probes: dict[Link, int] = {}
        """The watched links, each with its unanswered probes."""
        self._checked_at = 0
        """The time of the previous check. Any input since then resets a link's count of probes."""
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None

    def watch(self, link: Link) -> None:
        """Start watching a member that has just connected."""
        link.last_received_at, self._probes[link] = self._now(), 0
        if self._timer is None:
            self._timer = self._loop.call_later(self._interval_ns / NS_PER_S, self._check)

    def forget(self, link: Link) -> None:
        """Stop watching a member that has disconnected."""
        self._probes.pop(link, None)

    def close(self) -> None:
        """Stop the timer."""
        if self._timer is not None:
            self._timer.cancel()

    def _check(self) -> None:
        now, wait_ns = self._now(), self._interval_ns
        for link, probes in list(self._probes.items()):
            quiet_ns = now - link.last_received_at
            if link.last_received_at >= self._checked_at:
                probes = 0
            if probes >= PROBES_MIN and quiet_ns >= self._failure_timeout_ns:
                self.forget(link)
                self._unresponsive(link)
                continue
            if 2 * quiet_ns >= self._interval_ns:
                self._probe(link, probes > 0)
                probes += 1
            if probes >= PROBES_MIN and quiet_ns < self._failure_timeout_ns:
                wait_ns = min(wait_ns, self._failure_timeout_ns - quiet_ns)
            self._probes[link] = probes
        self._checked_at, self._timer = now, None
        if self._probes:
            self._timer = self._loop.call_later(wait_ns / NS_PER_S, self._check)
