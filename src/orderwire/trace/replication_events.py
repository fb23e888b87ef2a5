"""The events of a replication history, which brokers and clients record and an audit checks.

`audit.replicated.invariants` and `audit.replicated.visibility` state which events each needs.
"""

from typing import Literal, TypeAlias

import msgspec

NO_OFFSET = -1


class Batch(msgspec.Struct, frozen=True, gc=False):
    """One batch as a replica holds it."""

    first: int
    last: int
    epoch: int
    digest: int
    """The checksum of the batch's immutable part."""
    messages: tuple[str, ...] = ()
    """The names of its records, in order; empty in a seal."""
    seal: bool = False
    """Whether it is a control batch, which fills offsets without data records."""


class Requested(msgspec.Struct, frozen=True, tag=True, gc=False):
    """A producer sends messages for the first time, or again under the same names."""

    session: str
    """The producer id or connection within which order must be preserved."""
    messages: tuple[str, ...]
    acks: int


class Acknowledged(msgspec.Struct, frozen=True, tag=True, gc=False):
    """A producer receives the acknowledgement and offsets of its messages."""

    messages: tuple[str, ...]
    acks: int
    base_offset: int


class DeliveryEvent(msgspec.Struct, frozen=True, tag="Delivered", gc=False):
    """A consumer fetches these records, and advances from `position` to `next_position`."""

    consumer: str
    broker: int
    position: int
    next_position: int
    high_watermark: int
    """The high watermark of the responding broker."""
    records: tuple[tuple[int, str], ...]


class CommitEvent(msgspec.Struct, frozen=True, tag="Committed", gc=False):
    """A replica's high watermark advances from `start`, which commits the batches in between."""

    broker: int
    life: int
    """The broker's incarnation. The high watermark is checkpointed lazily, so it may be lower after
    a restart."""
    start: int
    high_watermark: int
    batches: tuple[Batch, ...]


class Held(msgspec.Struct, frozen=True, tag=True, gc=False):
    """The complete content of a replica's main log."""

    broker: int
    in_sync: bool
    """Whether the replica is in the ISR, according to ZooKeeper."""
    high_watermark: int | None
    """None when the broker is down."""
    batches: tuple[Batch, ...]


class OnDisk(msgspec.Struct, frozen=True, tag=True, gc=False):
    """The messages that are in any file of any replica."""

    messages: frozenset[str]
    acks_one_lost: bool = False
    """Whether the acks=1 guarantee is void: a disk lost unsynced data, orphans are dropped, or an
    active-standby leader was deposed."""


class ElectionEvent(msgspec.Struct, frozen=True, tag="Elected", gc=False):
    """A replica reports that it is the leader of an epoch."""

    epoch: int
    broker: int


class RoundEnd(msgspec.Struct, frozen=True, tag=True, gc=False):
    """The syncStart S and syncEnd E that a leader wrote, each as the offset after the last."""

    epoch: int
    start: int
    end: int


class TookLower(msgspec.Struct, frozen=True, tag=True, gc=False):
    """A replica wrote to its files for a request from an epoch older than the one it knew."""

    broker: int
    epoch: int
    known: int


class RepublishEvent(msgspec.Struct, frozen=True, tag="Republished", gc=False):
    """An orphan was appended again at `new_offset`, and may follow its producer's later batches.

    The replica that held it learns this late, possibly only after the commit.
    """

    new_offset: int


class LogStart(msgspec.Struct, frozen=True, tag=True, gc=False):
    """Retention or DeleteRecords advanced the log start. No guarantee applies below `offset`."""

    offset: int


class LossEvent(msgspec.Struct, frozen=True, tag="Lost", gc=False):
    """A leader recorded that no in-sync replica has the committed records from `start` on.

    Only then may syncStart move back. The causes are a power failure of all replicas when commits
    do not wait for the disk, and an unclean leader election.
    """

    epoch: int
    broker: int
    start: int
    end: int
    """The highest known syncStart."""
    held: tuple[Batch, ...] = ()
    """The batches that in-sync replicas hold from `start` on."""
    unclean: bool = False
    """Whether an unclean election was requested because the ISR is permanently lost. The leader
    cannot know whether its records from `start` on were ever committed."""


class WentBack(msgspec.Struct, frozen=True, tag=True, gc=False):
    """A replica's high watermark moved back within one incarnation."""

    broker: int
    life: int
    high_watermark: int
    empty: bool = False
    """Whether the replica started again with an empty log."""


class Settled(msgspec.Struct, frozen=True, tag=True, gc=False):
    """The faults have stopped, and the partition has had time to recover."""

    in_sync: tuple[int, ...]
    replicas: tuple[int, ...]
    acks_one_lost: bool = False
    """Whether acks=1 records may be lost, through a power failure or `OrphanPolicy.DROP`."""


class Missing(msgspec.Struct, frozen=True, tag=True, gc=False):
    """The history lacks rows, so it cannot be VALID, and an absent event proves no violation.

    A contradiction among the remaining events is still a violation.
    """

    what: str
    rows: int
    """The number of missing rows, or 0 if it is unknown."""


class Produced(msgspec.Struct, frozen=True, tag=True, gc=False):
    """A producer sends a record with acks=all."""

    partition: str
    message: str
    key: str = ""
    tombstone: bool = False
    transaction: str = ""
    offset: int = NO_OFFSET
    """From the acknowledgement, if one arrived later."""


class OffsetStaged(msgspec.Struct, frozen=True, tag=True, gc=False):
    """The broker accepted a group's offset into a transaction. Offsets are unique in a group."""

    transaction: str
    group: str
    offset: int


class TransactionStep(msgspec.Struct, frozen=True, tag=True, gc=False):
    """A commit is requested or confirmed, or the transaction ends without a commit request.

    A transaction that stays `committing` has an unknown outcome.
    """

    transaction: str
    step: Literal["committing", "committed", "aborted"]


class OffsetFetched(msgspec.Struct, frozen=True, tag=True, gc=False):
    """A group's stable offset, requested after every earlier `OffsetStaged` of the group."""

    group: str
    offset: int


class Read(msgspec.Struct, frozen=True, tag=True, gc=False):
    """A read_committed consumer moved from `start` to `end`."""

    reader: str
    partition: str
    start: int
    end: int
    records: tuple[tuple[int, str], ...]
    final: bool = False
    """Whether this is the whole partition, after the last write and with no transaction open."""


class StoredEvent(msgspec.Struct, frozen=True, tag="Stored", gc=False):
    """The records below `end` in one replica's files at one moment, including aborted ones."""

    broker: int
    partition: str
    end: int
    records: tuple[tuple[int, str], ...]


VisibilityEvent: TypeAlias = (
    Produced | OffsetStaged | TransactionStep | OffsetFetched | Read | StoredEvent
)
Event: TypeAlias = (
    Requested
    | Acknowledged
    | DeliveryEvent
    | CommitEvent
    | Held
    | OnDisk
    | ElectionEvent
    | RoundEnd
    | TookLower
    | RepublishEvent
    | LogStart
    | LossEvent
    | WentBack
    | Settled
    | Missing
    | VisibilityEvent
)
