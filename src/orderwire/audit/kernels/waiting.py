"""O3: how long each delivery waited, and how much of that wait causal order required.

A message is *resolved* at a destination when it is delivered, when it expires, or when a causal
successor is delivered at or after the successor's own deadline. In the replay, each message carries
the latest resolution time of its causal past at each process.

A message may be delivered once it has arrived, and either its past is resolved or its own deadline
is reached. All times are on the delivering process's clock.
"""

from dataclasses import dataclass

import numpy as np
import pyarrow as pa

from orderwire.audit.kernels.columns import TIME_MAX, Columns
from orderwire.audit.kernels.lifetime import deadlines
from orderwire.audit.kernels.matching import Matches
from orderwire.audit.kernels.order import replay
from orderwire.audit.kernels.replay import Steps, replay_order, steps_of
from orderwire.audit.kernels.violations import violations
from orderwire.base.tabular.arrays import I64
from orderwire.trace.events import RunSettings

NEVER = TIME_MAX
"""The resolution time of a message that is never delivered and never expires."""
LONG_AGO = -(2**62)


@dataclass(frozen=True, slots=True)
class DeliveryWaits:
    """First deliveries with a known arrival time, and their waits in nanoseconds."""

    rows: I64
    forced: I64
    """The wait that causal order requires."""
    avoidable: I64
    """The additional wait; negative for a premature delivery."""


def waits(columns: Columns, matches: Matches, settings: RunSettings) -> DeliveryWaits:
    """Measure every delivery of a whole run."""
    steps = steps_of(columns, matches)
    deadline = deadlines(columns, matches, settings)
    carried = _resolutions(columns, matches, steps, deadline)
    delivered = ~steps.is_send
    rows, send = steps.rows[delivered], steps.send[delivered]
    arrived = columns.arrived_ns[rows]
    known = arrived >= 0
    rows, send, arrived = rows[known], send[known], arrived[known]
    resolved = np.minimum(carried[send, columns.process[rows]], deadline[send])
    earliest = np.maximum(arrived, resolved)
    return DeliveryWaits(rows, earliest - arrived, columns.clock_ns[rows] - earliest)


def waiting(
    run_id: str, columns: Columns, matches: Matches, settings: RunSettings, slack_ns: int
) -> tuple[pa.Table, DeliveryWaits]:
    """Return the deliveries that are premature, or that waited needlessly for over `slack_ns`.

    Kinds: `avoidable`, `premature` (before a predecessor was delivered or had expired).
    """
    measured = waits(columns, matches, settings)
    tables = []
    for kind, which in (
        ("avoidable", measured.avoidable > slack_ns),
        ("premature", measured.avoidable < 0),
    ):
        beyond = np.abs(measured.avoidable[which])
        details = {"forced_ns": measured.forced[which], f"{kind}_ns": beyond}
        rows = measured.rows[which]
        tables.append(violations(run_id, "O3", kind, columns, rows, details=details))
    return pa.concat_tables(tables), measured


def _resolutions(columns: Columns, matches: Matches, steps: Steps, deadline: I64) -> I64:
    """Return, by send and process, the latest resolution time in the send's causal past."""
    count, members = matches.intended.shape
    # A message is still timely at its deadline, so the wait for it ends one nanosecond later.
    expiry = np.where(deadline == TIME_MAX, NEVER, deadline + 1)
    delivered = ~steps.is_send
    at = np.full((count, members), NEVER, np.int64)
    at[steps.send[delivered], steps.process[delivered]] = columns.clock_ns[steps.rows[delivered]]
    if columns.lifetime_ns is not None:
        np.minimum(at, _passed_over(columns, matches, steps, deadline), out=at)
    own = np.where(matches.intended, np.minimum(at, expiry[:, None]), LONG_AGO)
    carried = np.full((count, members), LONG_AGO, np.int64)
    rows, settled = list(carried), list(own)
    known = list(np.full((members, members), LONG_AGO, np.int64))
    coded = np.where(steps.is_send, ~steps.send, steps.send)
    order = replay_order(steps, columns.time_ns[steps.rows])
    maximum = np.maximum
    for process, send in zip(steps.process[order].tolist(), coded[order].tolist(), strict=True):
        mine = known[process]
        if send >= 0:
            maximum(mine, rows[send], out=mine)
            maximum(mine, settled[send], out=mine)
        else:
            rows[~send][:] = mine
            maximum(mine, settled[~send], out=mine)
    return carried


def _passed_over(columns: Columns, matches: Matches, steps: Steps, deadline: I64) -> I64:
    """Return, by send and process, when a successor's deadline ended the wait for the message.

    The time is NEVER if none did. This matters only with per-message lifetimes: otherwise a message
    expires before its successors.
    """
    carried, _ = replay(columns, matches, steps)
    passed = np.full(matches.intended.shape, NEVER, np.int64)
    numbers, sources = columns.number[matches.send_rows], columns.source[matches.send_rows]
    clock = columns.clock_ns[steps.rows]
    forced = ~steps.is_send & (clock >= deadline[steps.send])
    for process in np.unique(steps.process[forced]).tolist():
        mine = forced & (steps.process == process)
        highest = np.maximum.accumulate(carried[steps.send[mine]], axis=0)
        when = np.append(clock[mine], NEVER)
        for source in range(matches.members):
            sent = np.flatnonzero(sources == source)
            first = np.searchsorted(highest[:, source], numbers[sent], side="right")
            passed[sent, process] = when[first]
    return passed
