"""A ZooKeeper client that checks each new connection before using it."""

import asyncio
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Any

from orderwire.net.zookeeper.client import ZkSession, ZookeeperClient

_VERIFYING = ContextVar("verifying", default=False)


class VerifiedClient(ZookeeperClient):
    """Holds requests and responses until `verify` has passed on the current connection.

    Checking new sessions is not enough: a backup contains the sessions, so they survive a restore.
    """

    verify: Callable[[ZookeeperClient], Awaitable[None]] | None = None
    """Its exception is raised to the waiting requests, and the next request tries again."""
    _check: asyncio.Task[None] | None = None

    def _set_session_state(self, session: ZkSession) -> None:
        self._check = None
        super()._set_session_state(session)

    async def _result(self, start: Callable[[Any], Any]) -> Any:
        await self._verified()
        result = await super()._result(start)
        await self._verified()  # kazoo may have reconnected before the loop noticed.
        return result

    async def _verified(self) -> None:
        while self.verify is not None and not _VERIFYING.get():
            if self._check is None or (self._check.done() and self._check.exception()):
                self._check = asyncio.create_task(self._run(self.verify))
                # The waiting requests may time out first, leaving the exception unretrieved.
                self._check.add_done_callback(lambda task: task.cancelled() or task.exception())
            check = self._check
            await asyncio.shield(check)
            if check is self._check:
                return

    async def _run(self, verify: Callable[[ZookeeperClient], Awaitable[None]]) -> None:
        _VERIFYING.set(True)
        await verify(self)
