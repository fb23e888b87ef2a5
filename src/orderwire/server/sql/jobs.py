"""Runs one query of the service: translates it, gives it to DuckDB, and explains its failure."""

import logging
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime

import duckdb
import msgspec
import pyarrow as pa
from mysql_mimic.errors import MysqlError

from orderwire.base import OrderwireError
from orderwire.pipeline.errors import InterferenceError, LakeError
from orderwire.pipeline.queries.names import VirtualTables
from orderwire.pipeline.storage.lake import Lake
from orderwire.pipeline.storage.reader.database import LakeCursor, LakeReader
from orderwire.pipeline.storage.reader.scans import Scan
from orderwire.pipeline.storage.reader.spelling import quoted
from orderwire.pipeline.views.catalog import TagView
from orderwire.pipeline.views.sources import view_source
from orderwire.server.sql import catalog
from orderwire.server.sql.dialect import Token
from orderwire.server.sql.errors import Code, OutOfMemoryError, SqlError
from orderwire.server.sql.limits import UNLIMITED, Limits
from orderwire.server.sql.mysql.context import SqlContext
from orderwire.server.sql.mysql.templates import failure_message
from orderwire.server.sql.mysql.translation import translate
from orderwire.server.sql.text_rows import Batch, TextRows

_LOG = logging.getLogger(__name__)
_UNREADABLE = "the query cannot read a table or store its result; the log has the cause"
_ONLY_WORDS = re.compile(r"[A-Za-z ,]+[.!]?")
_MISTAKES: dict[type[Exception], str] = {
    duckdb.BinderException: "this combination of values or clauses is not supported",
    duckdb.ConversionException: "a value cannot be converted to the type that the query needs",
    duckdb.OutOfRangeException: "a value is out of range",
}
"""DuckDB's own messages would quote the translated query."""


class Query(msgspec.Struct, frozen=True):
    """A query with its circumstances."""

    tokens: Sequence[Token]
    variable: Callable[[str], object] = str
    functions: Mapping[str, object] = {}
    """Both are as in `SqlContext`."""
    time_zone: str = "UTC"
    virtual: VirtualTables = {}
    limits: Limits = UNLIMITED
    first_rows: int | None = None
    """The client wants only this many."""


class _Tables:
    def __init__(self, lake: Lake, reading: LakeCursor, virtual: VirtualTables) -> None:
        self._lake = lake
        self._reading = reading
        self._virtual = virtual
        self._made: dict[str, pa.Table] = {}
        """The rows of the virtual tables that the statement has named, by lower-case name."""
        self._views: dict[str, TagView] = {}
        """The views that it has named."""

    def find(self, name: str) -> tuple[str, pa.Schema]:
        if (lower := name.lower()) in self._virtual:
            if lower not in self._made:
                self._made[lower] = self._virtual[lower]()
            return lower, self._made[lower].schema
        if self._lake.known_version(name) is not None:  # this saves a request to S3
            with suppress(LakeError):
                return name, self._reading.schema(name)
        found = catalog.source_named(self._lake, name)
        if isinstance(found, str):
            return found, self._reading.schema(found)
        self._views[found.name] = found
        return found.name, found.schema

    def source(self, scan: Scan) -> str:
        if view := self._views.get(scan.table):
            return view_source(self._lake, self._reading, view, scan)
        if (rows := self._made.get(scan.table)) is None:
            return self._reading.source(scan)
        columns = ", ".join(map(quoted, scan.columns)) or "NULL"
        return f"(SELECT {columns} FROM {self._reading.register(rows)})"

    def evaluate(self, sql: str) -> object:
        return self._reading.values([sql])[0]


class Job:
    """One execution of a query."""

    def __init__(self, lake: Lake, reader: LakeReader, query: Query) -> None:
        self._lake = lake
        self._reader = reader
        self._query = query
        self._reading: LakeCursor | None = None
        """That of the latest attempt, which `cancel` interrupts; None before the first."""

    def run(self) -> TextRows:
        """Return the complete result. Raises OrderwireError, MysqlError."""
        try:
            return self._reader.run(self._run)
        except Exception as error:
            if explained := self._explained(error):
                raise explained from None
            if isinstance(error, OrderwireError | MysqlError):
                raise
            _LOG.exception("a query has failed with an unexpected error")
            message = "the query has failed with an unexpected error; the log has the cause"
            raise SqlError(message, Code.FAILED) from None

    def _run(self, reading: LakeCursor) -> TextRows:
        self._reading = reading
        query = self._query
        tables = _Tables(self._lake, reading, query.virtual)
        now = datetime.now(UTC)
        context = SqlContext(tables, query.time_zone, now, query.variable, query.functions)
        text, columns = translate(query.tokens, context)
        batches = _first(reading.rows(text), query.first_rows)
        return TextRows.stored(columns, batches, query.limits)

    def _explained(self, error: Exception) -> SqlError | None:
        """Return a sentence without the translated query and without paths, if there is one."""
        if not isinstance(error, duckdb.Error | LakeError | InterferenceError | OSError):
            return None
        sentence = str(error).partition("\n")[0]
        if isinstance(error, duckdb.Error):
            sentence = sentence.partition(" Error: ")[2]
        if isinstance(error, duckdb.InterruptException):
            return SqlError("the query was cancelled", Code.INTERRUPTED)
        if isinstance(error, duckdb.OutOfMemoryException):
            return OutOfMemoryError()
        names_file = isinstance(error, OSError) or ".parquet" in sentence
        if names_file or not isinstance(error, duckdb.Error):
            _LOG.error("a query has failed: %s", error)
            sentence = sentence.replace(f"{self._lake.root}/", "")
            return SqlError(_UNREADABLE if names_file else sentence, Code.FAILED)
        if refusal := failure_message(sentence):
            return SqlError(refusal)
        if isinstance(error, duckdb.InvalidInputException):
            return SqlError(sentence)
        if "must appear in the GROUP BY clause" in sentence:
            return SqlError("a column is neither in GROUP BY nor aggregated; add it, or use MAX")
        if type(error) in _MISTAKES:
            _LOG.debug("a query has failed: %s", error)
            return SqlError(sentence if _ONLY_WORDS.fullmatch(sentence) else _MISTAKES[type(error)])
        return None

    def cancel(self) -> None:
        """Interrupt `run` from another thread. Repeat it, because DuckDB forgets an early one."""
        if self._reading is not None:
            self._reading.interrupt()


def _first(batches: Iterable[Batch], count: int | None) -> Iterator[Batch]:
    for batch in batches:
        if count is not None and (count := count - len(batch)) <= 0:
            yield batch[: len(batch) + count]
            return
        yield batch
