"""Runs the service's queries in MySQL's dialect: translates them, and gives them to DuckDB."""

import logging
import re
from collections.abc import Iterator
from datetime import UTC, datetime

import duckdb
import msgspec
import pyarrow as pa

from orderwire.pipeline.queries.names import VirtualTables
from orderwire.pipeline.queries.rows import Rows
from orderwire.pipeline.storage.lake import Lake
from orderwire.pipeline.storage.reader.database import Reader, Reading
from orderwire.pipeline.storage.reader.scans import Scan
from orderwire.sql import catalog, dialect
from orderwire.sql.engine import Query
from orderwire.sql.errors import Code, OutOfMemoryError, QueryError, SqlError
from orderwire.sql.mysql.context import Context
from orderwire.sql.mysql.translation import translate
from orderwire.sql.text_rows import TextRows

_LOG = logging.getLogger(__name__)
_ERROR = re.compile(r"([A-Z][A-Za-z ]*) Error: (.*)")
"""An error that ends a stream of Arrow batches has lost its class, but not this prefix."""
_ONLY_WORDS = re.compile(r"[A-Za-z ,]+[.!]?")
_MISTAKES = {
    "Binder": "the query combines values or clauses in a way that the SQL service does not support",
    "Conversion": "a value cannot be converted to the type that the query needs",
    "Out of Range": "a value is out of range",
}


class DuckdbBackend:
    """The `Backend` of MySQL's dialect. Close it."""

    is_mysql = True
    probe = "SELECT n, count(*) FROM (SELECT 1 AS n) AS t WHERE n > 0 GROUP BY 1 ORDER BY 1"

    def __init__(self, lake: Lake, memory_mib: int | None = None) -> None:
        self.lake = lake
        self._reader = Reader(lake, memory_mib=memory_mib)

    def job(self, query: Query, worker: str) -> "_Job":
        """Return a job that has not started."""
        return _Job(self.lake, self._reader, query)

    def problem(self) -> None:
        """Report nothing, because only the probe shows whether DuckDB still works."""

    def close(self) -> None:
        """Close the database. No job may be running."""
        self._reader.close()


class _Tables:
    def __init__(self, lake: Lake, reading: Reading, virtual: VirtualTables) -> None:
        self._lake = lake
        self._reading = reading
        self._virtual = virtual
        self._made: dict[str, pa.Table] = {}
        self._found: dict[str, str] = {}

    def find(self, name: str) -> tuple[str, pa.Schema]:
        if (lower := name.lower()) in self._virtual:
            if lower not in self._made:
                self._made[lower] = self._virtual[lower]()
            return lower, self._made[lower].schema
        if name not in self._found:
            self._found[name] = catalog.table_named(self._lake, name)
        return self._found[name], self._reading.schema(self._found[name])

    def source(self, scan: Scan) -> str:
        if (rows := self._made.get(scan.table)) is None:
            return self._reading.source(scan)
        # Registering an Arrow table would need pandas, and DuckDB parses VALUES slowly.
        columns = []
        for name in scan.columns or rows.column_names[:1]:
            values = msgspec.json.encode(rows[name].to_pylist()).decode().replace("'", "''")
            kind = "BIGINT" if rows[name].type == pa.int64() else "VARCHAR"
            columns.append(f"""unnest(from_json('{values}', '["{kind}"]')) AS "{name}\"""")
        return f"(SELECT {', '.join(columns)})"

    def evaluate(self, sql: str) -> object:
        return self._reading.execute(f"SELECT {sql}").read_all()[0][0].as_py()


class _Job:
    def __init__(self, lake: Lake, reader: Reader, query: Query) -> None:
        self._lake = lake
        self._reader = reader
        self._query = query
        self._reading: Reading | None = None

    def run(self) -> Rows:
        try:
            return self._reader.run(self._run)
        except (duckdb.Error, pa.ArrowException, OSError) as error:
            if explained := self._explained(error):
                raise explained from None
            raise

    def _run(self, reading: Reading) -> Rows:
        self._reading = reading
        query = self._query
        given = query.statement
        if isinstance(given, str):
            given = dialect.Statement(dialect.tokens(given), str, {})
        tables = _Tables(self._lake, reading, query.virtual)
        now = datetime.now(UTC)
        context = Context(tables, query.time_zone, now, given.variable, given.functions)
        text, columns = translate(given.tokens, context)
        batches = _first(reading.execute(text), query.first_rows)
        return TextRows.stored(columns, batches, query.limits.rows, query.limits.mib << 20)

    def _explained(self, error: Exception) -> SqlError | None:
        """Return a sentence without the translated query and without paths, if there is one."""
        found = _ERROR.match(str(error))
        kind, sentence = found.groups() if found else (type(error).__name__, str(error))
        names_file = str(self._lake.root) in sentence or ".parquet" in sentence
        if kind.upper() == "INTERRUPT":
            return SqlError("the query was cancelled", Code.INTERRUPTED)
        if kind == "Out of Memory" or isinstance(error, MemoryError):
            return OutOfMemoryError()
        if kind == "Invalid Input" and not names_file:  # also the refusals of the translation
            return QueryError(kind, sentence, Code.INVALID)
        if kind == "Binder" and "must appear in the GROUP BY clause" in sentence:
            message = "a column is neither in GROUP BY nor aggregated; add it there, or use MAX"
            return QueryError(kind, message, Code.INVALID)
        if kind in _MISTAKES and not names_file:
            _LOG.debug("a query has failed: %s", error)
            message = sentence if _ONLY_WORDS.fullmatch(sentence) else _MISTAKES[kind]
            return QueryError(kind, message, Code.INVALID)
        if names_file or kind in ("IO", "HTTP") or (not found and isinstance(error, OSError)):
            _LOG.error("a query has failed: %s", sentence)
            message = "the query cannot read or write a file; the log has the cause"
            return QueryError(kind, message, Code.FAILED)
        return None

    def cancel(self) -> bool:
        if self._reading is not None:
            self._reading.interrupt()
        return False


def _first(batches: pa.RecordBatchReader, count: int | None) -> Iterator[pa.RecordBatch]:
    for batch in batches:
        if count is not None and (count := count - len(batch)) <= 0:
            yield batch.slice(0, len(batch) + count)
            return
        yield batch
