"""Computes the views whose rows depend on their neighbours, for some series in a time range.

A query's conditions must not change a row, so the neighbours outside of the range are read too.
One scan reads the range with a margin. Series that still lack neighbours are then searched in ever
longer steps. Those end at round times, so a dashboard that moves finds their results remembered.
"""

from collections.abc import Callable, Collection, Iterator, Sequence
from itertools import pairwise
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from orderwire.pipeline.errors import LakeError
from orderwire.pipeline.storage.reader.versions import TIME
from orderwire.pipeline.views import counters
from orderwire.pipeline.views.calendar import DAY_US, FIELDS, Integers, PlantCalendar
from orderwire.pipeline.views.holding import NEVER_US, HeldRows, HoldingRule
from orderwire.pipeline.views.rows import ARRIVAL, SeriesNames, TagRows, listed
from orderwire.pipeline.views.series import delivery, is_superseded, is_usable, related_topics

SERIES_MAX = 256
READ_BYTES_MAX = 32 << 20
"""A part with more rows than this is divided."""
_DIVISIONS = 8
_MARGIN_SHARE = 16
_GROWTH = 8
_ORDER = ("series", "micros", "position")
_DELIVERY = delivery(ARRIVAL, "topic", "quality")


class PartTooLargeError(LakeError):
    """A part's rows exceed `READ_BYTES_MAX`."""


class SeriesPart(NamedTuple):
    """Some series in a time range."""

    series: Sequence[tuple[str, str]]
    """Sorted topics and tags, without trailing spaces."""
    start: int
    end: int

    def divided(self) -> list["SeriesPart"]:
        """Return smaller parts with the same rows, or none."""
        if (count := len(self.series)) > 1:
            size = min(SERIES_MAX, -(-count // _DIVISIONS))
            return [
                self._replace(series=self.series[at : at + size]) for at in range(0, count, size)
            ]
        starts = range(self.start, self.end, -(-(self.end - self.start) // _DIVISIONS))
        ranges = pairwise([*starts, self.end]) if len(starts) > 1 else ()
        return [SeriesPart(self.series, *each) for each in ranges]


def held(
    rows: TagRows,
    part: SeriesPart,
    columns: Collection[str],
    calendar: PlantCalendar,
    holding_of: Callable[[str], HoldingRule],
) -> pa.Table:
    """Return these columns of the intervals that start in a part."""
    edges = calendar.edges(part.start, part.end - 1)
    reader = _Reader(rows, part, {*columns} & {"number", "text", "quality"}, is_counter=False)

    def lacks_earlier() -> Integers:
        return np.flatnonzero(reader.count(reader.times <= part.start) == 0)

    def lacks_later() -> Integers:
        has_earlier = reader.count(reader.times < part.end) > 0
        return np.flatnonzero(has_earlier & (reader.count(reader.times >= part.end) == 0))

    since = max(holding_of(topic).since_us for topic, _ in part.series)
    reader.read(lacks_earlier, lacks_later, until=max(int(edges[-1]), since))
    found = [np.zeros((3, 0), np.int64)]
    arrivals, is_retained = (reader.table[name].to_numpy() for name in _DELIVERY)
    for index, own in reader.slices():
        times = reader.times[own]
        series = HeldRows(times, np.append(times[1:], NEVER_US), arrivals[own], is_retained[own])
        at, starts, ends = holding_of(part.series[index][0]).pieces(series, edges)
        found.append(np.array([at + own.start, starts, ends]))
    at, starts, ends = pieces = np.hstack(found)
    is_wanted = reader.table["is_usable"].to_numpy()[at] & _is_within(starts, part)
    at, starts, ends = pieces[:, is_wanted]
    derived = {TIME: starts, "end_time": ends, "seconds": (ends - starts) / 1e6}
    derived["reading_time"] = reader.times[at]
    return reader.result(at, derived, columns, calendar, starts)


def increases(
    rows: TagRows, part: SeriesPart, columns: Collection[str], calendar: PlantCalendar
) -> pa.Table:
    """Return these columns of the steps that end in a part."""
    reader = _Reader(rows, part, {"number", *{*columns} & {"quality"}}, is_counter=True)

    def lacking(is_context: np.ndarray) -> np.ndarray:
        differences = np.diff(reader.table["number"].to_numpy(), prepend=0) * reader.follows
        has_fallen = reader.count(differences < 0) > 0
        needed = np.where(has_fallen, counters.CONTEXT_CHANGES, counters.CALM_CHANGES)
        is_change = differences != 0
        has_changed = reader.count(is_change & _is_within(reader.times, part)) > 0
        return np.asarray(has_changed & (reader.count(is_change & is_context) < needed))

    def lacks_earlier() -> Integers:
        lacks_previous = reader.count(~reader.follows & _is_within(reader.times, part)) > 0
        return np.flatnonzero(lacks_previous | lacking(reader.times < part.start))

    reader.read(lacks_earlier, lambda: np.flatnonzero(lacking(reader.times >= part.end)))
    numbers = reader.table["number"].to_numpy()
    amounts = np.zeros(len(numbers))
    doubts = np.zeros(len(numbers), np.int8)
    for _, own in reader.slices():
        amounts[own], doubts[own] = counters.steps(numbers[own])
    at = np.flatnonzero(reader.follows & _is_within(reader.times, part))
    derived = {
        TIME: reader.times[at],
        "previous_time": reader.times[at - 1],
        "increase": amounts[at],
        "doubt": pa.array(counters.DOUBTS).take(doubts[at]),
    }
    return reader.result(at, derived, columns, calendar, reader.times[at] - 1)


def _is_within(times: Integers, part: SeriesPart) -> np.ndarray:
    return (times >= part.start) & (times < part.end)


class _Reader:
    """Collects a part's rows and their neighbours, in `_ORDER`. `series` is an index in the part.

    A counter has only its usable numbers. Any other series has all rows that start or end a value.
    """

    table: pa.Table
    series: Integers
    times: Integers
    follows: np.ndarray
    """Whether the previous row is of the same series."""

    def __init__(
        self, rows: TagRows, part: SeriesPart, columns: Collection[str], *, is_counter: bool
    ) -> None:
        self._rows = rows
        self._part = part
        self._columns = sorted(columns)
        self._is_counter = is_counter

    def read(
        self,
        lacks_earlier: Callable[[], Integers],
        lacks_later: Callable[[], Integers],
        until: int = NEVER_US,
    ) -> None:
        """Read until no series lacks rows beyond the time that was reached.

        Raises PartTooLargeError.
        """
        _, start, end = self._part
        margin = 1 << (min(end - start, DAY_US) // _MARGIN_SHARE).bit_length()
        first = (min(start, self._rows.end) - margin) // margin * margin
        last = min(until, (end // margin + 2) * margin)
        everyone = np.arange(len(self._part.series))
        self._use(self._limited(self._query(everyone, first, last)))
        wanted, step = everyone, margin
        while first > self._rows.start and len(wanted := np.intersect1d(wanted, lacks_earlier())):
            step *= _GROWTH
            first, edge = max(self._rows.start, (first - step) // step * step), first
            self._add_nearest(wanted, first, edge, "DESC")
        wanted, step, until = everyone, margin, min(until, self._rows.end)
        while last < until and len(wanted := np.intersect1d(wanted, lacks_later())):
            step *= _GROWTH
            edge, last = last, min(until, (last // step + 2) * step)
            self._add_nearest(wanted, edge, last, "ASC")

    def count(self, mask: np.ndarray) -> Integers:
        """Return how many of these rows each series has."""
        return np.bincount(self.series[mask], minlength=len(self._part.series))

    def slices(self) -> Iterator[tuple[int, slice]]:
        """Yield each series that has rows, with their place."""
        for first, end in pairwise([*np.flatnonzero(~self.follows), len(self.follows)]):
            yield int(self.series[first]), slice(first, end)

    def result(
        self,
        at: Integers,
        derived: dict[str, np.ndarray | pa.Array],
        columns: Collection[str],
        calendar: PlantCalendar,
        calendar_times: Integers,
    ) -> pa.Table:
        """Return some columns for the rows with these indexes, and always their time."""
        found = derived | {name: self.table[name].take(at) for name in self._columns}
        for name, names in zip(("topic", "tag"), zip(*self._part.series, strict=True), strict=True):
            if name in columns:
                found[name] = pa.DictionaryArray.from_arrays(self.series[at], pa.array(names))
        if {*FIELDS.names} & {*columns}:
            found |= calendar.columns(calendar_times)
        return pa.table({name: found[name] for name in columns})

    def _use(self, table: pa.Table) -> None:
        keys = [table[name].to_numpy() for name in _ORDER]
        order = np.lexsort(keys[::-1])
        self.table = table.take(order)
        self.series, self.times = (each[order] for each in keys[:2])
        self.follows = np.diff(self.series, prepend=-1) == 0

    def _limited(self, query: str) -> pa.Table:
        batches = []
        size = 0
        with self._rows.reading.execute(query) as stream:
            for batch in stream:
                batches.append(batch)
                if (size := size + batch.nbytes) > READ_BYTES_MAX:
                    topic, tag = self._part.series[0]
                    raise PartTooLargeError(
                        f"tag {tag!r} of topic {topic!r} has over {READ_BYTES_MAX >> 20} MiB of "
                        "readings with the same time; leave it out, or query the table itself"
                    )
            return pa.Table.from_batches(batches, stream.schema)

    def _add_nearest(self, wanted: Integers, start: int, end: int, direction: str) -> None:
        """Add the first or last row of each series in a range, or enough of a counter's changes."""
        query = self._query(wanted, start, end)
        count = 1
        if self._is_counter:
            count = counters.CONTEXT_CHANGES + 2
            query = (
                f"FROM ({query}) WINDOW w AS (PARTITION BY series ORDER BY micros, position) "
                "QUALIFY number IS DISTINCT FROM lag(number) OVER w OR lead(number) OVER w IS NULL"
            )
        order = f"PARTITION BY series ORDER BY micros {direction}, position {direction}"
        nearest = self._rows.remembered(
            f"FROM ({query}) QUALIFY row_number() OVER ({order}) <= {count}"
        )
        if len(nearest):
            self._use(pa.concat_tables([self.table, nearest]))

    def _query(self, wanted: Integers, start: int, end: int) -> str:
        series = {index: self._part.series[index] for index in wanted.tolist()}
        columns = ", ".join(
            ["CAST(series AS BIGINT) AS series", "micros", "position", *self._columns]
        )
        stored = self._columns if self._is_counter else [*self._columns, ARRIVAL]
        rows = self._rows.between(SeriesNames.covering(series.values()), start, end, stored)
        if len(series) == 1:
            rows = f"(SELECT {wanted[0]} AS series, * FROM {rows})"
        else:
            rows += (
                f" JOIN {listed((index, *names) for index, names in series.items())} "
                "AS s (series, its_topic, its_tag) "
                "ON rtrim(topic, ' ') = its_topic AND rtrim(tag, ' ') = its_tag"
            )
        usable = is_usable("quality")
        if self._is_counter:
            return f"SELECT {columns} FROM {rows} WHERE {usable} AND {counters.is_count('number')}"
        columns += "".join(f", {sql} AS {name}" for name, sql in _DELIVERY.items())
        is_current = f"NOT {is_superseded('quality')}"
        query = f"SELECT {columns}, {usable} AS is_usable FROM {rows} WHERE {is_current}"
        deaths = [(at, it) for at, (topic, _) in series.items() for it in related_topics(topic)[1]]
        if not deaths:
            return query
        rows = self._rows.between(SeriesNames({it for _, it in deaths}), start, end, stored)
        return (
            f"{query} UNION ALL SELECT {columns}, false FROM {rows} "
            f"JOIN {listed(deaths)} AS s (series, death) ON topic = death WHERE {is_current}"
        )
