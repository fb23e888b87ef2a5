"""The result of a log audit."""

from collections import Counter
from collections.abc import Iterable
from typing import NamedTuple

import msgspec

from orderwire.audit.report import EXAMPLES_MAX
from orderwire.audit.verdict import Verdict

TITLES = {
    "L1": "completeness: no logged sample is missing",
    "L2": "no sample is logged twice",
    "L3": "records are in their writer's order",
    "L4": "each record matches a traced write",
    "L5": "causal metadata agrees with the trace",
    "L6": "keys, values and headers are unchanged",
}
NOTES = {
    "unflushed": "samples unacknowledged when their writer's trace ended, and not in the log",
    "removed": "samples removed by retention",
    "untraced": "records logged after their writer's trace ended",
    "foreign": "records of other runs, untraced writers or plain Kafka producers",
    "unknown": "records of streams that the trace does not cover",
}
"""Counts of a `LogReport` that are not violations."""


class LogFinding(NamedTuple):
    """Violations of a check, or an amount to add to a count of the report."""

    name: str
    amount: int = 1
    example: str = ""


class LogCheck(msgspec.Struct, frozen=True):
    """The result of one check."""

    id: str
    title: str
    verdict: Verdict
    violations: int
    examples: list[str]
    reason: str = ""
    """Why the verdict is UNKNOWN; otherwise empty."""


class LogReport(msgspec.Struct, frozen=True):
    """The result of all checks. `NOTES` describes the last five counts."""

    verdict: Verdict
    checks: list[LogCheck]
    topics: list[str]
    records: int
    """Records of the traced runs."""
    unflushed: int
    removed: int
    untraced: int
    foreign: int
    unknown: int


class FindingTally:
    """Sums findings in bounded memory. The result does not depend on their order."""

    def __init__(self) -> None:
        self.amounts: Counter[str] = Counter()
        self.examples: dict[str, list[str]] = {check: [] for check in TITLES}

    def add(self, finding: LogFinding) -> None:
        """Include a finding."""
        self.amounts[finding.name] += finding.amount
        if finding.example:
            examples = {*self.examples[finding.name], finding.example}
            self.examples[finding.name] = sorted(examples)[:EXAMPLES_MAX]

    def findings(self) -> list[LogFinding]:
        """Return a few findings with the same sum."""
        return [LogFinding(*each) for each in self.amounts.items()] + [
            LogFinding(check, 0, each) for check in TITLES for each in self.examples[check]
        ]


def log_report(findings: Iterable[LogFinding], topics: list[str]) -> LogReport:
    """Turn the findings into verdicts."""
    tally = FindingTally()
    for finding in findings:
        tally.add(finding)
    amounts = tally.amounts

    def verdict(*checks: str) -> Verdict:
        if any(amounts[check] for check in checks):
            return Verdict.INVALID
        return Verdict.UNKNOWN if amounts["unknown"] or not amounts["records"] else Verdict.VALID

    reason = ""
    if verdict() is Verdict.UNKNOWN:
        found = NOTES["unknown"] if amounts["unknown"] else "no records of the traced runs"
        reason = f"the log has {found}"
    checks = [
        LogCheck(
            check,
            title,
            verdict(check),
            amounts[check],
            tally.examples[check],
            "" if amounts[check] else reason,
        )
        for check, title in TITLES.items()
    ]
    counts = {name: amounts[name] for name in ("records", *NOTES)}
    return LogReport(verdict(*TITLES), checks, topics, **counts)
