"""Runs a spool's store in a thread, and decides which samples it has space for.

Every commit wears flash storage, so all backlogs share one commit per sync interval. It comes
sooner if a caller waits for it, or if much has accumulated in memory. After a commit that a caller
waited for, the next one may take one and a half intervals.

Samples leave memory only after their commit has succeeded. After an error, the spool counts as
having no free space, and the commit is retried every `CHECK_S`.
"""

import asyncio
import contextlib
import logging
import math
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable

from orderwire.records.durability import SpoolSettings
from orderwire.spool.backlog import Backlog
from orderwire.spool.state import Chunk, FoundStream, StreamUpdate
from orderwire.spool.storage import SpoolStorage
from orderwire.spool.store import Store
from orderwire.spool.stream import Buffer, Stream

_LOG = logging.getLogger(__name__)

SHARE = 8
"""A topic may hold this many times the free space, so a large one leaves space for small ones."""
CHECK_S = 1.0
"""Interval between measurements of the file system, and between attempts after an error."""
DELETE_S = 0.2
"""The shortest interval between commits that only record acknowledgements."""
DELETED_S = 60.0
"""How long a spool that was deleted while in use counts as a problem."""
UNSTORED_SAMPLES_MAX = 8_192
UNSTORED_BYTES_MAX = 4 << 20
"""With more in memory, samples do not wait for the sync interval."""


class Disk(SpoolStorage):
    """Writes and reads a spool in rounds: one commit for all backlogs, and then their reads."""

    def __init__(
        self,
        settings: SpoolSettings,
        memory: Buffer,
        window_bytes: Callable[[], int],
        held: Callable[[], Iterable[Backlog]],
        on_store: Callable[[Backlog, list[Chunk]], None],
        before_commit: Callable[[], Awaitable[None]],
    ) -> None:
        """`memory` counts the samples that may yet have to be stored.

        `held` returns the backlogs that wait for a batch, which join any commit of samples.
        `on_store` is given the samples that are about to leave memory. Each commit first waits for
        `before_commit`.
        """
        super().__init__(window_bytes)
        self.store = Store(settings.directory, settings.bytes_max)
        self.sync_s = settings.sync_ms / 1_000
        self.failure = ""
        """The last error, or an empty string once a commit has succeeded."""
        self.to_store: dict[Backlog, None] = {}
        """Backlogs whose samples in memory are to be written."""
        self.topic_bytes: Counter[str] = Counter()
        """The size of the unacknowledged samples on disk, by topic. `stored_bytes` is their sum."""
        self._memory = memory
        self._held = held
        self._on_store = on_store
        self._before_commit = before_commit
        self._free_bytes = self.stored_bytes = 0
        self._task: asyncio.Task[None] | None = None
        self._retry_at = 0.0
        """The end of the pause after an error. This and the next three are event-loop times."""
        self._store_at = 0.0
        """When samples are next written."""
        self._load_at = 0.0
        """When reads may resume after an error."""
        self._saved_at = 0.0
        """When the last commit ended."""
        self._closing = False

    async def open(self) -> list[FoundStream]:
        """Lock the spool, start the rounds, and return the streams of earlier processes.

        Raises OSError. Call `close` in either case.
        """
        found: list[FoundStream] = await self.call(self.store.open)
        self._free_bytes = self.store.free_bytes
        self._task = self._loop.create_task(self._run())
        return found

    async def find_oldest(self, backlogs: Iterable[Backlog]) -> None:
        """Read the time of each inherited backlog's first sample. The upload reports any error."""
        for backlog in backlogs:
            with contextlib.suppress(OSError):
                first = backlog.source.id, backlog.acknowledged, 1
                (chunks,) = await self.call(self.store.load, [first])
                if chunks:
                    backlog.oldest_stamp = chunks[0].samples[0].stamp

    async def finish(self) -> None:
        """Write the samples and states that are due, even beyond the size limit, and stop."""
        self._closing = True
        self._retry_at = 0.0
        self.wake()
        try:
            if self._task is not None:
                await self._task
        finally:
            self._next_round.set()

    async def close(self) -> None:
        """Release the spool, after `finish`."""
        closing = self.call(self.store.close)
        self._worker.close()
        await asyncio.shield(closing)

    def account(self, backlog: Backlog) -> None:
        """Update the stored sizes of a backlog and its topic after the store has changed."""
        size = self.store.sizes.get(backlog.source.id, 0)
        change = size - backlog.stored_bytes
        backlog.stored_bytes = size
        backlog.is_on_disk = size > 0
        self.topic_bytes[backlog.source.topic] += change
        self.stored_bytes += change

    def has_space(self, stream: Stream) -> bool:
        """Return whether a stream's next write could be stored."""
        memory = self._memory.size
        allowed = SHARE * (self._free_bytes - memory)
        if allowed > self.stored_bytes + memory:
            return True
        unstored = len(stream.sizes) * stream.sizes[-1] if stream.sizes else 0
        return allowed > self.topic_bytes[stream.topic] + min(unstored, memory)

    @property
    def spare_bytes(self) -> int:
        """How much may wait for a batch without coming near the spool's limit."""
        return self._free_bytes // 4 - self._memory.size

    @property
    def is_exhausted(self) -> bool:
        """Whether no topic can be stored."""
        return self._free_bytes <= 0

    @property
    def shortage(self) -> str:
        """Why some topic cannot be stored, if that is so."""
        if SHARE * self._free_bytes > max(self.topic_bytes.values(), default=0):
            return self.failure
        return self.failure or self.describe_full()

    @property
    def deletion(self) -> str:
        """The problem to report if the spool was deleted recently, or else an empty string."""
        if time.monotonic() > self.store.deleted_at + DELETED_S:
            return ""
        return f"the spool {self.store.directory} was deleted while in use, with any samples in it"

    def describe_full(self) -> str:
        """Return the message for a full spool, which names the limit that applies."""
        store = self.store
        by_disk = store.used_bytes + store.free_bytes + 2 * store.batch_bytes < store.bytes_max
        limit = f"its limit is {store.bytes_max} bytes (spool_bytes_max=, --spool-mib)"
        reason = "its file system has too little space" if by_disk else limit
        return f"the spool {store.directory} is full: {reason}"

    async def _run(self) -> None:
        is_last = False
        while not is_last or (self.to_store and not self.failure):
            if not is_last:
                await self._pause(self._pause_s())
            await self._before_commit()
            self._wanted.clear()
            is_last = self._closing
            finished = self._next_round
            self._next_round = asyncio.Event()
            if is_last or self._loop.time() >= self._save_at():
                await self._save()
            finished.set()
            if self.to_load and not is_last and self._loop.time() >= self._load_at:
                try:
                    await self._load(self.store.load)
                except Exception as error:
                    self._fail(error)
                    self._load_at = self._retry_at

    def _save_at(self) -> float:
        """Return when the next commit is due. Each writes at least a block, which wears flash."""
        memory = self._memory
        is_crowded = memory.size >= UNSTORED_BYTES_MAX or memory.samples >= UNSTORED_SAMPLES_MAX
        if self._is_awaited or (self.to_store and is_crowded):
            due = -math.inf
        elif self.to_store:
            due = self._store_at
        elif self.to_update:
            due = self._saved_at + max(DELETE_S, self.sync_s)
        else:
            due = self._saved_at + CHECK_S
        return max(due, self._retry_at)

    def _pause_s(self) -> float:
        """Return how long to sleep before the next round.

        An overdue commit has found no space, so it waits too.
        """
        pause_s = self._save_at() - self._loop.time()
        return min(pause_s, CHECK_S) if pause_s > 0 else DELETE_S

    async def _save(self) -> None:
        began = self._loop.time()
        was_awaited = self._is_awaited
        self._is_awaited = False
        size = self.store.batch_bytes
        if not self._closing:
            size = min(size, self.store.free_bytes)
        batch: dict[Backlog, list[Chunk]] = {backlog: [] for backlog in self.to_update}
        self.to_update.clear()
        if self.to_store:
            self.to_store |= dict.fromkeys(self._held())
        for backlog in list(self.to_store):
            if size <= 0:
                break
            del self.to_store[backlog]
            if chunks := backlog.cut(backlog.source.acknowledged, size, self._window_bytes()):
                batch[backlog] = chunks
                backlog.is_on_disk = True
                self._on_store(backlog, chunks)
                size -= sum(sum(each.sizes) for each in chunks)
                if chunks[-1].last < backlog.source.ordered:
                    self.to_store[backlog] = None  # after the others
        updates = [
            StreamUpdate(each.number, each.state(), chunks) for each, chunks in batch.items()
        ]
        if any(batch.values()) and not self.to_store:
            # A caller that syncs once per interval itself should not cause two commits.
            self._store_at = began + self.sync_s * (1.5 if was_awaited else 1)
        try:
            await self.call(self.store.save, updates)
        except Exception as error:  # also a bug must not end the task unnoticed
            self._fail(error)
            self.to_store |= {backlog: None for backlog, chunks in batch.items() if chunks}
            self.to_update |= dict.fromkeys(batch)
        else:
            self.failure = ""
            self._free_bytes = self.store.free_bytes
            for backlog, chunks in batch.items():
                if chunks:
                    backlog.release(chunks[-1].last)
            if self.to_store and self._free_bytes > 0:
                self.wake()
        self._saved_at = self._loop.time()
        for backlog in batch:
            self.account(backlog)

    def _fail(self, error: Exception) -> None:
        is_bug = not isinstance(error, OSError)
        text = f"cannot use the spool {self.store.directory}: {error!r}" if is_bug else str(error)
        if text != self.failure:
            _LOG.error("%s; retrying", text, exc_info=is_bug)
        self.failure = text
        self._free_bytes = 0
        self._retry_at = self._loop.time() + CHECK_S
