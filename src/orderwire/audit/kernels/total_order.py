"""T1 and T2: pairwise and global selective total order.

Messages are the nodes of a graph, with an edge from each delivery to the same process's next one.
All delivery logs fit one total order exactly when the graph has no cycle (T2). Two logs that
disagree about two messages form a cycle, so only messages on cycles can violate T1. The strongly
connected components (`knots`) are found in linear time, and logs are compared only within them.

T2 is stronger than T1: three logs can form a cycle although no two of them disagree.
"""

from collections import deque
from collections.abc import Callable, Iterable
from itertools import pairwise
from math import inf

import numpy as np
import pyarrow as pa

from orderwire.audit.kernels.total_columns import GroupColumns
from orderwire.audit.kernels.violations import Witness, no_violations, violation_rows, violations
from orderwire.base.tabular.arrays import I64, Bools

STEPS_MAX = 64
"""The most steps of a cycle that a violation lists. A longer cycle is truncated."""


def total_order(run_id: str, columns: GroupColumns, pairs_max: float = inf) -> pa.Table:
    """Return the violations of T1 and T2.

    T1 `order` has one row per pair of processes that disagree. It names the lower process's first
    out-of-order message. The witness is the first message that precedes it there, but follows it at
    the other process. `detail` names that process and counts the out-of-order messages. T1 compares
    no further process once it has `pairs_max` rows.

    T2 `cycle` has one row per strongly connected component, named by its lowest message. It lists
    one cycle. Each step is a message, and a process that delivered the next step's message after
    it.
    """
    rows, message = columns.deliveries
    knots = knots_of(columns)
    inside = np.flatnonzero(knots[message] >= 0) if len(message) else message
    if len(inside) == 0:
        return no_violations()
    rows, message = rows[inside], message[inside]
    return pa.concat_tables(
        [
            _disagreements(run_id, columns, rows, message, pairs_max),
            _cycles(run_id, columns, rows, message, knots),
        ]
    )


def knots_of(columns: GroupColumns) -> I64:
    """Return each message's strongly connected component, or −1 if it is on no cycle."""
    earlier, later = _steps(columns)
    count = columns.names.count
    if len(earlier) == 0:
        return np.full(count, -1, np.int64)
    # Imported lazily, because few runs have a total order.
    from scipy.sparse import csr_matrix
    from scipy.sparse.csgraph import connected_components

    graph = csr_matrix((np.ones(len(earlier)), (earlier, later)), shape=(count, count))
    _, labels = connected_components(graph, directed=True, connection="strong")
    sizes = np.bincount(labels, minlength=1)
    knots: I64 = np.where(sizes[labels] > 1, labels, -1).astype(np.int64)
    return knots


def behind(columns: GroupColumns, start: Bools) -> Bools:
    """Mark the messages in `start`, and those reachable from them in the delivery graph.

    If a new delivery closes a cycle, the whole cycle is reachable from the delivered message.
    """
    count = columns.names.count
    earlier, later = _steps(columns)
    first = np.flatnonzero(start)
    if len(earlier) == 0 or len(first) == 0:
        return start.copy()
    from scipy.sparse import csr_matrix
    from scipy.sparse.csgraph import breadth_first_order

    edges = np.append(earlier, np.full(len(first), count)), np.append(later, first)
    graph = csr_matrix((np.ones(len(edges[0])), edges), shape=(count + 1, count + 1))
    found = np.zeros(count + 1, np.bool_)
    found[breadth_first_order(graph, count, return_predecessors=False)] = True
    return found[:count]


def _steps(columns: GroupColumns) -> tuple[I64, I64]:
    """Return each delivery's message, and that of the next one in the same log."""
    rows, message = columns.deliveries
    process = columns.process[rows]
    same = process[1:] == process[:-1]
    return message[:-1][same], message[1:][same]


def _disagreements(
    run_id: str, columns: GroupColumns, rows: I64, message: I64, pairs_max: float
) -> pa.Table:
    """Compare the logs on their common messages within components; no others can disagree."""
    from scipy.sparse import csr_matrix

    _, message = np.unique(message, return_inverse=True)
    processes, starts, log = np.unique(
        columns.process[rows], return_index=True, return_inverse=True
    )
    places = csr_matrix((np.arange(len(rows)), (message, log)))
    conforms = _conforming(message, log)
    deviant = places[:, ~conforms]
    compared: dict[bytes, I64] = {}
    found, count = [], 0
    for one, (start, stop) in enumerate(pairwise([*starts.tolist(), len(rows)])):
        if (pairs := compared.get(key := message[start:stop].tobytes())) is None:
            # Each column has the positions of this log's messages in one other log. They ascend
            # from one column to the next, so one running maximum serves all.
            common = (deviant if conforms[one] else places)[message[start:stop]].tocsc()
            here, there = common.indices, common.data
            highest = np.maximum.accumulate(there)
            late = np.flatnonzero(highest > there)
            other, first, times = np.unique(log[there[late]], return_index=True, return_counts=True)
            late = late[first]
            early = np.searchsorted(highest, there[late], side="right")
            pairs = np.stack([other, here[late], here[early], there[late], there[early], times])
            compared[key] = pairs = pairs[:, other > one]
        if (pairs := pairs[:, pairs[0] > one]).size:
            pairs[1:3] += start
            found.append(pairs)
            if (count := count + pairs.shape[1]) >= pairs_max:
                break
    if not found:
        return no_violations()
    other, late, early, late_there, early_there, times = np.concatenate(found, axis=1)
    position = columns.position[rows]
    details = {
        "other": processes[other],
        "position_there": position[late_there],
        "witness_position_there": position[early_there],
        "late": times,
    }
    return violations(
        run_id, "T1", "order", columns, rows[late], witness=rows[early], details=details
    )


def _conforming(message: I64, log: I64) -> Bools:
    """Mark the logs that follow the order of the frequent edges, and so agree with each other."""
    from scipy.sparse import coo_matrix, csr_matrix
    from scipy.sparse.csgraph import connected_components

    same, deliveries = np.flatnonzero(log[1:] == log[:-1]), np.bincount(message)
    edges, shape = (message[same], message[same + 1]), (len(deliveries), len(deliveries))
    steps = coo_matrix(csr_matrix((np.ones(len(same)), edges), shape))
    steps.data = 1.0 * (4 * steps.data > deliveries[steps.row])
    steps.eliminate_zeros()
    # SciPy numbers components in reverse topological order. Any other order would only cost time.
    _, rank = connected_components(steps, directed=True, connection="strong")
    conforms = np.ones(int(log[-1]) + 1, np.bool_)
    conforms[log[same][rank[edges[0]] <= rank[edges[1]]]] = False
    return conforms


def _cycles(run_id: str, columns: GroupColumns, rows: I64, message: I64, knots: I64) -> pa.Table:
    """Return a shortest cycle through the lowest message of each strongly connected component."""
    process = columns.process[rows]
    messages, first = np.unique(message, return_index=True)
    same = np.flatnonzero(
        (process[1:] == process[:-1]) & (knots[message[1:]] == knots[message[:-1]])
    )
    # Keep the first of duplicate edges. The edges from one message stay in the order of the logs.
    same = np.sort(same[np.unique(message[same] * len(knots) + message[same + 1], True)[1]])
    same = same[np.argsort(message[same], kind="stable")]
    bounds = np.searchsorted(message[same], np.arange(len(knots) + 1))
    row_of = np.zeros(len(knots), np.int64)
    row_of[messages] = rows[first]

    def name(at: int) -> tuple[int, int]:
        return int(columns.source[row_of[at]]), int(columns.number[row_of[at]])

    def after(at: int) -> Iterable[tuple[int, int]]:
        steps = same[bounds[at] : bounds[at + 1]]
        return zip(message[steps + 1].tolist(), process[steps].tolist(), strict=True)

    sizes = np.bincount(knots[messages])
    lowest = np.sort(messages[np.unique(knots[messages], return_index=True)[1]])
    found = [_cycle(after, start) for start in lowest.tolist()]
    unset = np.full(len(found), -1, np.int64)
    firsts = np.array([name(start) for start in lowest.tolist()], np.int64).reshape(-1, 2)
    nexts = np.array([name(steps[1][0]) for steps in found], np.int64).reshape(-1, 2)
    return violation_rows(
        run_id,
        "T2",
        "cycle",
        process=unset,
        source=firsts[:, 0],
        number=firsts[:, 1],
        witness=Witness(nexts[:, 0], nexts[:, 1], unset),
        details={
            "messages": sizes[knots[lowest]],
            "steps": [len(steps) for steps in found],
            "cycle": [[[*name(at), by] for at, by in steps[:STEPS_MAX]] for steps in found],
        },
    )


def _cycle(after: Callable[[int], Iterable[tuple[int, int]]], start: int) -> list[tuple[int, int]]:
    """Return a cycle through `start`, as (message, process whose log has the next edge).

    A breadth-first search finds it. Consecutive edges of the same log are then merged.
    """
    before: dict[int, tuple[int, int]] = {}
    todo = deque([start])
    while start not in before:
        here = todo.popleft()
        for later, process in after(here):
            if later not in before:
                before[later] = (here, process)
                todo.append(later)
    steps: list[tuple[int, int]] = []
    at = start
    while not steps or at != start:
        at, process = before[at]
        steps.append((at, process))
    steps.reverse()
    joined = [steps[0]]
    for step in steps[1:]:
        if step[1] != joined[-1][1]:
            joined.append(step)
    return joined
