"""Writers that deliver live and append to the log."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

from msgspec.structs import force_setattr

from orderwire.base import MembershipLostError
from orderwire.messaging.control import PERSISTENT
from orderwire.messaging.flow.flushing import report_losses
from orderwire.messaging.persistent.by_name import ByName
from orderwire.messaging.persistent.meta import encode_past
from orderwire.messaging.persistent.sender import PersistentSender
from orderwire.messaging.process.waits import Waits
from orderwire.messaging.routing.outlet import Outlet
from orderwire.messaging.samples import Written
from orderwire.messaging.topic_domain import TopicDomain
from orderwire.messaging.topics import Topic
from orderwire.messaging.transient.keeper import HistoryKeeper
from orderwire.messaging.writer import Writer
from orderwire.records.samples import Envelope
from orderwire.spool.failures import Failure, Superseded
from orderwire.spool.stream import Stream
from orderwire.spool.upload.appender import Appender

PREPARE_S = 2.0
"""How long `wait_matched` also waits to learn the Kafka topic's size limit."""


class CausalWriter(Writer):
    """A volatile writer that passes on persistent causes, once its ordering domain has any."""

    def __init__(self, domain: TopicDomain, topic: Topic) -> None:
        super().__init__(domain, topic)
        self._past = domain.past
        self._version = 0
        if self._past.version:
            self._wrap()
        self._past.on_first.append(self._wrap)

    def _wrap(self) -> None:
        self._coalescer = None

    def _send(
        self, envelopes: Sequence[Envelope], lifetime_ns: int | None
    ) -> list[tuple[Written, int]]:
        if version := self._past.version:
            force_setattr(envelopes[0], "meta", encode_past(self._past.causes(since=self._version)))
        if sent := super()._send(envelopes, lifetime_ns):
            self._version = version
        return sent

    def close(self) -> None:
        """See `Writer.close`."""
        if not self.closed:
            super().close()
            self._past.on_first.remove(self._wrap)


class PersistentWriter(Writer):
    """The writer of a `Persistent` topic."""

    def __init__(
        self,
        domain: TopicDomain,
        topic: Topic,
        appender: Appender,
        stream: Stream,
        keeper_of: Callable[[Outlet], HistoryKeeper],
        by_name: ByName | None = None,
    ) -> None:
        super().__init__(domain, topic, stream.id)
        self._topic_domain = domain
        self._appender = appender
        self._sent_to = domain.sent_to
        self._coalescer = None
        self._by_name = by_name
        self._log_waits = Waits()
        self._former_streams: list[Stream] = []
        self.next_stream: Callable[[], tuple[Stream, Callable[[Outlet], HistoryKeeper]]]
        """Internal: with total order, returns the arguments for the next membership."""
        self._use(stream, keeper_of)

    def _use(self, stream: Stream, keeper_of: Callable[[Outlet], HistoryKeeper]) -> None:
        self._keeper = keeper_of(self._outlet)
        self._stream = stream
        domain = self._topic_domain
        appender = self._appender
        self._sender = sender = PersistentSender(
            domain, self._outlet, stream, self._keeper, lambda: appender.backlog, self._by_name
        )
        self._send = sender.send  # type: ignore[method-assign]
        if sender.coalescer is not None:
            self._send_one = sender.send_one

    def store_first(self) -> None:
        """Internal: let no failure of live delivery refuse or delay a write."""
        self._sender.store_first()
        self._send_one = None

    def check_appends(self) -> None:
        """Internal: raise PersistenceError if an append has failed."""
        self._stream.check()

    @property
    def _is_in_doubt(self) -> bool:
        """Whether the writer's membership has ended before all its samples were delivered."""
        stream = self._stream
        has_ended = stream.ending is not None and isinstance(stream.ending[1], Superseded)
        return has_ended and stream.ordered < stream.written

    @property
    def can_continue(self) -> bool:
        """Internal: whether the writer has no failure to report after the end of a membership."""
        stream = self._stream
        reason = stream.failure if stream.ending is None else stream.ending[1]
        has_failed = reason and not isinstance(reason, Superseded)
        return not (self._lost or has_failed or self._is_in_doubt)

    def renew_stream(self) -> None:
        """Internal: continue on a new stream, because the last one has ended with a membership."""
        stream, keeper_of = self.next_stream()
        self._former_streams = [
            each for each in self._streams if not (each.failure_raised and self._is_logged(each))
        ]
        old = self._outlet
        matching = self._domain.matching
        last_values = self._keeper.ended()
        matching.withdraw(old)
        self._keeper.release()
        self._outlet = new = matching.declare(
            old.name, old.domain, PERSISTENT, stream.id, old.schema
        )
        new.slow_member = old.slow_member
        new._waiters = [*new._waiters, *old._waiters]
        old._waiters = []
        self._announced = self._ready = False
        self._use(stream, keeper_of)
        self._keeper.inherit(last_values)

    @property
    def _streams(self) -> list[Stream]:
        return [*self._former_streams, self._stream]

    def _is_logged(self, stream: Stream) -> bool:
        return self._appender.logged(stream)[0] >= stream.written

    def _require_usable(self) -> None:
        if self._is_excluded and self._is_in_doubt:
            self._stream.failure_raised = True
        super()._require_usable()

    @property
    def matched(self) -> int:
        """See `Writer.matched`."""
        return super().matched if self._by_name is None else self._by_name.matched

    @property
    def evicted(self) -> int:
        """See `Writer.evicted`."""
        return self._keeper.evicted

    def close(self) -> None:
        """See `Writer.close`."""
        super().close()
        self._keeper.release()
        if self._by_name is not None:
            self._by_name.close()

    async def _wait_readers(self, count: int) -> None:
        if self._by_name is None:
            await super()._wait_readers(count)
        else:
            await self._domain.matching.wait_until(lambda: self.matched >= count, None)

    def write_checked(self, data: bytes, key: bytes | None, headers: dict[str, bytes]) -> None:
        """Internal: `write` on the event loop, for a small sample with a valid key and headers.

        The samples share `headers`, which must not change.
        """
        if self._ready and self._send_one is None and self._tap is None:
            self._send([Envelope(data, key, headers)], None)
        else:
            self.write(data, key=key, headers=headers)

    def _busy_outlet(self) -> Outlet:
        return (self._by_name and self._by_name.latest) or self._outlet

    async def wait_matched(self, readers: int = 1, timeout_s: float | None = None) -> None:
        """Wait as `Writer.wait_matched` does, and then briefly for the Kafka topic."""
        await super().wait_matched(readers, timeout_s)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(
                PREPARE_S if timeout_s is None else min(timeout_s, PREPARE_S)
            ):
                await self._stream.prepared.wait()

    async def drain(self) -> None:
        """Wait for space in the send buffers and in the log buffer."""
        await self._drain_live()
        while self._stream.buffer.full:
            await self._appender.drain()
            await self._drain_live()

    async def _drain_live(self) -> None:
        if not self._sender.stores_first:
            await super().drain()

    async def flush(
        self, timeout_s: float | None = None, *, strict: bool = False
    ) -> dict[str, int]:
        """Wait for the log, and for the members with a reader that does not replay it."""
        began = self._owner.loop.time()
        await self.flush_log(timeout_s)
        audience = self._outlet.audience
        by_name = 0 if self._by_name is None else self._by_name.audience
        if not (audience.ever_live or by_name):
            return {}
        try:
            async with asyncio.timeout_at(None if timeout_s is None else began + timeout_s):
                with self._flushes:
                    await self._sent_to(audience.ever_live & ~audience.replaying | by_name)
                    await self._keeper.sent()
        except TimeoutError:
            raise TimeoutError(
                f"after {timeout_s} s, the log has all samples of {self.topic.name!r}, but its "
                f"history or {self._domain.unacknowledged}"
            ) from None
        return report_losses([self._domain.take_losses()], strict)

    async def flush_log(self, timeout_s: float | None = None) -> None:
        """Internal: wait for the log only."""
        self._owner.check()
        await self._queued.flush(timeout_s)
        await self._unless_in_doubt(partial(self._appender.flush, self._streams, timeout_s))

    async def _unless_in_doubt(self, wait: Callable[[], Awaitable[None]]) -> None:
        """Wait, but raise MembershipLostError as soon as an exclusion leaves samples in doubt."""
        try:
            if not (self._is_excluded and self._is_in_doubt):
                with self._log_waits:
                    await wait()
        except MembershipLostError:
            self._require_usable()
            raise
        if self._is_excluded and self._is_in_doubt:
            self._require_usable()

    async def flush_stored(self, timeout_s: float | None = None) -> None:
        """Internal: wait until the samples would survive this process."""
        await self.flush_log(timeout_s)

    @property
    def unstored(self) -> int:
        """Internal: how many of the topic's last samples would not survive this process."""
        return sum(each.written - each.acknowledged for each in self._streams)

    def lose(self, why: str) -> None:
        """Internal: fail further writes, and the samples that the group has not ordered."""
        super().lose(why)
        stream = self._stream
        if stream.ordered < stream.written:
            stream.end_after(stream.ordered, Failure(why))
        if self._is_in_doubt:
            self._log_waits.end(why, MembershipLostError)
