"""Check that a slice's view contains every path that affects the order of its own messages."""

from typing import NamedTuple

import msgspec
import numpy as np
import pyarrow as pa

from orderwire.audit.kernels.columns import DELIVER, SEND, Columns, group_starts
from orderwire.audit.kernels.total_columns import GroupColumns, name_messages
from orderwire.audit.kernels.total_order import behind, knots_of
from orderwire.audit.split.slicing import Narrow, SliceView
from orderwire.base.tabular.arrays import I64, Bools, integers


class Pasts(NamedTuple):
    """The part of the happened-before relation that a slice's view determines."""

    unknown: Bools
    """The step's past contains a later message. All paths from an owned send to any other step
    lie in the view."""
    cyclic: bool
    """Some delivery happened before its own send."""
    early: I64
    """Deliveries on those paths whose time is not after that of their send."""


def pasts_of(view: SliceView, columns: Columns) -> Pasts | None:
    """Follow the paths from the owned sends. Return None if one can leave the view and return."""
    from scipy.sparse import csr_matrix
    from scipy.sparse.csgraph import breadth_first_order, connected_components

    count = len(columns)
    sends = columns.rows(SEND)
    deliveries = columns.rows(DELIVER)
    send_of_delivery = _sends_of(columns, sends, deliveries)
    with_predecessor = np.flatnonzero(~group_starts(columns.process))
    owned_sends = sends[view.owned[sends]]
    after_later = np.flatnonzero(view.after_later)

    # The graph has a node per step and two roots for the searches. `later_root` precedes the steps
    # that follow a later message. `common_root` precedes `later_root` and the owned sends.
    later_root = count
    common_root = count + 1
    node_count = count + 2
    causes = np.concatenate(
        [
            with_predecessor - 1,
            send_of_delivery,
            np.full(len(after_later), later_root),
            np.full(len(owned_sends) + 1, common_root),
        ]
    )
    effects = np.concatenate([with_predecessor, deliveries, after_later, owned_sends, [later_root]])
    graph = csr_matrix((np.ones(len(causes)), (causes, effects)), (node_count, node_count))

    def reachable_steps(root: int) -> Bools:
        reachable = np.zeros(node_count, np.bool_)
        reachable[breadth_first_order(graph, root, return_predecessors=False)] = True
        return reachable[:count]

    unknown = reachable_steps(later_root)
    reached = reachable_steps(common_root)
    if unknown[owned_sends].any() or view.before_earlier[reached].any():
        return None

    component_count = connected_components(graph, connection="strong", return_labels=False)
    early = deliveries[columns.time_ns[deliveries] <= columns.time_ns[send_of_delivery]]
    on_known_path = reached[early] & ~unknown[early]
    return Pasts(unknown=unknown, cyclic=component_count < node_count, early=early[on_known_path])


def _sends_of(columns: Columns, sends: I64, deliveries: I64) -> I64:
    """Return the row of each delivery's send."""
    names = name_messages(np.arange(len(columns)), columns.source, columns.number)
    send_of_message = np.zeros(names.count, np.int64)
    send_of_message[names.message[sends]] = sends
    return send_of_message[names.message[deliveries]]


def owned_knots(view: SliceView, columns: GroupColumns) -> I64 | Narrow:
    """Return the deliveries of the knots whose earliest message the task owns.

    A knot is a strongly connected component of the graph of delivery orders. Returns `Narrow` if
    the knot of an owned message may extend beyond the view.
    """
    message = columns.names.message

    def has_path(from_steps: Bools, to_steps: Bools) -> bool:
        is_origin = np.bincount(message[from_steps], minlength=columns.names.count) > 0
        reachable = behind(columns, is_origin)
        return bool(reachable[message[to_steps]].any())

    knot = knots_of(columns)[message]
    follows_later = has_path(view.after_later, view.owned)
    if follows_later or has_path(view.after_later | view.owned, view.before_earlier):
        crossing = np.intersect1d(knot[view.after_later], knot[view.before_earlier])
        return Narrow.KNOT if (crossing >= 0).any() else Narrow.MARGIN

    # Sort by knot and then by cell, so that a knot's first row determines its owner.
    rows = np.flatnonzero(knot >= 0)
    rows = rows[np.lexsort((view.cell[rows], knot[rows]))]
    starts_knot = group_starts(knot[rows])
    knot_is_owned = view.owned[rows[starts_knot]]
    row_is_owned = knot_is_owned[np.cumsum(starts_knot) - 1]
    return np.sort(rows[row_is_owned])


def join_disagreements(rows: pa.Table) -> tuple[pa.Table, list[dict[str, int]]]:
    """Reduce the T1 rows of several knots to the first of each pair of processes.

    Returns these rows and their details, in which `late` is the sum over all knots.
    """
    first_by_pair: dict[tuple[int, int], tuple[int, dict[str, int]]] = {}
    process = rows["process"].to_pylist()
    details = rows["detail"].to_pylist()
    for row in np.argsort(integers(rows, "position"), kind="stable").tolist():
        detail = msgspec.json.decode(details[row])
        pair = (process[row], detail["other"])
        first_row, first_detail = first_by_pair.setdefault(pair, (row, detail))
        if first_row != row:
            first_detail["late"] += detail["late"]

    firsts = [first_by_pair[pair] for pair in sorted(first_by_pair)]
    first_rows = pa.array([row for row, _ in firsts], pa.int64())
    first_details = [detail for _, detail in firsts]
    return rows.take(first_rows), first_details


def step_columns(steps: pa.Table, reason: int) -> Columns:
    """Return steps as the kernels read them. `reason` is that of all discards among them."""
    unused = np.zeros(len(steps), np.int64)
    return Columns(
        process=integers(steps, "process"),
        position=integers(steps, "position"),
        kind=integers(steps, "kind").astype(np.int8),
        time_ns=integers(steps, "time_ns"),
        clock_ns=unused,
        source=integers(steps, "source"),
        number=integers(steps, "number"),
        stamp_ns=unused,
        arrived_ns=unused,
        reason=np.full(len(steps), reason, np.int8),
        destinations=pa.repeat(b"", len(steps)),
    )


def _anchors(columns: Columns, rows: I64) -> I64:
    """Return for each row the send of its message, or else the message's first row."""
    names = name_messages(rows, columns.source[rows], columns.number[rows])
    anchor_of_message = np.zeros(names.count, np.int64)
    # The last assignment to an index wins, so the reverse order keeps the first row.
    anchor_of_message[names.message[::-1]] = rows[::-1]
    is_send = columns.kind[rows] == SEND
    anchor_of_message[names.message[is_send]] = rows[is_send]
    return anchor_of_message[names.message]


def step_table(columns: Columns, rows: I64, matched: Bools) -> pa.Table:
    """Return these rows, which hold all steps of their messages, as the table `STEPS`."""
    anchor = _anchors(columns, rows)
    return pa.table(
        {
            "process": columns.process[rows].astype(np.int32),
            "position": columns.position[rows],
            "kind": columns.kind[rows],
            "time_ns": columns.time_ns[rows],
            "source": columns.source[rows].astype(np.int32),
            "number": columns.number[rows],
            "matched": matched,
            "anchor": columns.process[anchor].astype(np.int32),
            "anchor_ns": columns.time_ns[anchor],
        }
    )
