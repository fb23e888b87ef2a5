"""What a translation needs from its connection and from the lake."""

from collections.abc import Callable, Mapping
from datetime import datetime
from typing import NamedTuple, Protocol

import pyarrow as pa

from orderwire.pipeline.storage.reader.scans import Scan


class SqlTables(Protocol):
    """The tables that a statement may read: the lake's, and those of `information_schema`."""

    def find(self, name: str) -> tuple[str, pa.Schema]:
        """Return the name for a `Scan`, and the columns. Raises OrderwireError.

        `name` is the statement's, without quotes and with its parts joined by dots. Text ignores
        case in a table whose resulting name begins with `information_schema.`.
        """

    def source(self, scan: Scan) -> str:
        """Return the rows as a subquery in DuckDB's SQL, with instants as TIMESTAMP in UTC."""

    def evaluate(self, sql: str) -> object:
        """Return the value of a constant expression in DuckDB's SQL."""


class SqlContext(NamedTuple):
    """The circumstances of one statement."""

    tables: SqlTables
    time_zone: str
    """A result of `checked_time_zone`."""
    now: datetime
    """The statement's start, with a time zone."""
    variable: Callable[[str], object]
    """Returns the value of a reference such as `@@version`."""
    functions: Mapping[str, object]
    """The results of calls such as `DATABASE()`, by their names in lower case."""
