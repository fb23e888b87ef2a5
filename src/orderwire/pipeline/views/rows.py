"""The rows of a tag table in DuckDB's SQL, with the topics and times that they have in a view.

A replayed value without a time of its own has that of its arrival. It held by then at the latest.
"""

import hashlib
from collections.abc import Collection, Iterable, Sequence
from threading import Lock
from typing import NamedTuple
from weakref import WeakKeyDictionary

import pyarrow as pa

from orderwire.base.caches import remember
from orderwire.pipeline.decoding.formats.tags.columns import STORED
from orderwire.pipeline.storage.reader.database import SUMMARY_S, LakeCursor
from orderwire.pipeline.storage.reader.extremes import COLUMNS
from orderwire.pipeline.storage.reader.scans import PLACE, Scan, ScanCondition, key_name
from orderwire.pipeline.storage.reader.spelling import is_instant, literal, quoted, type_name
from orderwire.pipeline.storage.reader.versions import (
    TIME,
    FileComparison,
    LakeVersion,
    TableFile,
    microseconds,
)
from orderwire.pipeline.views.calendar import EARLIEST_US, LATEST_US
from orderwire.pipeline.views.series import BIRTH, position, related_topics

ARRIVAL = "_timestamp_ms"
SERIES_TOPIC = f"if(contains(topic, 'BIRTH/'), regexp_replace(topic, '{BIRTH}', '\\1DATA/'), topic)"
"""The topic that a view has for the stored `topic`."""
RESULTS_MAX = 1_024
RESULT_BYTES_MAX = 16 << 10
_RANGES_MAX = 64


class SeriesNames(NamedTuple):
    """Any of these topics with any of these tags. None means all. Trailing spaces are ignored."""

    topics: Collection[str] | None = None
    tags: Collection[str] | None = None

    @classmethod
    def covering(cls, series: Collection[tuple[str, str]]) -> "SeriesNames":
        """Return the names in these pairs of a topic and a tag."""
        return cls({topic for topic, _ in series}, {tag for _, tag in series})

    def stored(self) -> dict[str, list[str]]:
        """Return the values that each restricted column of the table may have."""
        topics = self.topics and [it for each in self.topics for it in related_topics(each)[0]]
        return {
            column: sorted({each.rstrip(" ") for each in values})
            for column, values in (("topic", topics), ("tag", self.tags))
            if values is not None
        }

    def condition(self) -> str:
        """Return the condition on stored rows. Its ranges let DuckDB skip row groups."""
        tests = []
        for column, names in self.stored().items():
            ends = [f"{name}!" for name in names]
            spans = zip(names, ends, strict=True)
            ranges = " OR ".join(
                f"{column} >= {literal(low)} AND {column} < {literal(high)}"
                for low, high in (spans if len(names) <= _RANGES_MAX else [(names[0], max(ends))])
            )
            listed = ", ".join(map(literal, names))
            tests.append(f"({ranges}) AND rtrim({column}, ' ') IN ({listed})" if names else "false")
        return " AND ".join(tests) or "true"


class FileSpan(NamedTuple):
    """The times that some rows of a file may have."""

    first: int
    last: int
    file: TableFile


_spans: WeakKeyDictionary[LakeVersion, tuple[list[FileSpan], list[FileSpan]]] = WeakKeyDictionary()
_results: dict[bytes, pa.Table] = {}
"""By a digest of the query, which names all of its files."""
_remembering = Lock()


class TagRows:
    """One version of a tag table.

    A subquery has the wanted columns, and `topic`, `tag`, `quality`, `position`, and the time as
    `instant` and `micros`.
    """

    def __init__(self, reading: LakeCursor, table: str) -> None:
        self.reading = reading
        self.table = table
        self.version = reading.version(table)
        if self.version not in _spans:
            _spans[self.version] = _file_spans(self.version)
        self.timed, self.untimed = _spans[self.version]
        """The files that may have rows with a `_time`, and those that may have others."""
        spans = self.timed + self.untimed
        self.start = max(EARLIEST_US, min((each.first for each in spans), default=0))
        self.end = min(LATEST_US, max((each.last + 1 for each in spans), default=0))
        """No row lies outside of these times."""

    def between(
        self, names: SeriesNames, start: int, end: int, columns: Collection[str] = ()
    ) -> str:
        """Return a subquery of the rows in a time range."""
        timed, untimed = (
            [each.file for each in spans if each.first < end and start <= each.last]
            for spans in (self.timed, self.untimed)
        )
        in_range = f"instant >= make_timestamptz({start}) AND instant < make_timestamptz({end})"
        return f"(FROM {self.within(names, timed, untimed, columns)} WHERE {in_range})"

    def within(
        self,
        names: SeriesNames,
        timed: Sequence[TableFile],
        untimed: Sequence[TableFile],
        columns: Collection[str] = (),
    ) -> str:
        """Return a subquery of the rows with a `_time` in some files, and the others in others."""
        stored = names.stored()
        timed, untimed = self.matching(names, timed), self.matching(names, untimed)
        has_births = "topic" not in stored or any("BIRTH/" in each for each in stored["topic"])
        wanted = dict.fromkeys(("tag", "quality", "_offset", *columns))
        selected = [
            f"{SERIES_TOPIC if has_births else 'topic'} AS topic",
            *map(self._value, wanted),
        ]
        offset = "_offset" if "_offset" in self.version.schema.names else "NULL"
        selected.append(f"{position(offset, 'quality')} AS position")
        time = quoted(key_name(TIME))
        if not is_instant(self.version.schema.field(TIME).type):
            time = f"make_timestamptz(epoch_us({TIME}))"

        def select(files: Sequence[TableFile], instant: str, condition: str, *more: str) -> str:
            read = {*COLUMNS, *wanted, *more} & {*self.version.schema.names, PLACE}
            if PLACE in read:
                files = sorted(files, key=lambda file: file.written_ms)
            rows = self.reading.select(Scan(self.table, sorted(read), keys=[TIME]), files)
            return (
                f"SELECT {instant} AS instant, epoch_us({instant}) AS micros, "
                f"{', '.join(selected)} FROM ({rows}) "
                f"WHERE {time} {condition} AND {names.condition()}"
            )

        selects = [select(timed, time, "IS NOT NULL")]
        if untimed:
            arrival_ms = ARRIVAL if ARRIVAL in self.version.schema.names else "NULL"
            arrival = f"make_timestamptz(1000 * {arrival_ms})"
            selects.append(select(untimed, arrival, "IS NULL", ARRIVAL))
        return f"({' UNION ALL '.join(selects)})"

    def matching(self, names: SeriesNames, files: Sequence[TableFile]) -> list[TableFile]:
        """Return those of the files that may have these names."""
        stored = names.stored().items()
        return self.version.matching([FileComparison(it, "=", of) for it, of in stored], files)

    def _value(self, column: str) -> str:
        """Return a column, or a null for one that another writer has left out."""
        if column == PLACE or column in self.version.schema.names:
            return quoted(column)
        return f"CAST(NULL AS {type_name(STORED.field(column).type)}) AS {column}"

    def series(
        self, names: SeriesNames, start: int = EARLIEST_US, end: int = LATEST_US
    ) -> pa.Table:
        """Return the `topic` and `tag` of at least the series with rows in a time range.

        `micros` is the last `_time` of each, or null.
        """
        conditions = []
        if start > self.start:
            conditions.append(ScanCondition(TIME, ">=", [f"make_timestamp({start})"]))
        if end < self.end:
            conditions.append(ScanCondition(TIME, "<=", [f"make_timestamp({end})"]))
        conditions += (
            ScanCondition(column, "=", list(map(literal, values)))
            for column, values in names.stored().items()
            if values
        )
        scan = Scan(self.table, COLUMNS, conditions, only_extremes=True)
        known = self.reading.extremes(scan, SUMMARY_S)
        others = self.reading.select(scan, known.unread + known.left_out)
        untimed = self.within(names, [], [each.file for each in self.untimed])
        return self.run(
            f"SELECT {SERIES_TOPIC} AS topic, tag, max(micros) AS micros FROM ("
            f"SELECT topic, tag, epoch_us(max({TIME})) AS micros "
            f"FROM ({known.query} UNION ALL {others}) WHERE {names.condition()} GROUP BY ALL "
            f"UNION ALL SELECT DISTINCT topic, tag, NULL FROM {untimed}"
            ") WHERE topic IS NOT NULL AND tag IS NOT NULL GROUP BY 1, 2"
        )

    def run(self, query: str) -> pa.Table:
        """Return the whole result of a query."""
        return self.reading.execute(query).read_all()

    def remembered(self, query: str) -> pa.Table:
        """Like `run`, for a query of nothing but these subqueries. Data files never change."""
        if any(file.vector for file in self.version.files):
            return self.run(query)
        key = hashlib.sha256(f"{self.version.identity} {query}".encode()).digest()
        if (rows := _results.get(key)) is None:
            rows = self.run(query)
            rows = rows.take(pa.array(range(len(rows)), pa.int64()))  # without DuckDB's buffers
        if rows.nbytes <= RESULT_BYTES_MAX:
            with _remembering:
                remember(_results, key, rows, RESULTS_MAX)
        return rows


def listed(rows: Iterable[Iterable[object]]) -> str:
    """Return a list of rows of texts and integers."""
    spelled = (", ".join(str(it) if type(it) is int else literal(it) for it in row) for row in rows)
    return f"(VALUES ({'), ('.join(spelled)}))"


def _file_spans(version: LakeVersion) -> tuple[list[FileSpan], list[FileSpan]]:
    if version.snapshot is None:
        return [], []
    times = version.bounds(TIME)
    arrivals = version.bounds(ARRIVAL) if ARRIVAL in version.schema.names else {}
    nulls = version.statistic("null_count", TIME)
    timed = []
    untimed = []
    for file in version.files:
        if file.path in times:
            first, last = map(microseconds, times[file.path])
            timed.append(FileSpan(first, last, file))
        elif nulls[file.path] != file.rows or file.vector or not file.rows:
            timed.append(FileSpan(EARLIEST_US, LATEST_US, file))
        if nulls[file.path] != 0:
            first, last = arrivals.get(file.path, (EARLIEST_US // 1_000, LATEST_US // 1_000))
            untimed.append(FileSpan(first * 1_000, last * 1_000, file))
    return timed, untimed
