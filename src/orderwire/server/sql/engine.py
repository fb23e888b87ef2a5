"""Runs the service's queries: a few at a time, within limits, and cancellably.

Each worker is a thread. A query has these states:

- *Waiting*: it gets the next idle worker. It is refused if `WAITING_MAX` others wait already.
- *Running*: a worker executes its job. A result frees the worker at once.
- *Ending*: it has timed out or been cancelled while running. The caller has its error, but
  the worker stays occupied until the job has stopped.

While `SqlEngine.failure` is awaited, it probes the lake and DuckDB. The engine is then:

- *Ready*: `unready` is empty, as at the start and after each successful probe.
- *Unready*: the lake cannot be listed, or a probe has failed. Queries are still attempted.
- *Failed*: `failure` has returned. That follows `PROBES_FAILED_MAX` failed probes without a
  success, a query that is still ending after `CANCEL_S`, or the loss of the temporary folder.
"""

import asyncio
import logging
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from typing import Any, TypeVar

from orderwire.base import OrderwireError, scratch
from orderwire.net.monitoring.families import Family, by, counter, gauge
from orderwire.pipeline.queries.names import table_names
from orderwire.pipeline.storage.lake import Lake
from orderwire.pipeline.storage.reader.database import LakeReader
from orderwire.server.sql.dialect import tokens
from orderwire.server.sql.errors import Code, OutOfMemoryError, SqlError
from orderwire.server.sql.jobs import Job, Query
from orderwire.server.sql.limits import (
    CANCEL_S,
    LISTING_S,
    PROBE_S,
    PROBES_FAILED_MAX,
    WAITING_MAX,
    Limits,
)
from orderwire.server.sql.text_rows import TextRows

_LOG = logging.getLogger(__name__)
_CHECK_S = 1.0
_CATALOG_THREADS = 4
_CANCEL_POLL_S = 0.05
_PROBE = "SELECT n, count(*) FROM (SELECT 1 AS n) AS t WHERE n > 0 GROUP BY 1 ORDER BY 1"
_T = TypeVar("_T")


class SqlEngine:
    """The queries of all clients. Use it on one event loop, and close it."""

    def __init__(self, lake: Lake, limits: Limits, memory_mib: int | None = None) -> None:
        self.lake = lake
        self.limits = limits
        self.running = 0
        """The number of queries that occupy a worker."""
        self.waiting = 0
        """The number of queries that wait for a worker."""
        self.unready: list[str] = []
        """Why queries fail at present, as `failure` has found."""
        self._reader = LakeReader(lake, memory_mib=memory_mib)
        self._catalog = ThreadPoolExecutor(_CATALOG_THREADS, "sql-catalog")
        self._reads: set[Future[Any]] = set()
        """Unfinished reads of the catalog, which nothing can interrupt."""
        self._had_tables = False
        """Whether a probe has found a table. An empty lake then counts as unreadable."""
        self._is_closed = False
        self._workers = ThreadPoolExecutor(limits.queries, "sql-worker")
        self._vacancies = asyncio.Semaphore(limits.queries)
        self._ending: dict[asyncio.Task[None], float] = {}
        """Queries that were cancelled, with the time by which they must stop."""
        self._outcomes = Counter({"ok": 0, "error": 0})
        self._has_failed = asyncio.Event()
        """Set when a query's failure may be that of the service, so that a probe follows soon."""

    @property
    def is_busy(self) -> bool:
        """Whether a thread still works, so that the process could not exit normally."""
        return bool(self.running or self._reads)

    async def probe(self) -> None:
        """Run a small query. Raises OrderwireError."""
        (await self._run(Query(tokens(_PROBE)))).close()

    async def run(self, query: Query) -> TextRows:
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

    async def _run(self, query: Query) -> TextRows:
        await self._acquire()
        job = Job(self.lake, self._reader, query)
        result = asyncio.wrap_future(self._workers.submit(job.run))
        result.add_done_callback(self._release)
        try:
            await asyncio.wait([result])
        except asyncio.CancelledError:
            ending = asyncio.create_task(self._end(job, result))
            self._ending[ending] = time.monotonic() + CANCEL_S
            ending.add_done_callback(self._ending.pop)
            raise
        return result.result()

    async def _acquire(self) -> None:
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
        self.running += 1

    def _release(self, _result: asyncio.Future[TextRows]) -> None:
        self.running -= 1
        self._vacancies.release()

    async def _end(self, job: Job, result: asyncio.Future[TextRows]) -> None:
        """Interrupt a job until it has stopped."""
        result.add_done_callback(_discard)
        while not (result.done() or self._is_closed):
            job.cancel()
            await asyncio.wait([result], timeout=_CANCEL_POLL_S)

    async def failure(self) -> str:
        """Wait until only a restart can help, and return the reason."""
        probing = asyncio.create_task(self._keep_probing())
        try:
            while not (reason := self._problem(probing)):
                await asyncio.wait([probing], timeout=_CHECK_S)
        finally:
            probing.cancel()
        self.unready = [reason]
        return reason

    def _problem(self, probing: asyncio.Task[str]) -> str | None:
        if probing.done():
            return probing.result()
        if scratch.is_lost():
            return "the service's temporary folder has been removed"
        if any(time.monotonic() > deadline for deadline in self._ending.values()):
            return f"a cancelled query has not stopped within {CANCEL_S:g} s"
        return None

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
        """Give cancelled queries a moment to stop, and close DuckDB unless one still runs."""
        if self._ending:
            await asyncio.wait(list(self._ending), timeout=_CHECK_S)
        self._is_closed = True
        self._catalog.shutdown(wait=False)
        self._workers.shutdown(wait=False)
        if not self.running:
            self._reader.close()


def _discard(result: asyncio.Future[TextRows]) -> None:
    if result.exception() is None:
        result.result().close()
