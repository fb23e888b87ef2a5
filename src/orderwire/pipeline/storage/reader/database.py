"""A lake's locked-down DuckDB database, and the statements that read from it."""

import math
import os
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from threading import Lock
from typing import Any, NamedTuple, TypeVar

import duckdb
import pyarrow as pa
from deltalake.exceptions import DeltaError

from orderwire.base.tabular.locations import Location, S3Path
from orderwire.pipeline.errors import InterferenceError, LakeError
from orderwire.pipeline.storage.catalog import TableCatalog
from orderwire.pipeline.storage.parts import ROW_GROUP_ROWS
from orderwire.pipeline.storage.reader.extremes import COLUMNS, Summaries, uncovered
from orderwire.pipeline.storage.reader.scans import Scan, key_name
from orderwire.pipeline.storage.reader.spelling import as_pattern, is_instant, literal, quoted
from orderwire.pipeline.storage.reader.versions import (
    TIME,
    FileComparison,
    LakeVersion,
    TableFile,
    outputs,
)
from orderwire.pipeline.storage.tables import TABLES

MEMORY_MIB = 1_024
"""For all running statements. One that needs more fails, because nothing is spilled to disk."""
THREADS_MAX = 4
BATCH_ROWS = 8_192
BATCH_BYTES = 4 << 20
_FETCHED_ROWS = 16
"""Each row may have a camera's frame."""
FOOTER_CHUNKS_MAX = 50_000
"""DuckDB keeps the footers that it has read, with under 1 kB per column of a row group."""
SUMMARY_S = 1.0
"""How long a statement extends the summaries, if it could do with less than they contain."""
ATTEMPTS_MAX = 3
CONSTANTS_MAX = 1_000
_CONSTANT_SIZE = 500
_ERRORS = {name.lower(): kind for name, kind in vars(duckdb).items() if name.endswith("Exception")}
_TRACEBACK = re.compile(r"(?s)\A[\w :]*Traceback .*\n\w+Error: ([^\n]*)")
"""How an exception of `LakeObjects` arrives."""
_T = TypeVar("_T")


class _Database:
    """An in-memory database that can open only the lake's files, and cannot be reconfigured."""

    def __init__(self, root: Location, memory_mib: int) -> None:
        self.is_retired = False
        """Set by too many footers, a fatal error or a changed link. The reader then replaces it."""
        self._footers: set[str] = set()
        """The paths of the files whose footers DuckDB may hold."""
        self._chunks = 0
        """An estimate of the column chunks in those footers."""
        self.connection = duckdb.connect(
            config={
                "autoinstall_known_extensions": False,
                "autoload_known_extensions": False,
                "allow_community_extensions": False,
                "allow_persistent_secrets": False,
                "python_enable_replacements": False,
                "enable_external_file_cache": False,
                "temp_directory": "",
                "memory_limit": f"{memory_mib}MiB",
                "threads": min(THREADS_MAX, os.cpu_count() or 1),
            }
        )
        self.folders = _folders(root)
        if isinstance(root, S3Path):
            from orderwire.pipeline.storage.reader.store import LakeObjects

            self.connection.register_filesystem(LakeObjects(root))
        settings = {
            "async_threads": 8 if isinstance(root, S3Path) else 0,  # they cost CPU time per file
            "TimeZone": "'UTC'",
            "Calendar": "'gregorian'",
            "parquet_metadata_cache": "true",
            "parquet_can_have_nan": "true",  # a footer's bounds leave NaN out
            "enable_geoparquet_conversion": "false",
            "allowed_directories": f"[{', '.join(map(literal, self.folders))}]",
            "enable_external_access": "false",
            "lock_configuration": "true",
        }
        for name, value in settings.items():
            self.connection.execute(f"SET GLOBAL {name} = {value}")

    def count_footers(self, files: Sequence[TableFile], columns: int) -> None:
        """Retire the database when it has many footers, because it never forgets any."""
        for file in files:
            if file.path not in self._footers:
                self._footers.add(file.path)
                self._chunks += columns * (2 + file.rows // ROW_GROUP_ROWS)
        self.is_retired |= self._chunks > FOOTER_CHUNKS_MAX


def _folders(root: Location) -> list[str]:
    """Return what DuckDB may read. It resolves links, and a table's folder may be one."""
    if isinstance(root, S3Path):
        from orderwire.pipeline.storage.reader.store import PREFIX

        return [PREFIX]
    linked = (log.parent for log in root.glob("*/_delta_log") if log.parent.is_symlink())
    folders = {f"{folder.resolve()}/" for folder in (root, *linked)}
    return sorted(folders | {as_pattern(f"{root}/")})


class LakeReader:
    """Reads one lake, which need not exist yet. It is thread-safe."""

    def __init__(self, lake: TableCatalog, memory_mib: int | None = None) -> None:
        self.lake = lake
        self.summaries = Summaries()
        self.constants: dict[str, object] = {}
        """The values of recent constant expressions, by their SQL."""
        self._memory_mib = memory_mib or MEMORY_MIB
        self._database: _Database | None = None
        """None before the first statement, and after `close`."""
        self._versions: dict[str, LakeVersion] = {}
        """By table, the newest version that was found."""
        self._connecting = Lock()
        self._opening = Lock()

    def close(self) -> None:
        """Release the database as soon as no statement uses it."""
        self._database = None

    @contextmanager
    def reading(self) -> Iterator["LakeCursor"]:
        """Yield the cursor for one statement."""
        with self._connecting:
            if self._database is None or self._database.is_retired:
                self._database = _Database(self.lake.root, self._memory_mib)
            database = self._database
            cursor = database.connection.cursor()
        with cursor:
            yield LakeCursor(self, database, cursor)

    def run(self, work: Callable[["LakeCursor"], _T]) -> _T:
        """Call a function with a reading, and with a new one if a file was removed meanwhile."""
        for _ in range(ATTEMPTS_MAX - 1):
            with suppress(InterferenceError), self.reading() as reading:
                return work(reading)
        with self.reading() as reading:
            return work(reading)

    def newest(self, table: str) -> LakeVersion:
        """Return a table's newest version. Raises LakeError."""
        known = self._versions.get(table)
        if known and known.snapshot and known.snapshot.is_newest():
            return known
        with self._opening:  # a dashboard's panels arrive together
            known = self._versions.pop(table, None)
            if table in TABLES:
                snapshot, schema = self.lake.snapshot(table), TABLES[table].schema
            else:
                snapshot = self.lake.existing(table)
                schema = snapshot.columns
            if known is None or known.snapshot is not snapshot:
                known = LakeVersion(snapshot, schema, known)
            self._versions[table] = known
            return known


class ExtremeParts(NamedTuple):
    """The parts of a scan with `only_extremes`."""

    query: str
    """The rows that stand for all other files."""
    unread: list[TableFile]
    """The files that a later statement will summarise."""
    left_out: list[TableFile]
    """Those that have too many tags, or that the range of times divides."""


class _Stream:
    """Arrow's interface for rows. Each scan of them starts again."""

    def __init__(self, schema: pa.Schema, batches: Callable[[], Iterator[pa.RecordBatch]]) -> None:
        self._schema = schema
        self._batches = batches

    def __arrow_c_schema__(self) -> object:
        return self._schema.__arrow_c_schema__()

    def __arrow_c_stream__(self, requested_schema: object = None) -> object:
        reader = pa.RecordBatchReader.from_batches(self._schema, self._batches())
        return reader.__arrow_c_stream__(requested_schema)


class LakeCursor:
    """One statement's cursor, which sees one version of each table.

    Its methods and its results raise duckdb.Error, LakeError for a table that cannot be read, and
    InterferenceError if a new reading may succeed. Only `interrupt` is for other threads.
    """

    def __init__(
        self, reader: LakeReader, database: _Database, cursor: duckdb.DuckDBPyConnection
    ) -> None:
        self._reader = reader
        self._database = database
        self._cursor = cursor
        self._versions: dict[str, LakeVersion] = {}
        self._registered = 0
        self._result: pa.RecordBatchReader | None = None
        """The last result of `execute`, until the next use of the cursor closes it."""
        self._is_interrupted = False
        self._producers: set[LakeCursor] = set()
        """The cursors that produce the rows of `register_stream` at present."""
        self._failure: Exception | None = None
        """The error of such a producer, of which DuckDB keeps only the text."""

    def version(self, table: str) -> LakeVersion:
        """Return the version of a table that this statement sees."""
        if table not in self._versions:
            self._versions[table] = self._reader.newest(table)
        return self._versions[table]

    def schema(self, table: str) -> pa.Schema:
        """Return a table's columns."""
        return self.version(table).schema

    def source(self, scan: Scan) -> str:
        """Return a subquery with at least the rows that a scan needs. Instants are TIMESTAMP."""
        if not scan.only_extremes or not set(COLUMNS) <= set(self.schema(scan.table).names):
            return f"({self.select(scan, self.files(scan))})"
        seconds = math.inf if TIME in scan.columns else SUMMARY_S
        if any(each.column != TIME for each in scan.conditions):  # most row groups are skipped
            seconds = 0
        known = self.extremes(scan, seconds)
        return f"({known.query} UNION ALL {self.select(scan, known.unread + known.left_out)})"

    def files(self, scan: Scan) -> list[TableFile]:
        """Return the files that may have a matching row."""
        return self.version(scan.table).matching(self._comparisons(scan))

    def select(self, scan: Scan, files: Sequence[TableFile]) -> str:
        """Return a query of all rows in some of a table's files."""
        version = self.version(scan.table)
        self._database.count_footers(files, len(version.schema))
        with self._explained():
            return version.select(scan, files, self._comparisons(scan), self.register)

    def extremes(self, scan: Scan, seconds: float) -> ExtremeParts:
        """Summarise further files for about this time, starting with the newest."""
        version = self.version(scan.table)
        comparisons = self._comparisons(scan)
        files = version.matching(comparisons)
        of_times = [each for each in comparisons if each.column == TIME]
        whole = set(version.within(of_times))
        if len(of_times) < sum(each.column == TIME for each in scan.conditions):
            whole.clear()
        field = version.schema.field(TIME)
        time = quoted(key_name(TIME) if is_instant(field.type) else TIME)

        def summarise(step: Sequence[TableFile]) -> pa.RecordBatchReader:
            rows = self.select(Scan(scan.table, COLUMNS, keys=[TIME]), step)
            return self.execute(
                f"SELECT topic, tag, min({time}) AS first, max({time}) AS last FROM ({rows}) "
                "GROUP BY ALL"
            )

        wanted = [file for file in files if file in whole]
        summaries = self._reader.summaries.extended(
            version, wanted, seconds, summarise, self._check
        )
        used = [each for each in summaries if each.rows is not None and each.files <= whole]
        unread = uncovered(wanted, summaries)
        left_out = sorted(set(uncovered(files, used)) - set(unread))
        if not used:
            return ExtremeParts(self.select(scan, []), unread, left_out)
        rows = self.register(pa.concat_tables(each.rows for each in used))
        fields = map(version.schema.field, scan.columns)
        results = ", ".join(sql for each in fields for sql in outputs(scan, each, each.name))
        both = f"SELECT topic, tag, unnest([first, last]) AS {TIME} FROM {rows}"
        return ExtremeParts(f"SELECT {results or 'NULL'} FROM ({both})", unread, left_out)

    def _comparisons(self, scan: Scan) -> list[FileComparison]:
        """Evaluate the conditions, and leave out those by which no file can be skipped."""
        version = self.version(scan.table)
        known = self.evaluated({text for each in scan.conditions for text in each.values})
        comparisons = []
        for column, operator, texts in scan.conditions:
            values = [known[text] for text in texts if known[text] is not None]
            if all(version.is_comparable(column, value) for value in values):
                comparisons.append(FileComparison(column, operator, values))
        return comparisons

    def evaluated(self, constants: Collection[str]) -> dict[str, object]:
        """Return the values of expressions. A dashboard's panels share most of them."""
        shared = self._reader.constants
        known = {text: shared[text] for text in constants if text in shared}
        if missing := [text for text in constants if text not in known]:
            known.update(zip(missing, self.values(missing), strict=True))
            kept = shared if len(shared) < CONSTANTS_MAX else {}
            small = {text: it for text, it in known.items() if len(f"{text}{it}") <= _CONSTANT_SIZE}
            self._reader.constants = kept | small
        return known

    def register(self, rows: pa.Table | _Stream) -> str:
        """Return a name under which this statement can read these rows."""
        self._end_result()
        self._registered += 1
        name = f"\x01{self._registered}"
        self._cursor.register(name, rows)
        return quoted(name)

    def register_stream(
        self, schema: pa.Schema, produce: Callable[["LakeCursor"], Iterable[pa.Table]]
    ) -> str:
        """Like `register`, for rows that are produced while they are read, with another cursor."""

        def batches() -> Iterator[pa.RecordBatch]:
            with self._reader.reading() as producer:
                producer._versions = self._versions
                self._producers.add(producer)
                try:
                    for rows in produce(producer):
                        yield from rows.to_batches()
                except Exception as error:
                    self._failure = error
                    raise
                finally:
                    self._producers.remove(producer)

        return self.register(_Stream(schema, batches))

    def execute(self, sql: str) -> pa.RecordBatchReader:
        """Start a single query. Its result ends with the next use of this reading."""
        with self._explained():
            # After `execute`, DuckDB would hold all rows for Arrow, outside the limit on memory.
            relation = self._cursor.sql(self._checked(sql))
            stream = self._result = relation.to_arrow_reader(BATCH_ROWS)

        def batches() -> Iterator[pa.RecordBatch]:
            with self._explained():
                yield from stream

        return pa.RecordBatchReader.from_batches(stream.schema, batches())

    def rows(self, sql: str) -> Iterator[list[tuple[Any, ...]]]:
        """Like `execute`, with Python's values. It plans only once, which suits a small query."""
        batch: list[tuple[Any, ...]] = []
        size = 0
        with self._explained():
            result = self._cursor.execute(self._checked(sql))
            while rows := result.fetchmany(_FETCHED_ROWS):
                batch += rows
                size += sum(len(it) for row in rows for it in row if isinstance(it, (str, bytes)))
                if len(batch) >= BATCH_ROWS or size >= BATCH_BYTES:
                    yield batch
                    batch = []
                    size = 0
        if batch:
            yield batch

    def values(self, constants: Sequence[str]) -> tuple[object, ...]:
        """Return the values of expressions."""
        ((row,),) = self.rows(f"SELECT {', '.join(constants)}")
        return row

    def interrupt(self) -> None:
        """End the statement. Repeat the call, because DuckDB misses it just before a query."""
        self._is_interrupted = True
        for producer in list(self._producers):
            producer.interrupt()
        with suppress(duckdb.ConnectionException):
            self._cursor.interrupt()

    def _check(self) -> None:
        if self._is_interrupted:
            raise duckdb.InterruptException("the statement was interrupted")

    def _end_result(self) -> None:
        if self._result is not None:
            self._result.close()
            self._result = None

    def _checked(self, sql: str) -> duckdb.Statement:
        self._check()
        self._end_result()
        statements = self._cursor.extract_statements(sql)
        # DuckDB would let other statements write into the lake's folder.
        if [each.type for each in statements] != [duckdb.StatementType.SELECT]:
            raise duckdb.PermissionException("the reader runs only a single SELECT")
        return statements[0]

    @contextmanager
    def _explained(self) -> Iterator[None]:
        try:
            yield
        except (duckdb.Error, DeltaError, OSError) as error:
            self._check()
            raise self._failure or self._explanation(error) from None

    def _explanation(self, error: Exception) -> Exception:
        text = str(error)
        if isinstance(error, OSError):  # Arrow's stream keeps only the message
            name = text.partition(" Error: ")[0].replace(" ", "").lower()
            error = _ERRORS.get(f"{name}exception", duckdb.Error)(text)
        if isinstance(error, duckdb.FatalException | duckdb.InternalException):
            self._database.is_retired = True
        root = self._reader.lake.root
        is_refused = isinstance(error, duckdb.PermissionException)
        if is_refused and isinstance(root, Path) and self._database.folders != _folders(root):
            self._database.is_retired = True
            return InterferenceError(f"a link in {root} has changed; run the query again")
        of_store = _TRACEBACK.search(text)
        cause = of_store[1] if of_store else text.partition("\n")[0]  # without the query
        if isinstance(error, duckdb.IOException | DeltaError) or of_store:
            for name, version in self._versions.items():
                if version.snapshot and not version.snapshot.is_newest():
                    return InterferenceError(
                        f"table {name} changed while it was read ({cause}); run the query again"
                    )
            return LakeError(f"a file of the lake cannot be read: {cause}")
        return error
