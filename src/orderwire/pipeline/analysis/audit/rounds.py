"""The driver's side of an audit on Spark: reconciles the slices' results and builds the report.

The caller decides how tasks run. A round runs a list of tasks and returns their findings.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Protocol

import pyarrow as pa
from msgspec.structs import replace
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F

from orderwire.audit.batch.audit import AuditOptions, contradictions
from orderwire.audit.batch.discovery_audit import DiscoveryInput, conclude_discovery
from orderwire.audit.batch.total_audit import GROUP_PARTS
from orderwire.audit.kernels.discovery_ids import judge_ids
from orderwire.audit.kernels.discovery_share import join_shares
from orderwire.audit.kernels.lives import NO_LIVES, Lives
from orderwire.audit.kernels.slices import RunExtent, Slice
from orderwire.audit.kernels.violations import merge
from orderwire.audit.report import (
    EXAMPLES_MAX,
    TOTAL_ORDER_CHECKS,
    AuditReport,
    Found,
    RunReport,
    combine,
    conclude,
    example_rows,
    examples_of,
)
from orderwire.audit.settle import SettledRun, join_parts, settle
from orderwire.audit.split.run import SplitFindings
from orderwire.audit.truncation import RELEVANT, allow_for_truncation, truncated_processes
from orderwire.pipeline.analysis.audit.tasks import (
    DEPARTED_PART,
    EXAMPLES_PART,
    EXTRA_COUNTS_PART,
    VIOLATIONS_PART,
    SliceResult,
    Task,
    counts_table,
    rows_of,
)
from orderwire.pipeline.log.arrays import unpack
from orderwire.trace.events import RunSettings
from orderwire.trace.violation_schema import VIOLATIONS

PAIRS_DDL = (
    "run_id string, process int, boot_ns bigint, of int, of_boot_ns bigint, peer_id string, "
    "incarnation string, learnt_ns bigint, from_start_ns bigint, from_both_ns bigint"
)
VIOLATIONS_DDL = (
    "run_id string, check string, kind string, process int, position bigint, time_ns bigint, "
    "source int, number bigint, witness_source int, witness_number bigint, "
    "witness_position bigint, detail string"
)


class SparkAudit:
    """The result of an audit."""

    def __init__(
        self,
        report: AuditReport,
        violations: Callable[[], DataFrame],
        pairs: Callable[[], DataFrame],
    ) -> None:
        self.report = report
        self._violations = violations
        self._pairs = pairs

    @cached_property
    def violations(self) -> DataFrame:
        """One row per violation, with the columns of the lake's table `violations`.

        It is computed on first use, and is valid only within the audit's context.
        """
        return self._violations()

    @cached_property
    def pairs(self) -> DataFrame:
        """When each participant first listed each peer in discovery.

        The columns are those of `audit.kernels.discovery_measures.PAIRS`. It is computed on first
        use, and is valid as long as `violations`.
        """
        return self._pairs()


@dataclass(frozen=True, slots=True)
class AuditPlan:
    """How to audit one run."""

    extent: RunExtent
    settings: RunSettings | None
    assumed: RunSettings
    odd: pa.Table
    """START events that contradict the settings."""
    slices: list[Slice]
    domain: DiscoveryInput | None = None
    """The run's discovery domain, if it has one."""
    lives: Lives = NO_LIVES
    """The incarnations of the run's processes."""
    total: bool = False
    """Whether the run's group has a total order, or is expected to."""

    @property
    def alone(self) -> bool:
        """Whether the run traces only discovery, so there is no order to audit."""
        return self.domain is not None and self.domain.alone

    def tasks(self) -> list[Task]:
        """Return a task for each slice."""
        if self.alone:
            return []
        return [Task(piece=piece, settings=self.assumed, lives=self.lives) for piece in self.slices]

    def share_tasks(self) -> list[Task]:
        """Return a discovery task for each share of the run's participants."""
        if self.domain is None:
            return []
        return [
            Task(
                piece=Slice(run_id=share.run_id, low=share.low),
                settings=self.assumed,
                share=share,
                facts=self.domain.facts,
                lives=self.lives,
            )
            for share in self.domain.shares
        ]

    def group_tasks(self) -> list[Task]:
        """Return a task for each part of the total-order audit."""
        if self.alone or not self.total:
            return []
        return [
            Task(
                piece=Slice(run_id=self.extent.run_id, low=at),
                settings=self.assumed,
                group=part,
                lives=self.lives,
            )
            for at, part in enumerate(GROUP_PARTS)
        ]

    def whole(self, extra: AuditOptions | None = None) -> Task:
        """Return the task that audits the whole run at once."""
        piece = Slice(run_id=self.extent.run_id)
        return Task(piece=piece, settings=self.assumed, extra=extra, lives=self.lives)


@dataclass(frozen=True, slots=True)
class AuditRound:
    """The findings of one round of tasks."""

    parts: dict[str, list[dict[str, pa.Table]]]
    """Per run, each slice's tables in time order, without the violations."""
    kept: dict[str, list[pa.Table]]
    """Per run, the violations that were returned to the driver."""
    others: Callable[[Collection[str]], DataFrame | None]
    """Builds a frame of the given runs' remaining violations; returns None if there are none."""


def round_of(
    found: Iterable[SliceResult], others: Callable[[Collection[str]], DataFrame | None]
) -> AuditRound:
    """Group the tasks' findings by run, in time order."""
    parts: dict[str, list[dict[str, pa.Table]]] = {}
    kept: dict[str, list[pa.Table]] = {}
    for slice_ in sorted(found, key=lambda found: (found.run_id, found.low)):
        tables = {name: unpack(payload) for name, payload in slice_.parts.items()}
        violations = tables.pop(VIOLATIONS_PART, None)
        if violations is not None:
            kept.setdefault(slice_.run_id, []).append(violations)
        parts.setdefault(slice_.run_id, []).append(tables)
    return AuditRound(parts, kept, others)


class TaskExecutor(Protocol):
    """An executor of audit tasks."""

    def __call__(self, tasks: Sequence[Task]) -> AuditRound:
        """Run these tasks, which cover time slices or shares of the participants."""
        ...

    def pairs(self, tasks: Sequence[Task]) -> DataFrame:
        """Return a frame of `PAIRS_DDL` for these discovery tasks."""
        ...


@dataclass(frozen=True, slots=True)
class SplitResult:
    """The findings of a run's split audit."""

    found: SplitFindings
    violations: Callable[[], DataFrame]

    def parts(self) -> list[dict[str, pa.Table]]:
        """Return its examples and counts as tasks report them."""
        departed = pa.table({"process": pa.array(self.found.departed, pa.int64())})
        counts = {EXTRA_COUNTS_PART: counts_table(self.found.checked), DEPARTED_PART: departed}
        return [counts, *({EXAMPLES_PART: rows} for rows in self.found.examples)]


class RunSplitter(Protocol):
    """Divides large runs among tasks by shuffles."""

    def is_large(self, plan: AuditPlan) -> bool:
        """Return whether a run is worth splitting."""
        ...

    def time_slices_suit(self, plan: AuditPlan) -> bool:
        """Return whether a large run can do without shuffles."""
        ...

    def audit(self, plan: AuditPlan) -> SplitResult | None:
        """Audit a run. Return None if it must be audited in one piece."""
        ...


def audit_in_rounds(
    spark: SparkSession,
    plans: Mapping[str, AuditPlan],
    options: AuditOptions,
    run: TaskExecutor,
    splitter: RunSplitter | None = None,
) -> SparkAudit:
    """Audit each run in slices of time, or else split by shuffles, or else in one piece."""
    ordered = {name: plan for name, plan in plans.items() if not plan.alone}
    large = [name for name, plan in ordered.items() if splitter and splitter.is_large(plan)]
    unsuited = [name for name in large if splitter and not splitter.time_slices_suit(plans[name])]
    rounds: list[tuple[AuditRound, list[str]]] = []
    settled: dict[str, SettledRun] = {}
    parts: dict[str, list[dict[str, pa.Table]]] = {}
    if sliced := [name for name in ordered if name not in unsuited]:
        first = run(
            [replace(it, splittable=name in large) for name in sliced for it in plans[name].tasks()]
        )
        for name, found in first.parts.items():
            if all(found) and (result := _settle(plans[name], found)).slices_suffice:
                parts[name], settled[name] = found, result
        rounds.append((first, list(settled)))
    splits: dict[str, SplitResult] = {}
    for name in large:
        if splitter and name not in settled and (split := splitter.audit(plans[name])):
            splits[name], parts[name], settled[name] = split, split.parts(), split.found.settled
    if again := [name for name in ordered if name not in settled]:
        redone = run([plans[name].whole() for name in again])
        rounds.append((redone, again))
        for name in again:
            parts[name] = redone.parts[name]
            settled[name] = settle(name, plans[name].assumed, join_parts(parts[name]), whole=True)
    extra: dict[str, list[dict[str, pa.Table]]] = {}
    if ordered and (options.waiting or options.clocks):
        checked = run([plan.whole(options) for plan in ordered.values()])
        rounds.append((checked, list(ordered)))
        extra = dict(checked.parts)
    group_tasks = [it for name in plans if name not in splits for it in plans[name].group_tasks()]
    if group_tasks:
        judged = run(group_tasks)
        rounds.append((judged, list(judged.parts)))
        for name, found in judged.parts.items():
            extra[name] = [*extra.get(name, []), *found]
    shares: dict[str, list[dict[str, pa.Table]]] = {}
    share_tasks = [task for plan in plans.values() for task in plan.share_tasks()]
    if share_tasks:
        judged = run(share_tasks)
        rounds.append((judged, [name for name, plan in plans.items() if plan.domain is not None]))
        shares = judged.parts
    own = merge(
        [result.violations for result in settled.values()]
        + [contradictions(name, plan.odd) for name, plan in plans.items()]
        + [judge_ids(plan.domain.facts) for plan in plans.values() if plan.domain is not None]
    )
    reports = [
        _report(
            plan,
            settled.get(name),
            [*parts.get(name, []), *extra.get(name, [])],
            shares.get(name, []),
            own,
            options,
        )
        for name, plan in plans.items()
    ]

    def violations() -> DataFrame:
        tables = [own]
        tables += [
            table for made, runs in rounds for name in runs for table in made.kept.get(name, ())
        ]
        frame = violations_frame(spark, pa.concat_tables(tables))
        for made, runs in rounds:
            more = made.others(runs)
            frame = frame if more is None else frame.unionByName(more)
        for split in splits.values():
            frame = frame.unionByName(split.violations())
        return frame

    def pairs() -> DataFrame:
        return run.pairs(share_tasks) if share_tasks else spark.createDataFrame([], PAIRS_DDL)

    # The driver finds the gaps at the beginning of a split run itself.
    complete = [name for name in splits if not truncated_processes(settled[name].violations)]
    audited = SparkAudit(combine(reports), violations, pairs)
    return _allowing_for_truncation(audited, options.expect, complete)


def _allowing_for_truncation(
    found: SparkAudit, expect: str | None, complete: Collection[str]
) -> SparkAudit:
    """Revise the runs whose beginning is missing, which shows as a violation of W1."""
    runs = list(found.report.runs)
    revised: dict[str, pa.Table] = {}
    for at, run in enumerate(runs):
        if run.run_id not in complete and any(
            check.id == "W1" and check.violations for check in run.checks
        ):
            own = found.violations.where(F.col("run_id") == run.run_id)
            rows = own.where(F.concat_ws(" ", "check", "kind").isin(*RELEVANT)).toArrow()
            runs[at], rows = allow_for_truncation(run, merge([rows.cast(VIOLATIONS)]), expect)
            if runs[at] is not run:
                revised[run.run_id] = rows

    def violations() -> DataFrame:
        others = found.violations.where(~F.col("run_id").isin(*revised))
        return others.unionByName(violations_frame(others.sparkSession, merge([*revised.values()])))

    return SparkAudit(combine(runs), violations, lambda: found.pairs) if revised else found


def unpacked_frame(spark: SparkSession, payloads: Any, columns: str) -> DataFrame:
    """Return the rows of an RDD whose tuples each hold one packed table."""
    return spark.createDataFrame(payloads, "payload binary").mapInArrow(rows_of, columns)


def violations_frame(spark: SparkSession, table: pa.Table) -> DataFrame:
    """Return violations as a DataFrame of `VIOLATIONS_DDL`."""
    nullable = pa.schema([pa.field(field.name, field.type) for field in table.schema])
    return spark.createDataFrame(table.cast(nullable))


def _settle(plan: AuditPlan, parts: Sequence[dict[str, pa.Table]]) -> SettledRun:
    whole = len(plan.slices) == 1 and plan.slices[0].whole
    return settle(plan.extent.run_id, plan.assumed, join_parts(parts), whole=whole)


def _report(
    plan: AuditPlan,
    settled: SettledRun | None,
    parts: Sequence[Mapping[str, pa.Table]],
    shares: Sequence[Mapping[str, pa.Table]],
    own: pa.Table,
    options: AuditOptions,
) -> RunReport:
    """Add up the counts of all slices and shares and keep the first examples of each check."""
    run_id = plan.extent.run_id
    mine = own.filter(pa.compute.equal(own.column("run_id"), run_id))
    tables = [examples_of(mine)]
    checked = dict.fromkeys(TOTAL_ORDER_CHECKS[:-1] if plan.total else (), 0)
    departed: list[int] = []
    for part in [*parts, *shares]:
        if EXAMPLES_PART in part:
            tables.append(part[EXAMPLES_PART])
        if EXTRA_COUNTS_PART in part:
            checked |= dict(zip(*part[EXTRA_COUNTS_PART].to_pydict().values(), strict=True))
        if DEPARTED_PART in part:
            departed += part[DEPARTED_PART].column("process").to_pylist()
    found = _counted(tables)
    base = None
    if settled is not None:
        base = conclude(
            run_id, plan.settings, settled, found, checked, options.expect, departed=departed
        )
    if plan.domain is None:
        assert base is not None
        return base
    return conclude_discovery(plan.domain, join_shares(shares), found, options.expect, base)


def _counted(tables: Iterable[pa.Table]) -> dict[str, Found]:
    """Add up examples with their counts."""
    counts: dict[str, int] = {}
    rows: dict[str, list[pa.Table]] = {}
    for table in tables:
        for check in pa.compute.unique(table.column("check")).to_pylist():
            some = table.filter(pa.compute.equal(table.column("check"), check))
            counts[check] = counts.get(check, 0) + some.column("count")[0].as_py()
            rows.setdefault(check, []).append(some.drop_columns("count"))
    return {
        check: Found(count, example_rows(merge(rows[check]).slice(0, EXAMPLES_MAX)))
        for check, count in counts.items()
    }
