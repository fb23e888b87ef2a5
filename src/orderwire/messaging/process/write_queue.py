"""Writes that have returned to their caller while the event loop was blocked or in mid-step.

A finalizer or logging handler may write while it interrupts the loop, and another thread may write
while it holds a lock that the loop needs. Waiting would deadlock, so these writes are queued and
sent in order later. Their callers cannot receive an error any more, so the first failure is logged,
and the next `flush` raises it.
"""

import asyncio
import contextlib
import logging
import threading
from collections import deque
from typing import Protocol

from orderwire.base import BufferFullError
from orderwire.messaging.topics import Topic
from orderwire.records.samples import Envelope

_LOG = logging.getLogger(__name__)

WRITES_MAX = 65_536
BYTES_MAX = 64 << 20
"""Limits of a queue. Its first write may have any size."""
RETRY_S = 0.005
"""Pause between attempts while a send buffer is full."""


class QueueSender(Protocol):
    """The part of a writer that the queue uses."""

    topic: Topic

    def _send_once(self, batch: "WriteBatch") -> object: ...


class WriteBatch:
    """The validated samples of one write."""

    def __init__(
        self, writer: QueueSender, envelopes: list[Envelope], lifetime_ns: int | None
    ) -> None:
        self.writer = writer
        self.envelopes = envelopes
        self.claim = threading.Lock()
        """Taken, without waiting, by the one thread that sends, withdraws or drops the batch."""
        self.lifetime_ns = lifetime_ns
        self.bytes_until = 0
        """A running total of the queue's payload bytes, which includes this batch."""


class WriteQueue:
    """Serves all writers of an ordering domain, because its order spans their topics.

    `add` takes no lock, so any thread may call it at any point. The rest belongs to the loop.
    """

    def __init__(self) -> None:
        self.batches: deque[WriteBatch] = deque()
        self._failure: Exception | None = None
        self._dropped = 0
        """The first error and the samples dropped since the last `flush`."""
        self._retry: asyncio.TimerHandle | None = None

    def add(self, batch: WriteBatch) -> None:
        """Queue a write. Raises `BufferFullError`."""
        first = last = batch
        with contextlib.suppress(IndexError):
            first, last = self.batches[0], self.batches[-1]
        batch.bytes_until = last.bytes_until + sum(len(each.data) for each in batch.envelopes)
        if len(self.batches) >= WRITES_MAX or batch.bytes_until - first.bytes_until > BYTES_MAX:
            raise BufferFullError(
                f"cannot write to {batch.writer.topic.name!r}: {len(self.batches)} writes already "
                "wait for the participant's event loop, which is blocked; retry later"
            )
        self.batches.append(batch)

    def send(self) -> None:
        """Send the writes in order. Raises `BufferFullError`."""
        while self.batches:
            batch = self.batches[0]
            try:
                batch.writer._send_once(batch)
            except BufferFullError:
                raise
            except Exception as error:
                self._drop([batch], error)
            self.batches.popleft()

    def keep_sending(self) -> None:
        """Send the writes, and retry while a send buffer is full."""
        if self._retry is not None:
            self._retry.cancel()
        try:
            self.send()
        except BufferFullError:
            self._retry = asyncio.get_running_loop().call_later(RETRY_S, self.keep_sending)

    def close(self, writer: QueueSender) -> None:
        """Send what fits, and drop the other writes of a writer that is closing."""
        try:
            self.send()
        except BufferFullError as error:
            self._drop([each for each in list(self.batches) if each.writer is writer], error)

    async def sent(self) -> None:
        """Wait until the writes that are queued now are sent or dropped."""
        last = self.batches[-1] if self.batches else None
        while last is not None and last in self.batches:
            self.keep_sending()
            await asyncio.sleep(RETRY_S if self.batches else 0)

    async def flush(self, timeout_s: float | None) -> None:
        """Await `sent`, then raise the error of a write that was dropped since the last flush."""
        try:
            async with asyncio.timeout(timeout_s):
                await self.sent()
        except TimeoutError:
            raise TimeoutError(
                f"after {timeout_s} s, {len(self.batches)} writes still wait for buffer space"
            ) from None
        if (failure := self._failure) is not None:
            failure.add_note(f"{self._dropped} queued samples were dropped since the last flush")
            self._failure, self._dropped = None, 0
            raise failure

    def _drop(self, batches: list[WriteBatch], error: Exception) -> None:
        samples = sum(len(each.envelopes) for each in batches if each.claim.acquire(False))
        self._dropped += samples
        if samples and self._failure is None:  # once, because a handler may publish the record
            self._failure = error
            _LOG.error(
                "dropped %d queued samples of topic %r, and flush() reports any more: %s",
                *(samples, batches[0].writer.topic.name, error),
            )
