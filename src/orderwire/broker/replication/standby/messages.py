"""The messages of the active-standby protocol. [S004:4.8]

Every message has an epoch. A follower rejects a leader of a lower epoch than it knows, and
checkpoints a higher one before acting on it [S004:R2]. End offsets are exclusive.
"""

from typing import TypeAlias

import msgspec


class _Message(msgspec.Struct, frozen=True, array_like=True, tag=True, gc=False):
    epoch: int


class Here(_Message, frozen=True, tag="here"):
    """Any replica → peer, on a new connection: the replica is open and knows this epoch."""


class Lead(_Message, frozen=True, tag="lead"):
    """Leader → follower: announce the epoch and request a `LogPosition`."""

    attempt: int
    """Unique per `Lead` in an epoch. Later messages repeat it, so stale ones can be dropped."""


class LogPosition(_Message, frozen=True, tag="position"):
    """Follower → leader: the bounds and epochs of the follower's log."""

    attempt: int
    start: int
    end: int
    high_watermark: int
    history: list[tuple[int, int]]
    """(epoch, first offset) for each leader epoch in the log."""
    known: int = 0
    """The highest high watermark that the follower knows. Above `end` if its log lost its tail."""
    doubtful: bool = False
    """Whether a power failure may have cut the log's tail unnoticed. [S004:4.8]"""

    @property
    def latest(self) -> tuple[int, int]:
        """(epoch of the last batch or −1, end offset). As in Raft, the greater log is newer."""
        has = self.end > self.start and self.history
        return (self.history[-1][0] if has else -1), self.end


class Follow(_Message, frozen=True, tag="follow"):
    """Leader → follower: the logs agree below `offset`; truncate the rest. [KIP-101]"""

    attempt: int
    offset: int
    anew: bool
    """Whether to discard the whole log and restart it at `offset`."""


class Records(_Message, frozen=True, tag="records"):
    """Leader → follower: the next batches, or none if only a watermark has moved."""

    attempt: int
    offset: int
    high_watermark: int
    log_start: int
    end: int
    """The end offset of the leader's log."""
    records: bytes
    compacted: int = 0
    """With `purged`, the compaction marks of the leader's log."""
    purged: int = 0


class Stored(_Message, frozen=True, tag="stored"):
    """Follower → leader: the log ends at `end`, and is acknowledged below `counts`."""

    attempt: int
    end: int
    counts: int


class Contend(_Message, frozen=True, tag="contend"):
    """Resigning leader → member with a newer log: stand for election without delay. [S004:4.8]"""


class StandbyFenced(_Message, frozen=True, tag="fenced"):
    """Replica → stale leader: a later epoch, this one, has begun. [S004:R2]"""


Message: TypeAlias = Here | Lead | LogPosition | Follow | Records | Stored | Contend | StandbyFenced
ToFollower: TypeAlias = Lead | Follow | Records
