"""O1 and O2: causal and FIFO order, in linear time. Also checks discards of overtaken messages.

The replay keeps a vector clock per process: the number of each process's sends in its causal past.
A message carries its sender's clock, which includes the send itself. A delivery of (j, s) at q is
overtaken exactly when q earlier delivered a message whose entry for j exceeds s, since that message
has the send in its past. The first such delivery is the witness. A message may be discarded as
overtaken under exactly the same condition.
"""

from collections.abc import Iterator
from itertools import pairwise

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from orderwire.audit.kernels.columns import DISCARD, OVERTAKEN, Columns, group_starts
from orderwire.audit.kernels.matching import Matches
from orderwire.audit.kernels.replay import Steps, replay_order, steps_of
from orderwire.audit.kernels.violations import no_violations, violations
from orderwire.base.tabular.arrays import I64, Bools

Knowledge = npt.NDArray[np.int64] | npt.NDArray[np.int32]


def replay(columns: Columns, matches: Matches, steps: Steps) -> tuple[Knowledge, I64]:
    """Replay the steps; return each send's vector clock, and the overtaken deliveries.

    A clock includes its own send. The deliveries are ascending indices of steps. A process's
    deliveries of its own messages are not checked here.
    """
    order = replay_order(steps, columns.time_ns[steps.rows])
    numbers = columns.number[matches.send_rows]
    wide = numbers.max(initial=0) >= np.iinfo(np.int32).max
    carried = np.zeros((len(numbers), matches.members), np.int64 if wide else np.int32)
    rows = list(carried)
    clocks = list(np.zeros((matches.members, matches.members), carried.dtype))
    maximum = np.fmax  # Equals np.maximum for integers, but its output argument costs less.
    overtaken: list[int] = []
    for step, process, send, is_send, source, number in zip(
        order.tolist(),
        steps.process[order].tolist(),
        steps.send[order].tolist(),
        steps.is_send[order].tolist(),
        columns.source[steps.rows[order]].tolist(),
        columns.number[steps.rows[order]].tolist(),
        strict=True,
    ):
        clock = clocks[process]
        if is_send:
            clock[process] = number + 1
            rows[send][:] = clock
        else:
            if clock.item(source) > number and source != process:
                overtaken.append(step)
            maximum(clock, rows[send], clock)
    return carried, np.array(sorted(overtaken), np.int64)


def causal_order(
    run_id: str, columns: Columns, matches: Matches, core: Bools
) -> tuple[pa.Table, pa.Table, pa.Table]:
    """Return the violations of causal order (O1) and of FIFO order (O2) at the rows in `core`.

    The third table has the C2 kind `not-overtaken`: messages wrongly discarded as overtaken.
    """
    steps = steps_of(columns, matches)
    if len(steps.rows) == 0:
        return no_violations(), no_violations(), no_violations()
    carried, overtaken = replay(columns, matches, steps)
    delivered = np.flatnonzero(~steps.is_send)
    rows, send = steps.rows[delivered], steps.send[delivered]
    late = np.searchsorted(delivered, overtaken)
    late = np.union1d(late, _overtaken_to_oneself(columns, rows, send, carried))
    late = late[core[rows[late]]]
    witness = _witnesses(columns, rows, send, carried, late)
    return (
        violations(run_id, "O1", "overtaken", columns, rows[late], witness=witness),
        fifo_order(run_id, columns, rows, core, matches.members),
        _not_overtaken(run_id, columns, matches, (rows, send), carried, core),
    )


def _not_overtaken(
    run_id: str,
    columns: Columns,
    matches: Matches,
    delivered: tuple[I64, I64],
    carried: Knowledge,
    core: Bools,
) -> pa.Table:
    """Return the discards as overtaken that no delivery before them justifies.

    `delivered` are the rows of first deliveries, by process and position, and their sends.
    """
    mine = (columns.kind[matches.rows] == DISCARD) & (columns.reason[matches.rows] == OVERTAKEN)
    dropped = matches.rows[mine & (matches.send >= 0) & core[matches.rows]]
    if len(dropped) == 0:
        return no_violations()
    rows, send = delivered
    process = columns.process[rows]
    wrong = np.ones(len(dropped), np.bool_)
    pairs = np.stack([columns.process[dropped], columns.source[dropped]], axis=1)
    for (at, source), which in _groups(pairs):
        start, stop = np.searchsorted(process, [at, at + 1]).tolist()
        # A message's clock counts its own send, which is not in its past, so subtract that.
        itself = columns.source[rows[start:stop]] == source
        highest = np.maximum.accumulate(carried[send[start:stop], source] - itself)
        before = np.searchsorted(rows[start:stop], dropped[which])
        highest = np.append(highest, [-1])[before - 1]  # −1: none was delivered before
        wrong[which] = (before == 0) | (highest <= columns.number[dropped[which]])
    return violations(run_id, "C2", "not-overtaken", columns, dropped[wrong])


def _overtaken_to_oneself(columns: Columns, rows: I64, send: I64, carried: Knowledge) -> I64:
    """Return a process's deliveries of its own messages that follow a causal successor.

    Its own clock already includes all its sends, so only the clocks of delivered messages count.
    """
    process = columns.process[rows]
    own = np.flatnonzero(columns.source[rows] == process)
    if len(own) == 0:
        return own
    opens = group_starts(process)
    group = np.cumsum(opens) - 1
    step = int(carried.max()) + 1
    highest = np.maximum.accumulate(carried[send, process].astype(np.int64) + group * step)
    before = np.where(opens[own], 0, highest[own - 1] - group[own] * step)
    return own[before > columns.number[rows[own]]]


def _witnesses(columns: Columns, rows: I64, send: I64, carried: Knowledge, late: I64) -> I64:
    """Return, for each overtaken delivery, the row of the first delivery that proves it."""
    process = columns.process[rows]
    source, number = columns.source[rows[late]], columns.number[rows[late]]
    witness = np.empty(len(late), np.int64)
    pairs = np.stack([process[late], source], axis=1)
    for pair, which in _groups(pairs):
        start = int(np.searchsorted(process, pair[0]))
        stop = int(np.searchsorted(process, pair[0], side="right"))
        highest = np.maximum.accumulate(carried[send[start:stop], pair[1]])
        witness[which] = start + np.searchsorted(highest, number[which], side="right")
    return rows[witness]


def _groups(pairs: I64) -> Iterator[tuple[tuple[int, int], I64]]:
    """Yield each distinct pair with the indices at which it occurs."""
    if len(pairs) == 0:
        return
    order = np.lexsort((pairs[:, 1], pairs[:, 0]))
    ordered = pairs[order]
    opens = np.flatnonzero(np.append(True, np.any(ordered[1:] != ordered[:-1], axis=1)))
    for start, stop in pairwise([*opens.tolist(), len(order)]):
        first, second = ordered[start].tolist()
        yield (first, second), order[start:stop]


def fifo_order(run_id: str, columns: Columns, rows: I64, core: Bools, members: int) -> pa.Table:
    """Return the deliveries that a later message of the same sender overtook.

    `rows` are first deliveries, by process and position.
    """
    key = columns.process[rows] * members + columns.source[rows]
    # Sorting by 16 bits is linear.
    order = np.argsort(key.astype(np.uint16) if members <= 256 else key, kind="stable")
    key, rows = key[order], rows[order]
    number = columns.number[rows]
    opens = group_starts(key)
    if np.all(opens[1:] | (number[1:] > number[:-1])):
        return no_violations()
    group = np.cumsum(opens) - 1
    step = int(number.max()) + 1
    highest = np.maximum.accumulate(number + group * step)
    before = np.full(len(key), -1, np.int64)
    before[1:] = np.where(opens[1:], -1, highest[:-1] - group[1:] * step)
    late = np.flatnonzero((before > number) & core[rows])
    witness = np.searchsorted(highest, (number + group * step)[late], side="right")
    return violations(run_id, "O2", "overtaken", columns, rows[late], witness=rows[witness])
