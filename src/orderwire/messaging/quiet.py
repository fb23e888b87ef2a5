"""Delays a restarted participant's writes, because it has lost its causal state.

Messages of its previous incarnation may still be in flight, and a new one could overtake them at a
third member. After Δ + ε they have expired everywhere. Until then, its writers match only local
readers.

A participant cannot detect its own restart, and must assume one until others have reported. With a
member list, every member reports in its handshake whether it knew an earlier incarnation. With
discovery, the participant's sponsor reports when its id was last in use. Decision 0008.
"""

import asyncio
from collections.abc import Callable, Collection, Mapping

from orderwire.base import NS_PER_S, Instant, ProcessId
from orderwire.messaging.matching import Matching
from orderwire.messaging.transport.congestion import NEVER
from orderwire.messaging.transport.endpoint import Endpoint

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
        """By ordering domain that is held, the timer that ends its wait."""
        self._quiet_ns: dict[str, int] = {}
        """By ordering domain, its Δ + ε."""
        self._departed: dict[int, int] = {}
        """When each id's last holder left the discovery domain, on the local clock."""
        self.witnesses: Callable[[], Collection[ProcessId]] = lambda: endpoint.peers
        """Returns the members whose handshakes are awaited."""
        self.awaits_sponsor = False
        """Whether a sponsor's report is outstanding, which leaves a restart possible."""
        self._vacant_since: dict[ProcessId, int] = {}
        """When this member's id became free, according to each peer."""

    @property
    def must_ask(self) -> bool:
        """Whether only other members can show if this one has restarted."""
        return self._restarted is None

    def _needs_no_wait(self, quiet_ns: int) -> bool:
        if self._restarted is not None:
            return not self._restarted
        endpoint, witnesses = self._endpoint, self.witnesses()
        in_use_after = endpoint.clock.now() - quiet_ns - self._skew_ns()
        if self.awaits_sponsor or self._departed.get(endpoint.me, in_use_after) > in_use_after:
            return False
        if not endpoint.restarted and all(endpoint.link(it).peer_session for it in witnesses):
            return True
        reports = self._vacant_since
        return (
            reports.keys() >= set(witnesses) and max(reports.values(), default=NEVER) < in_use_after
        )

    def begin(self, domain: str, quiet_ns: int) -> None:
        """Hold a new domain until `quiet_ns` after our start, if we may have restarted."""
        until = Instant(self._endpoint.started + quiet_ns + 1)
        if self._needs_no_wait(quiet_ns) or self._endpoint.clock.now() >= until + self._skew_ns():
            return
        self._quiet_ns[domain] = quiet_ns
        self._matching.hold(domain)
        self._arm(domain, until)

    def met(self) -> None:
        """After a peer's handshake or report, end the waits that have proved unnecessary."""
        for domain in list(self._timers):
            if self._needs_no_wait(self._quiet_ns[domain]):
                self._end(domain)

    def departed(self, peer: ProcessId) -> None:
        """Record that a member has left the discovery domain."""
        self._departed[peer] = self._endpoint.clock.now()

    def vacancies(self) -> dict[int, int]:
        """Return for how many nanoseconds each id that was ever given up has been free."""
        now = self._endpoint.clock.now()
        return {member: max(0, now - left) for member, left in self._departed.items()}

    def inherit(self, vacancies: Mapping[int, int]) -> None:
        """Take a sponsor's `vacancies`."""
        now = self._endpoint.clock.now()
        for member, vacant_ns in vacancies.items():
            left = now - vacant_ns
            self._departed[member] = max(left, self._departed.get(member, left))

    def informed(self) -> None:
        """Stop waiting for a sponsor."""
        self.awaits_sponsor = False
        self.met()

    def send_vacancy(self, peer: ProcessId) -> None:
        """Report to a newly connected member how long its id was free. Discovery reuses ids."""
        now = self._endpoint.clock.now()
        vacant_ns = max(0, now - self._departed.get(peer, now - _NEVER_USED_NS))
        self._endpoint.send_control(peer, VACANCY_PREFIX + vacant_ns.to_bytes(8))

    def receive_vacancy(self, peer: ProcessId, data: memoryview) -> None:
        """Process a peer's `send_vacancy`."""
        self._vacant_since[peer] = self._endpoint.clock.now() - int.from_bytes(data[1:9])
        self.met()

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
