"""Schedules compaction and trimming: one log of each size class at a time, in other threads."""

from bisect import bisect_left
from collections import Counter, deque
from contextlib import suppress
from functools import partial
from typing import Protocol, TypeAlias

from orderwire.base import NS_PER_MS, Instant
from orderwire.base.time import earliest
from orderwire.broker.compaction.job import Compaction
from orderwire.broker.compaction.rewriting import Work
from orderwire.broker.compaction.trimming import SegmentTrimming, is_trimmable
from orderwire.broker.log import LogDamaged, StorageError
from orderwire.broker.log.model import UNLIMITED
from orderwire.broker.partitions import Partition
from orderwire.broker.ports import ReplicaHost
from orderwire.broker.replica_manager.replicas import Replicas

_SYNC_POLL_NS = 10 * NS_PER_MS
_PLANS_PER_WAKE = 100
_SMALL_BYTES = 32 << 20
_MEDIUM_BYTES = 1 << 30
"""Each size class has its own queue, so that no log waits for the pass of a much larger one."""

_Job: TypeAlias = Compaction | SegmentTrimming


class CleanerHost(ReplicaHost, Protocol):
    """What the cleaner uses of its broker."""

    @property
    def replicas(self) -> Replicas | None:
        """None on a standalone broker."""


class Cleaner:
    """The log cleaner of one broker. Each replica compacts its own log."""

    def __init__(self, broker: CleanerHost, now: Instant) -> None:
        self._counts = Counter(passes=0, bytes_read=0, bytes_removed=0, failures=0)
        taken: set[Partition] = set()
        self._queues = [
            _Queue(broker, self._counts, taken, now, size_class) for size_class in range(3)
        ]

    def status(self) -> dict[str, int]:
        """Return the totals since the broker started."""
        return dict(self._counts)

    def next_deadline(self) -> Instant | None:
        """When `wake` is next due."""
        small, medium, large = self._queues
        return earliest(small.due, medium.due, large.due)

    def hurry(self, due: Instant) -> None:
        """Look for work by this time."""
        for queue in self._queues:
            queue.hurry(due)

    def wake(self, now: Instant) -> None:
        """Start the next steps, when it is time."""
        for queue in self._queues:
            queue.wake(now)


class _Queue:
    """Compacts the logs of one size class round-robin, one pass at a time."""

    def __init__(
        self,
        broker: CleanerHost,
        counts: Counter[str],
        taken: set[Partition],
        now: Instant,
        size_class: int,
    ) -> None:
        """`taken` has the partitions with a job in any queue."""
        self._broker = broker
        self._counts = counts
        self._taken = taken
        self._size_class = size_class
        self.due: Instant | None = Instant(now + broker.settings.cleaner_interval_ns)
        """None while the worker is busy."""
        self._queue: deque[Partition] = deque()
        self._running: tuple[Partition, _Job] | None = None
        self._paused: dict[Partition, _Job] = {}
        self._next_round: Instant | None = None
        """Set by `hurry`, until a round begins."""

    def hurry(self, due: Instant) -> None:
        """Begin the next round by this time, or as soon as the current one has ended."""
        self._next_round = earliest(self._next_round, due)
        if self.due is not None:
            self.due = min(self.due, due)

    def wake(self, now: Instant) -> None:
        """Start the next step, when it is time."""
        if self.due is None or now < self.due:
            return
        self.due = now
        if self._running is None:
            self._choose(now)
        if self._running is not None:
            self._step(*self._running, now)

    def _choose(self, now: Instant) -> None:
        broker = self._broker
        if not self._queue:
            self._next_round = None
            wanted = filter(_may_have_work, broker.all_partitions())
            self._queue.extend(each for each in wanted if each not in self._paused)
            self._queue.extend(self._paused)
        for _ in range(min(len(self._queue), _PLANS_PER_WAKE)):
            partition = self._queue.popleft()
            log = partition.log
            if partition in self._paused:
                self._running = partition, self._paused.pop(partition)
                return
            size_class = bisect_left((_SMALL_BYTES, _MEDIUM_BYTES), log.size_bytes)
            if partition in self._taken or size_class != self._size_class:
                continue
            if not (broker.has(partition) and log.is_usable and log.is_readable):
                continue
            try:
                job = self._plan(partition, now)
            except StorageError as error:
                self._failed(partition, error, now)
                continue
            if job is not None and job.is_due and job.is_valid:
                self._running = partition, job
                self._taken.add(partition)
                return
        self._rest(now)

    def _plan(self, partition: Partition, now: Instant) -> _Job | None:
        """Raises StorageError."""
        broker, log = self._broker, partition.log
        high_watermark = (partition.replica or partition).high_watermark
        spare_bytes = broker.space.spare_bytes if broker.space else lambda: UNLIMITED
        if log.compaction.state.swap is None and is_trimmable(log):
            return SegmentTrimming(log, high_watermark, spare_bytes)
        if not (log.config.compacts or log.compaction.state.swap is not None):
            return None
        keys_max = broker.settings.cleaner_keys_max
        return Compaction(
            log, high_watermark, now // NS_PER_MS, keys_max=keys_max, spare_bytes=spare_bytes
        )

    def _rest(self, now: Instant) -> None:
        has_more = self._queue or self._paused
        self.due = Instant(now + (0 if has_more else self._broker.settings.cleaner_interval_ns))
        self.due = earliest(self.due, self._next_round)

    def _step(self, partition: Partition, job: _Job, now: Instant) -> None:
        broker = self._broker
        if not (broker.has(partition) and job.is_valid):
            self._end(partition, job, None, now)
            return
        if partition.log.synced_offset < job.high_watermark:
            # A power failure must not take a record whose predecessors are gone.
            broker.dirty(partition)
            self.due = Instant(now + _SYNC_POLL_NS)
            return
        try:
            work = job.step(now // NS_PER_MS)
        except StorageError as error:
            self._end(partition, job, error, now)
            return
        if work is None:
            self._end(partition, job, None, now)
            return
        self.due = None
        if broker.replicas is not None:  # it must not be reopened while the worker uses its files
            broker.replicas.lost.syncing(partition)
        broker.aside(partial(_attempt, work), partial(self._worked, partition, job), now)

    def _worked(
        self, partition: Partition, job: _Job, error: Exception | None, now: Instant
    ) -> None:
        self.due = now
        if error is not None:
            self._end(partition, job, error if job.is_valid else None, now)
        elif job.is_between_passes:
            self._paused[partition], self._running = job, None
        if self._broker.replicas is not None:
            self._broker.replicas.lost.synced(partition, now)

    def _end(self, partition: Partition, job: _Job, error: Exception | None, now: Instant) -> None:
        self._running = None
        self._taken.discard(partition)
        self._rest(now)
        self._counts.update(
            passes=job.passes, bytes_read=job.read_bytes, bytes_removed=max(job.removed_bytes, 0)
        )
        if self._broker.has(partition):
            with suppress(StorageError):  # the next run or start removes the file
                job.close()
            if error is not None:
                self._failed(partition, error, now)

    def _failed(self, partition: Partition, error: Exception, now: Instant) -> None:
        self._counts["failures"] += 1
        if isinstance(error, LogDamaged):
            with suppress(StorageError):
                partition.log.found_damaged(str(error))
            self._broker.damaged(partition, error)
        else:
            message = (
                f"compaction of {partition.topic}-{partition.index} will be retried: {error!r}"
            )
            self._broker.warnings.add("compaction", message, now)


def _may_have_work(partition: Partition) -> bool:
    """Coordinators keep their own logs short."""
    log = partition.log
    return log.config.compacts or (log.has_deleted_prefix and not partition.of.is_internal)


def _attempt(work: Work) -> Exception | None:
    """Return what the work raises, so that no partition can stop the cleaner."""
    try:
        work()
    except Exception as error:
        return error
    return None
