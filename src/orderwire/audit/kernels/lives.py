"""Joins the incarnations of a restarted process into one timeline. The code calls them lives.

A real process loses its state in a restart, so its positions and message numbers start at 0 again.
A START at position 0 begins an incarnation. An event belongs to the last incarnation of its process
that had started by the event's time. Its message belongs to the last incarnation of the sender that
had started by the message's timestamp.

Adding k · 2^32 to the positions and numbers of incarnation k makes them unique and increasing.
Traces without restarts are unchanged. So are simulated traces, whose counters survive a restart.
"""

from collections.abc import Iterable
from dataclasses import dataclass

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.audit.kernels.columns import rows_of
from orderwire.base.tabular.arrays import I64, Bools, integers
from orderwire.trace.events import EventKind

LIFE_BITS = 32
"""One incarnation has fewer than 2 to this power events and messages."""
LIVES_MAX = 1 << 10
"""The most incarnations per process. Further ones are merged into the last."""
_OF_MESSAGES = (EventKind.SEND, EventKind.RECEIVE, EventKind.DELIVER, EventKind.DISCARD)


def life_in(position: I64) -> I64:
    """Return the incarnation index of each of these positions or message numbers."""
    return position >> LIFE_BITS


def opens_life(position: I64) -> Bools:
    """Mark the positions that begin an incarnation other than the first."""
    opens: Bools = (position > 0) & (position & ((1 << LIFE_BITS) - 1) == 0)
    return opens


@dataclass(frozen=True, slots=True)
class Lives:
    """The ascending start times of the incarnations of each process that has several."""

    starts_ns: dict[int, tuple[int, ...]]

    def __bool__(self) -> bool:
        return bool(self.starts_ns)

    def ranks(self, process: I64, time_ns: I64) -> I64:
        """Return the index of each process's incarnation at the corresponding time."""
        ranks = np.zeros(len(process), np.int64)
        for one, starts in self.starts_ns.items():
            mine = np.flatnonzero(process == one)
            found = np.searchsorted(np.array(starts[1:]), time_ns[mine], side="right")
            ranks[mine] = np.minimum(found, LIVES_MAX - 1)
        return ranks


NO_LIVES = Lives({})
"""For a run in which no process resets its counters."""


def lives_of(starts: pa.Table, run_id: str) -> Lives:
    """Read the incarnations of a run's processes from START events, which may be duplicated."""
    first = (pc.field("run_id") == run_id) & (pc.field("position") == 0)
    return lives_from(rows_of(starts.filter(first), "process", "time_ns"))


def lives_from(starts: Iterable[tuple[int, int]]) -> Lives:
    """Return the incarnations, given the (process, time) of each START at position 0."""
    times: dict[int, set[int]] = {}
    for process, time_ns in starts:
        times.setdefault(process, set()).add(time_ns)
    return Lives({p: tuple(sorted(mine)) for p, mine in sorted(times.items()) if len(mine) > 1})


def lined_up(table: pa.Table, lives: Lives) -> pa.Table:
    """Return a run's events with positions and message numbers offset by their incarnation."""
    if not lives or not table.num_rows:
        return table
    names = table.schema.names
    process = integers(table, "process")
    table = _offset_by_incarnation(
        table, "position", lives.ranks(process, integers(table, "time_ns"))
    )
    if not {"kind", "source", "number", "stamp_ns"} <= set(names):
        return table
    kinds = pa.array([kind.value for kind in _OF_MESSAGES], pa.string())
    about = pc.is_in(table.column("kind"), value_set=kinds).to_numpy()
    sender = lives.ranks(integers(table, "source"), integers(table, "stamp_ns"))
    sent = pc.equal(table.column("kind"), EventKind.SEND.value).to_numpy()
    sender[sent] = life_in(integers(table, "position"))[sent]
    return _offset_by_incarnation(table, "number", np.where(about, sender, 0))


def _offset_by_incarnation(table: pa.Table, name: str, ranks: I64) -> pa.Table:
    at = table.schema.get_field_index(name)
    values = integers(table, name) + (ranks << LIFE_BITS)
    return table.set_column(at, table.schema.field(at), pa.chunked_array([pa.array(values)]))
