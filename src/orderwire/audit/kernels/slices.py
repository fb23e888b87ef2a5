"""Audits a long run in time slices, with the same result as auditing it whole.

Let the window W be the longest time from a send to a delivery. A delivery at t can be overtaken
only through sends and deliveries within [t − W, t]. The deliveries in [low, high) can therefore be
checked exactly from the events in [low − W, high), starting with empty vector clocks. A clock skew
of ε widens both ends by ε.
"""

from dataclasses import dataclass, replace
from itertools import pairwise

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.audit.kernels.columns import (
    DELIVER,
    DISCARD,
    END,
    GONE,
    INSTALL,
    START,
    TIME_MAX,
    TIME_MIN,
    Columns,
    columns_of,
    table_of,
)
from orderwire.audit.kernels.copies import TALLIES, audit_copies
from orderwire.audit.kernels.lifetime import lifetime
from orderwire.audit.kernels.matching import match
from orderwire.audit.kernels.order import causal_order
from orderwire.audit.kernels.violations import merge
from orderwire.audit.kernels.wellformed import (
    before_first_start,
    drop_repeats,
    early_effects,
    stretches,
    timelines,
)
from orderwire.base.tabular.arrays import I64
from orderwire.trace.events import RunSettings

EVENTS_TARGET = 200_000
"""Events per slice: enough to amortise the start-up cost, and few enough to fit in memory."""
EVENTS_MIN = 5_000
CELLS_MAX = 16_000_000
"""Largest (sends × members) matrix that a slice should need, in entries."""
LENGTH_WINDOWS_MIN = 8
"""The minimum length of a slice, in windows, so that at most an eighth is read twice."""
BUCKETS_MAX = 4_096
"""The resolution of the plan: events are counted in at most `BUCKETS_MAX + 1` time buckets."""


class Slice(msgspec.Struct, frozen=True, kw_only=True):
    """A time range of a run to check, and the wider range of events that the check reads."""

    run_id: str
    low: int = TIME_MIN
    """The slice checks the events with low ≤ time_ns < high."""
    high: int = TIME_MAX
    window_ns: int = 0
    """W: the longest time from a send to a delivery in the run."""
    epsilon_ns: int = 0

    @property
    def view_low(self) -> int:
        """Earliest time of an event that the slice must see."""
        return TIME_MIN if self.low == TIME_MIN else self.low - self.window_ns - self.epsilon_ns

    @property
    def view_high(self) -> int:
        """The slice must see the events before this time."""
        return TIME_MAX if self.high == TIME_MAX else self.high + self.epsilon_ns

    @property
    def whole(self) -> bool:
        """Whether the slice covers the whole run."""
        return self.low == TIME_MIN and self.high == TIME_MAX


@dataclass(frozen=True, slots=True)
class RunExtent:
    """The size and time range of a run, for planning its slices."""

    run_id: str
    events: int
    first_ns: int
    last_ns: int
    window_ns: int
    """An upper bound on the time from a send to its delivery, or to its discard as expired or
    overtaken. It is the largest `time_ns − stamp_ns` of those events plus the largest `stamp_ns −
    time_ns` of a send, because timestamps may run ahead of the clock."""


def events_target(members: int) -> int:
    """Return how many events a slice should hold in a run of this many members."""
    return max(EVENTS_MIN, min(EVENTS_TARGET, CELLS_MAX // max(1, members)))


def plan_slices(
    extent: RunExtent, settings: RunSettings | None, buckets: I64, counts: I64, target: int = 0
) -> list[Slice]:
    """Cut a run into slices, in the order of time.

    `buckets` are the starts of the buckets that hold events, ascending.  A run without a shared
    clock is one slice, as is one that is short.
    """
    members = 1 if settings is None else settings.members
    target = target or events_target(members)
    whole = Slice(run_id=extent.run_id)
    if settings is None or settings.clock != "shared" or extent.events < 2 * target:
        return [whole]
    window = max(0, extent.window_ns)
    length_min = LENGTH_WINDOWS_MIN * (window + 2 * settings.epsilon_ns)
    cuts: list[int] = []
    held, since = 0, extent.first_ns
    for start, count in zip(buckets.tolist(), counts.tolist(), strict=True):
        if held >= target and start - since >= length_min:
            cuts.append(start)
            held, since = 0, start
        held += count
    if cuts and held < target // 4:
        cuts.pop()
    edges = [TIME_MIN, *cuts, TIME_MAX]
    return [
        Slice(
            run_id=extent.run_id,
            low=low,
            high=high,
            window_ns=window,
            epsilon_ns=settings.epsilon_ns,
        )
        for low, high in pairwise(edges)
    ]


@dataclass(frozen=True, slots=True)
class SliceFindings:
    """The results of one slice, as tables that can be serialised and then joined in `settle`."""

    violations: pa.Table
    tallies: pa.Table
    missing: pa.Table
    stray: pa.Table
    timelines: pa.Table
    """One row of `STRETCHES` per incarnation: the part of its timeline in this slice."""
    edges: pa.Table
    """The START, END, GONE and INSTALL events. For GONE, `source` is the departed process."""
    counts: pa.Table
    """The numbers of events, deliveries and outcomes that were checked."""

    def parts(self) -> dict[str, pa.Table]:
        """Return the tables by name."""
        return {name: getattr(self, name) for name in PARTS}


PARTS = ("violations", "tallies", "missing", "stray", "timelines", "edges", "counts")
TALLY = pa.schema(
    [("source", pa.int32()), ("process", pa.int32()), *((name, pa.int64()) for name in TALLIES)]
)
EDGES = pa.schema(
    [
        ("process", pa.int64()),
        ("position", pa.int64()),
        ("kind", pa.int8()),
        ("time_ns", pa.int64()),
        ("clock_ns", pa.int64()),
        ("source", pa.int64()),
    ]
)
COUNTS = pa.schema([("events", pa.int64()), ("deliveries", pa.int64()), ("outcomes", pa.int64())])


def audit_slice(table: pa.Table, piece: Slice, settings: RunSettings) -> SliceFindings:
    """Audit one slice of one run.

    `table` holds the run's events with view_low ≤ time_ns < view_high; others are ignored. The
    findings do not depend on the order, chunking or duplication of rows.
    """
    return audit_columns(columns_of(table), piece, settings)


def audit_columns(columns: Columns, piece: Slice, settings: RunSettings) -> SliceFindings:
    """Audit one slice of one run, its events given as columns."""
    run_id, members = piece.run_id, settings.members
    seen = (columns.time_ns >= piece.view_low) & (columns.time_ns < piece.view_high)
    if not seen.all():
        columns = columns.take(seen)
    found = [before_first_start(run_id, columns)] if piece.whole else []
    columns, conflicts = drop_repeats(run_id, columns)
    conflicts = conflicts.filter(_between(conflicts.column("time_ns"), piece))
    core = (columns.time_ns >= piece.low) & (columns.time_ns < piece.high)
    shared = settings.clock == "shared"
    matches = match(columns, members)
    sent = columns.time_ns[matches.send_rows]
    window = piece.window_ns
    decided = np.ones(len(sent), np.bool_)
    copied = matches
    if piece.low != TIME_MIN:
        decided &= sent >= piece.low - window
        # The previous slice accounts for earlier sends, even if the ε margin includes them here.
        settled = np.append(sent < piece.low - window, False)[matches.send]
        copied = replace(matches, send=np.where(settled, -1, matches.send))
    if piece.high != TIME_MAX:
        decided &= sent < piece.high - window
    copies = audit_copies(run_id, columns, copied, settings, core, decided)
    found += [conflicts, copies.violations]
    if shared:
        found.append(early_effects(run_id, columns, matches, core, settings.epsilon_ns))
    found.append(lifetime(run_id, columns, matches, settings, core))
    causal, fifo, not_overtaken = causal_order(run_id, columns, matches, core)
    found += [causal, fifo]
    # Without a lifetime, only outage recovery discards as overtaken. It abandons by timestamp, so
    # no delivery need justify the discard.
    if settings.lifetime_ns is not None:
        found.append(not_overtaken)
    own = columns.take(core) if not core.all() else columns
    if piece.whole:
        found.append(timelines(run_id, own, members))
    delivered = int(np.count_nonzero(own.kind == DELIVER))
    discarded = int(np.count_nonzero(own.kind == DISCARD))
    return SliceFindings(
        violations=merge(found),
        tallies=tally_table(copies.tallies),
        missing=copies.missing,
        stray=copies.stray,
        timelines=stretches(own, piece.low, members),
        edges=_edge_table(own),
        counts=pa.table([[len(own)], [delivered], [delivered + discarded]], schema=COUNTS),
    )


def _between(time_ns: pa.ChunkedArray, piece: Slice) -> pa.ChunkedArray:
    return pc.and_(pc.greater_equal(time_ns, piece.low), pc.less(time_ns, piece.high))


def tally_table(tallies: dict[str, I64]) -> pa.Table:
    """Return the counts of the pairs that have any, with the columns `TALLY`."""
    any_copy = np.zeros_like(tallies["written"], dtype=np.bool_)
    for counts in tallies.values():
        any_copy |= counts != 0
    source, process = np.nonzero(any_copy)
    return table_of(TALLY, source, process, *(tallies[name][source, process] for name in TALLIES))


def _edge_table(columns: Columns) -> pa.Table:
    rows = np.flatnonzero(np.isin(columns.kind, (START, END, GONE, INSTALL)))
    return table_of(EDGES, *(getattr(columns, name)[rows] for name in EDGES.names))
