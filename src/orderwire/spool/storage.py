"""What an upload needs from the files that hold its samples: those of the spool or of the ring."""

import asyncio
from collections.abc import Callable, Sequence

from orderwire.spool.backlog import Backlog
from orderwire.spool.state import Chunk
from orderwire.spool.upload.worker import Worker


class SpoolStorage:
    """A subclass works in rounds, and calls its blocking store in one thread."""

    def __init__(self, window_bytes: Callable[[], int]) -> None:
        """`window_bytes` returns how much of one backlog may be in flight."""
        self.to_update: dict[Backlog, None] = {}
        """Backlogs whose state on disk is outdated."""
        self.to_load: dict[Backlog, None] = {}
        self._window_bytes = window_bytes
        self._worker = Worker()
        self.call = self._worker.call
        self._loop = asyncio.get_running_loop()
        self._wanted, self._next_round = asyncio.Event(), asyncio.Event()
        self._is_awaited = False

    def wake(self) -> None:
        """Start a round, or another one after the current."""
        self._wanted.set()

    async def sync(self) -> None:
        """Wait until what is due now has been attempted."""
        self._is_awaited = True
        self.wake()
        await self._next_round.wait()

    async def _pause(self, seconds: float) -> None:
        """Wait for `wake`, at most this long."""
        timer = self._loop.call_later(seconds, self.wake)
        await self._wanted.wait()
        timer.cancel()

    async def _load(
        self, load: Callable[[Sequence[tuple[int, int, int]]], list[list[Chunk]]]
    ) -> None:
        """Give the backlogs in `to_load` their next samples. See `Store.load`."""
        window = self._window_bytes()
        wanted = [
            (each, each.upload, each.source.acknowledged)
            for each in self.to_load
            if each.can_send and each.sent < each.source.acknowledged and each.sent_bytes < window
        ]
        self.to_load.clear()
        requests = [(each.source.id, each.sent, window - each.sent_bytes) for each, _, _ in wanted]
        loaded = await self.call(load, requests)
        for (backlog, upload, stored), chunks in zip(wanted, loaded, strict=True):
            if backlog.upload is upload and backlog.can_send:
                for chunk in chunks or [Chunk(stored)]:
                    backlog.send(chunk)
