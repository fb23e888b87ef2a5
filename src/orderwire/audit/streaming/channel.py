"""The streaming check of T5.

It keeps each member's highest received channel position, and the PDU at each position of the last
window. A receipt at an evicted position is too late to be checked.
"""

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.audit.kernels.channel_order import channel_order, firsts, places
from orderwire.audit.kernels.columns import group_starts, rows_of
from orderwire.audit.kernels.total_columns import GroupColumns
from orderwire.audit.streaming.parts import KEPT, ClosingRange
from orderwire.base.tabular.arrays import I64, Bools
from orderwire.trace.events import EventKind

Place = tuple[int, int]
"""A channel position: the channel's incarnation, and its sequence number."""


class ChannelState(msgspec.Struct, kw_only=True):
    """The state between two slices, apart from the retained receipts."""

    received: int = 0
    forgotten: Place | None = None
    """The highest channel position that was evicted."""
    told: list[Place] = []
    """The retained positions for which `other-pdu` was already reported."""
    slow: bool = False
    """Whether a PDU was received at a position that may have been evicted."""


class LiveChannel:
    """Compares the receipts of one run's members with the channel's order."""

    def __init__(self, state: ChannelState) -> None:
        self.state = state
        self.kept = KEPT.empty_table()

    def close(self, new: pa.Table, closing: ClosingRange) -> pa.Table:
        """Check the new receipts, and return the violations not yet reported."""
        numbered = pc.field("channel_number").is_valid()
        new = new.filter((pc.field("kind") == EventKind.RECEIVE.value) & numbered)
        table, columns = closing.arranged(pa.concat_tables([self.kept, new]))
        rows = np.flatnonzero(
            columns.received & (columns.process >= 0) & (columns.process < closing.members)
        )
        if len(rows) == 0:
            return channel_order(closing.run_id, columns)
        place = places(columns.incarnation[rows], columns.channel_number[rows])
        fresh = columns.time_ns[rows] >= closing.low
        self.state.received += int(np.count_nonzero(fresh))
        self._detect_late(columns, rows, place, fresh)
        found = self._unreported(channel_order(closing.run_id, columns), closing)
        self._forget(table, columns, rows, place, closing)
        return found

    def _detect_late(self, columns: GroupColumns, rows: I64, place: I64, fresh: Bools) -> None:
        if self.state.forgotten is None:
            return
        known = np.zeros(int(place.max()) + 1, np.bool_)
        known[place[~fresh]] = True
        incarnation, number = self.state.forgotten
        above = columns.incarnation[rows].view(np.uint64)
        low = (above < incarnation) | (
            (above == incarnation) & (columns.channel_number[rows] <= number)
        )
        self.state.slow |= bool(np.any(fresh & low & ~known[place]))

    def _unreported(self, found: pa.Table, closing: ClosingRange) -> pa.Table:
        reported = set(self.state.told)
        rows = []
        for row, (kind, time_ns, detail) in enumerate(rows_of(found, "kind", "time_ns", "detail")):
            if kind != "other-pdu":
                new = time_ns >= closing.low
            else:
                fields = msgspec.json.decode(detail)
                place = int(fields["incarnation"]), int(fields["channel_number"])
                new = place not in reported
                reported.add(place)
            if new:
                rows.append(row)
        self.state.told = sorted(reported)
        return found.take(pa.array(rows, pa.int64()))

    def _forget(
        self, table: pa.Table, columns: GroupColumns, rows: I64, place: I64, closing: ClosingRange
    ) -> None:
        process = columns.process[rows]
        order = np.lexsort((np.arange(len(rows)), -place, process))
        opens = group_starts(process[order])
        kept = np.zeros(len(rows), np.bool_)
        kept[order[opens]] = True  # each member's first receipt of its highest position
        first = firsts(place) == np.arange(len(rows))
        recent = columns.time_ns[rows] >= closing.settled_ns
        kept |= first & recent
        self._record_evicted(columns, rows[first & ~kept])
        kept &= not closing.last
        self.kept = table.take(pa.array(rows[kept])).combine_chunks()
        if self.state.told:
            retained = set(_positions_of(columns, rows[kept]))
            self.state.told = [reported for reported in self.state.told if reported in retained]

    def _record_evicted(self, columns: GroupColumns, rows: I64) -> None:
        """Record the highest evicted channel position."""
        if len(rows):
            highest = max(_positions_of(columns, rows))
            self.state.forgotten = max(self.state.forgotten or highest, highest)


def _positions_of(columns: GroupColumns, rows: I64) -> list[Place]:
    incarnations = columns.incarnation[rows].view(np.uint64).tolist()
    return list(zip(incarnations, columns.channel_number[rows].tolist(), strict=True))
