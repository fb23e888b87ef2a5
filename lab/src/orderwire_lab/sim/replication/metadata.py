"""ZooKeeper loses its data or is restored from a backup, and an operator recovers the partition.

The brokers' check and the recovery are the production code. The operator stops all brokers as soon
as one of them refuses the ensemble.
"""

import copy
from random import Random

from orderwire.broker.coordination.directory import DirectoryRecord, PartitionState
from orderwire.broker.coordination.recovery import rebuild_partition, summarize_replica
from orderwire.broker.replication.view import PartitionView
from orderwire.trace.replication_events import Event, RoundEnd
from orderwire_lab.sim.replication.world import ReplicationWorld
from orderwire_lab.sim.replication.zookeeper import PartitionZnodes

_CLUSTER_ID = "simulated"


class MetadataLoss:
    """The brokers' directory records and ZooKeeper's backups in one simulated world."""

    def __init__(self, world: ReplicationWorld, draw: Random) -> None:
        self.stopped = False
        """Whether the brokers are waiting for a recovery."""
        self._world = world
        self._draw = draw
        self._records = [DirectoryRecord(cluster_id=_CLUSTER_ID) for _ in world.brokers]
        self._saved = PartitionState.of(world.znodes.view())
        """The newest state on any disk."""
        self._checkpoints = [0] * len(world.brokers)
        self._backups = [(copy.copy(world.znodes), list(self._checkpoints))]
        self._lost_mark = -1
        self._report, world.on_event = world.on_event, self._event
        world.on_view = self._viewed

    def _event(self, event: Event) -> None:
        """The sync marks are hints that restart at 0. Check them again once they have caught up."""
        znodes = self._world.znodes
        behind = znodes.sync_start[0] < self._lost_mark or znodes.sync_end[0] <= self._lost_mark
        if not (isinstance(event, RoundEnd) and behind):
            self._report(event)

    def _viewed(self, who: int, view: PartitionView) -> None:
        """A leader saves a view before acting on it. Other brokers may crash before they do."""
        if view.original == who or self._draw.random() < 0.5:
            self._records[who].checkpoint += 1
            self._checkpoints[who] = self._records[who].checkpoint
            self._saved = max(self._saved, PartitionState.of(view), key=lambda each: each.position)
            self._backups.append((copy.copy(self._world.znodes), list(self._checkpoints)))

    def wipe(self) -> None:
        """Replace ZooKeeper with an empty one."""
        self._replace(None, *self._backups[0])

    def restore(self) -> None:
        """Replace ZooKeeper with a random earlier copy."""
        self._replace(_CLUSTER_ID, *self._draw.choice(self._backups[:-1] or self._backups))

    def _replace(
        self, cluster_id: str | None, old: PartitionZnodes, checkpoints: list[int]
    ) -> None:
        world = self._world
        self._checkpoints = list(checkpoints)
        self.stopped = any(
            record.mismatch(cluster_id, checkpoint)
            for record, checkpoint in zip(self._records, checkpoints, strict=True)
        )
        for broker in world.brokers:
            world.crash(broker.number)
            if self.stopped:
                world.hold_back(broker.number)
        self._write(PartitionState.of(old.view()))
        if self.stopped:  # No broker acts on this ISR, so it guarantees nothing.
            world.znodes.unclean = True

    def recover(self) -> None:
        """Rebuild the znodes from the disks and start the brokers."""
        if not self.stopped:
            return
        world = self._world
        logs = {each.number: summarize_replica(each.storage) for each in world.brokers}
        self._write(rebuild_partition(self._saved, logs))
        self._checkpoints = [record.checkpoint for record in self._records]
        self.stopped = False
        for broker in world.brokers:
            world.let_start(broker.number)

    def _write(self, state: PartitionState) -> None:
        znodes = self._world.znodes
        for session in list(znodes.sessions):
            znodes.end_session(session)
        znodes.epoch, znodes.version, znodes.isr = state.epoch, state.isr_version, state.isr
        znodes.losses, znodes.unclean = state.losses, state.unclean
        self._lost_mark = max(self._lost_mark, znodes.sync_start[0])
        znodes.sync_start = znodes.sync_end = (0, -1, -1)
