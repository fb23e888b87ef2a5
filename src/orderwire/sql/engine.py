"""Runs the service's queries: a few at a time, within limits, and cancellably.

Each worker is a thread. A `Backend` does the work of one dialect. A query has these states:

- *Waiting*: it gets the next idle worker. It is refused if `WAITING_MAX` others wait already.
- *Running*: a worker executes its job. A result frees the worker at once.
- *Ending*: it has failed, timed out or been cancelled while running. The caller has its error, but
  the worker stays occupied until nothing of the job runs any more.

While `Engine.failure` is awaited, it probes the lake and the backend. The engine is then:

- *Ready*: `unready` is empty, as at the start and after each successful probe.
- *Unready*: the lake cannot be listed, or a probe has failed. Queries are still attempted.
- *Failed*: `failure` has returned. That follows `PROBES_FAILED_MAX` failed probes without a
  success, a query that is still ending after `CANCEL_S`, an unresponsive backend, or a `_problem`.
"""

import asyncio
import logging
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from typing import Any, Protocol, TypeVar

import msgspec
from mysql_mimic.errors import MysqlError

from orderwire.aio.monitoring.families import Family, by, counter, gauge
from orderwire.kernel import OrderwireError, scratch
from orderwire.pipeline.queries.names import VirtualTables, table_names
from orderwire.pipeline.queries.rows import ResultTooLargeError, Rows
from orderwire.pipeline.storage.lake import Lake
from orderwire.sql.dialect import Statement
from orderwire.sql.errors import Code, OutOfMemoryError, SqlError
from orderwire.sql.limits import (
    CANCEL_S,
    LISTING_S,
    PROBE_S,
    PROBES_FAILED_MAX,
    UNLIMITED,
    WAITING_MAX,
    Limits,
)

_LOG = logging.getLogger(__name__)
_CHECK_S = 1.0
_CATALOG_THREADS = 4
_CANCEL_POLL_S = 0.05
_T = TypeVar("_T")


class Query(msgspec.Struct, frozen=True):
    """A query with its circumstances."""

    statement: Statement | str
    """A client's statement, or a text that needs nothing of a connection."""
    time_zone: str = "UTC"
    virtual: VirtualTables = {}
    limits: Limits = UNLIMITED
    first_rows: int | None = None
    """The client wants only this many."""


class Job(Protocol):
    """One execution of a query."""

    def run(self) -> Rows:
        """Return the complete result. Raises OrderwireError; any other exception is a bug."""

    def cancel(self) -> bool:
        """Stop the work, and return whether some runs outside `run`. Another thread repeats it."""


class Backend(Protocol):
    """Executes the queries of one dialect."""

    lake: Lake
    is_mysql: bool
    probe: str
    """A query without a table, which succeeds if the backend works."""

    def job(self, query: Query, worker: str) -> Job:
        """Return a job that has not started. A worker runs one at a time."""

    def problem(self) -> str | None:
        """Return why only a restart can help, if that is so."""


class _Worker:
    def __init__(self, name: str) -> None:
        self.name = name
        self.thread = ThreadPoolExecutor(1, name)

    def run(self, job: Job, limits: Limits) -> Rows:
        """A Java exception gets its text from the JVM, so it must not leave this thread."""
        try:
            return job.run()
        except ResultTooLargeError as error:
            limit = f"{limits.mib:,} MiB (--max-mib)"
            if error.args[0] == "rows":
                limit = f"{limits.rows:,} rows (--max-rows)"
            raise SqlError(
                f"the result exceeds the limit of {limit}; select less, aggregate, or add LIMIT",
                Code.RESULT_TOO_LARGE,
            ) from None
        except (OrderwireError, MysqlError):
            raise
        except Exception:
            _LOG.exception("a query has failed with an unexpected error")
            message = "the query has failed with an unexpected error; the log has the cause"
            raise SqlError(message, Code.FAILED) from None


class Engine:
    """The queries of all clients. Use it on one event loop, and close it."""

    def __init__(self, backend: Backend, limits: Limits) -> None:
        self.lake = backend.lake
        self.is_mysql = backend.is_mysql
        self.limits = limits
        self.waiting = 0
        """The number of queries that wait for a worker."""
        self.unready: list[str] = []
        """Why queries fail at present, as `failure` has found."""
        self._backend = backend
        self._control = ThreadPoolExecutor(1, "sql-control")
        """Cancels jobs and checks the backend, also while all workers are busy."""
        self._catalog = ThreadPoolExecutor(_CATALOG_THREADS, "sql-catalog")
        self._reads: set[Future[Any]] = set()
        """Unfinished reads of the catalog, which nothing can interrupt."""
        self._had_tables = False
        """Whether a probe has found a table. An empty lake then counts as unreadable."""
        self._is_closed = False
        self._workers = [_Worker(f"sql-{each}") for each in range(limits.queries)]
        self._idle = list(self._workers)
        self._vacancies = asyncio.Semaphore(limits.queries)
        self._ending: dict[asyncio.Task[None], float] = {}
        """Queries that were cancelled or have failed, with the time by which they must stop."""
        self._outcomes = Counter({"ok": 0, "error": 0})
        self._has_failed = asyncio.Event()
        """Set when a query's failure may be that of the service, so that a probe follows soon."""

    @property
    def running(self) -> int:
        """The number of queries that occupy a worker."""
        return len(self._workers) - len(self._idle)

    @property
    def is_busy(self) -> bool:
        """Whether a thread still works, so that the process could not exit normally."""
        return bool(self.running or self._reads)

    async def probe(self) -> None:
        """Run a small query. The first one takes Spark several seconds. Raises OrderwireError."""
        (await self._run(Query(self._backend.probe))).close()

    async def run(self, query: Query) -> Rows:
        """Return a complete result. Cancelling this call cancels the job. Raises OrderwireError."""
        outcome = "error"
        try:
            async with asyncio.timeout(query.limits.seconds):
                rows = await self._run(query)
            outcome = "ok"
            return rows
        except TimeoutError:
            raise self._too_late(query.limits) from None
        except OrderwireError as error:
            if getattr(error, "code", Code.FAILED) in (Code.FAILED, Code.UNKNOWN_TABLE):
                self._has_failed.set()
            raise
        finally:
            self._outcomes[outcome] += 1

    async def from_catalog(self, read: Callable[[Lake], _T], limits: Limits) -> _T:
        """Read names or schemas, without a worker. Raises OrderwireError, OSError."""
        try:
            return await asyncio.wait_for(self._read(read), limits.seconds)
        except TimeoutError:
            raise self._too_late(limits) from None

    def _read(self, read: Callable[[Lake], _T]) -> asyncio.Future[_T]:
        future = self._catalog.submit(read, self.lake)
        self._reads.add(future)
        future.add_done_callback(self._reads.discard)
        return asyncio.wrap_future(future)

    def _too_late(self, limits: Limits) -> SqlError:
        self._has_failed.set()  # the lake may be the cause
        setting = "--max-seconds" if limits == self.limits else "max_execution_time"
        advice = "; ".join(self.unready) or "select a shorter range"
        return SqlError(
            f"the query exceeded the time limit of {limits.seconds:g} s ({setting}), "
            f"which includes waiting for other queries; {advice}",
            Code.TIMEOUT,
        )

    async def _run(self, query: Query) -> Rows:
        worker = await self._acquire()
        job = self._backend.job(query, worker.name)
        result = asyncio.wrap_future(worker.thread.submit(worker.run, job, query.limits))
        try:
            await asyncio.wait([result])
            rows = result.result()
        except BaseException:
            ending = asyncio.create_task(self._end(worker, job, result))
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

    async def _end(self, worker: _Worker, job: Job, result: asyncio.Future[Rows]) -> None:
        """Release the worker once nothing of its query runs any more."""
        result.add_done_callback(_discard)
        # DuckDB forgets an interrupt that comes before its query.
        while not (result.done() or self._is_closed):
            await self._call(job.cancel)
            await asyncio.wait([result], timeout=_CANCEL_POLL_S)
        while not self._is_closed:
            if not await self._call(job.cancel):
                self._release(worker)
                return
            await asyncio.sleep(_CANCEL_POLL_S)

    async def _call(self, function: Callable[[], _T]) -> _T:
        return await asyncio.wrap_future(self._control.submit(function))

    async def failure(self) -> str:
        """Wait until only a restart can help, and return the reason."""
        probing = asyncio.create_task(self._keep_probing())
        try:
            while not (reason := await asyncio.wait_for(self._call(self._problem), CANCEL_S)):
                if any(time.monotonic() > deadline for deadline in self._ending.values()):
                    reason = f"a cancelled query has not stopped within {CANCEL_S:g} s"
                    break
                await asyncio.wait([probing], timeout=_CHECK_S)
                if probing.done():
                    reason = probing.result()
                    break
        except TimeoutError:
            reason = f"the query engine has not responded for {CANCEL_S:g} s"
        finally:
            probing.cancel()
        self.unready = [reason]
        return reason

    def _problem(self) -> str | None:
        if scratch.is_lost():
            return "the service's temporary folder has been removed"
        return self._backend.problem()

    async def _keep_probing(self) -> str:
        """Probe regularly, and after a query has failed. Return once the probe keeps failing."""
        failures = 0
        self._has_failed.set()  # so that it knows at once whether the lake has tables
        while failures < PROBES_FAILED_MAX:
            await asyncio.sleep(_CHECK_S)
            if not self.unready:
                with suppress(TimeoutError):
                    await asyncio.wait_for(self._has_failed.wait(), PROBE_S)
            self._has_failed.clear()
            try:
                await self._check_lake()
                await self.probe()
                failures = 0
                self.unready = []
            except OSError as error:  # a restart would not help
                self._report_lake(str(error))
            except SqlError as error:
                if error.code != Code.BUSY and not isinstance(error, OutOfMemoryError):
                    failures += 1
                    self.unready = [f"no query can run: {error}"]
        return self.unready[0]

    async def _check_lake(self) -> None:
        """Raise OSError if the lake cannot be listed, or has lost all tables, as with its mount."""
        result = self._read(lambda lake: any(table_names(lake)))
        if not (await asyncio.wait([result], timeout=LISTING_S))[0]:
            self._report_lake(f"it has not responded for {LISTING_S:g} s")
        has_tables = await result
        if self._had_tables and not has_tables:
            raise FileNotFoundError(f"{self.lake.root} no longer has any table")
        self._had_tables = has_tables

    def _report_lake(self, problem: str) -> None:
        if not self.unready:
            _LOG.error("cannot read the lake: %s", problem)
        self.unready = [f"cannot read the lake: {problem}"]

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
        self._is_closed = True
        for thread in (self._control, self._catalog, *(worker.thread for worker in self._workers)):
            thread.shutdown(wait=False)


def _discard(result: asyncio.Future[Rows]) -> None:
    if result.exception() is None:
        result.result().close()
