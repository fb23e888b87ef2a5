"""The writer of a persistent topic in a participant that has a spool."""

import asyncio
import contextlib
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from orderwire.messaging.persistent.by_name import ByName
from orderwire.messaging.persistent.writer import PREPARE_S, PersistentWriter
from orderwire.messaging.routing.outlet import Outlet
from orderwire.messaging.samples import Written
from orderwire.messaging.topic_domain import TopicDomain
from orderwire.messaging.topics import Topic
from orderwire.messaging.transient.keeper import HistoryKeeper
from orderwire.records.samples import Envelope
from orderwire.spool.stream import Stream

if TYPE_CHECKING:
    from orderwire.spool.appender import SpoolAppender


class SpoolWriter(PersistentWriter):
    """Refuses the writes for which the spool has no space."""

    def __init__(
        self,
        domain: TopicDomain,
        topic: Topic,
        appender: "SpoolAppender",
        stream: Stream,
        keeper_of: Callable[[Outlet], HistoryKeeper],
        by_name: ByName | None,
    ) -> None:
        super().__init__(domain, topic, appender, stream, keeper_of, by_name)
        self._spool = appender
        self._has_drained = False
        """The write after `drain` is accepted, even if the space has been taken meanwhile."""

    def _use(self, stream: Stream, keeper_of: Callable[[Outlet], HistoryKeeper]) -> None:
        super()._use(stream, keeper_of)
        self._send_admitted = self._send
        self._send = self._admit  # type: ignore[method-assign]
        self._send_one = None

    def _admit(
        self, envelopes: Sequence[Envelope], lifetime_ns: int | None
    ) -> list[tuple[Written, int]]:
        if not (self._has_drained or self._spool.admits(self._stream)):
            raise self._spool.refuse(self._stream, len(envelopes))
        self._has_drained = False
        return self._send_admitted(envelopes, lifetime_ns)

    async def drain(self) -> None:
        """Wait as `PersistentWriter.drain` does, and also for space in the spool."""
        spool = self._spool
        stream = self._stream
        await super().drain()
        while not self.closed and (spool.is_crowded or not spool.admits(stream)):
            with self._waits:
                await spool.drain()
                await spool.wait_admitted(stream)
            await super().drain()
        self._has_drained = True

    async def flush_stored(self, timeout_s: float | None = None) -> None:
        """Internal: wait for the spool's disk or the log, whichever is first.

        Before the first write, wait briefly for the Kafka topic's size limit instead.
        """
        self._owner.check()
        await self._queued.flush(timeout_s)
        if not self._stream.written:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._spool.wait_prepared(self._stream), PREPARE_S)
        await self._unless_in_doubt(partial(self._spool.store, self._streams, timeout_s))
