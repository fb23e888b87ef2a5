"""Types and serialisation that the parts of the streaming audit share."""

from dataclasses import dataclass

import numpy as np
import pyarrow as pa

from orderwire.audit.kernels.columns import TIME_MAX, TIME_MIN, unique_order
from orderwire.audit.kernels.lives import Lives, lined_up
from orderwire.audit.kernels.total_columns import GROUP_NEEDED, GroupColumns, group_columns_of
from orderwire.base.tabular.arrays import I64, integers
from orderwire.trace.schema import arrow_schema

KEPT = pa.schema([arrow_schema().field(name) for name in GROUP_NEEDED])
"""Retained events are not renumbered, because a later START may change their incarnation."""


@dataclass(frozen=True, slots=True)
class ClosingRange:
    """The time range that the streaming audit is closing, and the run's parameters."""

    run_id: str
    low: int
    """Events at or after this time are new, in nanoseconds."""
    high: int
    """Events at or after this time are not checked yet."""
    window_ns: int
    """The limit on a message's time in flight, and on its timestamp's lead over the clock."""
    settled_ns: int
    """Messages with earlier timestamps are settled: no member sends or delivers them any more."""
    members: int
    lives: Lives
    late: frozenset[int]
    """The members with events that arrived too late to be checked."""

    @property
    def last(self) -> bool:
        """Whether this is the run's final slice."""
        return self.settled_ns == TIME_MAX

    def arranged(self, table: pa.Table) -> tuple[pa.Table, GroupColumns]:
        """Sort and deduplicate events by process and position; return the table and its columns."""
        lined = lined_up(table, self.lives)
        rows = pa.array(unique_order(integers(lined, "process"), integers(lined, "position")))
        columns = group_columns_of(lined.take(rows), self.members)
        return table.take(rows).combine_chunks(), columns

    def stamped(self, table: pa.Table, rows: I64, message: I64, count: int) -> I64:
        """Return the latest timestamp in these rows for each of `count` messages.

        A timestamp is capped at one window after its event's time.
        """
        newest = np.full(count, TIME_MIN, np.int64)
        ahead = integers(table, "time_ns") + self.window_ns
        stamps = np.minimum(integers(table, "stamp_ns"), ahead)
        np.maximum.at(newest, message, stamps[rows])
        return newest


def pack(table: pa.Table) -> bytes:
    """Serialise a table. The same rows give the same bytes."""
    sink = pa.BufferOutputStream()
    options = pa.ipc.IpcWriteOptions(compression="zstd")
    with pa.ipc.new_stream(sink, table.schema, options=options) as writer:
        writer.write_table(table)
    packed: bytes = sink.getvalue().to_pybytes()
    return packed


def unpack(content: bytes) -> pa.Table:
    """Deserialise the result of `pack`."""
    with pa.ipc.open_stream(content) as reader:
        return reader.read_all()
