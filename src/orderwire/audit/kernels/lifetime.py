"""C2: a timely message is delivered by its deadline, and a late one is discarded.

Each process is checked on its own clock (`clock_ns` and `arrived_ns`), without ε. A message has the
lifetime in its send event, or else the run's.
"""

from typing import TypeVar

import numpy as np
import pyarrow as pa

from orderwire.audit.kernels.columns import (
    DELIVER,
    DISCARD,
    EXPIRED,
    LATE,
    SEND,
    TIME_MAX,
    TIME_MIN,
    Columns,
)
from orderwire.audit.kernels.matching import Matches
from orderwire.audit.kernels.violations import no_violations, violations
from orderwire.base.tabular.arrays import I64, Bools
from orderwire.trace.events import RunSettings

InstantT = TypeVar("InstantT", int, I64)


def expires(stamp_ns: InstantT, lifetime_ns: InstantT | int) -> InstantT:
    """Return a message's deadline. The message is late only strictly after this instant."""
    return stamp_ns + lifetime_ns


def deadlines(columns: Columns, matches: Matches, settings: RunSettings) -> I64:
    """Return the deadline of each send of `matches`, or TIME_MAX if it has no lifetime."""
    stamp_ns = columns.stamp_ns[matches.send_rows]
    if settings.lifetime_ns is None:
        deadline = np.full(len(stamp_ns), TIME_MAX, np.int64)
    else:
        deadline = expires(stamp_ns, settings.lifetime_ns)
    if columns.lifetime_ns is not None:
        own = columns.lifetime_ns[matches.send_rows]
        deadline = np.where(own != TIME_MIN, expires(stamp_ns, own), deadline)
    return deadline


def lifetime(
    run_id: str, columns: Columns, matches: Matches, settings: RunSettings, core: Bools
) -> pa.Table:
    """Return the lifetime violations at the rows in `core`.

    - `late-accepted`: delivered although it arrived after its deadline.
    - `overdue`: delivered later than its deadline plus the timer slack.
    - `before-arrival`: delivered before it arrived.
    - `rejected`: discarded as late or expired although it arrived in time.
    - `out-of-bounds`: a send's own lifetime is not positive, or exceeds the run's.

    A message is *late* after the run's lifetime, and *expired* after its own. Only the send records
    the latter, so it is not checked if the send is outside `columns`.
    """
    limits = _limits(columns, matches, settings)
    delivered = np.flatnonzero((columns.kind == DELIVER) & core)
    arrived, clock = columns.arrived_ns[delivered], columns.clock_ns[delivered]
    early = delivered[arrived > clock]
    tables = [violations(run_id, "C2", "before-arrival", columns, early)]
    if limits is not None or settings.lifetime_ns is not None:
        lifetimes = settings.lifetime_ns if limits is None else limits[delivered]
        assert lifetimes is not None
        deadline = expires(columns.stamp_ns[delivered], lifetimes)
        late = (arrived >= 0) & (arrived > deadline)
        overdue = ~late & (clock > deadline + settings.timer_slack_ns)
        for kind, which, when in (("late-accepted", late, arrived), ("overdue", overdue, clock)):
            details = {"by_ns": (when - deadline)[which]}
            rows = delivered[which]
            tables.append(violations(run_id, "C2", kind, columns, rows, details=details))
    tables.append(_rejected(run_id, columns, matches, settings, core, limits))
    tables.append(_out_of_bounds(run_id, columns, settings, core))
    return pa.concat_tables(tables)


def _limits(columns: Columns, matches: Matches, settings: RunSettings) -> I64 | None:
    """Return each row's message lifetime, or None if no message has its own.

    TIME_MAX // 2 means unlimited.
    """
    if columns.lifetime_ns is None:
        return None
    usual = TIME_MAX // 2 if settings.lifetime_ns is None else settings.lifetime_ns
    own = columns.lifetime_ns[matches.send_rows]
    own = np.append(np.where(own == TIME_MIN, usual, own), usual)
    limits = np.full(len(columns), usual, np.int64)
    limits[matches.rows] = own[matches.send]  # A missing send, −1, selects the appended default.
    return limits


def _rejected(
    run_id: str,
    columns: Columns,
    matches: Matches,
    settings: RunSettings,
    core: Bools,
    limits: I64 | None,
) -> pa.Table:
    dropped = (columns.kind == DISCARD) & core & (columns.stamp_ns >= 0)
    late, expired = dropped & (columns.reason == LATE), dropped & (columns.reason == EXPIRED)
    if expired.any():
        known = np.zeros(len(columns), np.bool_)
        known[matches.rows] = matches.send >= 0
        expired &= known
    rows = np.flatnonzero(late | expired)
    if len(rows) == 0:
        return no_violations()
    usual = TIME_MAX // 2 if settings.lifetime_ns is None else settings.lifetime_ns
    lifetimes = np.full(len(rows), usual, np.int64)
    if limits is not None:
        lifetimes = np.where(expired[rows], limits[rows], usual)
    deadline, arrived = expires(columns.stamp_ns[rows], lifetimes), columns.arrived_ns[rows]
    unlimited = lifetimes == TIME_MAX // 2
    in_time = ~unlimited & (arrived >= 0) & (arrived <= deadline)
    details = {"early_ns": (deadline - arrived)[in_time]}
    return pa.concat_tables(
        [
            violations(run_id, "C2", "rejected", columns, rows[unlimited]),
            violations(run_id, "C2", "rejected", columns, rows[in_time], details=details),
        ]
    )


def _out_of_bounds(run_id: str, columns: Columns, settings: RunSettings, core: Bools) -> pa.Table:
    own = columns.lifetime_ns
    if own is None:
        return no_violations()
    longest = TIME_MAX if settings.lifetime_ns is None else settings.lifetime_ns
    bad = (columns.kind == SEND) & core & (own != TIME_MIN) & ((own <= 0) | (own > longest))
    rows = np.flatnonzero(bad)
    details = {"lifetime_ns": own[rows]}
    return violations(run_id, "C2", "out-of-bounds", columns, rows, details=details)
