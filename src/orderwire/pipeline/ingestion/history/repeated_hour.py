"""Settles the local times that occur twice, by the order of a file's lines. Executors run it.

In `02:20, 02:40, 02:00, 02:20`, the clocks were set back after the second line. A series shows that
by its own readings. If a file lists all series by time, its lines show it for the slow ones too.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from typing import NamedTuple

from orderwire.pipeline.decoding.formats.tags.readings import AMBIGUOUS_TIME
from orderwire.pipeline.ingestion.history.reader import Row

_HALF_HOUR_US = 1_800_000_000
_DAY_US = 48 * _HALF_HOUR_US
_DISORDER_US = 60_000_000
"""A step back of up to this length is no change of the clocks."""


class Unsettled(NamedTuple):
    """A reading whose local time occurs twice. Its row has the first occurrence."""

    line: int
    second_us: int
    row: Row


def settled(readings: Iterable[Unsettled], rises: int, falls: int) -> Iterator[Row]:
    """Yield a row for each of a file's readings, which come in the order of their lines.

    `rises` and `falls` count the steps of the file's times, which may ascend or descend.
    """
    against, along = sorted((rises, falls))
    is_ordered = along > against and along >= 2 * (against - 1)  # the turn itself is one step
    by_change = defaultdict(list)
    for each in readings:
        by_change[each.row[0] // _DAY_US].append(each)
    for of_change in by_change.values():
        yield from _of_one_change(of_change[::-1] if falls > rises else of_change, is_ordered)


def _of_one_change(readings: Sequence[Unsettled], is_ordered: bool) -> Iterator[Row]:
    by_series = defaultdict(list)
    for each in readings:
        by_series[each.row[1:3]].append(each)
    groups: Iterable[Sequence[Unsettled]] = by_series.values()
    if _is_listed_by_time(readings):
        groups = [readings]
    for group in groups:
        turn = _turn(group) if is_ordered else None
        if turn is None:
            yield from _marked(group)
        else:
            yield from (each.row for each in group[:turn])
            yield from ((each.second_us, *each.row[1:]) for each in group[turn:])


def _is_listed_by_time(readings: Sequence[Unsettled]) -> bool:
    """Return whether they have successive lines, and one turn after which a series continues."""
    lines = {each.line for each in readings}
    if max(lines) - min(lines) >= len(lines) or (turn := _turn(readings)) is None:
        return False
    before, after = (
        {each.row[1:3] for each in part} for part in (readings[:turn], readings[turn:])
    )
    return not before.isdisjoint(after)


def _turn(readings: Sequence[Unsettled]) -> int | None:
    """Return the index of the first reading after the clocks were set back, if only one fits."""
    times_us = [each.row[0] for each in readings]
    is_hourly = len(times_us) == 2 and not times_us[0] % _HALF_HOUR_US
    if is_hourly and readings[0].row[:3] == readings[1].row[:3]:
        return 1
    steps = enumerate(pairwise(times_us), 1)
    turns = [at for at, (earlier, later) in steps if earlier - later > _DISORDER_US]
    return turns[0] if len(turns) == 1 else None


def _marked(readings: Iterable[Unsettled]) -> Iterator[Row]:
    """Where a series has a local time twice, as in a file sorted by it, use both occurrences."""
    counts = Counter[tuple[int, str, str]]()
    for _, second_us, row in readings:
        counts[row[:3]] += 1
        time_us = row[0] if counts[row[:3]] % 2 else second_us
        yield (time_us, *row[1:6], row[6] or AMBIGUOUS_TIME, row[7])
