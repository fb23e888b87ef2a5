"""Work that belongs to one ZooKeeper session, and starts again with the next.

A watch is only a hint that something may have changed. A worker reads the state again, one step at
a time, and a watch that fires meanwhile causes another step. [S004:G14]
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

import msgspec

from orderwire.base import NS_PER_MS, NS_PER_S
from orderwire.base.backoff import Backoff
from orderwire.base.znodes import Malformed
from orderwire.net.zookeeper.client import ZkSession, ZookeeperClient
from orderwire.net.zookeeper.errors import (
    ZnodeFailure,
    ZookeeperRefused,
    ZookeeperUnavailable,
)

_LOG = logging.getLogger(__name__)


class ScopeLimits(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Limits on the load that workers put on ZooKeeper."""

    asked_max: int = 64
    """Limit on concurrent worker steps, each of which may send several requests."""
    retry_min_ns: int = 50 * NS_PER_MS
    retry_max_ns: int = 2 * NS_PER_S
    """Bounds of the exponential backoff after a failure."""


class SessionScope:
    """The tasks of one session, which are cancelled when it ends."""

    def __init__(self, client: ZookeeperClient, limits: ScopeLimits | None = None) -> None:
        self.client = client
        self.limits = limits or ScopeLimits()
        self.live = False
        """Whether workers may send requests in this session."""
        self.malformed = 0
        """Invalid znodes, counted at each read."""
        self.malformed_last = ""
        self.trouble: str | None = None
        """The latest error, until a step succeeds."""
        self.slots = asyncio.Semaphore(self.limits.asked_max)
        self._tasks: set[asyncio.Task[None]] = set()

    @property
    def usable(self) -> bool:
        """Whether the session is live and connected."""
        return self.live and self.client.session is ZkSession.CONNECTED

    def spawn(self, work: Coroutine[Any, Any, None]) -> "asyncio.Task[None]":
        """Start a task that is cancelled with the session."""
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._done)
        return task

    def cancel(self) -> None:
        """Cancel all tasks."""
        self.live = False
        for task in tuple(self._tasks):
            task.cancel()

    async def ended(self) -> None:
        """Wait until the cancelled tasks have ended."""
        if self._tasks:
            await asyncio.wait(tuple(self._tasks))

    async def retry(self, attempt: Callable[[], Awaitable[None]], timeout_ns: int) -> None:
        """Repeat an idempotent operation while ZooKeeper is unavailable, up to a timeout."""
        end_ns = time.monotonic_ns() + timeout_ns
        while True:
            try:
                await attempt()
                return
            except ZookeeperUnavailable:
                if time.monotonic_ns() >= end_ns:
                    raise
            await asyncio.sleep(self.limits.retry_min_ns / NS_PER_S)

    def found_malformed(self, error: Malformed) -> None:
        """Count an invalid znode, and log it unless it repeats the previous error."""
        self.malformed += 1
        if str(error) != self.malformed_last:
            _LOG.error("ZooKeeper: %s", error)
        self.malformed_last = str(error)

    def failed(self, error: Exception) -> None:
        """Record a failed request, and log the first of a series."""
        if self.trouble is None and self.usable:
            _LOG.warning("ZooKeeper: %s", error)
        self.trouble = str(error)

    def _done(self, task: "asyncio.Task[None]") -> None:
        self._tasks.discard(task)
        if not task.cancelled() and task.exception() is not None:  # An internal bug.
            context = {"message": "a ZooKeeper task failed", "exception": task.exception()}
            task.get_loop().call_exception_handler(context)


class ScopeWorker:
    """Runs pending work one step at a time, while its scope is usable."""

    def __init__(self, scope: SessionScope) -> None:
        self.scope = scope
        self._task: asyncio.Task[None] | None = None

    def pending(self) -> bool:
        """Whether there is something to do."""
        raise NotImplementedError

    async def step(self) -> None:
        """Do one step. After a ZooKeeper error, `missed` is called."""
        raise NotImplementedError

    def missed(self) -> None:
        """Make the work pending again after a step that failed or has an unknown outcome."""
        raise NotImplementedError

    def kick(self) -> None:
        """Start the worker's task if work is pending and it is not running."""
        if self._task is None and self.scope.usable and self.pending():
            self._task = self.scope.spawn(self._run())

    async def _run(self) -> None:
        scope, limits = self.scope, self.scope.limits
        backoff = Backoff(min(limits.retry_min_ns, limits.retry_max_ns), limits.retry_max_ns)
        me = asyncio.current_task()
        try:
            while self.pending():
                try:
                    async with scope.slots:
                        await self.step()
                    backoff.reset()
                    scope.trouble = None
                    continue
                except Malformed as error:
                    scope.found_malformed(error)
                    continue  # A watch fires when the znode is rewritten.
                except (ZookeeperUnavailable, ZookeeperRefused, ZnodeFailure) as error:
                    self.missed()
                    scope.failed(error)
                if not scope.usable:  # `kick` is called after reconnecting.
                    return
                await asyncio.sleep(backoff.next() / NS_PER_S)
        finally:
            if self._task is me:
                self._task = None

    def abandon(self) -> None:
        """Cancel the current step, because its session has ended."""
        task, self._task = self._task, None
        if task is not None:
            task.cancel()
