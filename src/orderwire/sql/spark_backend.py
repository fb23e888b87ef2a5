"""Runs the service's queries on Spark.

Each worker has its own Spark session and its own pool of Spark's fair scheduler, so a short query
does not wait for all tasks of a long one. Connections own nothing in the JVM.
"""

import logging
import re
from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from typing import Any

from orderwire.kernel import OrderwireError
from orderwire.pipeline.queries.names import UnknownTableError
from orderwire.pipeline.queries.results import stored_rows
from orderwire.pipeline.queries.rows import ResultTooLargeError, Rows
from orderwire.pipeline.queries.statements import LakeSession, worker_settings
from orderwire.pipeline.spark.failures import FAILURES, MISUSED, cause_of
from orderwire.pipeline.spark.pools import JVM_ERRORS, JobGroup, check_usable, is_stopped
from orderwire.pipeline.spark.user_settings import user_settings
from orderwire.pipeline.storage.lake import Lake
from orderwire.sql import allowed, dialect
from orderwire.sql.engine import Query
from orderwire.sql.errors import Code, OutOfMemoryError, QueryError, SqlError

_LOG = logging.getLogger(__name__)
_OF_THE_QUERY = re.compile(r"\[(?!FAILED_READ_FILE|INTERNAL_ERROR)")
"""Spark's errors that a query causes, like [DIVIDE_BY_ZERO]. They may quote erasable rows."""
_SPARK_SETTINGS = {
    "spark.scheduler.mode": "FAIR",
    "spark.sql.runSQLOnFiles": "false",
    # A task that exhausts the heap fails only its own query.
    "spark.executor.killOnFatalError.depth": "0",
    # Sessions then share the code that Spark generates.
    "spark.sql.artifact.isolation.enabled": "false",
    "spark.python.sql.dataFrameDebugging.enabled": "false",
}
_SPARK_DEFAULTS = {
    "spark.ui.enabled": "false",  # it would show and cancel queries without a login
    "spark.sql.ui.explainMode": "simple",
    # Spark keeps these histories and caches even without its UI.
    "spark.sql.ui.retainedExecutions": "10",
    "spark.ui.retainedJobs": "20",
    "spark.ui.retainedStages": "20",
    "spark.ui.retainedTasks": "1000",
    "spark.sql.parser.manageParserCaches": "true",
    "spark.sql.parser.parserDfaCacheFlushRatio": "20",
    "spark.cleaner.periodicGC.interval": "5min",
}


def spark_settings(master: str) -> dict[str, str]:
    """Return the settings of the service's Spark."""
    given = user_settings()
    defaults = _SPARK_DEFAULTS | worker_settings(master)
    return {name: given.get(name, value) for name, value in defaults.items()} | _SPARK_SETTINGS


class SparkBackend:
    """The `Backend` of Spark's dialect."""

    is_mysql = False
    probe = "SELECT id DIV 2, avg(id) FROM range(4) WHERE id > 0 GROUP BY 1 ORDER BY 1"

    def __init__(self, spark: Any, lake: Lake) -> None:
        self.lake = lake
        self._spark = spark
        self._session_of = cache(lambda _worker: LakeSession(spark, lake, allowed.check))

    def job(self, query: Query, worker: str) -> "_Job":
        """Return a job that has not started."""
        return _Job(self._spark, query, worker, partial(self._session_of, worker))

    def problem(self) -> str | None:
        """Return why only a restart can help, if that is so."""
        if _has_stopped(self._spark):
            return "Spark's JVM has ended, possibly for lack of memory"
        try:
            check_usable(self._spark)
        except OrderwireError as error:
            return str(error).partition(";")[0]
        return None


def _has_stopped(spark: Any) -> bool:
    with suppress(*JVM_ERRORS):
        return is_stopped(spark)
    return True


class _Job:
    def __init__(
        self, spark: Any, query: Query, worker: str, session: Callable[[], LakeSession]
    ) -> None:
        self._spark = spark
        self._query = query
        self._session = session
        self._group = JobGroup(spark, worker)
        self._is_cancelled = False

    def run(self) -> Rows:
        try:
            return self._run()
        except (SqlError, ResultTooLargeError):
            raise
        except (*FAILURES, *JVM_ERRORS) as error:
            with suppress(*JVM_ERRORS):  # a Java exception gets its text from the JVM
                if isinstance(error, FAILURES) and not is_stopped(self._spark):
                    raise self._explained(error) from None
            if _has_stopped(self._spark):
                message = "Spark has stopped; retry once the service has restarted"
                raise SqlError(message, Code.FAILED) from None
            raise

    def _run(self) -> Rows:
        query = self._query
        given = query.statement
        text = given if isinstance(given, str) else dialect.for_spark(*given)
        self._group.enter()
        result = self._session().run(text, query.time_zone, query.virtual)
        if query.first_rows is not None:
            result = result.limit(query.first_rows)
        return stored_rows(result, query.time_zone, query.limits.rows, query.limits.mib << 20)

    def _explained(self, error: Exception) -> SqlError:
        kind, sentence = cause_of(error)
        if kind == "SparkMemoryError":
            return OutOfMemoryError()
        if isinstance(error, UnknownTableError):
            return QueryError(kind, sentence, Code.UNKNOWN_TABLE)
        if not (kind in MISUSED or _OF_THE_QUERY.match(sentence) or self._is_cancelled):
            _LOG.error("a query has failed: %s (%s)", sentence, kind)
        return QueryError(kind, sentence, Code.INVALID if kind in MISUSED else Code.FAILED)

    def cancel(self) -> bool:
        with suppress(*JVM_ERRORS):  # `problem` reports a dead JVM
            if not self._is_cancelled:
                self._is_cancelled = True
                self._group.cancel()
            return self._group.has_tasks()
        return False
