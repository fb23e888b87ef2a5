"""A partition's replication state in ZooKeeper."""

from typing import NewType

import msgspec

BrokerId = NewType("BrokerId", int)
"""A broker's id in the cluster, from 0."""


class Loss(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A leader's record that no ISR member has the committed offsets [start, end). [S004:4.8]"""

    epoch: int
    """The epoch of the leader that recorded the loss."""
    start: int
    """The high watermark after the loss."""
    end: int
    """The highest known high watermark before it. At most `start` if no record is known lost."""
    unclean: bool = False
    """Whether an unclean election caused the loss."""


LOSSES_MAX = 32
"""Most losses kept per partition. Beyond this, the two oldest merge into one that covers both."""


def with_loss(losses: tuple[Loss, ...], new: Loss) -> tuple[Loss, ...]:
    """Return `losses` with `new` appended. Losses of the same epoch are merged."""
    found = list(losses)
    if found and found[-1].epoch == new.epoch:
        last = found.pop()
        unclean = last.unclean or new.unclean
        new = Loss(new.epoch, min(last.start, new.start), max(last.end, new.end), unclean)
    found.append(new)
    if len(found) > LOSSES_MAX:
        first, second = found[:2]
        ends = max(first.end, second.end)
        unclean = first.unclean or second.unclean
        found[:2] = [Loss(second.epoch, min(first.start, second.start), ends, unclean)]
    return tuple(found)


class Move(msgspec.Struct, frozen=True):
    """A partition's reassignment in progress.  [S004:4.9]"""

    id: int
    """The topic's revision when the move started or was last replaced."""
    origin: tuple[int, ...]
    """The replicas before the move, which a cancellation restores."""
    target: tuple[int, ...]
    """The replicas after the move, preferred leader first."""


class PartitionView(msgspec.Struct, frozen=True, gc=False):
    """A consistent snapshot of a partition's epoch, leader and ISR. [S004:4.6]"""

    epoch: int
    """The leader epoch: −1 before the first election, and one higher after each."""
    original: BrokerId | None
    """The owner of the ephemeral znode `original`, if there is one. Read it as `leader`."""
    isr: tuple[BrokerId, ...]
    """The in-sync replicas, ascending; never empty."""
    version: int
    """The version of the ISR znode, for compare-and-set."""
    replicas: tuple[BrokerId, ...]
    """Every replica that the partition should have, ascending."""
    preferred: BrokerId | None = None
    """The preferred leader, if any."""
    sync_start: int = 0
    """The high watermark as last written to ZooKeeper. It may lag behind the true one."""
    losses: tuple[Loss, ...] = ()
    """The recorded losses, oldest first. Nothing else may lower the high watermark."""
    unclean: bool = False
    """Whether the ISR was replaced for an unclean election. Its member leads with the log that it
    has and records the rest as lost, which clears this flag. [S004:4.8]"""
    move: Move | None = None
    """The reassignment whose target the ISR has yet to switch to."""
    switched: int = 0
    """Id of the last reassignment that the ISR has switched to."""

    @property
    def leader(self) -> BrokerId | None:
        """The partition's leader, if any."""
        return self.original
