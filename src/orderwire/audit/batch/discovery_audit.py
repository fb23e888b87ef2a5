"""The audit of a run's discovery: checks its shares, and combines their findings in a report.

`audit_discovery` checks the shares sequentially in this process. A distributed engine takes its
tasks from `DiscoveryInput`, and passes their results to `conclude_discovery`.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property

import msgspec
import numpy as np
import pyarrow as pa

from orderwire.audit.batch.source import TraceSource
from orderwire.audit.kernels.columns import KINDS
from orderwire.audit.kernels.discovery_columns import DISCOVERY_NEEDED
from orderwire.audit.kernels.discovery_cuts import TOLD_KINDS, cuts_of
from orderwire.audit.kernels.discovery_facts import Facts, discovery_of, facts_of
from orderwire.audit.kernels.discovery_ids import conflicts, judge_ids
from orderwire.audit.kernels.discovery_measures import (
    AGE,
    FROM_BOTH,
    FROM_START,
    BucketCounts,
    instants_of,
    lives_at,
)
from orderwire.audit.kernels.discovery_share import (
    GHOSTS,
    OUTDATED,
    RIGHT,
    ProcessShare,
    audit_share,
    join_shares,
    plan_shares,
    share_columns,
    share_kinds,
)
from orderwire.audit.kernels.lives import NO_LIVES, Lives, lined_up
from orderwire.audit.kernels.survey import Survey
from orderwire.audit.kernels.violations import merge
from orderwire.audit.report import (
    DISCOVERY_CHECKS,
    DISCOVERY_PROMISES,
    INCOMPLETE,
    NOTHING_TO_CHECK,
    DiscoveryReport,
    Durations,
    Found,
    Instant,
    MessageReport,
    RunReport,
    check_report,
    tally_found,
    worst,
)
from orderwire.base.tabular.arrays import I64, integers
from orderwire.trace.events import NO_ORDER, RunSettings


@dataclass(frozen=True)
class DiscoveryInput:
    """The input of the audit of one run's discovery."""

    run_id: str
    settings: RunSettings | None
    assumed: RunSettings
    """`settings`, or fallback settings if the trace has none."""
    truth: pa.Table
    """The run's events of the kinds `TOLD_KINDS`, with the columns `DISCOVERY_NEEDED`, renumbered
    by `lined_up`."""
    first_ns: int
    last_ns: int
    events: int
    """The number of events in the run."""
    discovery: int
    """The number of discovery events among them."""
    participant: int
    """Highest process."""
    share_events: int = 0
    """The target number of events per share; 0 selects the default."""
    lives: Lives = NO_LIVES
    cuts: tuple[tuple[int, int], ...] = ()
    """The (process, time) of the last event of each timeline without a recorded end."""

    @property
    def alone(self) -> bool:
        """Whether the run has only discovery, and no order."""
        return is_alone(self.settings)

    @cached_property
    def facts(self) -> Facts:
        """The run's ground truth."""
        return facts_of(
            self.run_id, self.truth, self.assumed, self.first_ns, self.last_ns, self.cuts
        )

    @property
    def cut_off(self) -> list[int]:
        """The processes whose last timeline has no recorded end."""
        begun = self.lives.starts_ns
        return [p for p, time_ns in self.cuts if time_ns >= begun.get(p, (time_ns,))[-1]]

    @cached_property
    def shares(self) -> list[ProcessShare]:
        """The ranges of processes that can be checked independently."""
        events = self.events if self.alone else self.discovery
        return plan_shares(self.run_id, events, self.participant + 1, self.share_events)

    def audit(self, share: ProcessShare, table: pa.Table) -> dict[str, pa.Table]:
        """Check one share, given its events."""
        return audit_share(table, share, self.facts, self.assumed)


def is_alone(settings: RunSettings | None) -> bool:
    """Whether a run has only discovery, and no order."""
    return settings is not None and settings.algorithm == NO_ORDER


def domain_of(
    surveyed: Survey,
    settings: RunSettings | None,
    truth: pa.Table,
    share_events: int = 0,
    *,
    lives: Lives,
    times_of: Callable[[int], I64],
) -> DiscoveryInput | None:
    """Return the input of a run's discovery audit, or None if the run has no discovery.

    `truth` may also hold events of other runs. `times_of` returns the times of all of a process's
    events in this run. It is called only for timelines without a recorded end.
    """
    if not (surveyed.discovery or is_alone(settings)):
        return None
    run_truth = lined_up(
        truth.filter(pa.compute.equal(truth.column("run_id"), surveyed.run_id)), lives
    )
    return DiscoveryInput(
        run_id=surveyed.run_id,
        settings=settings,
        assumed=settings or surveyed.assumed(),
        truth=run_truth,
        first_ns=surveyed.first_ns,
        last_ns=surveyed.last_ns,
        events=surveyed.events,
        discovery=surveyed.discovery,
        participant=surveyed.participant,
        share_events=share_events,
        lives=lives,
        cuts=cuts_of(run_truth, times_of),
    )


def open_domain(
    source: TraceSource,
    surveyed: Survey,
    settings: RunSettings | None,
    share_events: int = 0,
    *,
    lives: Lives = NO_LIVES,
) -> DiscoveryInput | None:
    """Read the input of a run's discovery audit; return None if the run has no discovery."""
    if not (surveyed.discovery or is_alone(settings)):
        return None
    truth = source.of_kinds(TOLD_KINDS, DISCOVERY_NEEDED, surveyed.run_id)
    times_of = times_in(source, surveyed.run_id)
    return domain_of(surveyed, settings, truth, share_events, lives=lives, times_of=times_of)


def times_in(source: TraceSource, run_id: str) -> Callable[[int], I64]:
    """Return a function that reads the times of all of a process's events in this run."""

    def times_of(process: int) -> I64:
        table = source.of_kinds(KINDS, ("time_ns",), run_id, (process, process + 1))
        return integers(table, "time_ns")

    return times_of


def read_share(
    source: TraceSource, share: ProcessShare, settings: RunSettings, lives: Lives
) -> pa.Table:
    """Read the events of one share, renumbered by `lined_up`."""
    kinds, columns = share_kinds(settings), share_columns(settings)
    table = source.of_kinds(kinds, columns, share.run_id, (share.low, share.high))
    return lined_up(table, lives)


def audit_discovery(
    source: TraceSource,
    domain: DiscoveryInput,
    expect: str | None = None,
    *,
    base: RunReport | None = None,
    more: pa.Table,
) -> tuple[RunReport, pa.Table]:
    """Audit a run's discovery in this process; return its report and every violation as a row.

    `base` is the report of the ordering checks, which this one extends. `more` holds the violations
    found so far.
    """
    parts = [
        domain.audit(share, read_share(source, share, domain.assumed, domain.lives))
        for share in domain.shares
    ]
    rows = merge([more, judge_ids(domain.facts), *(part["violations"] for part in parts)])
    joined = join_shares(parts)
    return conclude_discovery(domain, joined, tally_found(rows), expect, base), rows


def conclude_discovery(
    domain: DiscoveryInput,
    joined: Mapping[str, pa.Table],
    found: Mapping[str, Found],
    expect: str | None = None,
    base: RunReport | None = None,
) -> RunReport:
    """Turn the findings of the shares into verdicts.

    `joined` is the result of `join_shares`, and `found` counts the run's violations.
    """
    settings, facts = domain.settings, domain.facts
    sums = dict(zip(*joined["sums"].to_pydict().values(), strict=True))
    incomplete = _incomplete(domain, joined["members"])
    has_settings = settings is not None and settings.discovery is not msgspec.UNSET
    amounts = {
        "D1": sums["pairs_judged"],
        "D3": sums["listings"],
        "D4": len(facts.tenures),
    }
    assert tuple(amounts) == DISCOVERY_CHECKS
    protocol = discovery_of(domain.assumed).protocol
    held_to = expect if expect is not None and expect in DISCOVERY_PROMISES else protocol
    promises = DISCOVERY_PROMISES.get(held_to, frozenset(DISCOVERY_CHECKS))
    if base is None:
        amounts = {"W1": sums["events"], **amounts}
    checks = [] if base is None else list(base.checks)
    for check, amount in amounts.items():
        reason = "" if amount else NOTHING_TO_CHECK
        if incomplete:
            reason = INCOMPLETE
        elif not has_settings:
            reason = "the trace lacks the discovery settings"
        elif reason and check == "D1" and not len(facts.stretches):
            reason = (
                "membership was never stable long enough to check convergence; trace a longer run"
            )
        promised = check in promises or check == "W1"
        checks.append(check_report(check, found.get(check), reason, promised=promised))
    return RunReport(
        run_id=domain.run_id,
        verdict=worst([check.verdict for check in checks if check.promised]),
        settings=settings,
        events=sums["events"] if base is None else base.events,
        incomplete=sorted({*incomplete, *(() if base is None else base.incomplete)}),
        accounting={} if base is None else base.accounting,
        checks=checks,
        discovery=_measured(domain, protocol, joined, sums),
    )


def _incomplete(domain: DiscoveryInput, members: pa.Table) -> list[int]:
    """Return the processes that lack START, or that lack END and are not reported gone.

    In an open run, only the processes that appear count. These include listed ids without any
    trace.
    """
    settings = domain.settings
    processes = members.column("process").to_numpy()
    # An untraced participant may have had the id of a traced one, so test each row separately.
    whole = members.column("started").to_numpy(zero_copy_only=False) & (
        members.column("ended").to_numpy(zero_copy_only=False)
        | (np.isin(processes, domain.facts.gone) & ~np.isin(processes, domain.cut_off))
    )
    closed = settings is not None and not settings.is_open
    expected = np.arange(domain.assumed.members) if closed else processes
    missing = set(expected.tolist()) - set(processes.tolist())
    return sorted(missing | set(processes[~whole].tolist()))


def _measured(
    domain: DiscoveryInput, protocol: str, joined: Mapping[str, pa.Table], sums: Mapping[str, int]
) -> DiscoveryReport:
    facts = domain.facts
    longest = dict(zip(*joined["longest"].to_pydict().values(), strict=True))

    def durations(measure: str) -> Durations:
        counted = BucketCounts.of(joined["durations"], measure)
        most = longest.get(measure)
        p50, p99 = counted.quantile(0.5), counted.quantile(0.99)
        return Durations(
            count=counted.total,
            p50_ns=None if p50 is None or most is None else min(p50, most),
            p99_ns=None if p99 is None or most is None else min(p99, most),
            max_ns=most,
        )

    return DiscoveryReport(
        protocol=protocol,
        participants=len(np.unique(facts.lives.process)),
        lives=len(facts.lives),
        events=domain.discovery,
        quiet=len(facts.stretches),
        conflicts=conflicts(facts),
        pairs=sums["pairs_together"],
        learnt=sums["pairs_learnt"],
        from_start=durations(FROM_START),
        from_both=durations(FROM_BOTH),
        evidence=durations(AGE),
        messages=_messages(joined["traffic"]),
        series=list(_thinned(series(facts, joined["series"]))),
    )


def series(facts: Facts, summed: pa.Table) -> list[Instant]:
    """Return D2 at all instants of the run's series."""
    instants, lives = instants_of(facts.first_ns, facts.end_ns), lives_at(facts)
    level = {}
    for name in (RIGHT, OUTDATED, GHOSTS):
        mine = summed.filter(pa.compute.equal(summed.column("measure"), name))
        level[name] = np.zeros(len(instants), np.int64)
        level[name][mine.column("at").to_numpy()] = mine.column("count").to_numpy()
    pairs = lives * (lives - 1)
    columns = (instants, pairs, pairs - level[RIGHT], level[OUTDATED], level[GHOSTS])
    return [
        Instant(time_ns=time_ns, pairs=among, missing=missing, outdated=outdated, ghosts=ghosts)
        for time_ns, among, missing, outdated, ghosts in zip(
            *(column.tolist() for column in columns), strict=True
        )
    ]


def _thinned(instants: list[Instant]) -> Iterator[Instant]:
    """Omit the samples that equal both their neighbours."""

    def level(at: int) -> tuple[int, int, int, int]:
        one = instants[at]
        return one.pairs, one.missing, one.outdated, one.ghosts

    for at, instant in enumerate(instants):
        inner = 0 < at < len(instants) - 1
        if not inner or not level(at - 1) == level(at) == level(at + 1):
            yield instant


def _messages(traffic: pa.Table) -> list[MessageReport]:
    found: dict[str, list[dict[str, int]]] = {}
    for row in traffic.to_pylist():
        found.setdefault(row.pop("message"), []).append(row)
    return [
        MessageReport(
            message=message,
            **{
                name: sum(row[name] for row in rows)
                for name in ("posted", "posted_bytes", "heard", "heard_bytes")
            },
            hops={row["hop"]: row["heard"] for row in rows if row["hop"] > 0 and row["heard"]},
        )
        for message, rows in sorted(found.items())
    ]
