"""T5: each member receives a subsequence of the channel's order. [S003:sec.2]

Each incarnation of the channel (the relay) numbers its PDUs. A channel position is a pair
(incarnation, number). Positions must increase strictly at each receiver, and all receivers must see
the same PDU at the same position.
"""

import numpy as np
import pyarrow as pa

from orderwire.audit.kernels.columns import group_starts
from orderwire.audit.kernels.total_columns import GroupColumns
from orderwire.audit.kernels.violations import Details, no_violations, violations
from orderwire.base.tabular.arrays import I64


def channel_order(run_id: str, columns: GroupColumns) -> pa.Table:
    """Return the violations of T5.

    Kinds: `reordered` (after a higher or equal channel position), `mixed` (after a PDU of a later
    incarnation of the channel), `other-pdu` (another receipt has a different PDU at this position).
    """
    inside = (columns.process >= 0) & (columns.process < columns.members)
    rows = np.flatnonzero(columns.received & inside)
    if len(rows) == 0:
        return no_violations()
    place = places(columns.incarnation[rows], columns.channel_number[rows])
    opens = group_starts(columns.process[rows])
    step = int(place.max()) + 1
    base = (np.cumsum(opens) - 1) * step
    highest = np.maximum.accumulate(place + base)
    wrong = np.flatnonzero(~opens[1:] & (highest[:-1] >= (place + base)[1:])) + 1
    tables = [no_violations()]
    if len(wrong):
        proof = np.searchsorted(highest, highest[wrong - 1])
        # Inequality suffices: the witness's position is not lower, so neither is its incarnation.
        mixed = columns.incarnation[rows[wrong]] != columns.incarnation[rows[proof]]
        for kind, which in (("mixed", mixed), ("reordered", ~mixed)):
            tables.append(_table(run_id, kind, columns, rows[wrong[which]], rows[proof[which]]))
    first = firsts(place)
    other = np.flatnonzero(
        (columns.source[rows] != columns.source[rows[first]])
        | (columns.number[rows] != columns.number[rows[first]])
    )
    tables.append(_table(run_id, "other-pdu", columns, rows[other], rows[first[other]]))
    return pa.concat_tables(tables)


def places(incarnation: I64, number: I64) -> I64:
    """Map each (incarnation, number) to a small integer, preserving order and equality."""
    unsigned = incarnation.view(np.uint64)
    lowest, highest = int(number.min()), int(number.max())
    if np.all(unsigned == unsigned[0]) and highest - lowest <= 8 * len(number) + 1024:
        return number - lowest
    order = np.lexsort((number, unsigned))
    places = np.empty(len(order), np.int64)
    places[order] = np.cumsum(group_starts(unsigned[order], number[order])) - 1
    return places


def firsts(place: I64) -> I64:
    """Return, for each entry, the index of the first entry with the same value."""
    first = np.empty(int(place.max()) + 1, np.int64)
    first[place[::-1]] = np.arange(len(place))[::-1]
    return first[place]


def _table(run_id: str, kind: str, columns: GroupColumns, rows: I64, proof: I64) -> pa.Table:
    if len(rows) == 0:
        return no_violations()
    details: Details = {
        "incarnation": columns.incarnation[rows].view(np.uint64),
        "channel_number": columns.channel_number[rows],
        "at": columns.process[proof],
    }
    return violations(run_id, "T5", kind, columns, rows, witness=proof, details=details)
