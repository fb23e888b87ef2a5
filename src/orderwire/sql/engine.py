"""Runs the service's queries on Spark: a few at a time, within limits, and cancellably.

Each worker is a thread with its own Spark session and its own pool of Spark's fair scheduler, so a
short query does not wait for all tasks of a long one. Connections own nothing in the JVM.
"""

import asyncio
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Any

import msgspec

from orderwire.aio.monitoring.families import Family, by, counter, gauge
from orderwire.pipeline.queries.names import UnknownTableError
from orderwire.pipeline.queries.results import ResultTooLargeError, stored_rows
from orderwire.pipeline.queries.rows import Rows
from orderwire.pipeline.queries.statements import LakeSession, VirtualTables, worker_settings
from orderwire.pipeline.spark.failures import FAILURES, MISUSED, cause_of
from orderwire.pipeline.spark.pools import JVM_ERRORS, JobGroup, is_stopped
from orderwire.pipeline.spark.user_settings import user_settings
from orderwire.pipeline.storage.lake import Lake
from orderwire.sql import allowed
from orderwire.sql.errors import Code, QueryError, SqlError
from orderwire.sql.limits import CANCEL_S, WAITING_MAX, Limits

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
_FAILURES = (*FAILURES, *JVM_ERRORS)
_CHECK_S = 1.0
_TASKS_POLL_S = 0.05
_WARM_UP = "SELECT id DIV 2, avg(id) FROM range(4) WHERE id > 0 GROUP BY 1 ORDER BY 1"


def spark_settings(master: str) -> dict[str, str]:
    """Return the settings of the service's Spark."""
    given = user_settings()
    defaults = _SPARK_DEFAULTS | worker_settings(master)
    return {name: given.get(name, value) for name, value in defaults.items()} | _SPARK_SETTINGS


class Query(msgspec.Struct, frozen=True):
    """A statement in Spark's SQL."""

    text: str
    time_zone: str = "UTC"
    virtual: VirtualTables = {}
    limits: Limits | None = None
    first_rows: int | None = None
    """The client wants only this many."""


class _Worker:
    def __init__(self, spark: Any, lake: Lake, name: str) -> None:
        self.thread = ThreadPoolExecutor(1, name)
        self._spark = spark
        self._lake = lake
        self.name = name
        self._session: LakeSession | None = None

    def run(self, query: Query, group: JobGroup) -> Rows:
        """A Java exception gets its text from the JVM, so it must not leave this thread."""
        try:
            return self._run(query, group)
        except SqlError:
            raise
        except _FAILURES as error:
            raise _explained(error, query) from None

    def _run(self, query: Query, group: JobGroup) -> Rows:
        group.enter()
        self._session = self._session or LakeSession(self._spark, self._lake, allowed.check)
        result = self._session.run(query.text, query.time_zone, query.virtual)
        if query.first_rows is not None:
            result = result.limit(query.first_rows)
        if query.limits is None:
            return stored_rows(result, query.time_zone)
        return stored_rows(result, query.time_zone, query.limits.rows, query.limits.mib << 20)


def _explained(error: Exception, query: Query) -> SqlError:
    if isinstance(error, ResultTooLargeError):
        assert query.limits is not None
        limit = f"{query.limits.mib:,} MiB (--max-mib)"
        if error.args[0] == "rows":
            limit = f"{query.limits.rows:,} rows (--max-rows)"
        return SqlError(
            f"the result exceeds the limit of {limit}; select less, aggregate, or add LIMIT",
            Code.RESULT_TOO_LARGE,
        )
    stopped = SqlError("Spark has stopped; retry once the service has restarted", Code.FAILED)
    if isinstance(error, ConnectionError) or not isinstance(error, FAILURES):
        return stopped
    try:
        kind, sentence = cause_of(error)
    except JVM_ERRORS:
        return stopped
    if kind == "SparkMemoryError":
        return SqlError(
            "the query ran out of memory; select less, or raise the service's --memory-mib",
            Code.FAILED,
        )
    if isinstance(error, UnknownTableError):
        return QueryError(kind, sentence, Code.UNKNOWN_TABLE)
    return QueryError(kind, sentence, Code.INVALID if kind in MISUSED else Code.FAILED)


class Engine:
    """The queries of all clients. Use it on one event loop, and close it."""

    def __init__(self, spark: Any, lake: Lake, limits: Limits) -> None:
        self.lake = lake
        self.limits = limits
        self.waiting = 0
        self._spark = spark
        self._control = ThreadPoolExecutor(1, "sql-control")
        self._workers = [_Worker(spark, lake, f"sql-{each}") for each in range(limits.queries)]
        self._idle = list(self._workers)
        self._vacancies = asyncio.Semaphore(limits.queries)
        self._ending: dict[asyncio.Task[None], float] = {}
        """Queries that were cancelled or have failed, with the time by which they must stop."""
        self._outcomes = Counter({"ok": 0, "error": 0})

    @property
    def running(self) -> int:
        """The number of queries that occupy Spark."""
        return len(self._workers) - len(self._idle)

    async def warm_up(self) -> None:
        """Load Spark's classes, which takes several seconds."""
        (await self._run(Query(_WARM_UP))).close()

    async def run(self, query: Query) -> Rows:
        """Return a complete result. Cancelling this call cancels the job. Raises SqlError."""
        outcome = "error"
        try:
            async with asyncio.timeout(query.limits.seconds if query.limits else None):
                rows = await self._run(query)
            outcome = "ok"
            return rows
        except TimeoutError:
            assert query.limits is not None
            raise SqlError(
                f"the query exceeded the time limit of {query.limits.seconds:g} s (--max-seconds), "
                "which includes waiting for other queries; select a shorter range",
                Code.TIMEOUT,
            ) from None
        finally:
            self._outcomes[outcome] += 1

    async def _run(self, query: Query) -> Rows:
        worker = await self._acquire()
        group = JobGroup(self._spark, worker.name)
        result = asyncio.wrap_future(worker.thread.submit(worker.run, query, group))
        try:
            await asyncio.wait([result])
            rows = result.result()
        except BaseException:
            ending = asyncio.create_task(self._end(worker, group, result))
            self._ending[ending] = time.monotonic() + CANCEL_S
            ending.add_done_callback(self._ending.pop)
            raise
        self._release(worker)
        return rows

    async def _acquire(self) -> _Worker:
        if self._vacancies.locked() and self.waiting >= WAITING_MAX:
            raise SqlError(
                f"too many queries: {self.limits.queries} are running (--max-queries) and "
                f"{self.waiting} are waiting; retry later",
                Code.BUSY,
            )
        self.waiting += 1
        try:
            await self._vacancies.acquire()
        finally:
            self.waiting -= 1
        return self._idle.pop()  # the latest, whose views are the most likely to be current

    def _release(self, worker: _Worker) -> None:
        self._idle.append(worker)
        self._vacancies.release()

    async def _end(self, worker: _Worker, group: JobGroup, result: asyncio.Future[Rows]) -> None:
        """Release the worker once nothing of its query runs any more."""
        result.add_done_callback(_discard)
        with suppress(*JVM_ERRORS):  # `failure` reports a dead JVM
            await self._call(group.cancel)
            await asyncio.wait([result])
            while await self._call(group.has_tasks):
                await asyncio.sleep(_TASKS_POLL_S)
        self._release(worker)

    async def _call(self, function: Callable[[], object]) -> object:
        return await asyncio.wrap_future(self._control.submit(function))

    async def failure(self) -> str:
        """Wait until only a restart can help, and return the reason."""
        has_stopped = partial(is_stopped, self._spark)
        with suppress(*JVM_ERRORS):  # including the timeout
            while not await asyncio.wait_for(self._call(has_stopped), CANCEL_S):
                if any(time.monotonic() > deadline for deadline in self._ending.values()):
                    return f"a cancelled query has not stopped within {CANCEL_S:g} s"
                await asyncio.sleep(_CHECK_S)
        return "Spark's JVM has ended or does not respond, possibly for lack of memory"

    def metrics(self) -> list[Family]:
        """Return the numbers of queries."""
        states = {"running": self.running, "waiting": self.waiting}
        return [
            gauge("sql_active_queries", "Queries that run or wait.", by("state", states)),
            counter("sql_queries", "Queries that have ended.", by("outcome", self._outcomes)),
        ]

    async def close(self) -> None:
        """Give cancelled queries a moment to stop, and end the threads that are idle."""
        if self._ending:
            await asyncio.wait(list(self._ending), timeout=_CHECK_S)
        for thread in (self._control, *(worker.thread for worker in self._workers)):
            thread.shutdown(wait=False)


def _discard(result: asyncio.Future[Rows]) -> None:
    if result.exception() is None:
        result.result().close()
