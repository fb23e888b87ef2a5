"""The streaming check of T1 and T2.

Each delivery adds an edge to the message graph of `kernels.total_order`. The edge leads to the
delivered message, which is not yet settled. Every future cycle is therefore reachable from an
unsettled message, and the deliveries of unreachable messages are evicted.
"""

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.audit.kernels.columns import rows_of
from orderwire.audit.kernels.total_columns import GroupColumns
from orderwire.audit.kernels.total_order import behind, knots_of, total_order
from orderwire.audit.kernels.violations import no_violations
from orderwire.audit.streaming.parts import KEPT, ClosingRange
from orderwire.base.tabular.arrays import I64, integers

DELIVERIES_MAX = 500_000
"""The most deliveries retained. With more, no verdict is VALID."""
Message = tuple[int, int]


class OrderState(msgspec.Struct, kw_only=True):
    """The state between two slices, apart from the retained deliveries."""

    disagreeing: list[tuple[int, int]] = []
    """The pairs of members whose disagreement was already reported."""
    knotted: list[Message] = []
    """The retained messages whose cycles were already reported."""
    overfull: bool = False


class LiveOrder:
    """Compares the delivery logs of one run's members up to the horizon."""

    def __init__(self, state: OrderState) -> None:
        self.state = state
        self.kept = KEPT.empty_table()

    def close(self, new: pa.Table, closing: ClosingRange) -> pa.Table:
        """Check the new deliveries.

        Return one row per pair of members that disagree for the first time (T1), and one per
        strongly connected component that has no reported message yet (T2).
        """
        table, columns = closing.arranged(pa.concat_tables([self.kept, new]))
        found = total_order(closing.run_id, columns)
        pairs = self._new_pairs(found.filter(pc.field("check") == "T1"))
        knots = self._new_knots(found.filter(pc.field("check") == "T2"), columns)
        self._forget(table, columns, closing)
        return pa.concat_tables([pairs, knots])

    def _new_pairs(self, found: pa.Table) -> pa.Table:
        reported = set(self.state.disagreeing)
        rows = []
        for row, (process, detail) in enumerate(rows_of(found, "process", "detail")):
            pair = process, msgspec.json.decode(detail)["other"]
            if pair not in reported:
                reported.add(pair)
                rows.append(row)
        self.state.disagreeing = sorted(reported)
        return _taken(found, rows)

    def _new_knots(self, found: pa.Table, columns: GroupColumns) -> pa.Table:
        if not found.num_rows:
            return found
        knots = knots_of(columns)
        inside: dict[int, set[Message]] = {}
        label: dict[Message, int] = {}
        deliveries, message = columns.deliveries
        tied = knots[message] >= 0
        for row, knot in zip(deliveries[tied].tolist(), knots[message[tied]].tolist(), strict=True):
            name = int(columns.source[row]), int(columns.number[row])
            inside.setdefault(knot, set()).add(name)
            label[name] = knot
        reported = set(self.state.knotted)
        rows = []
        for row, name in enumerate(rows_of(found, "source", "number")):
            members = inside[label[name]]
            if not members & reported:
                rows.append(row)
            reported |= members
        self.state.knotted = sorted(reported)
        return _taken(found, rows)

    def _forget(self, table: pa.Table, columns: GroupColumns, closing: ClosingRange) -> None:
        """Keep only the deliveries reachable from unsettled messages: a suffix of each log."""
        rows, message = columns.deliveries
        newest = closing.stamped(table, rows, message, columns.names.count)
        kept = behind(columns, newest >= closing.settled_ns)[message]
        self.kept = table.take(pa.array(rows[kept])).combine_chunks()
        if self.kept.num_rows > DELIVERIES_MAX:
            self.state.overfull = True
            times = integers(self.kept, "time_ns")
            newer = np.sort(np.argsort(times, kind="stable")[-DELIVERIES_MAX:])
            self.kept = self.kept.take(pa.array(newer)).combine_chunks()
        if self.state.knotted:
            self.state.knotted = sorted(set(self.state.knotted) & _names(columns, rows[kept]))


def _names(columns: GroupColumns, rows: I64) -> set[Message]:
    return set(zip(columns.source[rows].tolist(), columns.number[rows].tolist(), strict=True))


def _taken(found: pa.Table, rows: list[int]) -> pa.Table:
    return found.take(pa.array(rows, pa.int64())) if rows else no_violations()
