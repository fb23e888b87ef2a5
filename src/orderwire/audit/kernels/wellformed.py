"""W1: the trace is well formed. All checks except `early` look at one process at a time."""

from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np
import pyarrow as pa

from orderwire.audit.kernels.columns import (
    END,
    SEND,
    START,
    TIME_MIN,
    Columns,
    group_starts,
    table_of,
)
from orderwire.audit.kernels.lives import LIFE_BITS, life_in, opens_life
from orderwire.audit.kernels.matching import Matches
from orderwire.audit.kernels.violations import no_violations, violations
from orderwire.base.tabular.arrays import I64, Bools


def drop_repeats(run_id: str, columns: Columns) -> tuple[Columns, pa.Table]:
    """Drop the duplicate rows of at-least-once delivery, and report those that conflict."""
    same = ~group_starts(columns.process, columns.position)
    if not same.any():
        return columns, no_violations()
    again = np.flatnonzero(same)
    differs = np.zeros(len(again), np.bool_)
    for name in ("kind", "time_ns", "clock_ns", "source", "number", "stamp_ns", "reason"):
        values = getattr(columns, name)
        differs |= values[again] != values[again - 1]
    if columns.lifetime_ns is not None:
        differs |= columns.lifetime_ns[again] != columns.lifetime_ns[again - 1]
    conflicts = violations(run_id, "W1", "conflict", columns, again[differs])
    return columns.take(~same), conflicts


def before_first_start(run_id: str, columns: Columns) -> pa.Table:
    """Report a leading `hole` where a restarted process lacks the START of its earlier incarnation.

    Its events precede the first START. A single such event that fits the positions is only a wrong
    time. Call this before `drop_repeats`.
    """
    found = set()
    for start in np.flatnonzero((columns.position == 0) & (columns.kind == START)):
        stop = np.searchsorted(columns.process, columns.process[start], side="right")
        position, time_ns = columns.position[start:stop], columns.time_ns[start:stop]
        if (early := time_ns < time_ns[0]).any():
            first = position[early].min()
            if first in position[~early] or first - 1 not in position or np.ptp(position[early]):
                found.add(start + early.argmax())
    details = {"expected_position": [0] * len(found)}
    return violations(run_id, "W1", "hole", columns, np.array([*found], np.int64), details=details)


@dataclass(frozen=True, slots=True)
class Head:
    """How far a process's timeline has been audited."""

    position: int = 0
    """The expected position of its next event."""
    number: int = 0
    """The expected number of its next send."""
    time_ns: int = TIME_MIN
    """The time of its last event."""
    ended: bool = False


def timelines(
    run_id: str, columns: Columns, members: int, heads: Mapping[int, Head] | None = None
) -> pa.Table:
    """Return the violations within each process's timeline, continuing from `heads`.

    Kinds: `hole` (events are missing before this one), `no-start`, `after-end`, `backwards` (its
    time is before the previous event's), `numbering` (a send is out of sequence), `stranger` (the
    process is not a member of the run).
    """
    count = len(columns)
    if count == 0:
        return no_violations()
    process, position, kind = columns.process, columns.position, columns.kind
    opens = group_starts(process)
    tables = []

    def report(name: str, rows: I64, **evidence: I64) -> None:
        tables.append(violations(run_id, "W1", name, columns, rows, details=evidence))

    heads = heads or {}
    begun = [heads.get(p, Head()) for p in process[opens].tolist()]
    again = opens_life(position)
    expected = np.zeros(count, np.int64)
    expected[1:] = position[:-1] + 1
    expected[opens] = [head.position for head in begun]
    # A killed process may lose its last events, so a new incarnation never counts as a hole.
    expected[again] = position[again]
    holes = np.flatnonzero(position != expected)
    report("hole", holes, expected_position=expected[holes])
    report("no-start", np.flatnonzero(((opens & (position == 0)) | again) & (kind != START)))
    previous = np.zeros(count, np.int64)
    previous[1:] = columns.time_ns[:-1]
    previous[opens] = [head.time_ns for head in begun]
    back = np.flatnonzero(columns.time_ns < previous)
    report("backwards", back, previous_ns=previous[back])
    after = np.zeros(count, np.bool_)
    after[1:] = kind[:-1] == END
    after[opens] = [head.ended for head in begun]
    report("after-end", np.flatnonzero(after & ~again))
    new = np.zeros(count, np.bool_)
    new[opens] = [head.position == 0 for head in begun]
    report("stranger", np.flatnonzero(new & ((process < 0) | (process >= members))))
    sends = np.flatnonzero(kind == SEND)
    if len(sends):
        first = group_starts(process[sends])
        number = columns.number[sends]
        following = np.zeros(len(sends), np.int64)
        following[1:] = number[:-1] + 1
        following[first] = [heads.get(p, Head()).number for p in process[sends[first]].tolist()]
        life = life_in(position[sends])
        following = np.where(life_in(following) < life, life << LIFE_BITS, following)
        wrong = (number != following) | (columns.source[sends] != process[sends])
        report("numbering", sends[wrong], expected_number=following[wrong])
    return pa.concat_tables(tables)


def early_effects(
    run_id: str, columns: Columns, matches: Matches, core: Bools, epsilon_ns: int
) -> pa.Table:
    """Return deliveries and other effects that precede their send by more than ε.

    This requires a shared clock. The slice that holds the send reports them, since it sees both
    events.
    """
    known = matches.send >= 0
    rows = matches.rows[known]
    sends = matches.send_rows[matches.send[known]]
    rows, sends = rows[core[sends]], sends[core[sends]]
    ahead = columns.time_ns[sends] - columns.time_ns[rows]
    wrong = np.flatnonzero(ahead > epsilon_ns)
    if len(wrong) == 0:
        return no_violations()
    details = {"before_send_ns": ahead[wrong]}
    return violations(
        run_id, "W1", "early", columns, rows[wrong], witness=sends[wrong], details=details
    )


STRETCHES = pa.schema(
    [
        ("low", pa.int64()),
        ("process", pa.int64()),
        ("first", pa.int64()),
        ("last", pa.int64()),
        ("first_number", pa.int64()),
        ("last_number", pa.int64()),
        ("ends", pa.bool_()),
        ("sound", pa.bool_()),
    ]
)
"""The part of each incarnation's timeline in the slice from `low`, to check that slices join up.

`first` and `last` are positions, and the numbers are those of its sends, or −1 without one. `ends`
means that its last event is END, and `sound` that nothing is wrong with it within the slice.
"""


def stretches(columns: Columns, low: int, members: int) -> pa.Table:
    """Return a slice's `STRETCHES`. `columns` must exclude the slice's margins."""
    process, position, kind = columns.process, columns.position, columns.kind
    count = len(columns)
    opens = group_starts(process, life_in(position))
    first = np.flatnonzero(opens)
    last = np.append(first[1:], count)[: len(first)] - 1
    bad = np.zeros(count, np.bool_)
    bad[1:] = ~opens[1:] & (
        (position[1:] != position[:-1] + 1)
        | (columns.time_ns[1:] < columns.time_ns[:-1])
        | (kind[:-1] == END)
    )
    bad |= (
        (process < 0)
        | (process >= members)
        | (((position == 0) | opens_life(position)) & (kind != START))
    )
    sends = np.flatnonzero(kind == SEND)
    group = np.cumsum(opens) - 1
    first_number = np.full(len(first), -1, np.int64)
    last_number = np.full(len(first), -1, np.int64)
    if len(sends):
        number, of = columns.number[sends], group[sends]
        bad[sends] |= columns.source[sends] != process[sends]
        wrong = (of[1:] == of[:-1]) & (number[1:] != number[:-1] + 1)
        bad[sends[1:][wrong]] = True
        last_number[of] = number
        first_number[of[::-1]] = number[::-1]
    sound = np.ones(len(first), np.bool_)
    sound[group[bad]] = False
    return table_of(
        STRETCHES,
        np.full(len(first), low),
        process[first],
        position[first],
        position[last],
        first_number,
        last_number,
        kind[last] == END,
        sound,
    )
