"""The split audit of a traced run, with the findings of an audit in one piece.

1. By block of a timeline: W1, and the order of the channel (T5).
2. By message: C1, C2, T3 and T4. By number of the channel: the rest of T5.
3. By sender and destination: whether the copies without an outcome are accounted for.
4. By slice of messages: O1, O2, T1 and T2.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.audit.batch.total_audit import GROUP_PARTS, audit_part
from orderwire.audit.kernels.columns import (
    DELIVER,
    DISCARD,
    NEEDED,
    OVERTAKEN,
    Columns,
    columns_of,
)
from orderwire.audit.kernels.copies import MISSING, STRAY, audit_copies
from orderwire.audit.kernels.lifetime import lifetime
from orderwire.audit.kernels.lives import NO_LIVES, Lives
from orderwire.audit.kernels.matching import Matches, first_of, match
from orderwire.audit.kernels.order import causal_order
from orderwire.audit.kernels.slices import (
    CELLS_MAX,
    COUNTS,
    EVENTS_MIN,
    TALLY,
    Slice,
    audit_slice,
    tally_table,
)
from orderwire.audit.kernels.total_columns import as_group, name_messages
from orderwire.audit.kernels.total_order import total_order
from orderwire.audit.kernels.violations import merge, no_violations
from orderwire.audit.kernels.wellformed import drop_repeats, early_effects
from orderwire.audit.report import examples_of
from orderwire.audit.settle import SettledRun, settle
from orderwire.audit.split.closure import (
    join_disagreements,
    owned_knots,
    pasts_of,
    step_columns,
    step_table,
)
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
    hashed,
    joined,
    parcels,
)
from orderwire.audit.split.timelines import CHANNEL_NEEDED, EVENTS, ON_CHANNEL, Timelines
from orderwire.base.tabular.arrays import integers
from orderwire.trace.events import EventKind, RunSettings

SPLIT_NEEDED = (*NEEDED[1:], "incarnation", "channel_number")
"""Columns of the trace that a split audit reads."""
_BLOCKS_PER_TASK = 32
_RESIDUE = {"missing": MISSING, "stray": STRAY, "tallies": TALLY}
_MESSAGE_EVENT_KINDS = ("send", "receive", "deliver", "discard")
_VIEW_VIOLATION_KINDS = ("members", "backwards", "skipped")
"""Kinds of T4 that every task finds, because each has all membership views. Task 0 reports them."""


@dataclass(frozen=True, slots=True)
class SplitFindings:
    """The combined findings of all tasks."""

    settled: SettledRun
    """Its violations are the few that the driver found. It has no `pairs`."""
    violations: list[Spread]
    """All others, in the tables `VIOLATIONS_TABLE`."""
    examples: list[pa.Table]
    """`examples_of` each of these tables."""
    checked: dict[str, int]
    departed: list[int]


@dataclass(slots=True)
class _Summary:
    examples: pa.Table
    rows: pa.Table | None = None
    """Landmarks, or a sample."""
    counts: Counter[str] = field(default_factory=Counter)
    processes: Sequence[int] = ()


def audit_split(
    trace: Spread,
    run_id: str,
    settings: RunSettings,
    lives: Lives,
    *,
    events: int,
    total: bool,
    target: int,
) -> SplitFindings:
    """Audit a run whose columns `SPLIT_NEEDED` are in the tables `EVENTS`.

    `total` adds T1 to T5. A task gets about `target` events. Raises UnsplittableError.
    """
    tasks = -(-events // target)
    slice_events_max = max(EVENTS_MIN, CELLS_MAX // max(1, settings.members))
    slices = -(-events // min(target, slice_events_max))
    block_bits = min(24, (target // _BLOCKS_PER_TASK).bit_length())

    # 1. By block of a timeline.
    timelines = Timelines(run_id, settings, lives, tasks, block_bits)
    blocks = trace.exchange(timelines.route, tasks)
    wellformed, block_summaries = blocks.run(partial(_check_blocks, timelines))
    landmarks = pa.concat_tables([it.rows for it in block_summaries if it.rows is not None])
    driver_violations = timelines.check_landmarks(landmarks)

    # 2. By message.
    stage = _MessageStage(timelines, landmarks, total, sample_stride(events, slices))
    by_message = blocks.exchange(stage.route_messages, tasks)
    messages, message_summaries = by_message.run(stage.check_messages)
    checked = _sum_counts(message_summaries)

    # 3. By sender and destination.
    run_tables = _run_tables(run_id, settings, landmarks, _sum_counts(block_summaries))
    residue_tasks = 1 + checked["residue"] // target
    residue = messages.exchange(partial(_route_residue, residue_tasks), residue_tasks)
    unaccounted, residue_results = residue.run(partial(_settle, run_id, settings, run_tables))

    # 4. By slice of messages.
    sample = pa.concat_tables([it.rows for it in message_summaries])
    in_slices = partial(check_in_slices, messages, sample, members=settings.members)
    check_causal = partial(_check_causal, run_id, settings)
    ordered, order_summaries = in_slices(check_causal, causal=True, slices=slices)
    if _needs_single_replay(driver_violations, [*block_summaries, *order_summaries]):
        ordered, order_summaries = in_slices(check_causal, causal=True, slices=1)
    if total:
        check_total = partial(_check_total, run_id, settings.members)
        knots, knot_summaries = in_slices(check_total, causal=False, slices=slices)
        pairs, pair_summaries = _merge_disagreements(knots, knot_summaries, target)
        ordered = [*ordered, *knots, *pairs]
        order_summaries = [*order_summaries, *knot_summaries, *pair_summaries]

    examples = [it.examples for it in (*block_summaries, *message_summaries, *order_summaries)]
    examples += [rows for _, rows in residue_results]
    return SplitFindings(
        settled=_merge_settled([part for part, _ in residue_results], driver_violations),
        violations=[wellformed, messages, unaccounted, *ordered],
        examples=examples,
        checked={check: count for check, count in checked.items() if check != "residue"},
        departed=sorted({process for it in message_summaries for process in it.processes}),
    )


def _sum_counts(summaries: Sequence[_Summary]) -> Counter[str]:
    return sum((summary.counts for summary in summaries), Counter[str]())


def _run_tables(
    run_id: str, settings: RunSettings, landmarks: pa.Table, counts: Counter[str]
) -> Tables:
    """Return the tables about the whole run that `settle` needs in every task."""
    outline = audit_slice(landmarks, Slice(run_id=run_id), settings)
    count_columns = [[counts[name]] for name in COUNTS.names]
    return {
        "timelines": outline.timelines,
        "edges": outline.edges,
        "counts": pa.table(count_columns, schema=COUNTS),
    }


def _needs_single_replay(driver_violations: pa.Table, summaries: Sequence[_Summary]) -> bool:
    """Return whether causal order must be checked again, in one slice.

    The replay breaks a cycle at the oldest waiting delivery. With clocks far apart, that delivery
    can be anywhere in the run.
    """
    counts = Counter(driver_violations["kind"].to_pylist()) + _sum_counts(summaries)
    unreliable_clocks = counts["skewed"] > 0 or counts["backwards"] > 0
    return counts["cyclic"] > 0 and unreliable_clocks


def _merge_disagreements(
    knots: Sequence[Spread], summaries: Sequence[_Summary], target: int
) -> tuple[list[Spread], list[_Summary]]:
    """Reduce the T1 violations of all slices to one per pair of processes."""
    disagreements = sum(summary.counts["T1"] for summary in summaries)
    if not disagreements:
        return [], []
    tasks = 1 + disagreements // target
    by_process = joined(knots).exchange(partial(_route_pairs, tasks), tasks)
    pairs, pair_summaries = by_process.run(_join_pairs)
    return [pairs], pair_summaries


def _merge_settled(parts: Sequence[SettledRun], violations: pa.Table) -> SettledRun:
    first = parts[0]
    accounting = {key: sum(part.accounting[key] for part in parts) for key in first.accounting}
    incomplete = sorted({process for part in parts for process in part.incomplete})
    return replace(first, violations=violations, accounting=accounting, incomplete=incomplete)


def _task_result(*tables: pa.Table) -> tuple[dict[str, pa.Table], _Summary]:
    """Merge violations into a task's output tables and its summary for the driver."""
    rows = merge(tables)
    return {VIOLATIONS_TABLE: rows}, _Summary(examples_of(rows))


def _check_blocks(timelines: Timelines, _: int, tables: Tables) -> tuple[Tables, _Summary]:
    if EVENTS not in tables:
        return _task_result()
    violations, landmarks, counts = timelines.check(tables[EVENTS])
    outputs, summary = _task_result(violations)
    summary.rows = landmarks
    summary.counts.update(dict(zip(COUNTS.names, counts, strict=True)))
    summary.counts["backwards"] = len(violations.filter(pc.field("kind") == "backwards"))
    return outputs, summary


@dataclass(frozen=True, slots=True)
class _MessageStage:
    """The tasks that check whole messages."""

    timelines: Timelines
    landmarks: pa.Table
    total: bool
    stride: int

    def route_messages(self, number: int, tables: Tables) -> Iterator[Parcel]:
        """Send events to the task of their message, and receipts to that of their number."""
        if EVENTS not in tables:
            return
        events = tables[EVENTS]
        tasks = self.timelines.tasks
        if self.total:
            receipts = events.select(CHANNEL_NEEDED).filter(ON_CHANNEL)
            violations = self.timelines.channel_order(number, receipts, self.landmarks)
            yield number, VIOLATIONS_TABLE, violations
            channel_number = integers(receipts, "channel_number")
            yield from parcels("receipts", receipts, hashed(tasks, channel_number))
        yield number, EVENTS, events.filter(pc.field("kind") == EventKind.LOST.value)
        events = events.filter(pc.field("kind").isin(_MESSAGE_EVENT_KINDS))
        task = hashed(tasks, integers(events, "source"), integers(events, "number"))
        yield from parcels(EVENTS, events, task)

    def check_messages(self, number: int, tables: Tables) -> tuple[Tables, _Summary]:
        """Check a task's messages, and keep their steps and residue for the later stages."""
        run_id = self.timelines.run_id
        settings = self.timelines.settings
        lifecycle = self.landmarks.filter(pc.field("kind").isin(["start", "install", "end"]))
        events = pa.concat_tables([tables.get(EVENTS, lifecycle[:0]), lifecycle])
        columns, _ = drop_repeats(run_id, columns_of(events))
        matches = match(columns, settings.members)

        all_rows = np.ones(len(columns), np.bool_)
        all_sends = np.ones(len(matches.send_rows), np.bool_)
        copies = audit_copies(run_id, columns, matches, settings, all_rows, all_sends)
        violations = [copies.violations, lifetime(run_id, columns, matches, settings, all_rows)]
        if settings.clock == "shared":
            violations.append(
                early_effects(run_id, columns, matches, all_rows, settings.epsilon_ns)
            )
        steps = _steps(columns, matches)
        counts = Counter(residue=len(copies.missing) + len(copies.stray))

        departed: Sequence[int] = []
        if self.total:
            events = events.filter(pc.field("kind").isin(GROUP_PARTS["views"]))
            views = audit_part(run_id, "views", events, settings, NO_LIVES)
            departed = views.departed
            if number == 0:
                violations.append(views.violations)
            else:
                found_by_all = pc.field("kind").isin(_VIEW_VIOLATION_KINDS)
                violations.append(views.violations.filter(~found_by_all))
            violations.append(tables.get(VIOLATIONS_TABLE, no_violations()))
            delivered = int(np.count_nonzero(integers(steps, "kind") == DELIVER))
            counts.update(T1=delivered, T2=delivered, T3=views.checked["T3"])
            counts.update(T4=views.checked["T4"] if number == 0 else 0)
        if "receipts" in tables:
            channel = audit_part(run_id, "channel", tables["receipts"], settings, NO_LIVES)
            violations.append(channel.violations.filter(pc.field("kind") == "other-pdu"))
            counts.update(channel.checked)

        outputs, summary = _task_result(*violations)
        outputs |= {STEPS: steps, "missing": copies.missing, "stray": copies.stray}
        outputs["tallies"] = tally_table(copies.tallies)
        return outputs, _Summary(summary.examples, sample_of(steps, self.stride), counts, departed)


def _steps(columns: Columns, matches: Matches) -> pa.Table:
    """Return the sends, the first deliveries, and the copies discarded as overtaken."""
    matched = np.zeros(len(columns), np.bool_)
    matched[matches.rows[matches.send >= 0]] = True
    wanted = matched & (columns.kind == DISCARD) & (columns.reason == OVERTAKEN)
    matched[matches.send_rows] = True
    wanted[matches.send_rows] = True

    deliveries = matches.rows[columns.kind[matches.rows] == DELIVER]
    message = name_messages(
        deliveries, columns.source[deliveries], columns.number[deliveries]
    ).message
    is_first = first_of(message, columns.process[deliveries], matches.members)
    wanted[deliveries[is_first]] = True
    return step_table(columns, np.flatnonzero(wanted), matched[wanted])


def _route_residue(tasks: int, _: int, tables: Tables) -> Iterator[Parcel]:
    for name in _RESIDUE:
        rows = tables[name]
        source = integers(rows, "source")
        destination = integers(rows, "process")
        yield from parcels(name, rows, hashed(tasks, source, destination))


def _settle(
    run_id: str, settings: RunSettings, run_tables: Tables, _: int, tables: Tables
) -> tuple[Tables, tuple[SettledRun, pa.Table]]:
    parts = {name: tables.get(name, schema.empty_table()) for name, schema in _RESIDUE.items()}
    settled = settle(run_id, settings, {**parts, **run_tables}, whole=True)
    outputs, summary = _task_result(settled.violations)
    no_pairs = settled.pairs.schema.empty_table()
    for_driver = replace(settled, violations=no_violations(), pairs=no_pairs)
    return outputs, (for_driver, summary.examples)


def _check_causal(
    run_id: str, settings: RunSettings, view: SliceView
) -> tuple[Tables, _Summary] | Narrow:
    columns = step_columns(view.steps, OVERTAKEN)
    pasts = pasts_of(view, columns)
    if pasts is None:
        return Narrow.MARGIN
    unknown = pasts.unknown
    causal, fifo, unjustified = causal_order(
        run_id, columns, match(columns, settings.members), view.owned
    )
    if settings.lifetime_ns is None:  # as in `audit_columns`
        unjustified = no_violations()

    # A step with an unknown past is decided only if a witness with a known past has overtaken it.
    first_unknown = np.full(settings.members, np.iinfo(np.int64).max)
    np.minimum.at(first_unknown, columns.process[unknown], columns.position[unknown])

    def count_unknown(rows: pa.Table, position_column: str) -> int:
        """Count the violations whose step in this column has an unknown past."""
        limit = first_unknown[integers(rows, "process")]
        return int(np.count_nonzero(integers(rows, position_column) >= limit))

    unknown_deliveries = np.count_nonzero(unknown & view.owned & (columns.kind == DELIVER))
    if count_unknown(unjustified, "position"):
        return Narrow.MARGIN
    for violations in (causal, fifo):
        all_overtaken = count_unknown(violations, "position") >= unknown_deliveries
        if not all_overtaken or count_unknown(violations, "witness_position"):
            return Narrow.MARGIN

    outputs, summary = _task_result(causal, fifo, unjustified)
    skewed = False
    if len(pasts.early):
        earliest_ns = columns.time_ns[pasts.early].min()
        skewed = bool(unknown_deliveries or earliest_ns <= view.earlier_ns)
    summary.counts.update(cyclic=int(pasts.cyclic), skewed=int(skewed))
    return outputs, summary


def _check_total(run_id: str, members: int, view: SliceView) -> tuple[Tables, _Summary] | Narrow:
    columns = step_columns(view.steps, OVERTAKEN)
    rows = owned_knots(view, as_group(columns, members))
    if isinstance(rows, Narrow):
        return rows
    violations = total_order(run_id, as_group(columns.take(rows), members))
    outputs, summary = _task_result(violations.filter(pc.field("check") == "T2"))
    outputs["pairs"] = violations.filter(pc.field("check") == "T1")
    summary.counts["T1"] = len(outputs["pairs"])
    return outputs, summary


def _route_pairs(tasks: int, _: int, tables: Tables) -> Iterator[Parcel]:
    if "pairs" in tables:
        pairs = tables["pairs"]
        yield from parcels("pairs", pairs, integers(pairs, "process") % tasks)


def _join_pairs(_: int, tables: Tables) -> tuple[Tables, _Summary]:
    rows, details = join_disagreements(tables.get("pairs", no_violations()))
    texts = pa.array([msgspec.json.encode(detail).decode() for detail in details], pa.string())
    index = rows.schema.get_field_index("detail")
    rows = rows.set_column(index, rows.schema.field(index), texts)
    return _task_result(rows)
