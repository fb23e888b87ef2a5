"""Combines the findings of a run's slices, and resolves the cases that span several slices.

A *copy* is a per-destination message: a message paired with one of its destinations.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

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
    rows_of,
)
from orderwire.audit.kernels.copies import DROP_OF, DROPS, TALLIES
from orderwire.audit.kernels.lifetime import expires
from orderwire.audit.kernels.lives import LIFE_BITS, life_in
from orderwire.audit.kernels.slices import PARTS
from orderwire.audit.kernels.violations import merge, violation_rows
from orderwire.base.tabular.arrays import I64
from orderwire.trace.events import RunSettings

IN_FLIGHT_SLACKS = 10
"""A message without a lifetime may be in flight, with retransmissions, for this many times the
run's timer slack: one second for participants, by default."""


@dataclass(frozen=True, slots=True)
class SettledRun:
    """The combined result of a run's slices."""

    violations: pa.Table
    """Violations that only the whole run reveals: missing, spurious and undelivered messages."""
    accounting: dict[str, int]
    """Counts of per-destination messages.

    `written` = `delivered` + `late` + `expired` + `overtaken` + `refused` + `lost`. Of the lost:

    - `reported_lost` were reported by the transport;
    - `crashed` were sent before their destination last restarted, to a destination that is
      permanently gone, or in a group with membership views;
    - `unfinished` may still have been in flight when their destination ended;
    - `unaccounted` are violations.

    `delivered` = `in_time` + `overdue`. An overdue message left the ordering layer after its
    deadline, so a reader drops it instead of returning it to the application.
    """
    pairs: pa.Table
    """The counts `TALLIES`, by source and destination (`process`)."""
    incomplete: list[int]
    """Members whose trace has no START, or has no END although no GONE event names them.

    In an open run, only members that appear as a process, a sender or a destination count.
    """
    events: int
    deliveries: int
    outcomes: int
    slices_suffice: bool
    """False if the trace is so malformed that it must be audited as a single slice."""


def join_parts(parts: Sequence[Mapping[str, pa.Table]]) -> dict[str, pa.Table]:
    """Concatenate the tables of several slices, by name."""
    return {
        name: pa.concat_tables([part[name] for part in parts]).combine_chunks()
        for name in PARTS
        if name in parts[0]
    }


def settle(
    run_id: str,
    settings: RunSettings,
    parts: Mapping[str, pa.Table],
    *,
    whole: bool,
    spent: Mapping[tuple[int, int], int] | None = None,
) -> SettledRun:
    """Resolve the unmatched sends and outcomes that a run's slices left.

    `parts` holds the joined tables of all slices. `whole` means that one slice covered the run.
    `spent` counts, by (source, destination), the reported losses that are already matched with
    copies; those copies are not in `parts`.
    """
    members = settings.members
    order = [("low", "ascending"), ("process", "ascending"), ("first", "ascending")]
    sound, sends = _join_timelines(parts["timelines"].sort_by(order))
    ends = _ends(parts["edges"], members)
    gone = _gone(parts["edges"])
    ended_incarnations = _ended_incarnations(parts["edges"])
    started = {p for p, kind in rows_of(parts["edges"], "process", "kind") if kind == START}
    expected = appearing(parts) if settings.is_open else range(members)
    incomplete = [p for p in expected if p not in started or not (p in ends or p in gone)]
    copies = rows_of(parts["missing"], "source", "number", "process")
    missing: _Unmatched = dict(
        zip(copies, rows_of(parts["missing"], *_MISSING_VALUES), strict=True)
    )
    tallies = _sum(parts["tallies"], members)
    suffice = whole or sound
    spurious = []
    outcomes = rows_of(parts["stray"], *_STRAY_ROW)
    for source, number, process, position, time_ns, kind, reason in outcomes:
        if kind == DISCARD:
            if reason in DROP_OF and missing.pop((source, number, process), None) is not None:
                tallies[DROP_OF[reason]][source, process] += 1
                tallies["missing"][source, process] -= 1
        elif kind == DELIVER:
            incarnation = source, number >> LIFE_BITS
            beyond = number >= sends.get(incarnation, incarnation[1] << LIFE_BITS)
            if 0 <= source < members and incarnation not in ended_incarnations and beyond:
                continue  # The sender's trace is truncated, so the send may have happened.
            if whole or beyond or not 0 <= source < members:
                spurious.append((process, position, time_ns, source, number))
            else:
                suffice = False
    tables = [_rows(run_id, "C1", "spurious", spurious)]
    reported = tallies["reported_lost"].copy()
    for pair, count in (spent or {}).items():
        reported[pair] -= count
    restarted_ns = restarts(parts["edges"]) | dict.fromkeys(gone, TIME_MAX)
    # In a group with membership views, T3 checks for missing deliveries instead.
    has_views = bool(pc.any(pc.equal(parts["edges"].column("kind"), INSTALL)).as_py())
    owed = {
        copy: values
        for copy, values in missing.items()
        if not (has_views or values[2] < restarted_ns.get(copy[2], TIME_MIN))
    }
    lost, undelivered, unfinished = _classify_missing(owed, settings, ends, reported)
    tables.append(_rows(run_id, "C1", "missing", [(p, -1, -1, s, n) for s, n, p in lost]))
    tables.append(
        _rows(run_id, "C2", "undelivered", [(p, -1, -1, s, n) for s, n, p in undelivered])
    )
    counts = parts["counts"]
    events, deliveries, judged = (
        int(np.sum(counts.column(name).to_numpy())) for name in ("events", "deliveries", "outcomes")
    )
    sums = {name: int(tallies[name].sum()) for name in TALLIES}
    return SettledRun(
        violations=merge(tables),
        accounting={
            "written": sums["written"],
            "delivered": sums["delivered"],
            "in_time": sums["delivered"] - sums["overdue"],
            "overdue": sums["overdue"],
            **{name: sums[name] for name in DROPS},
            "lost": sums["missing"],
            "reported_lost": sums["reported_lost"],
            "crashed": len(missing) - len(owed),
            "unfinished": unfinished,
            "unaccounted": len(lost) + len(undelivered),
        },
        pairs=_pairs(tallies),
        incomplete=incomplete,
        events=events,
        deliveries=deliveries,
        outcomes=judged,
        slices_suffice=suffice,
    )


_STRAY_ROW = ("source", "number", "process", "position", "time_ns", "kind", "reason")
_MISSING_VALUES = ("stamp_ns", "deadline_ns", "time_ns", "received_ns")
_Copy = tuple[int, int, int]
"""(source, number, destination)."""


_Unmatched = dict[_Copy, tuple[int, ...]]
"""`_MISSING_VALUES` of the copies without an outcome in their own slice. A later slice may hold the
outcome."""


def _classify_missing(
    missing: _Unmatched,
    settings: RunSettings,
    ends: Mapping[int, tuple[int, int]],
    reported: I64,
) -> tuple[list[_Copy], list[_Copy], int]:
    """Return the unreported losses, the undelivered copies, and the count of unfinished ones.

    A copy that arrived in time must be delivered, and any other must be reported lost. The
    transport reports losses in send order, so reports are matched with the earliest copies. A copy
    is unfinished if its destination ended before the deadline or has no END. When nothing arrives,
    the transport times out by the run's lifetime, so a report may come after the copy's own
    deadline.
    """
    lost: list[_Copy] = []
    undelivered: list[_Copy] = []
    unfinished = 0
    reports_left = reported.tolist()
    in_flight_ns = IN_FLIGHT_SLACKS * settings.timer_slack_ns
    for copy, (stamp_ns, deadline_ns, time_ns, received_ns) in sorted(missing.items()):
        source, _, process = copy
        end = ends.get(process)
        if settings.lifetime_ns is None:
            over = end is not None and time_ns + in_flight_ns < end[0]
        else:
            over = end is not None and expires(stamp_ns, settings.lifetime_ns) < end[1]
        if 0 <= received_ns <= deadline_ns:
            if over or (end is not None and deadline_ns < end[1]):
                undelivered.append(copy)
            else:
                unfinished += 1
        elif reports_left[source][process] > 0:
            reports_left[source][process] -= 1
        elif over:
            lost.append(copy)
        else:
            unfinished += 1
    return lost, undelivered, unfinished


def appearing(parts: Mapping[str, pa.Table]) -> list[int]:
    """Return the processes that have events, or that are a message's source or destination."""
    seen: set[int] = set(parts["edges"].column("process").to_pylist())
    seen.update(parts["timelines"].column("process").to_pylist())
    for name in ("tallies", "missing", "stray"):
        for column in ("source", "process"):
            seen.update(pc.unique(parts[name].column(column)).to_pylist())
    return sorted(process for process in seen if process >= 0)


def _join_timelines(timelines: pa.Table) -> tuple[bool, dict[tuple[int, int], int]]:
    """Return whether the slices' timelines join up, and each incarnation's next message number.

    An incarnation is (process, index). Its message numbers start at `index << LIFE_BITS`.
    """
    expected: dict[tuple[int, int], tuple[int, int]] = {}
    ended: set[tuple[int, int]] = set()
    sound = True
    names = ("process", "first", "last", "first_number", "last_number", "ends", "sound")
    for row in rows_of(timelines, *names):
        process, first, last, first_number, last_number, ends, clean = row
        incarnation = process, first >> LIFE_BITS
        begin = incarnation[1] << LIFE_BITS
        position, number = expected.get(incarnation, (begin, begin))
        sound = sound and clean and incarnation not in ended and first == position
        if first_number >= 0:
            sound = sound and first_number == number
            number = last_number + 1
        expected[incarnation] = (last + 1, number)
        if ends:
            ended.add(incarnation)
    return sound, {incarnation: number for incarnation, (_, number) in expected.items()}


def _ends(edges: pa.Table, members: int) -> dict[int, tuple[int, int]]:
    """Return the (time, clock) of the END of each member's last incarnation, if it has one."""
    rows = sorted(rows_of(edges, "position", "process", "kind", "time_ns", "clock_ns"))
    ends: dict[int, tuple[int, int]] = {}
    for position, process, kind, time_ns, clock_ns in rows:
        if kind == END and 0 <= process < members:
            ends[process] = (time_ns, clock_ns)
        elif kind == START and position >> LIFE_BITS:
            ends.pop(process, None)
    return ends


def _ended_incarnations(edges: pa.Table) -> set[tuple[int, int]]:
    """Return the incarnations that have an END, as (process, index)."""
    ends = edges.filter(pc.field("kind") == END)
    lives = life_in(ends.column("position").to_numpy()).tolist()
    return set(zip(ends.column("process").to_pylist(), lives, strict=True))


def _gone(edges: pa.Table) -> set[int]:
    """Return the processes that were reported GONE and have no later START or END."""
    gone: set[int] = set()
    for _, process, kind, source in sorted(rows_of(edges, "time_ns", "process", "kind", "source")):
        if kind == GONE:
            gone.add(source)
        elif kind in (START, END):
            gone.discard(process)
    return gone


def restarts(edges: pa.Table) -> dict[int, int]:
    """Return the `time_ns` of the last restart of each process that restarted."""
    again = edges.filter((pc.field("kind") == START) & (pc.field("position") > 0))
    times: dict[int, int] = {}
    for process, time_ns in rows_of(again, "process", "time_ns"):
        times[process] = max(time_ns, times.get(process, time_ns))
    return times


def _sum(table: pa.Table, members: int) -> dict[str, I64]:
    source = table.column("source").to_numpy()
    process = table.column("process").to_numpy()
    sums = {}
    for name in TALLIES:
        counts = np.zeros((members, members), np.int64)
        np.add.at(counts, (source, process), table.column(name).to_numpy())
        sums[name] = counts
    return sums


def _pairs(tallies: Mapping[str, I64]) -> pa.Table:
    source, process = np.nonzero(np.any([counts != 0 for counts in tallies.values()], axis=0))
    values = {name: tallies[name][source, process] for name in TALLIES}
    return pa.table({"source": source, "process": process, **values})


def _rows(
    run_id: str, check: str, kind: str, rows: Sequence[tuple[int, int, int, int, int]]
) -> pa.Table:
    process, position, time_ns, source, number = np.array(rows, np.int64).reshape(-1, 5).T
    return violation_rows(
        run_id,
        check,
        kind,
        process=process,
        position=position,
        time_ns=time_ns,
        source=source,
        number=number,
    )
