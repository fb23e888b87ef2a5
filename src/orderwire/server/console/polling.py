"""Snapshots of the system, polled once for all browsers and only while one is watching.

A request returns the latest snapshot, so the load on the system does not grow with the number of
browsers. A failed poll replaces the snapshot with its error, so that no page or metric presents old
values as current. The next poll tries again.
"""

import asyncio
import logging
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, NamedTuple, Protocol, TypeAlias

import msgspec

from orderwire.base import OrderwireError

_LOG = logging.getLogger(__name__)

POLL_S = 2.0
IDLE_S = 30.0
"""Polling stops when no browser has requested a snapshot for this long."""
METRICS_POLL_S = 20.0
"""The longest pause between the polls of a source that only metrics need."""

Row: TypeAlias = dict[str, Any]


class UnavailableError(OrderwireError):
    """The console cannot reach a service. The message is shown in the page."""


class PollResult(msgspec.Struct, frozen=True):
    """The result of one poll."""

    summary: Row
    tables: Mapping[str, list[Row]]


class PollReading(NamedTuple):
    """The outcome of a source's last poll, and its age."""

    result: PollResult | UnavailableError
    age_s: float


class PolledSource(Protocol):
    """A part of the system that can be polled."""

    async def poll(self) -> PollResult:
        """Connect if necessary and take a snapshot. Raises OrderwireError, OSError."""

    async def disconnect(self) -> None:
        """Release all connections until the next poll."""


class Poller:
    """Keeps the latest snapshot of a source."""

    def __init__(self, source: PolledSource) -> None:
        self._source = source
        self._latest: PollResult | UnavailableError = UnavailableError()
        """The result of the last poll."""
        self._polled_at = 0.0
        """The event loop's time at which it ended."""
        self._polled = asyncio.Event()
        """Set while `_latest` is recent. It is cleared when polling stops or slows down."""
        self._wanted_until = 0.0
        """The event loop's time until which a browser is watching. It never decreases."""
        self._unwatched_s: float | None = None
        """The longest pause between polls after that time. With None, polling stops."""
        self._is_wanted = asyncio.Event()
        """Ends that pause."""
        self._task: asyncio.Task[None] | None = None

    async def latest(self) -> PollResult:
        """Return the latest snapshot, waiting for the first one. Raises UnavailableError."""
        result, _ = await self.reading()
        if isinstance(result, UnavailableError):
            raise result.with_traceback(None)
        return result

    async def reading(self) -> PollReading:
        """Like `latest`, but return an error too."""
        self._poll_for(IDLE_S)
        await self._polled.wait()
        return PollReading(self._latest, self.age_s)

    @property
    def age_s(self) -> float:
        """The time since the last poll ended. It exceeds `POLL_S` while the source hangs."""
        return asyncio.get_running_loop().time() - self._polled_at

    def keep_polling(self, pause_s: float = POLL_S) -> None:
        """Internal: poll until `close`. Without a browser, pause this long or until `refresh`."""
        self._unwatched_s = pause_s
        self._poll_for(0)

    def refresh(self) -> None:
        """Internal: poll again as soon as `POLL_S` allows."""
        self._is_wanted.set()

    @property
    def snapshot(self) -> PollResult | None:
        """Internal: the result of the last poll, if it succeeded."""
        return self._latest if isinstance(self._latest, PollResult) else None

    def _poll_for(self, seconds: float) -> None:
        self._wanted_until = max(self._wanted_until, asyncio.get_running_loop().time() + seconds)
        self.refresh()
        if self._task is None:
            self._task = asyncio.create_task(self._run())

    async def close(self) -> None:
        """Stop polling."""
        if (task := self._task) is not None:
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task
        await self._source.disconnect()

    async def _run(self) -> None:
        loop = asyncio.get_running_loop()
        while loop.time() < self._wanted_until or self._unwatched_s is not None:
            self._is_wanted.clear()
            try:
                self._latest = await self._source.poll()
            except (OrderwireError, OSError) as error:
                kind = type(error) if isinstance(error, UnavailableError) else UnavailableError
                self._latest = kind(str(error))  # without the frames, which hold its clients
            except Exception as error:
                _LOG.exception("polling failed")
                self._latest = UnavailableError(f"internal error: {error!r}; see the console's log")
            self._polled_at = loop.time()
            self._polled.set()
            await asyncio.sleep(POLL_S)
            if loop.time() >= self._wanted_until:
                self._polled.clear()
                await self._rest()
        self._task = None

    async def _rest(self) -> None:
        if self._unwatched_s is None:
            await self._source.disconnect()
            return
        with suppress(TimeoutError):
            async with asyncio.timeout(self._unwatched_s - POLL_S):
                await self._is_wanted.wait()
