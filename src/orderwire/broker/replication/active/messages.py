"""The messages of the active-active protocol. [S004:4.2]

Every message has an epoch. The receiver rejects a lower one than it knows, and checkpoints a higher
one before acting on it [S004:R2]. End offsets are exclusive, and `committed` is a high watermark. A
round is `SyncClose`, `Closed`, `SyncCopy`, `Done` and `Commit`; a recovery round starts with
`Collect` instead.
"""

from typing import TypeAlias

import msgspec

from orderwire.broker.replication.links import ReplicaHello
from orderwire.broker.replication.view import BrokerId

Held = tuple[int, int, int]
"""(first offset, end offset, epoch) of consecutive batches that a replica holds."""
Pull = tuple[BrokerId, int, int]
"""(source replica, first offset, end offset) of a range to fetch."""


class _Message(msgspec.Struct, frozen=True, array_like=True, tag=True, gc=False):
    epoch: int


class _OfAttempt(_Message, frozen=True):
    round: int
    attempt: int


class RelayAppend(_Message, frozen=True, tag="relay"):
    """Leader → owner: store these batches, whose offsets are assigned. [S004:R1]"""

    stream: int
    """After a refusal, the owner refuses the rest of this stream, so that batches already in flight
    cannot overtake the refused one. [S004:G16, I9]"""
    tells: bool
    """Whether the leader needs a `RelayStored` before it answers acks=1."""
    records: bytes


class RelayStored(_Message, frozen=True, tag="stored"):
    """Owner → leader: the request that starts at `base` is stored."""

    base: int


class RelayRefused(_Message, frozen=True, tag="refused"):
    """Owner → leader: the request that starts at `base` was not stored."""

    base: int
    stream: int
    reason: str


class Copied(_Message, frozen=True, tag="copied"):
    """Leader → other members: an eager copy, which saves a fetch in the next round. [S004:R10]"""

    records: bytes


class Collect(_OfAttempt, frozen=True, tag="collect"):
    """New leader → member: list the batches above your high watermark. [S004:R7]"""


class SyncClose(_OfAttempt, frozen=True, tag="close"):
    """Leader → member: promise to accept no new batch below `end`, and list yours. [S004:R3]"""

    start: int
    end: int


class Closed(_OfAttempt, frozen=True, tag="closed"):
    """Member → leader: the promise, and the batches that the member holds. [S004:R3]"""

    committed: int
    held: list[Held]
    alone: bool = False
    """Whether the member has the whole round, and sends `Done` without a `SyncCopy`. [S004:R5]"""
    known: int = 0
    """The highest high watermark that the member knows; above its log if that lost its tail."""
    doubtful: bool = False
    """Whether a power failure may have cut the log's tail unnoticed. [S004:4.8]"""


class SyncCopy(_OfAttempt, frozen=True, tag="copy"):
    """Leader → member: where to fetch the missing ranges, and which holes to seal. [S004:R4, R5]"""

    end: int
    pulls: list[Pull]
    seals: list[Held]
    at_ms: int
    """The seals' timestamp, so that all members build identical batches."""
    stale: list[Held] = []
    """The member's batches that a later epoch has superseded. They become orphans. [S004:R8]"""


class SyncPull(_OfAttempt, frozen=True, tag="pull"):
    """Replica → replica: request these ranges, in order. [S004:R5]"""

    spans: list[tuple[int, int]]


class Pulled(_OfAttempt, frozen=True, tag="pulled"):
    """The response to `SyncPull`: a prefix of the ranges; empty if the first is not held."""

    records: bytes


class CopyFailed(_OfAttempt, frozen=True, tag="failed"):
    """Member → leader: fetching from `source` failed."""

    source: BrokerId


class Done(_OfAttempt, frozen=True, tag="done"):
    """Member → leader: the log is complete and durable below `end`. [S004:R5]"""

    end: int


class Commit(_Message, frozen=True, tag="commit"):
    """Leader → member: everything below `committed` is on every in-sync replica. [S004:R6]"""

    committed: int
    assigned: int
    log_start: int
    urgent: bool = True
    """If False, the link may delay this, or drop it for a `SyncClose`, whose `start` implies it."""


class RoundWanted(_Message, frozen=True, tag="wanted"):
    """Member → leader: a consumer's fetch is waiting for a round. [S004:R9]"""


class ActiveFenced(_Message, frozen=True, tag="fenced"):
    """Replica → stale sender: a later epoch, this one, has begun. [S004:R2]"""


class RejoinFetch(_Message, frozen=True, tag="rejoin"):
    """Rejoining replica → leader: request the committed log from `offset` on. [S004:R8]"""

    offset: int
    committed: int
    held: list[Held]
    """Its uncommitted batches, which may fill a hole that a round is waiting for. [S004:R4]"""
    blank: bool = False
    """Whether it may lack committed records, even if the ISR still lists it."""
    lost_epoch: int = -1
    """The epoch of the newest loss that `committed` reflects."""


class CommittedLog(_Message, frozen=True, tag="log"):
    """Leader → rejoining replica: batches from `offset` on; none if it has caught up."""

    offset: int
    committed: int
    settled: int
    """The log is final below this offset. It exceeds `committed` if recovery found records,
    possibly acknowledged ones, while the ISR was too small to commit them."""
    log_start: int
    records: bytes
    compacted: int = 0
    """With `purged`, the compaction marks of the leader's log."""
    purged: int = 0


class InSync(_Message, frozen=True, tag="insync"):
    """Leader → rejoining replica: this version of the ISR already includes you."""

    version: int


class CaughtUp(_Message, frozen=True, tag="caught"):
    """Rejoining replica → leader: the log is durable and ends exactly at `end`. [S004:R8]"""

    end: int


class OrphanOffer(_Message, frozen=True, tag="orphan"):
    """Member → leader: request new offsets for these orphans. [S004:R8]"""

    number: int
    headers: list[bytes]
    """The batches' headers, with their old offsets and epochs."""
    committed: int
    """The member's high watermark. It has checked that the orphans are not committed below it."""


class OrphanPlace(_Message, frozen=True, tag="place"):
    """Leader → member: new offsets for the first `len(bases)` orphans of the offer."""

    number: int
    bases: list[int]


class OrphanKnown(_Message, frozen=True, tag="known"):
    """Leader → member: the first orphan of the offer is already committed at `base`."""

    number: int
    base: int


class OrphanLater(_Message, frozen=True, tag="later"):
    """Leader → member: repeat the offer after the next round."""

    number: int


Message: TypeAlias = (
    ReplicaHello
    | RelayAppend
    | RelayStored
    | RelayRefused
    | Copied
    | Collect
    | SyncClose
    | Closed
    | SyncCopy
    | SyncPull
    | Pulled
    | CopyFailed
    | Done
    | Commit
    | RoundWanted
    | ActiveFenced
    | RejoinFetch
    | CommittedLog
    | InSync
    | CaughtUp
    | OrphanOffer
    | OrphanPlace
    | OrphanKnown
    | OrphanLater
)
