"""Audit reports: each run's guarantees, the violations found, and the resulting verdicts."""

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec
import pyarrow as pa

from orderwire.audit.settle import SettledRun
from orderwire.audit.verdict import Verdict
from orderwire.trace.events import NO_ORDER, RunSettings
from orderwire.trace.violation_schema import VIOLATIONS

EXAMPLES_MAX = 5
"""Violations of one check that a report shows."""
EXAMPLES = VIOLATIONS.append(pa.field("count", pa.int64()))
INCOMPLETE = "the trace of a process lacks its start or end"
NOTHING_TO_CHECK = "there are no events to which this check applies"
UNSETTLED = "the run has not ended, or some of its events were outside the streaming audit's limits"

TITLES: Mapping[str, str] = {
    "W1": "well-formed trace",
    "C1": "integrity: no duplicate, misdirected or unaccounted message",
    "C2": "lifetime: timely messages are delivered, late ones discarded",
    "O1": "causal order",
    "O2": "FIFO order per sender",
    "O3": "minimal hold-back: no needless wait, no premature delivery",
    "S1": "recorded vector clocks are correct",
    "T1": "pairwise total order: any two members agree on their common messages",
    "T2": "global total order: delivery orders have no cycle",
    "T3": "atomicity: all surviving destinations deliver a message, or none does",
    "T4": "view synchrony: members agree on group views and the deliveries in each",
    "T5": "channel order: deliveries follow the channel's sequence",
    "D1": "convergence: once stable, each participant lists all live peers and their endpoints",
    "D3": "freshness: no stale, invented or resurrected peer",
    "D4": "identity: ids are unique, incarnations and versions increase",
}
_ORDER_GUARANTEES: Mapping[str, frozenset[str]] = {
    "unordered": frozenset(),
    "fifo": frozenset({"O2"}),
    **dict.fromkeys(
        ("tachikawa-st", "total-to"), frozenset({"O1", "O2", "T1", "T2", "T3", "T4", "T5"})
    ),
    **dict.fromkeys(
        ("st-go-back", "st-csn", "sequencer-pb-resilient", "xamp", "totem-safe"),
        frozenset({"O2", "T1", "T2", "T3", "T4", "T5"}),
    ),
    "source-sp": frozenset({"O2", "T3", "T4", "T5"}),
    # These algorithms are not uniform: they guarantee nothing about a member that later crashes.
    **dict.fromkeys(
        ("sequencer-pb", "sequencer-bb", "skeen", "totem-agreed"), frozenset({"O2", "T5"})
    ),
}
TOTAL_ORDER_CHECKS = ("T1", "T2", "T3", "T4", "T5")
_CAUSAL = frozenset({"O1", "O2"})
DISCOVERY_CHECKS = ("D1", "D3", "D4")
_ALL_OF_DISCOVERY = frozenset(DISCOVERY_CHECKS)
DISCOVERY_PROMISES: Mapping[str, frozenset[str]] = {
    "fdp": _ALL_OF_DISCOVERY,
    "bifdp": _ALL_OF_DISCOVERY,
    "mesh": _ALL_OF_DISCOVERY,
    "omg-sdp": _ALL_OF_DISCOVERY,
    "sdp-bloom": _ALL_OF_DISCOVERY,
    "fdp-literal": frozenset(),
    "bifdp-literal": frozenset(),
}
"""The checks that each discovery protocol guarantees. An unlisted protocol must pass all."""


class Durations(msgspec.Struct, frozen=True, kw_only=True):
    """A summary of durations, in nanoseconds. The values are None if `count` is 0."""

    count: int
    p50_ns: int | None
    p99_ns: int | None
    """Quantiles overestimate by at most 0.1 %."""
    max_ns: int | None


class MessageReport(msgspec.Struct, frozen=True, kw_only=True):
    """The discovery messages of one type that were sent (`posted`) and received (`heard`)."""

    message: str
    posted: int
    posted_bytes: int
    heard: int
    heard_bytes: int
    hops: dict[int, int]
    """The number of broadcast messages received, by hop count."""


class Instant(msgspec.Struct, frozen=True, kw_only=True):
    """The errors in all participants' peer lists at one instant. `missing` is the measure D2."""

    time_ns: int
    pairs: int
    """Ordered pairs of live participants."""
    missing: int
    """Pairs in which the first participant lacks the announcement of the second."""
    outdated: int
    """Peer entries whose announcement is not the latest."""
    ghosts: int
    """Peer entries for a participant that has ended or never existed."""


class DiscoveryReport(msgspec.Struct, frozen=True, kw_only=True):
    """The latency and traffic of a run's discovery.

    `lives` counts sessions: periods from a participant's boot until it leaves or crashes.
    """

    protocol: str
    participants: int
    lives: int
    events: int
    quiet: int
    """The number of stable periods, in which D1 could be checked."""
    conflicts: int
    """How often a participant adopted an id that another one still held."""
    pairs: int
    """Ordered pairs of sessions that overlap in time."""
    learnt: int
    """The pairs in which the first participant learnt the announcement of the second."""
    from_start: Durations
    """Discovery latency, measured from the boot of the discovered participant."""
    from_both: Durations
    """Discovery latency, measured from the later of the two boots."""
    evidence: Durations
    """The age of the liveness evidence when a peer or its newer announcement was learnt."""
    messages: list[MessageReport]
    series: list[Instant]
    """Samples at up to 1,025 equally spaced instants, except those equal to both neighbours."""


class CheckReport(msgspec.Struct, frozen=True, kw_only=True):
    """One check of one run, or of all runs together."""

    id: str
    title: str
    verdict: Verdict
    promised: bool
    """Whether the run's algorithm guarantees this. If not, it does not affect the run's verdict."""
    violations: int
    examples: list[dict[str, Any]]
    reason: str = ""
    """Why the verdict is UNKNOWN; otherwise empty."""


class RunReport(msgspec.Struct, frozen=True, kw_only=True):
    """The audit of one run."""

    run_id: str
    verdict: Verdict
    settings: RunSettings | None
    events: int
    incomplete: list[int]
    """Members whose trace lacks START or END."""
    accounting: dict[str, int]
    checks: list[CheckReport]
    discovery: DiscoveryReport | None = None

    @property
    def is_discovery(self) -> bool:
        """Whether the run traces only discovery."""
        return self.settings is not None and self.settings.algorithm == NO_ORDER


class AuditReport(msgspec.Struct, frozen=True, kw_only=True):
    """The audit of a source: all its runs."""

    verdict: Verdict
    checks: list[CheckReport]
    runs: list[RunReport]


def promised(settings: RunSettings | None, expect: str | None = None) -> frozenset[str]:
    """Return the checks that the run's algorithm guarantees, or those of the algorithm `expect`.

    An unknown algorithm is assumed to guarantee causal order.
    """
    if expect in DISCOVERY_PROMISES:
        expect = None
    algorithm = expect or ("" if settings is None else settings.algorithm)
    timely = settings is not None and settings.lifetime_ns is not None
    order = _ORDER_GUARANTEES.get(algorithm, _CAUSAL)
    return frozenset({"W1", "C1", "S1"}) | order | (frozenset({"C2"}) if timely else frozenset())


class Found(msgspec.Struct, frozen=True):
    """How many violations of one check there are, and the first of them."""

    count: int
    examples: list[dict[str, Any]]


def tally_found(violations: pa.Table) -> dict[str, Found]:
    """Count the violations of one run by check, and pick examples in the table's order."""
    found: dict[str, Found] = {}
    for entry in violations.group_by("check").aggregate([([], "count_all")]).to_pylist():
        check = entry["check"]
        rows = violations.filter(pa.compute.equal(violations.column("check"), check))
        found[check] = Found(entry["count_all"], example_rows(rows.slice(0, EXAMPLES_MAX)))
    return found


def examples_of(violations: pa.Table) -> pa.Table:
    """Return the first rows of each check, each with that check's total number of violations."""
    checks = violations.column("check")
    tables = [EXAMPLES.empty_table()]
    for entry in pa.compute.value_counts(checks).to_pylist() if len(checks) else []:
        rows = violations.filter(pa.compute.equal(checks, entry["values"])).slice(0, EXAMPLES_MAX)
        count = pa.array([entry["counts"]] * rows.num_rows, pa.int64())
        tables.append(rows.append_column(EXAMPLES.field("count"), count))
    return pa.concat_tables(tables)


def example_rows(violations: pa.Table) -> list[dict[str, Any]]:
    """Return violations as JSON objects, with `detail` decoded and unset fields omitted."""
    examples = []
    for row in violations.to_pylist():
        detail = row.pop("detail")
        example = {name: value for name, value in row.items() if value != -1}
        if detail:
            example["detail"] = msgspec.json.decode(detail)
        examples.append(example)
    return examples


def conclude(
    run_id: str,
    settings: RunSettings | None,
    settled: SettledRun,
    found: Mapping[str, Found],
    extra_checked: Mapping[str, int] | None = None,
    expect: str | None = None,
    uncertain: bool = False,
    departed: Sequence[int] = (),
) -> RunReport:
    """Turn findings into verdicts. For a run without an order, only W1 is reported.

    `extra_checked` is the number of items that each optional check examined. `uncertain` means that
    part of the trace could not be checked, so that no verdict is VALID. `departed` lists the
    members that a view change removed; their traces need no END.
    """
    promises = promised(settings, expect)
    incomplete = [process for process in settled.incomplete if process not in departed]
    total = dict.fromkeys((check for check in TOTAL_ORDER_CHECKS[:-1] if check in promises), 0)
    checked = {
        "W1": settled.events,
        "C1": settled.accounting["written"],
        "C2": settled.outcomes,
        "O1": settled.deliveries,
        "O2": settled.deliveries,
        **total,
        **(extra_checked or {}),
    }
    if settings is not None and settings.algorithm == NO_ORDER:
        checked = {"W1": settled.events}
    checks = []
    for check in (check for check in TITLES if check in checked):
        amount = checked[check]
        if incomplete:
            reason = INCOMPLETE
        elif check == "C1" and settled.accounting["unfinished"] > 0:
            reason = "messages were still in flight when their destination stopped"
        elif check == "C2" and (settings is None or settings.lifetime_ns is None):
            reason = "the run has no message lifetime"
        elif amount == 0:
            reason = NOTHING_TO_CHECK
        else:
            reason = UNSETTLED if uncertain else ""
        checks.append(check_report(check, found.get(check), reason, promised=check in promises))
    return RunReport(
        run_id=run_id,
        verdict=worst([check.verdict for check in checks if check.promised]),
        settings=settings,
        events=settled.events,
        incomplete=incomplete,
        accounting=settled.accounting,
        checks=checks,
    )


def check_report(check: str, found: Found | None, reason: str, *, promised: bool) -> CheckReport:
    """Return the report of one check. `reason` says why it cannot be VALID, or is empty."""
    found = found or Found(0, [])
    return CheckReport(
        id=check,
        title=TITLES[check],
        verdict=judge(found.count, bool(reason)),
        reason="" if found.count else reason,
        promised=promised,
        violations=found.count,
        examples=found.examples,
    )


def combine(runs: Sequence[RunReport]) -> AuditReport:
    """Combine the reports of all runs. If any run guarantees a check, only such runs count."""
    checks = []
    ids = dict.fromkeys(check.id for run in runs for check in run.checks)
    for check_id in ids:
        of = [check for run in runs for check in run.checks if check.id == check_id]
        promising = [check for check in of if check.promised]
        counted = promising or of
        verdict = worst([check.verdict for check in counted])
        checks.append(
            CheckReport(
                id=check_id,
                title=TITLES[check_id],
                verdict=verdict,
                reason=next(check.reason for check in counted if check.verdict is verdict),
                promised=bool(promising),
                violations=sum(check.violations for check in counted),
                examples=[row for check in counted for row in check.examples][:EXAMPLES_MAX],
            )
        )
    return AuditReport(verdict=worst([run.verdict for run in runs]), checks=checks, runs=list(runs))


def worst(verdicts: Sequence[Verdict]) -> Verdict:
    """Return INVALID if any is, else UNKNOWN if any is or there is none, else VALID."""
    if Verdict.INVALID in verdicts:
        return Verdict.INVALID
    if not verdicts or Verdict.UNKNOWN in verdicts:
        return Verdict.UNKNOWN
    return Verdict.VALID


def judge(violations: int, unsure: bool) -> Verdict:
    """Return INVALID with any violation, else UNKNOWN when unsure."""
    if violations:
        return Verdict.INVALID
    return Verdict.UNKNOWN if unsure else Verdict.VALID
