"""Writers. Each publishes to one topic, and sends to the readers that are matched at the time."""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from threading import get_ident
from typing import Any, Protocol, TypeVar
from weakref import WeakKeyDictionary

from orderwire.base import BufferFullError, ClosedError, LocalProtocolError, MembershipLostError
from orderwire.messaging.bursts.sending import Coalescer
from orderwire.messaging.bursts.writing import WriterBase
from orderwire.messaging.control import DURABILITIES
from orderwire.messaging.envelopes import HeaderValues, Key
from orderwire.messaging.flow.flushing import MemberLosses
from orderwire.messaging.lifetimes import delivered_within_ns
from orderwire.messaging.matching import Matching
from orderwire.messaging.process.log_records import is_mid_step
from orderwire.messaging.process.shared_loop import SharedLoop
from orderwire.messaging.process.stalls import WRITE, LoopBlockedError
from orderwire.messaging.process.waits import Waits
from orderwire.messaging.process.write_queue import WriteBatch, WriteQueue
from orderwire.messaging.routing.outlet import Outlet
from orderwire.messaging.samples import Written
from orderwire.messaging.topics import Topic
from orderwire.records.samples import Envelope

T = TypeVar("T")

RETRY_PAUSE_S = 0.001
"""Avoids spinning when the send buffer has space, but too little for a batch."""
_NOT_A_GUEST = None
"""The `loop` argument of a write that is made on the event loop itself."""
_NO_KEYS = None


class WriterDomain(Protocol):
    """The part of an ordering domain that a writer uses."""

    key: str
    matching: Matching
    writers: dict["Writer", None]
    coalescer: Coalescer | None

    @property
    def hint(self) -> str:
        """The likely reason why a topic has no readers."""

    def write_envelopes(
        self, outlet: Outlet, envelopes: Sequence[Envelope], lifetime_ns: int | None = None
    ) -> list[tuple[Written, int]]:
        """Send samples in as few messages as hold them; return each with its sample count."""

    async def drain(self, outlet: Outlet | None = None) -> None:
        """Wait for space in the send buffers of the outlet's destinations."""

    async def sent(self) -> None:
        """Wait until no message is in flight."""

    @property
    def unacknowledged(self) -> str:
        """Describe what `sent` waits for."""

    def take_losses(self) -> MemberLosses:
        """Return the samples that have missed a destination since the last call."""

    async def flush(self, timeout_s: float | None, *, strict: bool = False) -> dict[str, int]:
        """Wait until no message is in flight; return the samples dropped, by member."""


_QUEUES: WeakKeyDictionary[WriterDomain, WriteQueue] = WeakKeyDictionary()


class Writer(WriterBase):
    """Publishes to one topic. Create it with `Participant.writer`.

    Attributes:
        topic (Topic): The topic.
        closed (bool): Whether the writer has been closed.
    """

    def __init__(self, domain: WriterDomain, topic: Topic, history: int = 0) -> None:
        self.topic = topic
        self.closed = False
        self._lost = ""
        self._is_excluded = False
        self._domain = domain
        self._queued = _QUEUES.setdefault(domain, WriteQueue())
        """While it has writes, `_ready` is false, so that no later write overtakes them."""
        self._announced = False
        self._waits = Waits()
        self._flushes = Waits()
        """Replaced by the participant's: a flush outlasts its writer."""
        durability = DURABILITIES.index(type(topic.durability).__name__)
        self._outlet = domain.matching.declare(
            topic.name, domain.key, durability, history, topic.schema
        )
        if self._outlet.writers > 1 and self._outlet.slow_member != topic.slow_member:
            domain.matching.withdraw(self._outlet)
            raise LocalProtocolError(
                f"slow_member={topic.slow_member!r} conflicts with {self._outlet.slow_member!r} of "
                f"this participant's other writer of {topic.name!r}; use the same value"
            )
        self._outlet.slow_member = topic.slow_member
        super().__init__(topic.name, topic.encode, self._outlet, domain.coalescer)
        domain.writers[self] = None

    @property
    def matched(self) -> int:
        """Number of readers that have confirmed the match, across all members."""
        return self._outlet.matched

    @property
    def evicted(self) -> int:
        """Samples removed from a `TransientLocal` history because of its size limit."""
        return 0

    def write(
        self,
        data: Any,
        *,
        key: Key = None,
        headers: HeaderValues = None,
        lifetime_ms: float | None = None,
    ) -> Written | None:
        """Send a message to all known readers, without blocking.

        With `SelectiveTotal`, the message's position in the order is known only when it is
        delivered to a reader.

        Args:
            data: A bytes-like payload, or any value that `Topic.encode` accepts.
            key: Identifies what the sample is about, as in Kafka and DDS; at most 4 KiB. For a
                writer of a pattern it is the sample's topic, optionally followed by a space and the
                key that readers get.
            headers: Named values that accompany the payload; at most 16 KiB. A `str` key or
                header value is sent as UTF-8, and readers get bytes.
            lifetime_ms: Lifetime of this message, at most the order's. Supported only by
                `Published(algorithm="rodrigues-deadline", lifetime_ms=...)`.

        Returns:
            The message's sequence number and timestamp, or `None` if no reader is known. In that
            case nothing is sent and `Counters.unread` is incremented. Also `None` if
            `slow_member="drop"` skipped every destination, which counts as `Counters.unsent`.
            A `Persistent` topic appends the sample to the log in either case. The write of a
            logging handler that is handling one of the library's records is queued, and also
            returns `None`.

        Raises:
            BufferFullError: A destination's send buffer is full (see `Topic.slow_member`); await
                `drain` and retry. By default, only orders without a lifetime raise this.
            MessageTooLargeError: The payload exceeds 64 MiB, or the log's record size limit.
            PersistenceError: An earlier append to the log has failed.
            PayloadTypeError: The payload is not bytes-like.
            ClosedError: The writer is closed.
            MembershipLostError: The participant was excluded from its discovery domain or group.
            LocalProtocolError: `lifetime_ms` is out of range or not supported by the order, or the
                caller is in another thread (see `write_threadsafe`) or a forked child.
        """
        try:
            return self._write(data, key, headers, lifetime_ms, _NOT_A_GUEST)
        except BufferFullError as error:
            raise error.with_traceback(None) from None  # its frames would keep `data` in a cycle
        except LoopBlockedError:
            envelopes = self._batch((data,), key, headers, _NO_KEYS)
        self._queue(WriteBatch(self, envelopes, self._own_lifetime_ns(lifetime_ms)))
        return None

    def write_threadsafe(
        self,
        data: Any,
        *,
        key: Key = None,
        headers: HeaderValues = None,
        lifetime_ms: float | None = None,
        timeout_s: float | None = None,
    ) -> Written | None:
        """Write from another thread, such as that of an `in_thread=True` callback.

        Blocks until the event loop has made the write, and while the send buffer is full. If the
        loop is blocked for a second and there is no timeout, it queues the write and returns None.

        Args:
            data: As for `write`.
            key: As for `write`.
            headers: As for `write`.
            lifetime_ms: As for `write`.
            timeout_s: Maximum wait for buffer space in seconds, or `None` to wait indefinitely.

        Returns:
            The result of `write`.

        Raises:
            TimeoutError: The buffer stayed full. Nothing was sent.
            LocalProtocolError: As for `write`, or the caller is on the event loop.
        """
        self._owner.require_guest()
        envelopes = self._batch((data,), key, headers, _NO_KEYS)
        written = self._send_from_thread(envelopes, lifetime_ms, timeout_s)
        return written[0] if written else None

    def write_many(
        self,
        data: Iterable[Any],
        *,
        key: Key = None,
        headers: HeaderValues = None,
        keys: Iterable[Key] | None = None,
        lifetime_ms: float | None = None,
    ) -> list[Written]:
        """Send a batch of payloads to all known readers, without blocking.

        The payloads are packed into as few messages as hold them. Payloads in one message share
        its number, timestamp and lifetime. Readers receive them in order, as separate samples.

        Args:
            data: The payloads, at most 64 MiB in total. An iterator is consumed even if the
                call fails, so pass a list if you may retry.
            key: The key of every payload.
            headers: The headers of every payload.
            keys: One key per payload, instead of `key`.
            lifetime_ms: As for `write`.

        Returns:
            One entry per message sent; empty if no reader is known.

        Raises:
            LocalProtocolError: The same subclasses as `write`, before anything is sent.
        """
        self._require_open()
        envelopes = self._batch(data, key, headers, keys)
        try:
            return self._send_batch(envelopes, lifetime_ms)
        except BufferFullError as error:
            raise error.with_traceback(None) from None
        except LoopBlockedError:
            self._queue(WriteBatch(self, envelopes, self._own_lifetime_ns(lifetime_ms)))
            return []

    def _send_batch(self, envelopes: list[Envelope], lifetime_ms: float | None) -> list[Written]:
        self._prepare()
        return self._send_once(WriteBatch(self, envelopes, self._own_lifetime_ns(lifetime_ms)))

    def _send_once(self, batch: WriteBatch) -> list[Written]:
        if not (envelopes := batch.envelopes) or not batch.claim.acquire(False):
            return []
        try:
            self._require_usable()
            self._announce()
            sent = self._send(envelopes, batch.lifetime_ns)
        except BaseException:
            batch.claim.release()
            raise
        if self._tap is not None:
            self._tap(envelopes)
        return [written for written, _ in sent]

    def _send_from_thread(
        self,
        envelopes: list[Envelope],
        lifetime_ms: float | None,
        timeout_s: float | None,
        blocked: LoopBlockedError | None = None,
    ) -> list[Written]:
        """Let the loop send samples once there is space, or queue them if it is blocked.

        With a timeout, a loop that a callback blocks is waited for like a full buffer.
        """
        batch = WriteBatch(self, envelopes, self._own_lifetime_ns(lifetime_ms))

        def send() -> list[Written]:
            self._prepare()
            return self._send_once(batch)

        try:
            if blocked is None or (blocked.by_callback and timeout_s is not None):
                patience = WRITE._replace(usual_s=max(WRITE.usual_s, timeout_s or 0))
                try:
                    write = partial(write_with_backpressure, self, send, timeout_s)
                    return self._timed(self._owner.run, write, patience)
                except LoopBlockedError as error:
                    if error.by_callback and timeout_s is not None and batch.claim.acquire(False):
                        raise
            self._queue(batch)
        except BaseException:
            batch.claim.acquire(False)  # it must not be sent after the caller's next write
            raise
        return []

    def _timed(self, write: Callable[..., T], *arguments: object) -> T:
        """Make a write from another thread than the loop's, and measure that thread's pace."""
        if (pacing := self._outlet.pacing) is not None:
            pacing.enter()
        result = write(*arguments)
        if (pacing := self._outlet.pacing) is not None:
            pacing.leave()
        return result

    def _queue(self, batch: WriteBatch) -> None:
        """Accept a write without the loop's help. Any thread may call this, at any point."""
        self._require_usable()
        self._queued.add(batch)
        for writer in list(self._domain.writers):
            writer._ready = False
        self._owner.post(self._queued.keep_sending)
        if self.closed and batch.claim.acquire(False):  # meanwhile
            self._require_usable()

    def _prepare(self) -> None:
        self._require_open()
        if is_mid_step(self._owner.loop):
            raise LoopBlockedError("a logging handler cannot write in the middle of a step")
        self._ready = True  # first, because another thread may be queueing a write
        try:
            self._queued.send()
            self._announce()
        except BaseException:
            self._ready = False
            raise

    def _announce(self) -> None:
        if not self._announced:
            self._announced = True
            self._outlet.threaded |= isinstance(self._owner.loop, SharedLoop)
            self._domain.matching.prepare(self._outlet)

    def _send(
        self, envelopes: Sequence[Envelope], lifetime_ns: int | None
    ) -> list[tuple[Written, int]]:
        """Send validated samples; return each message with its sample count."""
        return self._domain.write_envelopes(self._outlet, envelopes, lifetime_ns)

    def _own_lifetime_ns(self, lifetime_ms: float | None) -> int | None:
        """Return the time allowed for delivering a message, or None if the order's applies."""
        if lifetime_ms is None:
            return None
        lifetime_ns = self.topic.order.own_lifetime_ns(lifetime_ms)
        return None if lifetime_ns is None else delivered_within_ns(lifetime_ns)

    def _require_open(self) -> None:
        if get_ident() != self._owner.ident:
            self._owner.check()
        self._require_usable()

    def _require_usable(self) -> None:
        if self._lost:
            raise MembershipLostError(self._lost)
        if self.closed:
            raise ClosedError(
                f"the writer of {self.topic.name!r} is closed; create another with "
                "participant.writer(topic) while the participant is open"
            )

    async def wait_matched(self, readers: int = 1, timeout_s: float | None = None) -> None:
        """Wait until enough readers are matched.

        Args:
            readers: Minimum number of readers.
            timeout_s: Timeout in seconds, or `None` to wait indefinitely.

        Raises:
            TimeoutError: The timeout expired.
            ClosedError: The writer is closed.
            MembershipLostError: The participant was excluded or could not join its group.
            LocalProtocolError: `readers` is not a positive integer.
        """
        self._require_open()
        if not isinstance(readers, int) or readers < 1:
            raise LocalProtocolError(
                f"wait_matched({readers!r}): the number of readers must be an integer, at least 1"
            )
        try:
            async with asyncio.timeout(timeout_s):
                with self._waits:
                    await self._wait_readers(readers)
        except TimeoutError:
            hint = "; ".join(self._domain.matching.stronger_readers(self._outlet))
            hint = hint or "; ".join(
                [*self._domain.matching.connection_failures(), self._domain.hint]
            )
            if self._outlet.held:
                hint = (
                    "this participant may have restarted, so it delays matching for lifetime_ms + "
                    "clock_error_ms; pass Participant(restarted=False) if it did not"
                )
            raise TimeoutError(
                f"{self.topic.name!r} has {self.matched} readers after {timeout_s} s, waited for"
                f" {readers}: {hint}"
            ) from None

    async def _wait_readers(self, count: int) -> None:
        await self._outlet.wait(count)

    def _busy_outlet(self) -> Outlet:
        """Return the outlet whose destinations `drain` waits for."""
        return self._outlet

    async def drain(self) -> None:
        """Wait for space in every destination's send buffer, unless `slow_member` is `"drop"`.

        Awaiting this after each write slows the writer down to its slowest destination.

        Raises:
            ClosedError: The writer was closed during the wait, or the participant left its
                `SelectiveTotal` group.
            MembershipLostError: The participant was excluded from its `SelectiveTotal` group.
        """
        self._owner.check()
        try:
            with self._waits:
                if not self._is_excluded:
                    await self._domain.drain(self._busy_outlet())
        except MembershipLostError:
            if not self._is_excluded:
                raise
        if self._is_excluded:
            self._require_usable()

    async def flush(
        self, timeout_s: float | None = None, *, strict: bool = False
    ) -> dict[str, int]:
        """Wait until each message written so far has reached every destination or been dropped.

        This covers all of the participant's writers in the same ordering domain. On a `Persistent`
        topic it waits until the log has acknowledged the topic's samples (acks=all), and raises
        `PersistenceError` if an append has failed. It then waits only for the members with a reader
        of the topic that does not replay the log.

        Args:
            timeout_s: Timeout in seconds, or `None` to wait indefinitely.
            strict: Raise `MessagesDroppedError` instead of returning a non-empty result.

        Returns:
            By member name, the samples since the last flush that were dropped for that member or
            that it never acknowledged. They are also logged as a warning. Empty if there are none.

        Raises:
            TimeoutError: The timeout expired.
            MessagesDroppedError: With `strict`, samples were dropped. Also without it, if
                `slow_member="auto"` skipped a member since the last flush.
            ClosedError: The participant was closed during the wait.
            MembershipLostError: The participant was excluded from its `SelectiveTotal` group. A
                flush that waits only for the log succeeds if the log has all samples.
        """
        self._owner.check()
        if self._is_excluded:
            self._require_usable()
        with self._flushes:
            await self._queued.flush(timeout_s)
            return await self._flush(timeout_s, strict)

    async def _flush(self, timeout_s: float | None, strict: bool) -> dict[str, int]:
        return await self._domain.flush(timeout_s, strict=strict)

    def lose(self, why: str) -> None:
        """Internal: fail further writes with `MembershipLostError(why)`."""
        self._lost = why
        self._ready = False
        self._outlet.fail(why)
        self._waits.end(why, MembershipLostError)

    def exclude(self, why: str) -> None:
        """Internal: like `lose`, but flushing fails too, even after the participant rejoins."""
        self._is_excluded = True
        self.lose(why)

    def close(self) -> None:
        """Close the writer. Messages already written are still sent."""
        if not self.closed:
            self._owner.check()
            self._queued.close(self)
            self.closed = True
            self._ready = False
            self._waits.end(f"the writer of {self.topic.name!r} was closed during the wait")
            self._domain.matching.withdraw(self._outlet)
            del self._domain.writers[self]


async def write_with_backpressure(
    writer: Writer, write: Callable[[], T], timeout_s: float | None
) -> T:
    """Retry `write` until the writer's send buffer accepts it."""
    writer._outlet.threaded = True
    deadline = None if timeout_s is None else asyncio.get_running_loop().time() + timeout_s
    while True:
        try:
            return write()
        except BufferFullError as error:
            slow = f". Slow members: {', '.join(error.members)}" if error.members else ""
        try:
            async with asyncio.timeout_at(deadline):
                await asyncio.sleep(RETRY_PAUSE_S)
                writer._require_usable()
                await writer.drain()
        except TimeoutError:
            raise TimeoutError(
                f"send buffer for topic {writer.topic.name!r} is still full after {timeout_s} s; "
                f"nothing was sent{slow}"
            ) from None
