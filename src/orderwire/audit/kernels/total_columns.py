"""A totally ordered group's run as NumPy columns, with an integer index for each message.

It holds only the columns that T1 to T5 read. Rows are unique, and sorted by process and position.
"""

from dataclasses import dataclass
from functools import cached_property

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.audit.kernels.columns import (
    DELIVER,
    I8,
    KINDS,
    RECEIVE,
    SEND,
    Columns,
    codes_of,
    group_starts,
    unique_order,
)
from orderwire.audit.kernels.matching import first_of
from orderwire.base.tabular.arrays import I64, Bools, integers, whole
from orderwire.trace.events import EventKind

GROUP_NEEDED = (
    *("run_id", "process", "position", "kind", "time_ns", "source", "number", "stamp_ns"),
    *("destinations", "incarnation", "channel_number"),
)
"""Columns of the trace that these checks read."""
GROUP_KINDS = tuple(
    kind.value
    for kind in (
        *(EventKind.START, EventKind.SEND, EventKind.RECEIVE, EventKind.DELIVER),
        *(EventKind.INSTALL, EventKind.END),
    )
)
"""Kinds of events that they read."""
_SPARSITY_MAX = 4
"""Messages are indexed by subtraction if that needs at most this many indices per row."""


@dataclass(frozen=True)
class GroupColumns:
    """One run's events of `GROUP_KINDS`, sorted by process and position."""

    members: int
    process: I64
    position: I64
    kind: I8
    time_ns: I64
    source: I64
    number: I64
    incarnation: I64
    """The channel's incarnation: the 64 bits of an unsigned number."""
    channel_number: I64
    received: Bools
    """Whether the row is a RECEIVE event with a channel number."""
    destinations: pa.Array
    """Binary: little-endian bit masks."""

    def rows(self, *kinds: int) -> I64:
        """Return the rows of members' events of these kinds, ascending."""
        return np.flatnonzero(np.isin(self.kind, kinds) & self._inside)

    @cached_property
    def _inside(self) -> Bools:
        return (self.process >= 0) & (self.process < self.members)

    @cached_property
    def names(self) -> "Names":
        """The messages that were sent or delivered."""
        rows = self.rows(SEND, DELIVER)
        return name_messages(rows, self.source[rows], self.number[rows])

    @cached_property
    def sends(self) -> tuple[I64, I64]:
        """The first send of each message, as rows and message indices."""
        rows, message = self._of(SEND)
        first = np.full(self.names.count, -1, np.int64)
        first[message[::-1]] = np.arange(len(rows))[::-1]
        kept = np.sort(first[first >= 0])
        return rows[kept], message[kept]

    @cached_property
    def deliveries(self) -> tuple[I64, I64]:
        """Each process's first delivery of each message, as rows and message indices."""
        rows, message = self._of(DELIVER)
        first = first_of(message, self.process[rows], self.members)
        return rows[first], message[first]

    def _of(self, kind: int) -> tuple[I64, I64]:
        mine = self.kind[self.names.rows] == kind
        return self.names.rows[mine], self.names.message[mine]


@dataclass(frozen=True, slots=True)
class Names:
    """Message indices, assigned in the order of (source, number). Some may be unused."""

    count: int
    rows: I64
    message: I64
    """The message index of each of `rows`."""


def name_messages(rows: I64, source: I64, number: I64) -> Names:
    """Assign an index to each distinct message of these rows."""
    if len(rows) == 0:
        return Names(0, rows, rows)
    sources, which = np.unique(source, return_inverse=True)
    lowest = np.full(len(sources), np.iinfo(np.int64).max)
    highest = np.full(len(sources), np.iinfo(np.int64).min)
    np.minimum.at(lowest, which, number)
    np.maximum.at(highest, which, number)
    # Test in floating point, because the ranges in a corrupt trace may overflow 64 bits.
    if np.sum(highest.astype(float) - lowest.astype(float) + 1) <= _SPARSITY_MAX * len(rows) + 1024:
        sizes = highest - lowest + 1
        base = np.cumsum(sizes) - sizes
        return Names(int(sizes.sum()), rows, base[which] + number - lowest[which])
    order = np.lexsort((number, source))
    opens = group_starts(source[order], number[order])
    message = np.empty(len(rows), np.int64)
    message[order] = np.cumsum(opens) - 1
    return Names(int(np.count_nonzero(opens)), rows, message)


def group_columns_of(table: pa.Table, members: int) -> GroupColumns:
    """Read one run's events out of a trace table with `GROUP_NEEDED`, in any order of rows.

    Of rows that repeat a (process, position) the first counts: `wellformed` reports the others.
    """
    table = table.filter(
        pc.is_in(
            table.column("kind"), value_set=pa.array(GROUP_KINDS, table.schema.field("kind").type)
        )
    ).combine_chunks()
    process, position = integers(table, "process"), integers(table, "position")
    kept = unique_order(process, position)
    placed = whole(table, "channel_number")
    kind = codes_of(table, "kind", KINDS)[kept]
    known = placed.is_valid().to_numpy(zero_copy_only=False)[kept]
    return GroupColumns(
        members=members,
        process=process[kept],
        position=position[kept],
        kind=kind,
        time_ns=integers(table, "time_ns")[kept],
        source=integers(table, "source")[kept],
        number=integers(table, "number")[kept],
        incarnation=_or_zero(whole(table, "incarnation"))[kept],
        channel_number=_or_zero(placed)[kept],
        received=known & (kind == RECEIVE),
        destinations=whole(table, "destinations").take(pa.array(kept)),
    )


def as_group(columns: Columns, members: int) -> GroupColumns:
    """Return the same rows, without repeats, for the checks that need no channel."""
    return GroupColumns(
        members=members,
        process=columns.process,
        position=columns.position,
        kind=columns.kind,
        time_ns=columns.time_ns,
        source=columns.source,
        number=columns.number,
        incarnation=np.zeros(len(columns), np.int64),
        channel_number=np.zeros(len(columns), np.int64),
        received=np.zeros(len(columns), np.bool_),
        destinations=columns.destinations,
    )


def _or_zero(column: pa.Array) -> I64:
    values: I64 = pc.fill_null(column, 0).to_numpy(zero_copy_only=False)
    return values
