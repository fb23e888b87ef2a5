"""Delays a restarted participant's writes, because it has lost its causal state.

Messages of its previous incarnation may still be in flight, and a new one could overtake them at a
third member. After Δ + ε they have expired everywhere. Until then, its writers match only local
readers.

A participant cannot detect its own restart; members that knew it report that in the handshake.
Until it has connected to all members, it must assume a restart. Decision 0008.
"""

import asyncio
from collections.abc import Callable

from orderwire.aio.pubsub.endpoint import Endpoint
from orderwire.kernel import NS_PER_S, Instant, ProcessId
from orderwire.participant.matching import Matching

VACANCY_PREFIX = b"\xc0"
"""Starts a control message with the nanoseconds since the receiver's id was last in use."""
_NEVER_USED_NS = 1 << 62

SKEW_MAX_NS = 2 * NS_PER_S
"""A larger measured skew comes from a peer that has not yet followed a step of the group time."""


class Quiet:
    """Holds back the writers of the ordering domains that need a wait after a restart.

    `restarted` states whether a previous incarnation ran within the last Δ + ε; with None, the
    peers report that. `skew_ns()` is the measured clock skew, which is added to the configured ε.
    """

    def __init__(
        self,
        endpoint: Endpoint,
        matching: Matching,
        restarted: bool | None,
        skew_ns: Callable[[], int] = lambda: 0,
    ) -> None:
        self._skew_ns: Callable[[], int] = lambda: min(skew_ns(), SKEW_MAX_NS)
        self._endpoint = endpoint
        self._matching = matching
        self._restarted = restarted
        self._timers: dict[str, asyncio.TimerHandle] = {}
        self._quiet_ns: dict[str, int] = {}
        self._departed: dict[ProcessId, int | None] = {}
        """When each id's holder left the discovery domain; `None` if it is not known to have."""
        self._vacant_since: dict[ProcessId, int] = {}
        """When this member's id became free, according to each peer."""

    @property
    def _is_first_incarnation(self) -> bool:
        if self._restarted is not None:
            return not self._restarted
        return self._endpoint.has_met_all and not self._endpoint.restarted

    def begin(self, domain: str, quiet_ns: int) -> None:
        """Hold a new domain until `quiet_ns` after our start, if we may have restarted."""
        until = Instant(self._endpoint.started + quiet_ns + 1)
        if self._is_first_incarnation or self._endpoint.clock.now() >= until + self._skew_ns():
            return
        if self._was_vacant_for(quiet_ns):
            return
        self._quiet_ns[domain] = quiet_ns
        self._matching.hold(domain)
        self._arm(domain, until)

    def met(self) -> None:
        """After a peer's handshake or report, end the waits that have proved unnecessary."""
        for domain in list(self._timers):
            if self._is_first_incarnation or self._was_vacant_for(self._quiet_ns[domain]):
                self._end(domain)

    def departed(self, peer: ProcessId) -> None:
        """Record that a member has left the discovery domain."""
        self._departed[peer] = self._endpoint.clock.now()

    def send_vacancy(self, peer: ProcessId) -> None:
        """Report to a newly connected member how long its id was free. Discovery reuses ids."""
        now = self._endpoint.clock.now()
        left, self._departed[peer] = self._departed.get(peer, now - _NEVER_USED_NS), None
        vacant_ns = 0 if left is None else max(0, now - left)
        self._endpoint.send_control(peer, VACANCY_PREFIX + vacant_ns.to_bytes(8))

    def receive_vacancy(self, peer: ProcessId, data: memoryview) -> None:
        """Process a peer's `send_vacancy`."""
        self._vacant_since[peer] = self._endpoint.clock.now() - int.from_bytes(data[1:9])
        self.met()

    def _was_vacant_for(self, quiet_ns: int) -> bool:
        if self._restarted or not self._vacant_since.keys() >= set(self._endpoint.peers):
            return False
        now = self._endpoint.clock.now()
        return now > max(self._vacant_since.values(), default=now) + quiet_ns + self._skew_ns()

    def close(self) -> None:
        """Stop waiting."""
        for timer in self._timers.values():
            timer.cancel()
        self._timers.clear()

    def _arm(self, domain: str, until: Instant) -> None:
        wait_s = (until + self._skew_ns() - self._endpoint.clock.now()) / NS_PER_S
        loop = asyncio.get_running_loop()
        self._timers[domain] = loop.call_later(max(0.0, wait_s), self._wake, domain, until)

    def _wake(self, domain: str, until: Instant) -> None:
        if self._endpoint.clock.now() >= until + self._skew_ns():
            self._end(domain)
        else:
            self._arm(domain, until)  # timers may fire slightly early

    def _end(self, domain: str) -> None:
        self._timers.pop(domain).cancel()
        self._matching.release(domain)
