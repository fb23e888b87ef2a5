"""Two kinds of DDS writer. With either, an unresponsive reader does not stop other topics.

`TimelySender` serves a bridge with a maximum age. Its volatile writers have a DDS lifespan, so a
Cyclone DDS reader also discards the samples that its application does not take in time, which the
bridge cannot count. `LosslessSender` serves a bridge without one. It applies backpressure while a
reader is slow, and for an unresponsive reader only once its queue is full.
"""

import asyncio
import time
from abc import ABC, abstractmethod
from collections import deque
from concurrent.futures import Executor

from orderwire.recorder.dds.cyclone import TIMEOUT, DdsNode, Local
from orderwire.recorder.dds.endpoints import Profile
from orderwire.recorder.report import Report

RETRY_S, STALLED_RETRY_S = 0.001, 0.05
STALLED_S = 0.5
"""A responsive reader acknowledges within this time."""
HISTORY_SAMPLES = 16_384
WAITING_SAMPLES_MAX, WAITING_BYTES_MAX = 65_536, 64 << 20


class DdsSender(ABC):
    """A DDS writer."""

    def __init__(self, node: DdsNode, entity: Local, threads: Executor) -> None:
        self._node, self.entity, self._threads = node, entity, threads
        self._task: asyncio.Task[None] | None = None
        self._recovery: asyncio.Task[None] | None = None
        """Runs while a reader is unresponsive."""
        self.waiting: deque[bytes] = deque()
        """Samples that DDS has not accepted yet."""

    @abstractmethod
    def write(self, data: bytes) -> bool:
        """Send or queue a sample. Return False if DDS refuses it."""

    @property
    def is_full(self) -> bool:
        """Whether the caller must wait before the next write."""
        return False

    @property
    def unacknowledged(self) -> int:
        """A lower bound for the samples that some reliable reader lacks."""
        return len(self.waiting) + (not self._node.is_acknowledged(self.entity))

    async def try_flush(self) -> bool:
        """Return whether the samples so far get acknowledged. A stall is waited for only once."""
        if not self.unacknowledged:
            return True
        if self._recovery is not None and not self._recovery.done():
            return False
        while self.is_full:
            await asyncio.sleep(RETRY_S)
        if self.waiting:
            return False
        if await self._gets_acknowledged():
            return True
        if self._recovery is None or self._recovery.done():
            self._recovery = asyncio.create_task(self._recover())
        return False

    async def _gets_acknowledged(self) -> bool:
        return await asyncio.get_running_loop().run_in_executor(
            self._threads, self._node.is_acknowledged, self.entity, STALLED_S
        )

    async def _recover(self) -> None:
        while not await self._gets_acknowledged():
            pass

    def stop(self) -> None:
        """End the background work, before the writer is deleted."""
        for task in self._task, self._recovery:
            if task is not None:
                task.cancel()


class LosslessSender(DdsSender):
    """Follows the pace of a slow reliable reader, and queues samples for an unresponsive one.

    - *Direct:* `waiting` is empty. A write that times out leads to Slow.
    - *Slow:* `_task` retries, and the caller must wait. At `_stalls_at` this becomes Unresponsive.
    - *Unresponsive:* the caller waits only if the queue is full. An accepted sample leads to Slow.

    The state is Direct again as soon as the queue is empty.
    """

    def __init__(self, node: DdsNode, profile: Profile, report: Report, threads: Executor) -> None:
        super().__init__(node, node.writer(profile), threads)
        self._topic, self._report = profile.topic, report
        self._bytes = 0
        """The size of the samples in `waiting`."""
        self._stalls_at = 0.0
        """When the reader counts as unresponsive, unless DDS accepts a sample before then."""

    def write(self, data: bytes) -> bool:
        """See `DdsSender.write`."""
        if not self.waiting:
            status: int = self._node.write(self.entity.id, data)
            if status != TIMEOUT:
                return status >= 0
            self._stalls_at = time.monotonic() + STALLED_S
            self._task = asyncio.create_task(self._drain())
        self.waiting.append(data)
        self._bytes += len(data)
        return True

    @property
    def is_full(self) -> bool:
        """See `DdsSender.is_full`."""
        if self._task is None or self._task.done():
            return False
        if time.monotonic() < self._stalls_at:
            return True
        return len(self.waiting) >= WAITING_SAMPLES_MAX or self._bytes >= WAITING_BYTES_MAX

    async def _drain(self) -> None:
        while self.waiting:
            status = self._node.write(self.entity.id, self.waiting[0])
            if status == TIMEOUT:
                has_stalled = time.monotonic() >= self._stalls_at
                await asyncio.sleep(STALLED_RETRY_S if has_stalled else RETRY_S)
                continue
            if status < 0:
                self._report.drop("out", "invalid", f"DDS has refused samples of {self._topic!r}")
            self._bytes -= len(self.waiting.popleft())
            self._stalls_at = time.monotonic() + STALLED_S
            if self.waiting:
                await asyncio.sleep(0)


class TimelySender(DdsSender):
    """Retransmits a sample only until it is too old, and then counts it as dropped.

    A durable topic's last value never expires, and is the only one that is retransmitted.
    """

    def __init__(
        self, node: DdsNode, profile: Profile, report: Report, threads: Executor, max_age_s: float
    ) -> None:
        self._lifespan_s = max(max_age_s, STALLED_S)
        if profile.durable:
            super().__init__(node, node.writer(profile, depth=1), threads)
        else:
            super().__init__(node, node.writer(profile, HISTORY_SAMPLES, self._lifespan_s), threads)
        self._profile, self._report = profile, report
        self._expiries: deque[float] = deque()
        """Of the samples that may be unacknowledged. The waiting thread removes them."""

    def write(self, data: bytes) -> bool:
        """See `DdsSender.write`."""
        if self._node.write(self.entity.id, data) < 0:
            return False
        self._expiries.append(time.monotonic() + self._lifespan_s)
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._count_expired())
        return True

    @property
    def unacknowledged(self) -> int:
        """Without those that have been counted as dropped."""
        is_waiting = self._task is not None and not self._task.done()
        return max(len(self._expiries), is_waiting)

    async def _count_expired(self) -> None:
        loop = asyncio.get_running_loop()
        text = (
            f"a DDS reader of {self._profile.topic!r} has not acknowledged samples in time; it may "
            "have crashed or be out of reach. If it is only slow, raise --max-age-ms"
        )
        while self._expiries:
            expired = await loop.run_in_executor(self._threads, self._wait_for_readers)
            self._report.drop("out", "unacknowledged", text, expired)

    def _wait_for_readers(self) -> int:
        """Wait for the samples so far to be acknowledged, and return how many have expired first.

        Readers also acknowledge a sample once they learn that it has expired. Cyclone reveals no
        acknowledged sequence number, so this has to block.
        """
        expiries = self._expiries
        covered, expired = len(expiries), 0
        is_acknowledged = self._node.is_acknowledged(self.entity)
        if not is_acknowledged:
            is_acknowledged = self._node.is_acknowledged(self.entity, self._lifespan_s)
            now, kept = time.monotonic(), int(self._profile.durable)
            while len(expiries) > kept and (expiries[0] < now or len(expiries) > HISTORY_SAMPLES):
                expiries.popleft()
                expired += 1
        if is_acknowledged:
            for _ in range(covered - expired):
                expiries.popleft()
        return expired
