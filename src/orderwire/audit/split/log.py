"""The split audit of another system's log, with the findings of `audit_events`.

Each task wraps its rows in an `EventLog`, so that the checks of the whole log apply to them. Such a
log numbers its rows from 0; the column `position` has their numbers in the whole log.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, NamedTuple

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.audit.external import audit
from orderwire.audit.external.audit import Example, ExternalReport, Integrity
from orderwire.audit.external.log import plain_ids, similar_note, split_names
from orderwire.audit.kernels.columns import DELIVER, OTHER, SEND, group_starts
from orderwire.audit.kernels.matching import first_of
from orderwire.audit.kernels.replay import replay_order, steps_of
from orderwire.audit.kernels.total_columns import as_group
from orderwire.audit.kernels.total_order import total_order
from orderwire.audit.kernels.violations import merge
from orderwire.audit.report import EXAMPLES_MAX, Found
from orderwire.audit.split.closure import owned_knots, pasts_of, step_columns, step_table
from orderwire.audit.split.log_rows import ROWS, LogOutline, Positioned
from orderwire.audit.split.slicing import (
    STEPS,
    Narrow,
    SliceView,
    check_in_slices,
    sample_of,
    sample_stride,
)
from orderwire.audit.split.tasks import (
    VIOLATIONS_TABLE,
    Parcel,
    Spread,
    Tables,
    UnsplittableError,
    hashed,
    joined,
    parcels,
)
from orderwire.base.tabular.arrays import I64, integers, whole
from orderwire.trace.errors import TraceError

SIMILAR_IDS_MAX = 10_000
"""The limit per task, because the driver collects these ids to write its note about them."""
_NAMING = ("message", "file", "line")
_ORDER = ("check", "_position", "_source", "_number", "kind", "_other")
"""Sorts named violations as `merge` sorts the numbered ones."""
_HIDDEN = ["_process", "_position", "_source", "_number", "_other"]
_CLOCK_STEPS = 2.0**50


class SplitLog(NamedTuple):
    """The combined findings of all tasks."""

    report: ExternalReport
    violations: Spread
    """Named violations, for `sorted_violations`."""
    rows: int


@dataclass(slots=True)
class _Summary:
    examples: pa.Table
    found: Counter[str]
    """Violations by check."""
    counts: Counter[Any] = field(default_factory=Counter)


class _Matched(NamedTuple):
    integrity: Integrity
    sample: pa.Table
    absent: list[tuple[int, int, str]]
    """Destinations without events, each with the position and order in which it first appears."""
    senders: list[str]
    similar_ids: list[str]


class _Distinct(NamedTuple):
    """The findings that several slices can report, each counted once."""

    premature: int
    pairs: int
    violations: list[Spread]
    """One T1 violation for each of the `pairs` pairs of processes."""
    summaries: list[_Summary]


class _PartialLog(LogOutline):
    """The rows of a log that one task holds."""

    def __init__(self, outline: LogOutline, rows: pa.Table) -> None:
        super().__init__(outline.files, outline.names)
        self.rows = rows

    def match(self, scale: float, by_sender: bool) -> None:
        """Number the messages, all of whose rows are here."""
        process = integers(self.rows, "process")
        names = pa.array(self.names, pa.string()).take(process)
        self.rows = self.rows.drop_columns("process").append_column("process", names)
        times = (self.rows["clock"].to_numpy() * scale).astype(np.int64)
        try:
            self.columns = self._numbered(process, times, by_sender=by_sender)
        except TraceError as error:
            raise UnsplittableError(str(error)) from None
        self.destinations, self.destinations_of = self._destinations()

    def similar_ids(self) -> list[str]:
        ids = self._similar_ids()
        if len(ids) > SIMILAR_IDS_MAX:
            raise UnsplittableError("many message ids differ only in case or spaces")
        return ids

    def named(self, *tables: pa.Table) -> pa.Table:
        """Return violations with their names, and with the columns `_HIDDEN`."""
        rows = merge(tables)
        # The extra entry maps -1, which means no row, to itself.
        position = np.append(integers(self.rows, "position"), -1)
        details = rows["detail"].to_pylist()
        hidden = (
            integers(rows, "process"),
            position[integers(rows, "position")],
            integers(rows, "source"),
            position[integers(rows, "number")],
            _other_processes(details),
        )
        named = audit.named_violations(self, rows)
        return pa.table([*named.columns, *hidden], [*named.column_names, *_HIDDEN])


def _other_processes(details: Sequence[str | None]) -> I64:
    """Return the field `other` of each violation's JSON detail, or 0 if it has none."""
    others = [msgspec.json.decode(detail).get("other", 0) if detail else 0 for detail in details]
    return np.array(others, int)


def audit_split_log(
    log: Positioned, orders: Sequence[str], *, allow_duplicates: bool, target: int
) -> SplitLog:
    """Check the `ORDERS` given, in tasks of about `target` rows. Raises UnsplittableError."""
    outline = log.outline
    wanted = audit.checks_of(orders)
    rows = log.starts[-1]
    tasks = -(-rows // target)
    # Tasks get their own outline, because `_join_matched` adds names and notes to the driver's.
    task_outline = LogOutline(outline.files, outline.names)

    shares = log.ranges.exchange(partial(_route_messages, log.starts, tasks), tasks)
    clock_scale = _CLOCK_STEPS / (log.duration or 1)
    stride = sample_stride(rows, tasks)
    check_messages = partial(
        _check_messages, task_outline, clock_scale, log.by_sender, allow_duplicates, stride
    )
    messages, results = shares.run(check_messages)
    summaries = [summary for summary, _ in results]
    matched = [part for _, part in results]
    integrity = _join_matched(outline, matched)

    sample = pa.concat_tables([part.sample for part in matched])
    members = len(task_outline.names)
    in_slices = partial(check_in_slices, messages, sample, members=members, slices=tasks)
    slices: list[Spread] = []
    if "O2" in wanted and not outline.unordered:
        check_causal = partial(_check_causal, task_outline, "O1" in wanted)
        slices, causal_summaries = in_slices(check_causal, causal=True)
        summaries += causal_summaries
    if "T1" in wanted and not outline.unordered:
        knots, knot_summaries = in_slices(partial(_check_total, task_outline), causal=False)
        slices += knots
        summaries += knot_summaries

    distinct = _deduplicate(slices, summaries, target)
    slices += distinct.violations
    summaries += distinct.summaries
    if "O1" in wanted and not outline.unordered:
        integrity.counts["premature"] = distinct.premature

    findings = _findings_by_check(summaries, wanted)
    reasons = audit.reasons_of(outline, integrity, wanted)
    stopped = distinct.pairs >= audit.PAIRS_MAX
    report = audit.report_of(outline, integrity.counts, findings, reasons, stopped=stopped)
    return SplitLog(report, joined([messages, *slices]), rows)


def sorted_violations(found: SplitLog, target: int) -> Spread:
    """Return tasks whose tables `VIOLATIONS_TABLE` are consecutive parts of all violations."""
    ranges = {}  # The first task and the number of tasks of each check.
    tasks = 0
    for check in found.report.checks:
        count = -(-found.rows // target) if check.violations > target else 1
        ranges[check.id] = (tasks, count)
        tasks += count
    routed = found.violations.exchange(partial(_route_violations, ranges, found.rows), tasks)
    ordered, _ = routed.run(_sort_violations)
    return ordered


def _deduplicate(slices: Sequence[Spread], summaries: Sequence[_Summary], target: int) -> _Distinct:
    """Merge the premature deliveries and the T1 violations of all slices."""
    repeated = sum(summary.counts["repeated"] for summary in summaries)
    if not repeated:
        return _Distinct(premature=0, pairs=0, violations=[], summaries=[])
    tasks = 1 + repeated // target
    routed = joined(slices).exchange(partial(_route_repeated, tasks), tasks)
    distinct, results = routed.run(_join_repeated)
    premature = sum(count for count, _ in results)
    pairs_by_process = sum((counts for _, counts in results), Counter[int]())

    # Stop after the process whose pairs reach the limit, like the audit of the whole log.
    pairs = 0
    for last_process in sorted(pairs_by_process):
        pairs += pairs_by_process[last_process]
        if pairs >= audit.PAIRS_MAX:
            break
    if not pairs:
        return _Distinct(premature, pairs=0, violations=[], summaries=[])
    violations, pair_summaries = distinct.run(partial(_pairs_until, last_process))
    return _Distinct(premature, pairs, [violations], pair_summaries)


def _findings_by_check(summaries: Sequence[_Summary], checks: Iterable[str]) -> dict[str, Found]:
    """Return each check's number of violations and its first examples."""
    candidates = pa.concat_tables([summary.examples for summary in summaries])
    examples = _first_examples(candidates).drop_columns(_HIDDEN)
    findings = {}
    for check in checks:
        count = sum(summary.found[check] for summary in summaries)
        check_examples = examples.filter(pc.field("check") == check)
        findings[check] = Found(count, check_examples.to_pylist())
    return findings


def _sorted(rows: pa.Table) -> pa.Table:
    return rows.sort_by([(name, "ascending") for name in _ORDER])


def _first_examples(rows: pa.Table) -> pa.Table:
    """Return the first violations of each check."""
    rows = _sorted(rows)
    checks = pc.unique(rows["check"]).to_pylist()
    by_check = [rows.filter(pc.field("check") == check)[:EXAMPLES_MAX] for check in checks]
    first = pa.concat_tables([rows[:0], *by_check])
    return first.take(np.arange(len(first)))  # A slice would be pickled with all of its buffers.


def _task_result(rows: pa.Table) -> tuple[dict[str, pa.Table], _Summary]:
    """Return violations as a task's output tables and its summary for the driver."""
    frequencies = pc.value_counts(rows["check"]).to_pylist()
    counts = {entry["values"]: entry["counts"] for entry in frequencies}
    return {VIOLATIONS_TABLE: rows}, _Summary(_first_examples(rows), Counter(counts))


def _route_messages(starts: list[int], tasks: int, number: int, tables: Tables) -> Iterator[Parcel]:
    from pandas.util import hash_array  # type: ignore[import-untyped,unused-ignore]

    if ROWS in tables:
        position = pa.array(np.arange(starts[number], starts[number + 1]))
        rows = tables[ROWS].append_column("position", position)
        ids = plain_ids(whole(rows, "message")).to_numpy(zero_copy_only=False)
        task = hashed(tasks, hash_array(ids, categorize=False))
        yield from parcels(ROWS, rows, task, at_least=tasks)


def _check_messages(
    outline: LogOutline,
    scale: float,
    by_sender: bool,
    allow_duplicates: bool,
    stride: int,
    _: int,
    tables: Tables,
) -> tuple[Tables, tuple[_Summary, _Matched]]:
    log = _PartialLog(outline, tables[ROWS])
    log.match(scale, by_sender)
    position = integers(log.rows, "position")
    integrity, violations = audit.integrity(log, audit.match_log(log), allow_duplicates)
    counts, unmatched, undelivered = integrity
    unmatched = _in_whole_log(unmatched, position)
    undelivered = _in_whole_log(undelivered, position)
    steps = _steps(log, position)
    outputs, summary = _task_result(log.named(*violations))
    matched = _Matched(
        integrity=Integrity(counts, unmatched, undelivered),
        sample=sample_of(steps, stride),
        absent=_absent_destinations(log, outline.names),
        senders=pc.unique(log.rows["sender"]).to_pylist(),
        similar_ids=log.similar_ids(),
    )
    return {**outputs, STEPS: steps}, (summary, matched)


def _in_whole_log(example: Example | None, position: I64) -> Example | None:
    """Replace an example's row in the task by its row in the whole log."""
    if example is None:
        return None
    return example._replace(row=int(position[example.row]))


def _steps(log: _PartialLog, position: I64) -> pa.Table:
    """Return the sends and first deliveries, numbered as in the whole log."""
    columns = log.columns
    wanted = columns.kind == SEND
    deliveries = columns.rows(DELIVER)
    wanted[deliveries] = first_of(
        columns.number[deliveries], columns.process[deliveries], len(log.names)
    )
    rows = np.flatnonzero(wanted)
    renumbered = replace(columns, position=position, number=position[columns.number])
    steps = step_table(renumbered, rows, matched=columns.source[rows] >= 0)
    for name in _NAMING:
        steps = steps.append_column(name, log.rows[name].take(rows))
    return steps


def _absent_destinations(log: _PartialLog, names: Sequence[str]) -> list[tuple[int, int, str]]:
    if len(log.names) == len(names):
        return []
    sends = log.rows.filter(log.columns.kind != DELIVER)
    first_uses = sends.group_by("destinations", use_threads=False).aggregate([("position", "min")])
    known = dict.fromkeys(names, 0)
    absent = []
    for use in first_uses.sort_by("position_min").to_pylist():
        for index, name in enumerate(split_names(use["destinations"], known)):
            if name not in known:
                known[name] = 0
                absent.append((use["position_min"], index, name))
    return absent


def _join_matched(outline: LogOutline, parts: Sequence[_Matched]) -> Integrity:
    """Add up the tasks' counts, and complete the outline's names and notes."""
    absent = sorted(entry for part in parts for entry in part.absent)
    absent_names = dict.fromkeys(name for _, _, name in absent)
    outline.names = [*outline.names, *absent_names]
    senders = (name for part in parts for name in part.senders)
    outline.notes += similar_note("names", [*outline.names, *senders])
    similar_ids = (message for part in parts for message in part.similar_ids)
    outline.notes += similar_note("message ids", similar_ids)

    task_counts, unmatched, undelivered = zip(*(part.integrity for part in parts), strict=True)
    totals = {name: sum(counts[name] for counts in task_counts) for name in task_counts[0]}
    totals["rows"] += outline.ignored
    totals["ignored"] = outline.ignored
    return Integrity(totals, _earliest(unmatched), _earliest(undelivered))


def _earliest(examples: Iterable[Example | None]) -> Example | None:
    present = [example for example in examples if example is not None]
    return min(present, default=None)


def _log_of(outline: LogOutline, steps: pa.Table) -> _PartialLog:
    """Return steps as a log. A message whose first row is not among them gets a row of its own."""
    columns = step_columns(steps, OTHER)
    count = len(steps)
    # Positions and message numbers both refer to rows of the whole log; renumber them together.
    references = np.append(columns.position, columns.number)
    position, first_use, local_row = np.unique(references, return_index=True, return_inverse=True)
    if count:
        first_use %= count  # Each half of `references` has one entry per step.
    rows = steps.select(_NAMING).take(first_use)
    log = _PartialLog(outline, rows.append_column("position", pa.array(position)))
    log.columns = replace(columns, position=local_row[:count], number=local_row[count:])
    return log


def _check_causal(
    outline: LogOutline, causal: bool, view: SliceView
) -> tuple[Tables, _Summary] | Narrow:
    log = _log_of(outline, view.steps)
    pasts = pasts_of(view, log.columns)
    if pasts is None or (pasts.unknown & view.owned).any():
        return Narrow.MARGIN
    matches = audit.match_log(log)
    violations = [audit.fifo_violations(log, matches, view.owned)]
    premature = np.zeros(0, np.int64)
    if causal:
        if pasts.cyclic:
            raise UnsplittableError("a delivery happened before its own send")
        steps = steps_of(log.columns, matches)
        order = replay_order(steps, log.columns.time_ns[steps.rows])
        overtaken, premature = audit.causal_violations(log, steps, order, view.owned)
        violations.append(overtaken)
    outputs, summary = _task_result(log.named(*violations))
    outputs["premature"] = log.rows.select(["position"]).take(premature)
    summary.counts["repeated"] = len(premature)
    return outputs, summary


def _check_total(outline: LogOutline, view: SliceView) -> tuple[Tables, _Summary] | Narrow:
    members = len(outline.names)
    rows = owned_knots(view, as_group(step_columns(view.steps, OTHER), members))
    if isinstance(rows, Narrow):
        return rows
    log = _log_of(outline, view.steps.take(rows))
    violations = log.named(total_order("", as_group(log.columns, members), audit.PAIRS_MAX))
    outputs, summary = _task_result(violations.filter(pc.field("check") == "T2"))
    outputs["pairs"] = violations.filter(pc.field("check") == "T1")
    summary.counts["repeated"] = len(outputs["pairs"])
    return outputs, summary


def _route_repeated(tasks: int, _: int, tables: Tables) -> Iterator[Parcel]:
    """Send equal findings of different slices to the same task."""
    for name, keys in (("premature", ["position"]), ("pairs", ["_process", "_other"])):
        if name in tables:
            rows = tables[name]
            task = hashed(tasks, *(integers(rows, key) for key in keys))
            yield from parcels(name, rows, task, at_least=tasks)


def _join_repeated(_: int, tables: Tables) -> tuple[Tables, tuple[int, Counter[int]]]:
    """Count the distinct premature deliveries, and keep the first T1 violation of each pair."""
    premature = 0
    if "premature" in tables:
        premature = len(pc.unique(tables["premature"]["position"]))
    if "pairs" not in tables:
        return {}, (premature, Counter())
    sort_keys = [(name, "ascending") for name in ("_process", "_other", "_position")]
    rows = tables["pairs"].sort_by(sort_keys)
    starts_pair = group_starts(integers(rows, "_process"), integers(rows, "_other"))
    rows = rows.filter(starts_pair)
    pairs_by_process = Counter(rows["_process"].to_pylist())
    return {"pairs": rows}, (premature, pairs_by_process)


def _pairs_until(process: int, _: int, tables: Tables) -> tuple[Tables, _Summary]:
    return _task_result(tables["pairs"].filter(pc.field("_process") <= process))


def _route_violations(
    ranges: dict[str, tuple[int, int]], rows: int, _: int, tables: Tables
) -> Iterator[Parcel]:
    """Divide each check's violations among its tasks by their position in the log."""
    violations = tables.get(VIOLATIONS_TABLE)
    if violations is None:
        return
    checks = pa.array(list(ranges))
    task_ranges = np.array(list(ranges.values()))
    check_index = pc.index_in(violations["check"], checks).to_numpy()
    first_task, task_count = task_ranges[check_index].T
    task: I64 = np.maximum(integers(violations, "_position"), 0) * task_count // rows
    task += first_task
    yield from parcels(VIOLATIONS_TABLE, violations, task, at_least=1)


def _sort_violations(_: int, tables: Tables) -> tuple[Tables, None]:
    return {name: _sorted(rows).drop_columns(_HIDDEN) for name, rows in tables.items()}, None
