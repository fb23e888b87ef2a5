"""Write the sync marks, `syncStart` and `syncEnd`, of many partitions in batches.  [S004:4.6]

When rounds use direct messages, a commit does not wait for the marks [S004:R6]; a new leader uses
`syncStart` only as a lower bound. So only each partition's latest marks are written.
"""

import asyncio

from orderwire.base.znodes import Operation
from orderwire.broker.cluster.zookeeper_partition import FollowedPartition
from orderwire.broker.replication.effects import SetSync
from orderwire.net.zookeeper.errors import (
    MultiRefused,
    NoZnode,
    ZookeeperRefused,
    ZookeeperUnavailable,
)
from orderwire.net.zookeeper.scope import ScopeWorker, SessionScope

BATCH_PARTITIONS_MAX = 64
"""Partitions per transaction. Each adds up to two writes and their leadership checks."""


class _Marks:
    """One partition's unwritten marks."""

    __slots__ = ("end", "start")

    def __init__(self) -> None:
        self.start: SetSync | None = None
        """The latest effect that sets `syncStart`."""
        self.end: SetSync | None = None
        """The latest effect that sets `syncEnd`."""

    def take(self, effect: SetSync) -> None:
        if effect.start is not None:
            self.start = effect
        if effect.end is not None:
            self.end = effect

    def restore(self, older: "_Marks") -> None:
        """Restore the marks of a failed write, unless newer ones have arrived."""
        self.start = self.start or older.start
        self.end = self.end or older.end

    def effects(self) -> list[SetSync]:
        """Return one effect if it set both marks, and otherwise one per mark."""
        start, end = self.start, self.end
        if start is not None and start is end:
            return [start]
        effects = []
        if start is not None:
            effects.append(SetSync(start.start, None, start.epoch, start.round))
        if end is not None:
            effects.append(SetSync(None, end.end, end.epoch, end.round))
        return effects


class LazyMarks(ScopeWorker):
    """Coalesces and writes the sync marks of all partitions that a broker leads."""

    def __init__(self, scope: SessionScope) -> None:
        super().__init__(scope)
        self.written = 0
        """Transactions attempted."""
        self._marks: dict[FollowedPartition, _Marks] = {}
        self._due = 0
        """How many entries of `_marks`, oldest first, the current flush has yet to write."""

    def take(self, partition: FollowedPartition, effect: SetSync) -> None:
        """Queue marks for the next flush, replacing the partition's earlier ones."""
        self._marks.setdefault(partition, _Marks()).take(effect)

    def flush(self) -> None:
        """Start writing the queued marks."""
        self._due = len(self._marks)
        self.kick()

    def pending(self) -> bool:
        """Whether a flush is incomplete."""
        return self._due > 0 and bool(self._marks)

    def missed(self) -> None:
        """After a failed step, flush everything that is queued."""
        self._due = len(self._marks)

    def abandon(self) -> None:
        """Discard the marks: our leaderships ended with the session."""
        super().abandon()
        self._marks.clear()
        self._due = 0

    async def step(self) -> None:
        """Write one batch."""
        chosen = list(self._marks)[: min(self._due, BATCH_PARTITIONS_MAX)]
        batch = {partition: self._marks.pop(partition) for partition in chosen}
        self._due -= len(batch)
        try:
            await asyncio.gather(*(_read_sync_start(each, marks) for each, marks in batch.items()))
            while batch and not await self._write(batch):
                pass
        except (ZookeeperUnavailable, ZookeeperRefused):
            for partition, marks in batch.items():
                self._marks.setdefault(partition, _Marks()).restore(marks)
            raise

    async def _write(self, batch: dict[FollowedPartition, _Marks]) -> bool:
        """Try one transaction. If a partition fails it, remove that one and return False."""
        operations: list[Operation] = []
        owners: list[FollowedPartition] = []
        for partition, marks in list(batch.items()):
            for effect in marks.effects():
                writes = partition.sync_operations(effect)
                if writes is None:
                    batch.pop(partition, None)
                else:
                    operations += writes
                    owners += [partition] * len(writes)
        if operations:
            try:
                self.written += 1
                await self.scope.client.multi(*operations)
            except MultiRefused as refused:
                partition = owners[refused.index]
                partition.refused += 1
                batch.pop(partition, None)
                return False
        for partition, marks in batch.items():
            for effect in marks.effects():
                partition.sync_written(effect)
        return True


async def _read_sync_start(partition: FollowedPartition, marks: _Marks) -> None:
    for effect in marks.effects():
        try:
            await partition.learn_sync_start(effect.epoch)
        except NoZnode:  # The topic was deleted; `_write` leaves the partition out.
            return
