"""Spark SQL in which names refer to the tables of a lake. Only the named tables are opened.

Each table that a query names becomes a temporary view. Where Spark would misread a name, as it
takes `imu.data` for the table `data` of a database `imu`, the query's text gets the view's name.
"""

import logging
import re
from collections.abc import Mapping
from typing import NamedTuple

import pyarrow as pa
from pyspark.errors import AnalysisException
from pyspark.logger import PySparkLogger
from pyspark.sql import DataFrame, SparkSession

from orderwire.pipeline.errors import OptionError
from orderwire.pipeline.queries.names import (
    SHOW_TABLES,
    find_source,
    listed_names,
    unknown_table,
)
from orderwire.pipeline.queries.plans import ParsedQuery, PlanOutline, TableReference
from orderwire.pipeline.spark import compat
from orderwire.pipeline.spark.user_settings import user_settings
from orderwire.pipeline.spark.zones import align_zones
from orderwire.pipeline.storage.lake import Lake
from orderwire.pipeline.views.catalog import TagView
from orderwire.pipeline.views.frames import view_frame

_PARTITIONS = "spark.sql.shuffle.partitions"
_DESCRIBE = re.compile(
    r"\s*desc(?:ribe)?\s+(?:table\s+)?(\S+(?:\s+version\s+as\s+of\s+\d+)?)", re.IGNORECASE
)
_EXPLAIN = re.compile(
    r"(?:\s|--[^\n]*|/\*.*?\*/)*+explain\b\s*(extended|formatted|cost|codegen)?",
    re.IGNORECASE | re.DOTALL,
)
_TEXT_OR_COMMENT = (
    r"""\br'[^']*'|\br"[^"]*"|'(?:\\.|[^'\\])*'|"(?:\\.|[^"\\])*"|--[^\n]*|/\*.*?\*/"""
)
_VERSION = re.compile(r"[0-9]{1,18}")


class _Source(NamedTuple):
    """The table and version that a view shows."""

    table: str
    version: int | None = None
    tag_view: TagView | None = None
    """Set if `table` is the name of one."""


def disable_error_logs(spark: SparkSession) -> None:
    """Keep the JVM and PySpark from repeating a query's error with its Java stack trace."""
    spark.sparkContext.setLogLevel("OFF")
    PySparkLogger.getLogger("SQLQueryContextLogger").setLevel(logging.CRITICAL)


def run_statement(
    spark: SparkSession, lake: Lake, statement: str, time_zone: str | None = None
) -> DataFrame:
    """Return the result of a query, `EXPLAIN`, `SHOW TABLES` or `DESCRIBE`. Raises OptionError."""
    return LakeSession(spark, lake).run(statement, time_zone)


class LakeSession:
    """A Spark session with its own views and settings, for one statement."""

    def __init__(self, spark: SparkSession, lake: Lake) -> None:
        self._lake = lake
        self._session = spark.newSession()
        settings = {
            "spark.sql.variable.substitute": "false",
            "spark.sql.parser.eagerEvalOfUnresolvedInlineTable": "false",
        }
        if _PARTITIONS not in user_settings():
            # To sort into several partitions, Spark reads its input twice. Two cores gain nothing.
            settings[_PARTITIONS] = str(max(1, spark.sparkContext.defaultParallelism // 2))
        for name, value in settings.items():
            self._session.conf.set(name, value)

    def run(self, statement: str, time_zone: str | None = None) -> DataFrame:
        """See `run_statement`."""
        statement = statement.rstrip("; \t\r\n")
        align_zones(self._session, f"{time_zone} {statement}")
        if time_zone is not None:
            self._session.conf.set("spark.sql.session.timeZone", time_zone)
        try:
            if SHOW_TABLES.fullmatch(statement):
                return self._texts(table=list(listed_names(self._lake)))
            if described := _DESCRIBE.fullmatch(statement):
                types = dict(self._query(f"SELECT * FROM {described[1]}").dtypes)
                return self._texts(column=list(types), type=list(types.values()))
            if explained := _EXPLAIN.match(statement):
                result = self._query(statement[explained.end() :])
                return self._texts(plan=_explanation(result, explained[1] or "simple"))
            return self._query(statement)
        except AnalysisException as error:
            first_line = str(error).strip().partition("\n")[0]  # the plan follows
            raise OptionError(first_line.removesuffix(";")) from None

    def _texts(self, **columns: list[str]) -> DataFrame:
        """Return a DataFrame with these string columns, built through Arrow.

        A list would need Python workers, which can print tracebacks when Spark closes them.
        """
        arrays = {name: pa.array(values, pa.string()) for name, values in columns.items()}
        return self._session.createDataFrame(pa.table(arrays))

    def _query(self, query: str) -> DataFrame:
        parsed = ParsedQuery(self._session, query)
        views = self._create_views(parsed.outline)
        renamed = [each for each in views if not _is_plain(each)]
        if not renamed:
            return parsed.analyse()
        qualifiers = {
            spelling.lower(): views[each]
            for each in renamed
            for spelling in (each.name, query[each.start : each.end])
        }
        for each in sorted(renamed, reverse=True):
            query = f"{query[: each.start]}`{views[each]}`{query[each.end :]}"
        try:
            return ParsedQuery(self._session, query).analyse()
        except AnalysisException:
            return ParsedQuery(self._session, _with_quoted_qualifiers(query, qualifiers)).analyse()

    def _create_views(self, outline: PlanOutline) -> dict[TableReference, str]:
        """Return the view of each reference. It has the table's name unless that is taken."""
        defined = {name.lower() for name in outline.defined}
        sources: dict[str, _Source] = {}
        views = {}
        for reference in sorted(outline.references, key=_is_plain, reverse=True):
            if (source := self._source(reference)) is None:
                if _is_plain(reference) and reference.name.lower() in defined:
                    continue
                raise unknown_table(self._lake, reference.name)
            view = source.table.lower()
            is_taken = view in defined or sources.get(view, source) != source
            if is_taken and not _is_plain(reference):
                view = f"{view}@{reference.start}"
            if (other := sources.setdefault(view, source)) != source:
                raise OptionError(
                    f"tables {other.table} and {source.table} differ only in case, which SQL "
                    "ignores; query them separately"
                )
            views[reference] = view
        for view, source in sources.items():
            if source.tag_view:
                rows = view_frame(self._session, self._lake, source.tag_view, source.version)
            else:
                rows = self._lake.read(self._session, source.table, version=source.version)
            rows.createOrReplaceTempView(f"`{view}`")
        return views

    def _source(self, reference: TableReference) -> _Source | None:
        if (found := find_source(self._lake, reference.name)) is None:
            return None
        source = _Source(found) if isinstance(found, str) else _Source(found.name, None, found)
        table = found if isinstance(found, str) else found.table
        if reference.version is None:
            return source
        newest = self._lake.existing(table).version()
        if not _VERSION.fullmatch(reference.version) or int(reference.version) > newest:
            wanted = f"version {reference.version}" if reference.version else "versions by time"
            raise OptionError(
                f"table {table} has no {wanted}; give VERSION AS OF with a number up to {newest}"
            )
        return source._replace(version=int(reference.version))


def _is_plain(reference: TableReference) -> bool:
    """Whether Spark looks this name up among the WITH clauses and the views."""
    return "." not in reference.name and reference.version is None


def _explanation(result: DataFrame, mode: str) -> list[str]:
    return compat.explanation(result, mode).rstrip().split("\n")


def _with_quoted_qualifiers(query: str, views: Mapping[str, str]) -> str:
    """Quote the table in a column such as `imu.data._time`, which could also be a nested field."""
    names = "|".join(map(re.escape, sorted(views, key=len, reverse=True)))
    return re.sub(
        rf"{_TEXT_OR_COMMENT}|(?<![\w.])((?a:{names}))(?=\.)|`[^`]*`",
        lambda found: f"`{views[found[1].lower()]}`" if found[1] else found[0],
        query,
        flags=re.IGNORECASE | re.DOTALL,
    )
