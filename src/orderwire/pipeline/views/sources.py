"""A view as a subquery of DuckDB. The query's conditions only decide which rows are computed."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import date, datetime
from functools import lru_cache, partial
from itertools import product

import duckdb
import numpy as np
import pyarrow as pa

from orderwire.pipeline.storage.lake import Lake
from orderwire.pipeline.storage.reader.database import LakeCursor
from orderwire.pipeline.storage.reader.scans import Scan
from orderwire.pipeline.storage.reader.spelling import quoted
from orderwire.pipeline.storage.reader.versions import TIME, microseconds, outputs
from orderwire.pipeline.views import sequences
from orderwire.pipeline.views.accounts import account_of, gap_rows, known_until
from orderwire.pipeline.views.calendar import DAY_US, EARLIEST_US, FIELDS, LATEST_US, PlantCalendar
from orderwire.pipeline.views.catalog import TagView
from orderwire.pipeline.views.holding import holding_of
from orderwire.pipeline.views.last import last_of_names
from orderwire.pipeline.views.rows import SeriesNames, TagRows
from orderwire.pipeline.views.sequences import SERIES_MAX, PartTooLargeError, SeriesPart
from orderwire.pipeline.views.series import is_usable, related_topics

_SHIFT_US_MAX = 2 * DAY_US
_VALUES = ("number", "text", "bytes", "quality")

_Compute = Callable[[TagRows, SeriesPart], pa.Table]


def view_source(lake: Lake, reading: LakeCursor, view: TagView, scan: Scan) -> str:
    """Like `LakeCursor.source`, for a scan of a view."""
    source = _Source(lake, TagRows(reading, view.table), view, scan)
    by_kind = {
        "readings": source.readings,
        "last": source.last,
        "held": source.held,
        "increases": source.increases,
        "gaps": source.gaps,
    }
    fields = map(view.schema.field, scan.columns)
    results = [sql for each in fields for sql in outputs(scan, each, quoted(each.name))]
    return f"(SELECT {', '.join(results) or 'NULL'} FROM {by_kind[view.kind]()})"


class _Source:
    """Each public method returns an item of FROM, with at least the columns of the scan."""

    def __init__(self, lake: Lake, rows: TagRows, view: TagView, scan: Scan) -> None:
        assert rows.version.snapshot is not None
        self._lake = lake
        self._rows = rows
        self._schema = pa.schema(map(view.schema.field, dict.fromkeys([TIME, *scan.columns])))
        self._calendar = PlantCalendar.of(
            rows.version.snapshot.metadata().configuration, view.table
        )
        self._start, self._end = rows.start, LATEST_US
        """The range of `_time` in the rows that may matter."""
        names: dict[str, set[str]] = {}
        known = rows.reading.evaluated({text for each in scan.conditions for text in each.values})
        for column, operator, texts in scan.conditions:
            values = [known[text] for text in texts if known[text] is not None]
            if column in ("topic", "tag") and operator == "=":
                given = {str(each).rstrip(" ") for each in values}
                names[column] = names.get(column, given) & given
            elif values and (ranges := [self._range(column, each) for each in values]):
                if operator != "<=":
                    self._start = max(self._start, min(first for first, _ in ranges))
                if operator != ">=":
                    self._end = min(self._end, max(last for _, last in ranges) + 1)
        if "topic" in names:  # no view has the topic of a birth
            names["topic"] = {it for it in names["topic"] if it == related_topics(it)[0][-1]}
        self._names = SeriesNames(names.get("topic"), names.get("tag"))

    def _range(self, column: str, value: object) -> tuple[int, int]:
        """Return the first and the last `_time` of a row that has this value."""
        if column == "day" and type(value) is date:
            return self._calendar.midnight(value), self._calendar.midnight(value, 1)
        if isinstance(value, datetime) and EARLIEST_US < (time := microseconds(value)) < LATEST_US:
            if column == TIME:
                return time, time
            if column == "shift_start":
                return time, time + _SHIFT_US_MAX
            if column == "end_time":
                return int(self._calendar.edges(time - 1, time)[0]), time
        return EARLIEST_US, LATEST_US

    def readings(self) -> str:
        start, end = self._start, min(self._end, self._rows.end)
        columns = {*self._schema.names} & {*_VALUES}
        rows = self._rows.between(self._names, start, end, columns)
        if {*self._schema.names} & {*FIELDS.names}:
            # A join on ranges alone would hold all rows in memory.
            end = max(end, start + 1)
            days = np.arange(start // DAY_US, end // DAY_US + 2) * DAY_US
            cuts = np.union1d(days, self._calendar.edges(start, end))
            spans = {
                "utc_day": (cuts[:-1] - EARLIEST_US) // DAY_US,
                "low": cuts[:-1],
                "high": cuts[1:],
            }
            periods = self._rows.reading.register(
                pa.table(spans | self._calendar.columns(cuts[:-1]))
            )
            rows += (
                f" JOIN {periods} ON (micros + {-EARLIEST_US}) // {DAY_US} = utc_day "
                "AND low <= micros AND micros < high"
            )
        return f"(SELECT instant AS {TIME}, * FROM {rows} WHERE {is_usable('quality')})"

    def last(self) -> str:
        selected = {name: name for name in _VALUES if name in self._schema.names}
        found = last_of_names(self._rows, self._names, selected)
        columns = dict(zip(found.column_names, found.columns, strict=True))
        columns |= {TIME: found["micros"]} | self._calendar.columns(found["micros"])
        return self._registered(pa.table(columns))

    def gaps(self) -> str:
        report = account_of(self._lake, self._rows.table, self._rows.version)
        return self._registered(gap_rows(self._lake, report, self._calendar))

    def held(self) -> str:
        report = account_of(self._lake, self._rows.table, self._rows.version)
        known_us = known_until(report, self._rows.version)
        compute = partial(
            sequences.held,
            columns=self._schema.names,
            calendar=self._calendar,
            holding_of=lru_cache(SERIES_MAX)(partial(holding_of, report, known_us=known_us)),
        )
        part = SeriesPart(
            self._series(EARLIEST_US, LATEST_US), self._start, min(self._end, known_us)
        )
        return self._computed(compute, part)

    def increases(self) -> str:
        compute = partial(sequences.increases, columns=self._schema.names, calendar=self._calendar)
        start, end = self._start, min(self._end, self._rows.end)
        return self._computed(compute, SeriesPart(self._series(start, end), start, end))

    def _series(self, start: int, end: int) -> list[tuple[str, str]]:
        """Return at least the selected series that have rows in a time range."""
        topics, tags = self._names
        if topics is not None and tags is not None and min(len(topics), len(tags)) <= 1:
            return sorted(product(topics, tags))
        found = self._rows.series(self._names, start, end)
        pairs = zip(found["topic"].to_pylist(), found["tag"].to_pylist(), strict=True)
        return sorted({(topic.rstrip(" "), tag.rstrip(" ")) for topic, tag in pairs})

    def _computed(self, compute: _Compute, part: SeriesPart) -> str:
        """Compute a small part at once, and a larger one while the query reads it."""
        if not part.series or part.start >= part.end:
            return self._registered(self._schema.empty_table())
        if (whole := _attempted(compute, self._rows, part)) is not None:
            return self._registered(whole)

        def tables(reading: LakeCursor) -> Iterable[pa.Table]:
            rows = TagRows(reading, self._rows.table)
            return map(self._typed, _in_parts(compute, rows, part.divided()))

        return self._rows.reading.register_stream(self._schema, tables)

    def _typed(self, rows: pa.Table) -> pa.Table:
        return rows.select(self._schema.names).cast(self._schema)

    def _registered(self, rows: pa.Table) -> str:
        return self._rows.reading.register(self._typed(rows))


def _in_parts(compute: _Compute, rows: TagRows, parts: Sequence[SeriesPart]) -> Iterator[pa.Table]:
    for part in parts:
        if (whole := _attempted(compute, rows, part)) is None:
            yield from _in_parts(compute, rows, part.divided())
        else:
            yield whole


def _attempted(compute: _Compute, rows: TagRows, part: SeriesPart) -> pa.Table | None:
    """Return None if a part must be divided."""
    if len(part.series) > SERIES_MAX:
        return None
    try:
        return compute(rows, part)
    except PartTooLargeError:
        if not part.divided():
            raise
    except duckdb.OutOfMemoryException:
        if len(part.series) == 1:
            raise
    return None
