"""Recovery of causal order without a lifetime after messages were lost.  Decision 0075.

Skipping only the lost message is unsafe, because its tag may have been the only record of
predecessors that are still in flight. Those have smaller timestamps. So the member abandons
everything up to the lost message's timestamp, as if it had expired: it delivers what it holds in
timestamp order and discards older messages that arrive afterwards.
"""

from collections.abc import Callable, Iterable
from typing import Any, Protocol, cast, runtime_checkable

from orderwire.base import Effects, Indicate, Instant, ProcessId, probe
from orderwire.messaging.causal.core.algorithm import Algorithm
from orderwire.messaging.causal.core.causal_node import Wait
from orderwire.messaging.causal.core.pdu import (
    Bursting,
    ClockStepped,
    Discarded,
    DiscardReason,
    Lost,
    Ordering,
    OrderingCommand,
    Reachable,
    Restarted,
)
from orderwire.messaging.causal.core.settings import OrderingSettings

UNREACHABLE_CHECKS = 8
"""Checks for which a message of a disconnected member is awaited, in case it reconnects."""


@runtime_checkable
class Recoverable(Ordering[Any], Protocol):
    """A causal core that can stop waiting for a lost message."""

    def missing(self) -> Iterable[Wait]:
        """Return the predecessors that held messages wait for."""
        ...

    def abandon(self, stamp: int, /) -> Effects:
        """Stop waiting for messages up to this timestamp."""
        ...


def create_core(algorithm: Algorithm, me: ProcessId, settings: OrderingSettings) -> Ordering[Any]:
    """Create an algorithm's core, with recovery if it is enabled and the algorithm needs it."""
    core = algorithm.create(me, settings)
    enabled = settings.recovery_ns and settings.lifetime_ns is None
    if enabled and isinstance(core, Recoverable):
        return Recovering(core, settings)
    return core


class Recovering:
    """Wraps a causal core and checks every `recovery_ns` whether it waits for a lost message.

    Timeouts count checks rather than time, so that a clock step does not shorten them.
    """

    def __init__(self, core: Recoverable, settings: OrderingSettings) -> None:
        self.on_skip: Callable[[ProcessId], None] | None = None
        """Called with each member whose missing messages are abandoned."""
        self._core = core
        self._settings = settings
        self._abandoned = -1
        self._newest_held: dict[int, int] = {}
        self._reachable: dict[int, bool] = {}
        self._lost_until: dict[int, int] = {}
        """Per sender, the timestamp up to which its messages may have been lost."""
        self._checks: dict[Wait, int] = {}
        """Per missing message, the consecutive checks at which nothing older had arrived."""
        self._oldest_arrival: int | None = None
        """Smallest timestamp received since the last check."""
        self._check_at: Instant | None = None

    def submit(self, command: OrderingCommand, now: Instant) -> Effects:
        """Record evidence of loss, and pass the command on."""
        match command:
            case Lost(process):
                self._suspect(process, now)
            case Restarted(process):
                self._suspect(process, now)
                # The new incarnation's messages name none of the old, and would overtake them.
                held = self._newest_held.pop(process, -1)
                return self._abandon([wait for wait in self._core.missing() if wait[1] < held])
            case Reachable(process, reachable):
                if process not in self._reachable:
                    self._suspect(process, now)  # Older messages went to an earlier incarnation.
                self._reachable[process] = reachable
                return []
            case ClockStepped():
                return []
        return self._core.submit(command, now)

    def upcoming(self, now: Instant) -> tuple[int, int]:
        """Return the number and timestamp of the next message, if the core supports bursts."""
        return cast(Bursting, self._core).upcoming(now)

    def _suspect(self, sender: int, now: Instant) -> None:
        self._lost_until[sender] = (now + self._settings.epsilon_ns) // self._settings.tick_ns

    def receive(self, source: ProcessId, pdu: Any, now: Instant) -> Effects:
        """Discard an abandoned message, or pass it on."""
        if pdu.stamp <= self._abandoned:
            reason = DiscardReason.OVERTAKEN
            return [Indicate(pdu.discarded(source, self._settings.tick_ns, now, reason))]
        if self._oldest_arrival is None or pdu.stamp < self._oldest_arrival:
            self._oldest_arrival = pdu.stamp
        effects = self._core.receive(source, pdu, now)
        match effects:
            case []:
                self._newest_held[source] = max(pdu.stamp, self._newest_held.get(source, -1))
                self._check_at = self._check_at or Instant(now + self._settings.recovery_ns)
            case [Indicate(Discarded(reason=DiscardReason.FULL))]:
                self._suspect(source, now)
        return effects

    def wake(self, now: Instant) -> Effects:
        """Abandon the missing messages that have timed out."""
        if self._check_at is None or now < self._check_at:
            return []
        oldest, self._oldest_arrival = self._oldest_arrival, None
        # While older messages still arrive, abandoning would discard the rest of that backlog.
        self._checks = {
            wait: self._checks.get(wait, -1) + 1 if oldest is None or oldest > wait[1] else 0
            for wait in self._core.missing()
        }
        self._check_at = Instant(now + self._settings.recovery_ns) if self._checks else None
        lost = [
            wait
            for wait, checks in self._checks.items()
            if checks >= self._checks_before_timeout(*wait)
        ]
        return self._abandon(lost)

    def _abandon(self, lost: list[Wait]) -> Effects:
        if not lost:
            return []
        probe("causal: abandoned a lost dependency")
        self._abandoned = max(stamp for _, stamp in lost)
        if self.on_skip is not None:
            for sender in sorted(
                {k for k, stamp in self._core.missing() if stamp <= self._abandoned}
            ):
                self.on_skip(ProcessId(sender))
        return self._core.abandon(self._abandoned)

    def _checks_before_timeout(self, sender: int, stamp: int) -> int:
        if stamp <= self._lost_until.get(sender, -1):
            return 1
        if not self._reachable.get(sender):
            return UNREACHABLE_CHECKS
        return self._settings.gap_patience_ns // self._settings.recovery_ns

    def next_deadline(self) -> Instant | None:
        """Return the time of the next check, if any message is waiting."""
        return self._check_at
