"""Consistent reads and atomic updates of a partition's epoch, leader and ISR.

Only the leader writes the ISR, in a transaction that checks that its epoch is unchanged and its
znode `original` exists. An unclean election writes it while there is no leader. A new leader raises
the epoch and creates `original` in one transaction. Sequential reads that begin with the epoch
therefore form a consistent snapshot, unless `original` or the ISR has a later epoch.
"""

import msgspec

from orderwire.base.znodes import CheckVersion, Create, Delete, Operation, Set, Znode
from orderwire.broker.coordination.layout import (
    NO_SYNC,
    IsrData,
    LostData,
    OriginalData,
    PartitionPaths,
    SyncMark,
    decode,
    decode_isr,
    decode_number,
    encode,
    encode_topic,
    topic_path,
)
from orderwire.broker.metadata.topics import KafkaTopic
from orderwire.broker.replication.effects import ChangeIsr, RecordLoss, Replace, SetSync, SwitchIsr
from orderwire.broker.replication.view import BrokerId, Loss, Move, PartitionView, with_loss


class Seen(msgspec.Struct, frozen=True):
    """A consistent snapshot of a partition's znodes, with the versions for a compare-and-set."""

    epoch: int
    epoch_version: int
    original: OriginalData | None
    owner: int
    """The leader's session; 0 if there is no leader."""
    isr: tuple[BrokerId, ...]
    isr_version: int
    sync_start: int = 0
    """The high watermark (S + 1) that was last written to `syncStart`."""
    losses: tuple[Loss, ...] = ()
    lost_version: int = -1
    """The version of the znode `lost`; −1 if it does not exist."""
    unclean: bool = False
    """Whether an unclean election chose this ISR, and its loss is not recorded yet."""
    switched: int = 0
    """Id of the last reassignment that the ISR has switched to."""

    def view(self, replicas: tuple[int, ...], move: Move | None = None) -> PartitionView:
        """Return the view for the replicas. The topic's revision must be at least `switched`."""
        if move is not None and move.id == self.switched:
            replicas, move = move.target, None
        original = None if self.original is None else self.original.id
        ascending = tuple(BrokerId(replica) for replica in sorted(replicas))
        preferred = BrokerId(replicas[0])
        return PartitionView(
            self.epoch,
            original,
            self.isr,
            self.isr_version,
            ascending,
            preferred,
            self.sync_start,
            self.losses,
            self.unclean,
            move,
            self.switched,
        )


def seen(
    paths: PartitionPaths,
    epoch: Znode,
    original: Znode | None,
    isr: Znode,
    sync_start: Znode | None = None,
    lost: Znode | None = None,
) -> Seen | None:
    """Combine znodes that were read in the order of the parameters into a snapshot.

    Returns None if they changed meanwhile, and must be read again. Raises Malformed.
    """
    number = decode_number(paths.epoch, epoch.data)
    members = decode_isr(paths.isr, isr.data)
    leader, owner = None, 0
    if original is not None:
        leader, owner = decode(OriginalData, paths.original, original.data), original.owner
    if members.epoch > number or (leader is not None and leader.epoch != number):
        return None
    start = 0
    if sync_start is not None:
        start = max(SyncMark.decode(paths.sync_start, sync_start.data).offset, 0)
    losses: tuple[Loss, ...] = ()
    if lost is not None:
        losses = decode(LostData, paths.lost, lost.data).losses
    version = -1 if lost is None else lost.version
    return Seen(
        number,
        epoch.version,
        leader,
        owner,
        members.isr,
        isr.version,
        start,
        losses,
        version,
        members.unclean,
        members.switched,
    )


def elect(
    paths: PartitionPaths, now: Seen, me: BrokerId, incarnation: str, epoch: int
) -> tuple[OriginalData, tuple[Operation, ...]] | None:
    """Build the transaction that makes `me` leader of `epoch` + 1; None if it cannot win. [R7]"""
    if now.epoch != epoch or now.original is not None or me not in now.isr:
        return None
    original = OriginalData(me, incarnation, epoch + 1)
    return original, (
        CheckVersion(paths.isr, now.isr_version),
        Set(paths.epoch, b"%d" % original.epoch, now.epoch_version),
        Create(paths.original, encode(original), ephemeral=True),
    )


def elected(now: Seen, original: OriginalData, owner: int) -> Seen:
    """Return the snapshot after a successful `elect`."""
    return msgspec.structs.replace(
        now,
        epoch=original.epoch,
        epoch_version=now.epoch_version + 1,
        original=original,
        owner=owner,
    )


def resign(
    paths: PartitionPaths, now: Seen, me: BrokerId, epoch: int
) -> tuple[Operation, ...] | None:
    """Build the transaction with which `me` resigns; None unless it leads this epoch."""
    if now.epoch != epoch or now.original is None or now.original.id != me:
        return None
    return CheckVersion(paths.epoch, now.epoch_version), Delete(paths.original)


def depose(
    paths: PartitionPaths, now: Seen, broker: BrokerId, incarnation: str
) -> tuple[Operation, ...] | None:
    """Build the transaction that deposes an exited leader before its session expires. [R7]

    Returns None unless that incarnation leads. If it is alive after all, the result is that of an
    expired session: another broker is elected in a higher epoch, and the old leader is notified
    that its znode was deleted.
    """
    original = now.original
    if original is None or (original.id, original.incarnation) != (broker, incarnation):
        return None
    return CheckVersion(paths.epoch, now.epoch_version), Delete(paths.original)


def change_isr(
    paths: PartitionPaths, now: Seen, me: BrokerId, wish: ChangeIsr
) -> tuple[Operation, ...] | None:
    """Build the transaction that changes the ISR; None unless `me` leads the requested epoch."""
    if now.epoch != wish.epoch or now.original is None or now.original.id != me:
        return None
    assert me in wish.isr, f"broker {me} is original and leaves itself out of {wish.isr}"
    data = IsrData(wish.epoch, tuple(sorted(wish.isr)), now.unclean, now.switched)
    return (
        CheckVersion(paths.epoch, now.epoch_version),
        CheckVersion(paths.original),
        Set(paths.isr, encode(data), wish.version),
    )


def switch(
    paths: PartitionPaths, now: Seen, me: BrokerId, wish: SwitchIsr
) -> tuple[Operation, ...] | None:
    """Switch the ISR to a move's target as leader; None if the epoch is over.  [S004:4.9]"""
    if now.epoch != wish.epoch or now.original is None or now.original.id != me:
        return None
    return (
        CheckVersion(paths.epoch, now.epoch_version),
        Delete(paths.original) if wish.resigns else CheckVersion(paths.original),
        Set(paths.isr, encode(IsrData(wish.epoch, wish.isr, now.unclean, wish.move)), wish.version),
    )


def replace(paths: PartitionPaths, now: Seen, wish: Replace) -> tuple[Operation, ...] | None:
    """Build the transaction that replaces a lost ISR by one replica. [S004:4.8]

    Returns None if the partition has a leader or has changed. A concurrent election raises the
    epoch, which makes the transaction fail.
    """
    if (now.epoch, now.isr_version) != (wish.epoch, wish.version) or now.original is not None:
        return None
    data = IsrData(wish.epoch, (wish.member,), True, now.switched)
    return (
        CheckVersion(paths.epoch, now.epoch_version),
        Set(paths.isr, encode(data), wish.version),
    )


def set_sync(
    paths: PartitionPaths, now: Seen, me: BrokerId, wish: SetSync, least: int
) -> tuple[Operation, ...] | None:
    """Build the transaction that writes `syncStart` and `syncEnd`; None unless `me` still leads.

    Offsets below `least`, the stored `syncStart`, are omitted: a new leader with few followers may
    have an outdated high watermark. [I6]
    """
    if now.epoch != wish.epoch or now.original is None or now.original.id != me:
        return None
    operations: list[Operation] = [
        CheckVersion(paths.epoch, now.epoch_version),
        CheckVersion(paths.original),
    ]
    for path, offset in ((paths.sync_start, wish.start), (paths.sync_end, wish.end)):
        if offset is not None and offset >= least:
            operations.append(Set(path, SyncMark(offset, wish.epoch, wish.round).encode()))
    return tuple(operations)


def lose(
    paths: PartitionPaths, now: Seen, me: BrokerId, wish: RecordLoss
) -> tuple[Operation, ...] | None:
    """Build the transaction that records a loss of committed offsets. [S004:4.8]

    Returns None unless `me` leads the requested epoch. Nothing else lowers `syncStart`.
    """
    if now.epoch != wish.epoch or now.original is None or now.original.id != me:
        return None
    losses = with_loss(now.losses, Loss(wish.epoch, wish.start, wish.end, wish.unclean))
    data = encode(LostData(losses))
    written = now.lost_version >= 0
    mark = SyncMark(wish.start, wish.epoch, 0).encode()
    return (
        CheckVersion(paths.epoch, now.epoch_version),
        CheckVersion(paths.original),
        Set(paths.lost, data, now.lost_version) if written else Create(paths.lost, data),
        Set(paths.sync_start, mark),
        Set(paths.sync_end, mark),
        # Rewriting the ISR fires every broker's watch. It also clears `unclean`, since the loss is
        # now recorded.
        Set(paths.isr, encode(IsrData(wish.epoch, now.isr, False, now.switched)), now.isr_version),
    )


def create_topic(topic: KafkaTopic) -> tuple[Operation, ...]:
    """Build the transaction that creates a topic, with all replicas in sync and no leaders."""
    return Create(topic_path(topic.name), encode_topic(topic)), *_create_partitions(topic, 0)


def change_topic(topic: KafkaTopic, partitions: int, version: int) -> tuple[Operation, ...]:
    """Build the transaction that updates a topic, given its old partition count and version."""
    changed = Set(topic_path(topic.name), encode_topic(topic), version)
    return changed, *_create_partitions(topic, partitions)


def _create_partitions(topic: KafkaTopic, first: int) -> list[Operation]:
    made: list[Operation] = []
    for index in range(first, topic.partitions):
        paths = PartitionPaths(topic.name, index)
        isr = IsrData(-1, tuple(BrokerId(broker) for broker in sorted(topic.replicas[index])))
        made += [
            Create(paths.me),
            Create(paths.epoch, b"-1"),
            Create(paths.isr, encode(isr)),
            Create(paths.sync_start, NO_SYNC.encode()),
            Create(paths.sync_end, NO_SYNC.encode()),
            Create(paths.lock),
        ]
    return made
