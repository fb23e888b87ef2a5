"""Checks of one run: the oracles, message accounting, and delivery after the faults end.

Each incarnation is checked separately. A restarted process may redeliver what an earlier
incarnation delivered, and has lost the messages that it was holding back.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

import msgspec

from orderwire.audit.verdict import Check, Verdict, Violation, conclude
from orderwire.messaging.causal.core.algorithm import Algorithm
from orderwire.messaging.causal.core.pdu import DiscardReason
from orderwire.trace.events import Event, EventKind
from orderwire_lab.oracles.causal import check_causal_order
from orderwire_lab.oracles.delta import (
    check_liveness,
    check_no_duplicates,
    check_no_needless_waiting,
)
from orderwire_lab.oracles.fifo import check_fifo_order
from orderwire_lab.oracles.history import History, MessageKey, ProcessTimeline, rebuild
from orderwire_lab.sim.causal.group import GroupFinding, SimMessage

BOOKS = "books"
"""The accounting check.

Each per-destination message is delivered unaltered, discarded, lost or addressed to a crashed
process.
"""
DELIVERED_AFTER_HEALING = "delivered-after-healing"
"""Messages sent after the faults are delivered at every running destination within the bound."""

Oracle = Callable[[History], Check]


class Judgement(msgspec.Struct, frozen=True, kw_only=True):
    """The results of all checks of a run."""

    verdict: Verdict
    checks: list[Check]
    """Checks of the algorithm's guarantees."""
    control: list[Check]
    """Checks of the orders that it does not guarantee; they do not affect the verdict."""

    def why(self) -> str:
        """Describe the first violation, or return an empty string."""
        for check in self.checks:
            for violation in check.violations:
                return f"{check.id} at process {violation.process}: {violation.why}"
        return ""


def judge(
    algorithm: Algorithm,
    events: Sequence[Event],
    *,
    findings: Sequence[GroupFinding],
    healed: Sequence[SimMessage],
    running: int,
    bound_ns: int,
    timer_slack_ns: int,
    crashes: bool,
    recovery: bool = False,
) -> Judgement:
    """Apply every check.

    `healed` holds the messages sent after the faults ended. `running` is the bit mask of the
    processes running at the end. `timer_slack_ns` is how late a timer may fire.
    """
    histories = _incarnations(rebuild(events))

    def over_all(oracle: Oracle) -> Check:
        return _merged([oracle(history) for history in histories])

    order: dict[str, Oracle] = {"fifo-order": check_fifo_order, "causal-order": check_causal_order}
    promised = _guaranteed_orders(algorithm)
    checks = [
        _check_accounting(events, findings),
        over_all(check_no_duplicates),
        over_all(lambda h: check_liveness(h, timer_slack_ns=timer_slack_ns, recovery=recovery)),
        *(over_all(order[name]) for name in promised),
    ]
    if algorithm.expectation == "exact" and not crashes:
        checks.append(
            over_all(lambda h: check_no_needless_waiting(h, timer_slack_ns=timer_slack_ns))
        )
    if healed:
        checks.append(_check_healed(events, healed, running, bound_ns))
    control = [over_all(oracle) for name, oracle in order.items() if name not in promised]
    return Judgement(verdict=_overall(checks), checks=checks, control=control)


def _guaranteed_orders(algorithm: Algorithm) -> tuple[str, ...]:
    weaker = {"unordered": (), "fifo": ("fifo-order",)}
    if algorithm.expectation is None and algorithm.name in weaker:
        return weaker[algorithm.name]
    return ("fifo-order", "causal-order")


def _overall(checks: Sequence[Check]) -> Verdict:
    """Return INVALID if any check is invalid, else VALID if any is valid, else UNKNOWN."""
    verdicts = {check.verdict for check in checks}
    for verdict in (Verdict.INVALID, Verdict.VALID):
        if verdict in verdicts:
            return verdict
    return Verdict.UNKNOWN


def _merged(checks: Sequence[Check]) -> Check:
    """Merge the results of one check across incarnations."""
    violations = [violation for check in checks for violation in check.violations]
    return conclude(checks[0].id, sum(check.examined for check in checks), violations)


def _incarnations(history: History) -> list[History]:
    """Return one history per incarnation; the messages and their pasts are the same in all."""
    parts = {process: _split(timeline) for process, timeline in history.timelines.items()}
    histories = []
    for index in range(max(map(len, parts.values()), default=0)):
        part = History(history.settings)
        part.messages, part.by_key = history.messages, history.by_key
        for process, incarnations in parts.items():
            empty = ProcessTimeline(ended=True)
            part.timelines[process] = incarnations[index] if index < len(incarnations) else empty
        histories.append(part)
    return histories


def _split(timeline: ProcessTimeline) -> list[ProcessTimeline]:
    """Split a timeline by incarnation, omitting messages that an earlier one delivered."""
    starts = [event.position for event in timeline.events if event.kind is EventKind.START]
    bounds = [*starts[1:], len(timeline.events)]
    parts: list[ProcessTimeline] = []
    known: set[MessageKey] = set()
    low = 0
    for index, high in enumerate(bounds):
        last = index == len(bounds) - 1
        ended = last and timeline.ended

        def within(position: int, low: int = low, high: int = high) -> bool:
            return low <= position < high

        deliveries = [
            (event, message)
            for event, message in timeline.deliveries
            if within(event.position) and message.key not in known
        ]
        parts.append(
            replace(
                timeline,
                deliveries=deliveries,
                discards=[
                    event
                    for event in timeline.discards
                    if within(event.position)
                    and (event.source, event.number) not in known
                    # A crash loses a held-back message, so only its duplicate is traced.
                    and (ended or event.reason != DiscardReason.DUPLICATE.value)
                ],
                receives=[
                    event
                    for event in timeline.receives
                    if ended
                    and within(event.position)
                    and (event.source, event.number) not in known
                ],
                unsent=[event for event in timeline.unsent if within(event.position)],
                ended=True,
                events=timeline.events[low:high],
            )
        )
        known |= {message.key for _, message in deliveries}
        low = high
    return parts


def _check_accounting(events: Sequence[Event], findings: Sequence[GroupFinding]) -> Check:
    examined = sum(event.kind in (EventKind.SEND, EventKind.DELIVER) for event in events)
    return conclude(
        BOOKS,
        examined,
        [
            Violation(
                check=BOOKS,
                process=finding.process,
                position=-1,
                source=finding.source,
                number=finding.number,
                why=str(finding),
            )
            for finding in findings
        ],
    )


def _check_healed(
    events: Sequence[Event], healed: Sequence[SimMessage], running: int, bound_ns: int
) -> Check:
    delivered_ns: Mapping[tuple[int, int, int], int] = {
        (event.process, event.source, event.number): event.time_ns
        for event in events
        if event.kind is EventKind.DELIVER
    }
    violations: list[Violation] = []
    examined = 0
    for message in healed:
        for process in range(running.bit_length()):
            if not message.destinations & running & 1 << process:
                continue
            examined += 1
            at_ns = delivered_ns.get((process, message.source, message.number))
            took = "never" if at_ns is None else f"{at_ns - message.sent_ns} ns after its send"
            if at_ns is None or at_ns - message.sent_ns > bound_ns:
                violations.append(
                    Violation(
                        check=DELIVERED_AFTER_HEALING,
                        process=process,
                        position=-1,
                        source=message.source,
                        number=message.number,
                        why=(
                            f"message {message.number} of process {message.source}, sent after "
                            f"all faults, was delivered {took}; the bound is {bound_ns} ns"
                        ),
                    )
                )
    return conclude(DELIVERED_AFTER_HEALING, examined, violations)
