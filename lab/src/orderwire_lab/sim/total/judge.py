"""Checks the guarantees of ST and its baselines during a simulation. [S003:sec.2]

The labels of its violations are unrelated to the check ids of an audit:

- O1: A message is delivered only to its destinations, once, and in its sender's order.
- O2: Any two members agree on the order. O2': All members' orders together have no cycle.
- O3: All destinations hold a message before any delivers it.
- O4: When writes stop, everything is delivered and traffic ceases.
- O5: All survivors deliver a crashed sender's message or none does, and they deliver every message
  for them that a crashed member has delivered.
- O6: Buffer use stays within its bound.
- O7: A message is delivered in the view in which it was sent.
- O8: With `TotalSettings.unanimous`, not even a member that fails has skipped a message.
"""

from collections.abc import Sequence
from itertools import combinations, permutations
from typing import TypeVar

from orderwire.base import Instant, ProcessId, members_of
from orderwire.messaging.causal.core.pdu import Delivered
from orderwire_lab.baselines.total.catalog import Promises, TotalOrder
from orderwire_lab.oracles.selective_total import Logs

Message = tuple[int, int]
"""(source, number)."""

_T = TypeVar("_T")


def skipped(log: Sequence[_T], other: Sequence[_T]) -> list[_T]:
    """Return the messages that only the other log has before the last one that both have."""
    here = set(log)
    last = max((at for at, each in enumerate(other) if each in here), default=0)
    return [each for each in other[:last] if each not in here]


class SelectiveTotalJudge:
    """Checks those of O1 … O7 that the protocol guarantees, and describes each violation."""

    def __init__(
        self, cores: dict[ProcessId, TotalOrder], buffers_max: int, promises: Promises
    ) -> None:
        self._cores = cores
        self._guarantees = promises
        self._buffers_max = buffers_max
        self.violations: list[str] = []
        self.sent: dict[int, list[Message]] = {}
        self.destinations: dict[Message, int] = {}
        self.delivered: dict[int, list[Message]] = {}
        self._have: dict[int, set[Message]] = {}
        self._sent_in: dict[Message, int] = {}
        """The membership view in which each message was first transmitted."""
        self._views: dict[int, int] = {}
        """The membership view that each process last installed."""
        self.crashed: set[int] = set()
        self.latencies: list[int] = []

    def note_sent(self, source: ProcessId, number: int, destinations: int) -> None:
        """Record a message when it is submitted."""
        message = (int(source), number)
        self.sent.setdefault(source, []).append(message)
        self.destinations[message] = destinations

    def note_put(self, source: ProcessId, number: int, view: int) -> None:
        """Record the membership view in which a message is first transmitted."""
        self._sent_in.setdefault((int(source), number), view)

    def note_installed(self, process: ProcessId, view: int) -> None:
        """Record that a process installed a membership view."""
        self._views[process] = view

    def note_delivered(self, process: ProcessId, indication: Delivered, now: Instant) -> None:
        """Check a delivery for integrity and FIFO order (O1), atomicity (O3) and its view (O7)."""
        message = (int(indication.source), indication.number)
        here = self._have.setdefault(process, set())
        log = self.delivered.setdefault(process, [])
        what = f"{message} at {process}"
        asked = self.destinations.get(message)
        if asked is None:
            self.violations.append(f"O1: {what} was never sent")
        elif not asked >> process & 1:
            self.violations.append(f"O1: {what} is not addressed to that process")
        if message in here:
            self.violations.append(f"O1: {what} is delivered twice")
        before = [number for source, number in log[-64:] if source == message[0]]
        if before and before[-1] > message[1]:
            self.violations.append(f"O1: {what} is delivered after {before[-1]} of its source")
        view = self._views.get(process, 0)
        if self._guarantees.in_its_view and self._sent_in.get(message, view) != view:
            self.violations.append(
                f"O7: {what} was sent in view {self._sent_in[message]} and delivered in {view}"
            )
        here.add(message)
        log.append(message)
        self.latencies.append(now - indication.stamp)
        if self._guarantees.atomic:
            self._check_atomic(process, message, indication.destinations)

    def _check_atomic(self, process: ProcessId, message: Message, asked: int) -> None:
        members = {m.process for m in self._cores[process].view.members}
        for other in members_of(asked):
            core = self._cores.get(other)
            if core is None or other not in members or other in self.crashed:
                continue
            if message not in self._have.get(other, ()) and message not in set(core.waiting()):
                self.violations.append(f"O3: {message} is at {process}, and not at {other}")

    def check_buffers(self, process: ProcessId) -> None:
        """Check the bound on buffers (O6)."""
        used = self._cores[process].buffers_used if self._guarantees.bounded else 0
        if used > self._buffers_max:
            self.violations.append(f"O6: {process} uses {used} buffers of {self._buffers_max}")

    def check_rest(self, survivors: set[int], *, at_rest: bool) -> None:
        """At the end of a run, check order (O2, O2'), liveness (O4) and agreement (O5)."""
        if self._guarantees.one_order:
            self._check_order(survivors)
        if not at_rest:
            self.violations.append("O4: the group does not become quiescent")
            return
        for message, mask in self.destinations.items():
            live = {k for k in members_of(mask) if k in survivors}
            have = {k for k in live if message in self._have.get(k, ())}
            everywhere = have == live
            if message[0] in survivors:
                if not everywhere:
                    self.violations.append(f"O4: {message} is missing at {sorted(live - have)}")
                continue
            count = members_of(mask) if self._guarantees.uniform else live
            anywhere = any(message in self._have.get(k, ()) for k in count)
            if anywhere and not everywhere:
                self.violations.append(f"O5: {message} is missing at {sorted(live - have)}")

    def check_gaps(self) -> None:
        """At the end of a run, check O8."""
        for one, other in permutations(self.delivered, 2):
            for message in skipped(self.delivered[one], self.delivered[other]):
                if self.destinations[message] >> one & 1:
                    self.violations.append(f"O8: {one} has skipped {message}")

    def _check_order(self, survivors: set[int]) -> None:
        """Check O2 and O2'. Crashed members count only if the guarantee is uniform."""
        everybody = self._guarantees.uniform
        logs = Logs(
            sent=self.sent,
            received={k: v for k, v in self.delivered.items() if everybody or k in survivors},
            destinations={m: set(members_of(mask)) for m, mask in self.destinations.items()},
        )
        for one, other in combinations(sorted(logs.received), 2):
            if not logs.are_order_equivalent(one, other):
                self.violations.append(f"O2: {one} and {other} disagree")
        if not logs.is_acyclic():
            self.violations.append(
                "O2': the delivery orders are not consistent with any total order"
            )
