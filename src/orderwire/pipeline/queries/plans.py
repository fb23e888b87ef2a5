"""Parses a query with Spark, and describes its plan before Spark analyses it.

Analysis already runs commands, evaluates some expressions and opens paths.
"""

from pathlib import Path
from typing import NamedTuple

import msgspec
from pyspark.sql import DataFrame, SparkSession

from orderwire.pipeline.errors import OptionError
from orderwire.pipeline.spark import compat
from orderwire.pipeline.spark.janino import compiled_class

_READ_ONLY = (
    "a lake is read-only in SQL; give one SELECT, EXPLAIN, SHOW TABLES or DESCRIBE TABLE_NAME"
)
_SOURCE = Path(__file__).with_name("ParsedQuery.java")


class TableReference(NamedTuple):
    """A table's name in a query, with its position in the text."""

    start: int
    end: int
    name: str
    version: str | None
    """The value of `VERSION AS OF`. It is empty for `TIMESTAMP AS OF`."""


class PlanOutline(NamedTuple):
    """What occurs in a plan, including its subqueries."""

    is_query: bool
    references: list[TableReference]
    defined: list[str]
    """The names that WITH clauses define."""


class ParsedQuery:
    """A query that has not been analysed yet."""

    def __init__(self, session: SparkSession, text: str) -> None:
        """Raises ParseException, or OptionError for any other kind of statement."""
        self._session = session
        self._java = compiled_class(compat.jvm(session), _SOURCE).newInstance()
        outline = self._java.parse(compat.java_session(session), text)
        self.outline = msgspec.json.decode(outline, type=PlanOutline)
        if not self.outline.is_query:
            raise OptionError(_READ_ONLY)

    def analyse(self) -> DataFrame:
        """Resolve the names. Raises AnalysisException."""
        return compat.python_frame(self._session, self._java.analyse())
