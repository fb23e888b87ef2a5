"""The streaming check of T3 and T4.

Views are few, so all are retained. A message is checked when it is settled, and evicted once all
its destinations have delivered it. Until then it is rechecked as further view changes become known.
A member that installs no further view may have crashed, or may remain until the end and so must
deliver the message. That case is decided when the run ends.
"""

from collections.abc import Sequence

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.audit.kernels.columns import rows_of
from orderwire.audit.kernels.lives import Lives, lined_up
from orderwire.audit.kernels.stays import Views, views_of
from orderwire.audit.kernels.total_columns import GroupColumns, group_columns_of
from orderwire.audit.kernels.total_views import atomicity, lacking, view_agreement
from orderwire.audit.streaming.parts import KEPT, ClosingRange
from orderwire.base.tabular.arrays import I64
from orderwire.trace.events import EventKind

MARKS_MAX = 50_000
"""The most START, END and INSTALL events retained per run. With more, no verdict is VALID."""
LACKING_MAX = 20_000
"""The most settled messages retained that a destination has not delivered. With more, the oldest
are evicted and no verdict is VALID."""
_MARKS = (EventKind.START, EventKind.INSTALL, EventKind.END)
_MESSAGE_KINDS = (EventKind.SEND, EventKind.DELIVER)
Key = tuple[str, int, int, int, int]
"""(kind, process, position, source, number) of a violation."""


class ViewsState(msgspec.Struct, kw_only=True):
    """The state between two slices, apart from the retained events."""

    installs: int = 0
    told: list[Key] = []
    """The violations already reported for retained events."""
    blind: bool = False
    """Whether messages were settled before any member had installed a view."""
    overfull: bool = False


class LiveViews:
    """Checks the membership views of one run, and the deliveries in each."""

    def __init__(self, state: ViewsState) -> None:
        self.state = state
        self.marks = KEPT.empty_table()
        self.open = KEPT.empty_table()
        """Sends and deliveries of messages that are unsettled, or that a destination lacks."""

    def close(self, new: pa.Table, closing: ClosingRange) -> pa.Table:
        """Check the messages settled so far; return the violations not yet reported."""
        marks = new.filter(_of(_MARKS))
        self.state.installs += marks.filter(_of([EventKind.INSTALL])).num_rows
        self.marks = pa.concat_tables([self.marks, marks]).combine_chunks()
        if self.marks.num_rows > MARKS_MAX:
            self.state.overfull = True
            self.marks = self.marks.slice(self.marks.num_rows - MARKS_MAX).combine_chunks()
        about = pa.concat_tables([self.open, new.filter(_of(_MESSAGE_KINDS))])
        table, columns = closing.arranged(about)
        rows, message = columns.names.rows, columns.names.message
        newest = closing.stamped(table, rows, message, columns.names.count)
        settled = newest < closing.settled_ns
        found = self._check_settled(table.take(pa.array(rows[settled[message]])), closing)
        self._forget(table, columns, newest, closing)
        return found

    def views(self, members: int, lives: Lives) -> Views:
        """Return the views so far."""
        return views_of(group_columns_of(lined_up(self.marks, lives), members))

    def _check_settled(self, settled: pa.Table, closing: ClosingRange) -> pa.Table:
        known = pa.concat_tables([self.marks, settled])
        if not closing.last or closing.late:
            # An END proves survival only once it is known that no member installed a later view.
            known = known.filter(pc.field("kind") != EventKind.END.value)
        if closing.late:
            known = known.filter(~pc.field("process").isin(sorted(closing.late)))
        _, columns = closing.arranged(known)
        views = views_of(columns)
        self._track_unchecked(bool(views.stays), settled.num_rows > 0)
        found = pa.concat_tables(
            [
                atomicity(closing.run_id, columns, views),
                view_agreement(closing.run_id, columns, views),
            ]
        )
        reported = set(self.state.told)
        fresh = []
        for row, key in enumerate(
            rows_of(found, "kind", "process", "position", "source", "number")
        ):
            if key not in reported:
                reported.add(key)
                fresh.append(row)
        self.state.told = sorted(reported)
        return found.take(pa.array(fresh, pa.int64()))

    def _track_unchecked(self, stays: bool, forgets: bool) -> None:
        """Make the result uncertain if the first view appears after messages were settled.

        Those messages were outside any view, but were evicted without that check.
        """
        if stays:
            self.state.overfull |= self.state.blind
            self.state.blind = False
        elif forgets:
            self.state.blind = True

    def _forget(
        self, table: pa.Table, columns: GroupColumns, newest: I64, closing: ClosingRange
    ) -> None:
        settled = newest < closing.settled_ns
        lacks = lacking(columns, settled)
        waiting = np.flatnonzero(lacks)
        if len(waiting) > LACKING_MAX:
            self.state.overfull = True
            lacks[waiting[np.argsort(newest[waiting], kind="stable")[:-LACKING_MAX]]] = False
        rows, message = columns.names.rows, columns.names.message
        kept = rows[(lacks | ~settled)[message] & (not closing.last)]
        self.open = table.take(pa.array(kept)).combine_chunks()
        if self.state.told:
            names = set(
                zip(columns.source[kept].tolist(), columns.number[kept].tolist(), strict=True)
            )
            self.state.told = [key for key in self.state.told if key[3] < 0 or key[3:] in names]


def _of(kinds: Sequence[EventKind]) -> pc.Expression:
    return pc.field("kind").isin([kind.value for kind in kinds])
