"""C1: no message is missing, delivered twice, delivered to a non-destination, or spurious.

A *copy* is a per-destination message: a message paired with one of its destinations. Its *outcome*
is its delivery or discard. A send and its delivery are at most one window apart, so a slice matches
nearly all its copies. It leaves the rest to `settle`: copies without an outcome, and outcomes
without a send.
"""

from dataclasses import dataclass

import numpy as np
import pyarrow as pa

from orderwire.audit.kernels.columns import (
    DELIVER,
    DISCARD,
    EXPIRED,
    FULL,
    FUTURE,
    LATE,
    LOST,
    OVERTAKEN,
    RECEIVE,
    START,
    Columns,
    table_of,
)
from orderwire.audit.kernels.lifetime import deadlines
from orderwire.audit.kernels.matching import Matches, first_of
from orderwire.audit.kernels.violations import no_violations, violations
from orderwire.base.tabular.arrays import I64, Bools
from orderwire.trace.events import RunSettings

DROPS = ("late", "expired", "overtaken", "refused")
"""The categories of discarded copies: past the run's lifetime, past their own lifetime, overtaken,
or refused because of a future timestamp or a full buffer. A copy that was discarded several times
counts once, under its first discard."""
DROP_OF = {
    LATE: "late",
    EXPIRED: "expired",
    OVERTAKEN: "overtaken",
    FUTURE: "refused",
    FULL: "refused",
}
"""The category of each discard reason. Discarding a duplicate is not an outcome of the copy."""
TALLIES = ("written", "delivered", *DROPS, "missing", "reported_lost", "overdue")
"""The counts of copies for each (source, destination) pair. `overdue` is the part of `delivered`
that was first delivered after its deadline, regardless of the run's timer slack."""


@dataclass(frozen=True, slots=True)
class Copies:
    """One slice's accounting of per-destination messages."""

    violations: pa.Table
    tallies: dict[str, I64]
    """(members × members) counts by source and destination, for each of `TALLIES`."""
    missing: pa.Table
    """Copies without an outcome, columns of `MISSING`."""
    stray: pa.Table
    """Outcomes whose send is not in the slice, columns of `STRAY`."""


MISSING = pa.schema(
    [
        ("source", pa.int32()),
        ("number", pa.int64()),
        ("process", pa.int32()),
        ("stamp_ns", pa.int64()),
        ("deadline_ns", pa.int64()),
        ("time_ns", pa.int64()),
        ("received_ns", pa.int64()),
    ]
)
"""`process` is the destination, `time_ns` the send's, `received_ns` the arrival's clock or −1.
`deadline_ns` is the message's own, TIME_MAX without one."""

STRAY = pa.schema(
    [
        ("source", pa.int32()),
        ("number", pa.int64()),
        ("process", pa.int32()),
        ("position", pa.int64()),
        ("time_ns", pa.int64()),
        ("kind", pa.int8()),
        ("reason", pa.int8()),
    ]
)


def audit_copies(
    run_id: str,
    columns: Columns,
    matches: Matches,
    settings: RunSettings,
    core: Bools,
    decided: Bools,
) -> Copies:
    """Account for the sends marked in `decided` (by send index), and check the rows in `core`.

    Kinds: `duplicate`, `non-destination`, `altered` (the timestamp differs from that of the send).
    """
    process = columns.process[matches.rows]
    kind, reason = columns.kind[matches.rows], columns.reason[matches.rows]
    known = matches.send >= 0
    shape = matches.intended.shape
    send, to = np.nonzero(matches.intended & decided[:, None])
    delivered = _marked(shape, matches, process, known & (kind == DELIVER))[send, to]
    deliveries = np.flatnonzero(known & (kind == DELIVER))
    deadline = deadlines(columns, matches, settings)[matches.send[deliveries]]
    timely = columns.clock_ns[matches.rows[deliveries]] <= deadline
    in_time = delivered
    if not timely.all():
        in_time = _marked(shape, matches, process, deliveries[timely])[send, to]
    pair = columns.source[matches.send_rows[send]] * matches.members + to
    tallies = {
        "written": _by_pair(pair, matches.members),
        "delivered": _by_pair(pair[delivered], matches.members),
        "overdue": _by_pair(pair[delivered & ~in_time], matches.members),
        "reported_lost": _reported(columns, core, matches.members),
    }
    missing = ~delivered
    dropped = np.flatnonzero(known & (kind == DISCARD) & np.isin(reason, list(DROP_OF)))
    dropped = dropped[first_of(matches.send[dropped], process[dropped], matches.members)]
    for name in DROPS:
        codes = [code for code, drop in DROP_OF.items() if drop == name]
        which = np.zeros(len(send), np.bool_)
        mine = dropped[np.isin(reason[dropped], codes)]
        if len(mine):
            which = ~delivered & _marked(shape, matches, process, mine)[send, to]
            missing &= ~which
        tallies[name] = _by_pair(pair[which], matches.members)
    tallies["missing"] = _by_pair(pair[missing], matches.members)
    stray = np.flatnonzero(~known & core[matches.rows] & (kind != RECEIVE))
    return Copies(
        pa.concat_tables(_misdelivered(run_id, columns, matches, core)),
        tallies,
        _missing_table(columns, matches, settings, send[missing], to[missing]),
        _stray_table(columns, matches.rows[stray]),
    )


def _marked(shape: tuple[int, ...], matches: Matches, process: I64, which: Bools | I64) -> Bools:
    marks = np.zeros(shape, np.bool_)
    marks[matches.send[which], process[which]] = True
    return marks


def _by_pair(pair: I64, members: int) -> I64:
    """Count copies by source and destination."""
    counts: I64 = np.bincount(pair, minlength=members * members).reshape(members, members)
    return counts


def _reported(columns: Columns, core: Bools, members: int) -> I64:
    """Sum the losses that LOST events report, by source and destination."""
    counts = np.zeros((members, members), np.int64)
    rows = np.flatnonzero((columns.kind == LOST) & core)
    source, process = columns.source[rows], columns.process[rows]
    inside = (source >= 0) & (source < members) & (process >= 0) & (process < members)
    np.add.at(counts, (source[inside], process[inside]), columns.number[rows][inside])
    return counts


def _misdelivered(run_id: str, columns: Columns, matches: Matches, core: Bools) -> list[pa.Table]:
    deliveries = np.flatnonzero((columns.kind[matches.rows] == DELIVER) & (matches.send >= 0))
    rows, send = matches.rows[deliveries], matches.send[deliveries]
    process = columns.process[rows]
    judged = core[rows]
    tables = [no_violations()]
    again = np.flatnonzero(judged & ~first_of(send, process, matches.members))
    if len(again):
        key = send * matches.members + process
        _, first, which = np.unique(key, return_index=True, return_inverse=True)
        proof = rows[first[which[again]]]
        # A process that restarted in between has lost its state, so it may deliver again.
        starts = np.flatnonzero(columns.kind == START)
        crashed = np.searchsorted(starts, proof) < np.searchsorted(starts, rows[again])
        again, proof = again[~crashed], proof[~crashed]
        tables.append(violations(run_id, "C1", "duplicate", columns, rows[again], witness=proof))
    astray = np.flatnonzero(judged & ~matches.intended[send, process])
    tables.append(violations(run_id, "C1", "non-destination", columns, rows[astray]))
    origin = matches.send_rows[send]
    altered = np.flatnonzero(judged & (columns.stamp_ns[rows] != columns.stamp_ns[origin]))
    if len(altered):
        stamps = {
            "sent_stamp_ns": columns.stamp_ns[origin[altered]],
            "delivered_stamp_ns": columns.stamp_ns[rows[altered]],
        }
        tables.append(violations(run_id, "C1", "altered", columns, rows[altered], details=stamps))
    return tables


def _missing_table(
    columns: Columns, matches: Matches, settings: RunSettings, send: I64, process: I64
) -> pa.Table:
    rows = matches.send_rows[send]
    received = np.full(len(send), -1, np.int64)
    receipts = np.flatnonzero((columns.kind[matches.rows] == RECEIVE) & (matches.send >= 0))
    if len(receipts) and len(send):
        at = matches.rows[receipts]
        key = matches.send[receipts] * matches.members + columns.process[at]
        key, first = np.unique(key, return_index=True)
        wanted = send * matches.members + process
        found = np.minimum(np.searchsorted(key, wanted), len(key) - 1)
        hit = key[found] == wanted
        received[hit] = columns.clock_ns[at[first[found[hit]]]]
    return table_of(
        MISSING,
        columns.source[rows],
        columns.number[rows],
        process,
        columns.stamp_ns[rows],
        deadlines(columns, matches, settings)[send],
        columns.time_ns[rows],
        received,
    )


def _stray_table(columns: Columns, rows: I64) -> pa.Table:
    return table_of(
        STRAY,
        columns.source[rows],
        columns.number[rows],
        columns.process[rows],
        columns.position[rows],
        columns.time_ns[rows],
        columns.kind[rows],
        columns.reason[rows],
    )
