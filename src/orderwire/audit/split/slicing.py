"""Order checks in slices of messages. Each slice proves that it has every relevant step.

Messages are ordered by their send time, corrected for the estimated clock offset of the sender.
A task owns the messages of some slices. It receives all their steps, wherever and whenever those
happened, and the steps of the messages in a margin on both sides: its view. Of the other
messages, the earlier and the later ones, it gets two positions per process. From these it decides
whether a path that matters can leave the view. If one can, the slice is repeated with a wider
margin. So clocks affect only the cost of an audit, never its result.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial
from itertools import groupby
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from orderwire.audit.kernels.columns import DELIVER, SEND, group_starts, order_of
from orderwire.audit.split.tasks import Parcel, Spread, SummaryT, Tables
from orderwire.base.tabular.arrays import I64, Bools, integers

STEPS = "steps"
"""The table of sends and first deliveries. Its columns are `process`, `position`, `kind` (a code),
`time_ns`, `source`, `number`, `matched` (the send is known), and `anchor` and `anchor_ns`: the
process and time of the message's send, or else of one of its deliveries."""
CELLS = 8
"""The number of cells per slice. The initial margin is one cell."""
WIDENING = 4
"""Each repetition multiplies the margin by this."""
_SAMPLE_ROWS_MIN = 40_000
_SAMPLE_ROWS_PER_CELL = 50
_INT64_MAX = np.iinfo(np.int64).max


@dataclass(frozen=True, slots=True)
class SliceView:
    """The steps that a task sees, sorted by process and position."""

    steps: pa.Table
    cell: I64
    owned: Bools
    """For each step, whether the task checks its message."""
    after_later: Bools
    """The step follows a delivery of a later message in its process."""
    before_earlier: Bools
    """The step precedes a send (causal order) or a delivery (total order) of an earlier message."""
    earlier_ns: int
    """The latest time of these steps of earlier messages."""


class Narrow(Enum):
    """Why a view did not suffice."""

    MARGIN = auto()
    KNOT = auto()
    """A cycle of deliveries reaches both ends of the view."""


Judge = Callable[[SliceView], tuple[Tables, SummaryT] | Narrow]
"""Checks a view. Returns tables and their summary, or the reason why the view is too narrow."""


class _Task(NamedTuple):
    slices: list[int]
    low: int
    high: int
    """Its view is the cells from `low` to before `high`."""


def sample_stride(rows: int, slices: int) -> int:
    """Return N such that every Nth step is a sufficient sample."""
    sample_rows = max(_SAMPLE_ROWS_MIN, _SAMPLE_ROWS_PER_CELL * CELLS * slices)
    return max(1, rows // sample_rows)


def sample_of(steps: pa.Table, stride: int) -> pa.Table:
    """Return a task's part of the sample from which the slices are planned."""
    rows = np.arange(0, len(steps), stride)
    return steps.select(["process", "time_ns", "anchor", "anchor_ns"]).take(rows)


def check_in_slices(
    steps: Spread,
    sample: pa.Table,
    judge: Judge[SummaryT],
    *,
    causal: bool,
    members: int,
    slices: int,
) -> tuple[list[Spread], list[SummaryT]]:
    """Check all slices; return the tables and summaries.

    Paths follow happened-before if `causal` is set, and otherwise only the order of deliveries.
    """
    if not len(sample):
        return [], []
    offsets = _clock_offsets(sample, members)
    times = np.sort(_corrected_send_times(sample, offsets))
    cells = CELLS * slices
    quantile_rows = np.arange(1, cells) * len(times) // cells
    edges = times[quantile_rows]

    outputs = []
    summaries = []
    pending = list(range(slices))
    margin = 1
    while pending:
        tasks = list(_plan(pending, margin, cells))
        route = partial(_route, tasks, causal, offsets, edges)
        views = steps.exchange(route, len(tasks))
        tables, results = views.run(partial(_check_view, tasks, judge, members))
        outputs.append(tables)

        pending = []
        margin *= WIDENING
        if 2 * results.count(Narrow.KNOT) >= slices:
            # Cycles span at least half of the slices, so go straight to the complete view.
            margin = cells
        for task, result in zip(tasks, results, strict=True):
            if isinstance(result, Narrow):
                assert (task.low, task.high) != (0, cells), "a complete view always suffices"
                pending += task.slices
            else:
                summaries += result
    return outputs, summaries


def _plan(slices: Sequence[int], margin: int, cells: int) -> Iterator[_Task]:
    """Join slices as the margins grow, so that a round reads each step about three times."""
    slices_per_task = cells if 4 * margin >= cells else max(1, margin // CELLS)
    for _, group in groupby(slices, lambda number: number // slices_per_task):
        owned = list(group)
        low = owned[0] * CELLS - margin
        high = (owned[-1] + 1) * CELLS + margin
        yield _Task(owned, max(0, low), min(cells, high))


def _clock_offsets(sample: pa.Table, members: int) -> I64:
    """Fit an offset per process to the least delay of each pair, by least squares."""
    from scipy.sparse import csr_matrix
    from scipy.sparse.linalg import lsqr

    process = integers(sample, "process")
    anchor = integers(sample, "anchor")
    delay = integers(sample, "time_ns") - integers(sample, "anchor_ns")

    # Keep the fastest step of each pair, weighted by the pair's number of samples.
    order = np.lexsort((delay, anchor, process))
    pair_starts = np.flatnonzero(group_starts(process[order], anchor[order]))
    pair_sizes = np.diff(pair_starts, append=len(order))
    weight = np.sqrt(pair_sizes)
    fastest = order[pair_starts]
    process = process[fastest]
    anchor = anchor[fastest]
    delay = delay[fastest]

    # One equation per pair: offsets[process] - offsets[anchor] = delay.
    equations = np.tile(np.arange(len(fastest)), 2)
    variables = np.append(process, anchor)
    coefficients = np.append(weight, -weight)
    matrix = csr_matrix((coefficients, (equations, variables)), (len(fastest), members))
    offsets = np.zeros(members, np.int64)
    for _ in range(3):  # Clocks can be decades apart; each pass gains nine digits.
        residual = delay - offsets[process] + offsets[anchor]
        fitted = lsqr(matrix, weight * residual, atol=1e-9, btol=1e-9, iter_lim=1_000)[0]
        offsets += np.clip(fitted, -(2.0**62), 2.0**62).astype(np.int64)
    return offsets


def _corrected_send_times(steps: pa.Table, offsets: I64) -> I64:
    return integers(steps, "anchor_ns") - offsets[integers(steps, "anchor")]


def _steps_by_cell(steps: pa.Table, causal: bool, offsets: I64, edges: I64) -> tuple[pa.Table, I64]:
    """Return the steps that the check needs, sorted by cell, and the cell of each."""
    cell = np.searchsorted(edges, _corrected_send_times(steps, offsets), side="right")
    if causal:
        rows = np.flatnonzero(integers(steps, "matched"))
    else:
        rows = np.flatnonzero(integers(steps, "kind") == DELIVER)
    cell_type = np.min_scalar_type(len(edges))  # Narrow integers sort faster.
    rows = rows[np.argsort(cell[rows].astype(cell_type), kind="stable")]
    steps = steps.drop_columns(["anchor", "anchor_ns", "matched"]).take(rows)
    cell = cell[rows]
    return steps.append_column("cell", pa.array(cell, pa.int32())), cell


def _route(
    tasks: Sequence[_Task], causal: bool, offsets: I64, edges: I64, _: int, tables: Tables
) -> Iterator[Parcel]:
    """Send each task the steps in its view, and limits that summarise the steps outside it."""
    members = len(offsets)
    steps, cell = _steps_by_cell(tables[STEPS], causal, offsets, edges)
    bounds = np.unique([(task.low, task.high) for task in tasks])
    starts = np.searchsorted(cell, bounds)
    flat_index = np.searchsorted(bounds, cell, side="right") * members + integers(steps, "process")

    def highest(kind: int, values: I64) -> I64:
        """Return a maximum per process; row i + 1 covers the cells from bounds[i] to the next."""
        maxima = np.full((len(bounds) + 1, members), -_INT64_MAX)
        of_kind = integers(steps, "kind") == kind
        np.maximum.at(maxima.ravel(), flat_index[of_kind], values[of_kind])
        return maxima

    # The first delivery in each range of cells, and then in that range or any later one.
    later = -highest(DELIVER, -integers(steps, "position"))
    later = np.minimum.accumulate(later[::-1])[::-1]
    # The last relevant step in each range of cells or any earlier one.
    earlier_kind = SEND if causal else DELIVER
    earlier = np.maximum.accumulate(highest(earlier_kind, integers(steps, "position")))
    earlier_ns = np.maximum.accumulate(highest(earlier_kind, integers(steps, "time_ns")))

    for number, task in enumerate(tasks):
        low, high = np.searchsorted(bounds, (task.low, task.high))
        yield number, STEPS, steps.slice(starts[low], starts[high] - starts[low])
        # `later` is negated so that `_combine_limits` can take the maximum of every entry.
        limits = np.concatenate([earlier[low], -later[high + 1], [earlier_ns[low].max()]])
        yield number, "limits", pa.table({"limit": limits})


def _combine_limits(table: pa.Table, members: int) -> tuple[I64, I64, int]:
    """Combine the limits that `_route` sent from all tasks.

    Returns each process's last position for earlier messages, its first position for later
    messages, and `SliceView.earlier_ns`.
    """
    by_task = integers(table, "limit").reshape(-1, 2 * members + 1)
    limits = by_task.max(axis=0)
    earlier = limits[:members]
    later = -limits[members:-1]
    return earlier, later, int(limits[-1])


def _check_view(
    tasks: Sequence[_Task], judge: Judge[SummaryT], members: int, number: int, tables: Tables
) -> tuple[Tables, list[SummaryT] | Narrow]:
    steps = tables[STEPS]
    process = integers(steps, "process")
    position = integers(steps, "position")
    order = order_of(process, position)
    if order is not None:
        steps = steps.take(order)
        process = process[order]
        position = position[order]
    cell = integers(steps, "cell")
    owned = np.isin(cell // CELLS, tasks[number].slices)
    if not owned.any():
        return {}, []

    earlier, later, earlier_ns = _combine_limits(tables["limits"], members)
    if np.any(later < earlier):  # A path can bypass the view.
        return {}, Narrow.MARGIN
    view = SliceView(
        steps=steps,
        cell=cell,
        owned=owned,
        after_later=position > later[process],
        before_earlier=position < earlier[process],
        earlier_ns=earlier_ns,
    )
    result = judge(view)
    if isinstance(result, Narrow):
        return {}, result
    outputs, summary = result
    return outputs, [summary]
