"""The rows of a table in a time range, as a subquery or in their order."""

from collections.abc import Iterator, Sequence
from functools import cached_property
from typing import NamedTuple

import pyarrow as pa

from orderwire.base import LocalProtocolError
from orderwire.pipeline.decoding.formats.tags.columns import is_tag_table
from orderwire.pipeline.storage.lake import Lake
from orderwire.pipeline.storage.reader.database import LakeCursor
from orderwire.pipeline.storage.reader.scans import Scan, ScanCondition
from orderwire.pipeline.storage.reader.spelling import literal, quoted
from orderwire.pipeline.storage.reader.versions import microseconds
from orderwire.pipeline.views.rows import SeriesNames, TagRows
from orderwire.pipeline.views.series import related_topics
from orderwire.server.console.tables.schema import (
    chosen,
    column_types,
    device_columns,
    live_conditions,
    numeric_columns,
    time_columns,
)
from orderwire.server.console.tables.view import DEVICE_BYTES_MAX, TIME_US_MAX, View

SORTED_BYTES_MAX = 32 << 20
"""More rows than this are sorted in several time ranges."""
POSITION = "_offset"
"""The column that orders a topic's rows of the same time."""
ORDER = [("micros", "ascending"), ("position", "ascending")]
_HISTOGRAM_SLOTS = 1_000
_ONE_STEP_ROWS = 1_000_000
_STEP_GROWTH = 4


class ScannedFile(NamedTuple):
    """A data file, as the table's log describes it. Unknown times are the widest possible."""

    rows: int
    first_us: int
    last_us: int


class Scanner:
    """One version of a table. Times are microseconds since 1970, and ends are exclusive."""

    def __init__(self, lake: Lake, view: View, reading: LakeCursor) -> None:
        """Read the table's schema. Raises LocalProtocolError if its rows have no time."""
        self.lake = lake
        self.name = name = view.table
        self.reading = reading
        schema = reading.schema(name)
        self.numbers = numeric_columns(schema)
        self.types = column_types(schema)
        self.groupings = device_columns(schema)
        self.has_tags = is_tag_table(schema.names)
        self.times = time_columns(schema)
        if self.has_tags:  # a reading without a time was replayed, and is older than its record
            del self.times[1:]
        self._tag_names = _tag_names(view) if self.has_tags else []
        self._live = live_conditions(schema)
        self._position = f'coalesce(t."{POSITION}", -1)' if POSITION in schema.names else "0"
        if not self.times:
            raise LocalProtocolError(
                f"table {name} has no column of type timestamp, so it has no history to draw"
            )

    @cached_property
    def files(self) -> list[ScannedFile]:
        """The data files, starting with the one that has the newest row."""
        version = self.reading.version(self.name)
        time = self.times[0]
        bounds = version.bounds(time.name) if pa.types.is_timestamp(time.kind) else {}
        files = []
        for file in version.files:
            known = [microseconds(each) for each in bounds.get(file.path, ())]
            files.append(ScannedFile(file.rows, *known or (0, TIME_US_MAX)))
        return sorted(files, key=lambda file: -file.last_us)

    def grouping(self, view: View) -> str | None:
        """Return the column that names the devices, if there is one. Raises LocalProtocolError."""
        if view.by is not None:
            chosen(self.groupings, view.by, self.name, "column of text or integers")
        return view.by or next(iter(self.groupings), None)

    def distinct(self, groupings: Sequence[str], view: View, limit: int) -> list[tuple[str, ...]]:
        """Return combinations of these columns' values. The first contains the view's `q`."""
        columns = {f"c{at}": self.groupings[name] for at, name in enumerate(groupings)}
        conditions = [f"strlen({columns['c0']}) <= {DEVICE_BYTES_MAX}"]
        if view.q:
            conditions.append(f"strpos(lower({columns['c0']}), lower({literal(view.q)})) > 0")
        selected = [f"{column} AS {alias}" for alias, column in columns.items()]
        rows = self.rows(*view.range_us, selected, conditions)
        found = self.run(f"SELECT DISTINCT {', '.join(columns)} FROM {rows} LIMIT {limit}")
        return [tuple(row.values()) for row in found.to_pylist()]

    def rows(
        self, start: int, end: int, selected: Sequence[str], conditions: Sequence[str] = ()
    ) -> str:
        """Return a subquery of the rows in a time range, with the columns of `ORDER`.

        Each time column has its own scan, so that the one for older rows skips most files. If
        the view has tags, only their rows are read, with the topics and times of the SQL views.
        """
        if self._tag_names:
            return self._tag_rows(start, end, selected, conditions)
        scans = []
        lacking: list[str] = []
        for at, time in enumerate(self.times):
            columns = [f"{time.micros} AS micros", f"{self._position} AS position", *selected]
            first, last = time.literal(start), time.literal(end, before=True)
            known = [
                ScanCondition(time.name, ">=", [first]),
                ScanCondition(time.name, "<=", [last]),
            ]
            known += (ScanCondition(other.name, "is null", []) for other in self.times[:at])
            where = " AND ".join([*lacking, f"{time.sql} BETWEEN {first} AND {last}", *conditions])
            source = self.reading.source(Scan(self.name, self._used([*columns, where]), known))
            scans.append(f"SELECT {', '.join(columns)} FROM {source} AS t WHERE {where}")
            lacking += [f"{time.sql} IS NULL", *self._live]
        return f"({' UNION ALL '.join(scans)})"

    def _tag_rows(
        self, start: int, end: int, selected: Sequence[str], conditions: Sequence[str]
    ) -> str:
        rows = TagRows(self.reading, self.name)
        used = [name for name in self._used([*selected, *conditions]) if name != "topic"]
        parts = (f"FROM {rows.between(names, start, end, used)}" for names in self._tag_names)
        return (
            f"(SELECT {', '.join(['micros', 'position', *selected])} "
            f"FROM ({' UNION ALL '.join(parts)}) AS t WHERE {' AND '.join(conditions) or 'true'})"
        )

    def _used(self, expressions: Sequence[str]) -> list[str]:
        """Return the columns to which these expressions refer as `t."name"`."""
        text = " ".join(expressions)
        names = self.reading.schema(self.name).names
        return [name for name in names if f"t.{quoted(name)}" in text]

    def run(self, query: str) -> pa.Table:
        """Return the whole result of a query."""
        return self.reading.execute(query).read_all()

    def in_order(
        self, start: int, end: int, selected: Sequence[str], conditions: Sequence[str]
    ) -> Iterator[pa.Table]:
        """Yield the `rows` in their order, in parts of a limited size.

        DuckDB would sort all rows in memory. A long range is therefore read in steps, and the size
        of each result decides the length of the next step.
        """
        stored = sum(f.rows for f in self.files if f.first_us < end and start <= f.last_us)
        step = (end - start) // (_STEP_GROWTH**2 if stored > _ONE_STEP_ROWS else 1)
        while start < end:
            step_end = min(end, start + step + 1)
            size = 1
            for part in self._sorted_parts(start, step_end, selected, conditions):
                size += part.nbytes
                yield part
            growth = min(_STEP_GROWTH, SORTED_BYTES_MAX * 0.8 / size)
            start = step_end
            step = int((step + 1) * growth)

    def _sorted_parts(
        self, start: int, end: int, selected: Sequence[str], conditions: Sequence[str]
    ) -> Iterator[pa.Table]:
        """Yield the rows of a time range in sorted parts.

        A range that proves too large is divided, down to a single time.
        """
        batches = []
        size = 0
        with self.reading.execute(f"FROM {self.rows(start, end, selected, conditions)}") as stream:
            for batch in stream:
                batches.append(batch)
                size += batch.nbytes
                if size > SORTED_BYTES_MAX:
                    if end - start > 1:
                        break
                    yield _sorted(batches)
                    batches = []
                    size = 0
        if size > SORTED_BYTES_MAX:
            rows_max = sum(map(len, batches)) * SORTED_BYTES_MAX // size * 7 // 8
            batches.clear()
            for part in self._divided(start, end, conditions, rows_max):
                yield from self._sorted_parts(*part, selected, conditions)
        elif batches:
            yield _sorted(batches)

    def _divided(
        self, start: int, end: int, conditions: Sequence[str], rows_max: int
    ) -> list[tuple[int, int]]:
        """Return shorter ranges, of which only the shortest can have more than `rows_max` rows."""
        width = -(-(end - start) // _HISTOGRAM_SLOTS)
        histogram = self.run(
            "SELECT min(micros) AS a, max(micros) + 1 AS z, count(*) AS rows "
            f"FROM {self.rows(start, end, [], conditions)} GROUP BY micros // {width} ORDER BY a"
        )
        parts: list[tuple[int, int]] = []
        free = 0
        for slot in histogram.to_pylist():
            if slot["rows"] > free:
                parts.append((slot["a"], slot["z"]))
                free = rows_max
            else:
                parts[-1] = parts[-1][0], slot["z"]
            free -= slot["rows"]
        return parts


def _tag_names(view: View) -> list[SeriesNames]:
    """Return disjoint names that include the view's tags, and the deaths that end their values."""
    deaths = {death for topic in view.topic for death in related_topics(topic)[1]}
    names = [SeriesNames({*view.topic} - deaths, view.tag), SeriesNames(deaths)]
    return [each for each in names if each.topics]


def _sorted(batches: Sequence[pa.RecordBatch]) -> pa.Table:
    """Join batches into a table that is sorted by `ORDER`.

    Files are often in order already, but they arrive with the newest one first.
    """
    by_start = sorted(batches, key=lambda batch: batch["micros"][:1].to_pylist())
    rows = pa.Table.from_batches(by_start).combine_chunks()
    times, positions = (rows[name].to_numpy() for name, _ in ORDER)
    is_tie_in_order = (times[:-1] == times[1:]) & (positions[:-1] <= positions[1:])
    return rows if ((times[:-1] < times[1:]) | is_tie_in_order).all() else rows.sort_by(ORDER)
