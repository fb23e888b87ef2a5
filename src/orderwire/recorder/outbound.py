"""Passes Orderwire's samples to an adapter."""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence

from msgspec.structs import replace

from orderwire.messaging.reader import QUEUE_BYTES_MAX, QUEUE_SAMPLES_MAX
from orderwire.participant import Reader, Sample
from orderwire.recorder.adapter import FROM_LOG, Adapter
from orderwire.recorder.report import WATCH_S

COMMIT_INTERVAL_S = 1.0
HOLD_S = 10.0
"""Writers stop waiting for a full queue once the other system has taken nothing for this long."""
_TURN_SAMPLES = 256


class Outbound:
    """Queues live samples while the other system is slow or away.

    A full queue blocks its readers, and so their writers, as long as the other system takes
    samples. Otherwise it drops the oldest, until it is half empty again.
    """

    def __init__(self, adapter: Adapter, prefix: str = "") -> None:
        """The adapter gets the names without `prefix`."""
        self._prefix = prefix and f"{prefix}/"
        self.queue: deque[Sample] = deque()
        self._adapter = adapter
        self._bytes = 0
        self._current: Sample | None = None
        self._filled, self._idle = asyncio.Event(), asyncio.Event()
        self._idle.set()
        self._has_space = asyncio.Event()
        self._is_stuck = False
        self._taken = 0

    @property
    def pending(self) -> int:
        """Samples that the adapter has not taken."""
        return len(self.queue) + (self._current is not None)

    def put(self, sample: Sample) -> Awaitable[None] | None:
        """Queue a sample, as a reader's callback. Return what to await before the next one."""
        queue = self.queue
        if not queue:
            self._filled.set()
            self._idle.clear()
        if self._prefix:
            sample = replace(sample, topic=sample.topic.removeprefix(self._prefix))
        queue.append(sample)
        self._bytes += len(sample.data)
        if not self._exceeds(1):
            return None
        if self._adapter.holds_writers and not self._is_stuck:
            return self._wait_for_space()
        self._drop_oldest()
        return None

    def _exceeds(self, share: float) -> bool:
        """Whether the queue is over this fraction of a limit."""
        return len(self.queue) > share * QUEUE_SAMPLES_MAX or self._bytes > share * QUEUE_BYTES_MAX

    async def _wait_for_space(self) -> None:
        with self._adapter.report.waiting(
            "writers of the --out topics wait for the other system", receives=True
        ):
            while not self._is_stuck and self._exceeds(0.5):
                taken = self._taken
                self._has_space.clear()
                try:
                    await asyncio.wait_for(self._has_space.wait(), HOLD_S)
                except TimeoutError:
                    self._is_stuck = self._taken == taken
        self._drop_oldest()

    def _drop_oldest(self) -> None:
        while self._exceeds(1):
            self._bytes -= len(self.queue.popleft().data)
            self._adapter.report.drop(
                "out", "overflow", "the other system is slow or away; dropping the oldest samples"
            )

    async def run(self) -> None:
        """Send the queued samples until cancelled. A later call repeats an interrupted one."""
        queue, send = self.queue, self._adapter.send
        while True:
            for _ in range(_TURN_SAMPLES):
                if self._current is None:
                    if not queue:
                        self._idle.set()
                        self._filled.clear()
                        await self._filled.wait()
                    self._current = queue.popleft()
                    self._bytes -= len(self._current.data)
                    self._taken += 1
                    if not self._exceeds(0.5):
                        self._is_stuck = False
                        self._has_space.set()
                await send(self._current)
                self._current = None
            await asyncio.sleep(0)

    async def watch(self) -> None:
        """Report a stall while samples wait and the other system takes none, until cancelled."""
        adapter = self._adapter

        def progress() -> int:
            return sum(n for (way, _), n in adapter.report.events.items() if way == "out")

        if not adapter.topics_out:
            await asyncio.Future()
        while True:
            before = progress()
            await asyncio.sleep(WATCH_S)
            with adapter.report.waiting(
                "outgoing samples wait for the other system", receives=True
            ):
                while progress() == before and (self.pending or adapter.unacknowledged):
                    await asyncio.sleep(WATCH_S)

    async def flush(self) -> None:
        """Wait until the other system has acknowledged all samples."""
        await self._idle.wait()
        await self._adapter.flush()


async def send_log(
    reader: Reader,
    earlier: Sequence[Reader],
    adapter: Adapter,
    stop: asyncio.Event,
    prefix: str = "",
    group_stamp: Callable[[Sample], int] = lambda sample: sample.stamp,
) -> None:
    """Send each sample of a `Position` reader at least once, until `stop` is set.

    A commit covers every sample taken, so it follows the other system's acknowledgements.
    Topics that one of the `earlier` readers also matches are left to it. `group_stamp`
    converts a record's time to the group time, in which adapters measure its age.
    """
    loop = asyncio.get_running_loop()
    is_committed = True
    while not stop.is_set():
        due, taken = loop.time() + COMMIT_INTERVAL_S, 0
        while (left := due - loop.time()) > 0:
            try:
                sample = reader.read_nowait() or await reader.read(left)
            except TimeoutError:
                break
            topic = sample.topic.removeprefix(prefix and f"{prefix}/")
            is_left = any(other.pattern.matches(sample.topic) for other in earlier)
            if not is_left and not adapter.topics_out.excludes(topic):
                stamp = group_stamp(sample)
                await adapter.send(replace(sample, topic=topic, stamp=stamp, meta=FROM_LOG))
            taken += 1
            if taken % _TURN_SAMPLES == 0:
                await asyncio.sleep(0)
        if taken or not is_committed:
            is_committed = await adapter.try_flush()
            if is_committed:
                await _commit(reader, adapter)
    if not is_committed:
        await adapter.flush()
        await _commit(reader, adapter)


async def _commit(reader: Reader, adapter: Adapter) -> None:
    with adapter.report.waiting("the position waits for the log", receives=True):
        await reader.commit()
