"""The messages of the protocol with lanes. A *position* is a byte address in a lane. [S004:4.3]"""

from typing import TYPE_CHECKING, TypeAlias

import msgspec

from orderwire.broker.log import LogAppended, Refused

Ends: TypeAlias = tuple[tuple[int, int], ...]
"""A cut as (broker, position up to which its lane is ordered) pairs, ascending by broker."""
if TYPE_CHECKING:
    Batches: TypeAlias = bytes | bytearray
else:  # Decoded as writable, so that offsets are set without another copy.
    Batches = bytearray
LARGE_BYTES = 64 << 10
"""Larger parts of a lane are neither joined nor copied; smaller ones share a write."""
UNDECIDED = -1
Stamp: TypeAlias = tuple[int, int]
"""A cut's (epoch, round), which orders cuts across leaders like Raft's (term, index)."""


class CutRecord(msgspec.Struct, frozen=True, array_like=True):
    """A stored cut: the log below `end_offset` is the result of ordering the lanes up to `ends`."""

    epoch: int
    round: int
    end_offset: int
    ends: Ends
    committed: int
    """The high watermark when the cut was proposed."""
    whole: bool = True
    """False for a partial copy of another log, whose lane positions `ends` are unknown."""

    @property
    def stamp(self) -> Stamp:
        """The cut's epoch and round."""
        return self.epoch, self.round

    def end_of(self, broker: int) -> int:
        """Return the position up to which a broker's lane is ordered."""
        for each, end in self.ends:
            if each == broker:
                return end
        return 0


class LaneSlice(msgspec.Struct, frozen=True, array_like=True):
    """The part of one lane that a cut orders."""

    broker: int
    start: int
    """The lane's position in the previous cut; `end` is its position in this one."""
    end: int
    offset: int
    """The offset of the first batch. The others follow without gaps."""
    left_out: tuple[tuple[int, int, int], ...] = ()
    """Batches that get no offset, as (position, error code, offset). Code 0 marks a duplicate of
    the batch at that offset."""


class LaneCut(msgspec.Struct, frozen=True, tag=True):
    """Leader → members: the next cut. [S004:4.3]"""

    epoch: int
    round: int
    previous: Stamp
    """The preceding cut. A member whose last cut differs must copy the log instead."""
    start_offset: int
    end_offset: int
    slices: tuple[LaneSlice, ...]
    """In log order."""
    ends: Ends
    committed: int
    log_start: int


class LaneDone(msgspec.Struct, frozen=True, tag=True):
    """Member → leader: the log is durable up to this cut. [S004:R5]"""

    epoch: int
    round: int


class LaneCommit(msgspec.Struct, frozen=True, tag=True):
    """Leader → members: the whole ISR has the log up to this cut. [S004:R6]"""

    epoch: int
    round: int
    committed: int
    log_start: int


class LaneCollect(msgspec.Struct, frozen=True, tag=True):
    """New leader → member: request a `LaneState`. [S004:R7]"""

    epoch: int


class LaneState(msgspec.Struct, frozen=True, tag=True):
    """Member → new leader: the member's last cut. [S004:R7]"""

    epoch: int
    cut_epoch: int
    cut_round: int
    end_offset: int
    whole: bool
    known: int = 0
    """The highest high watermark that the member knows; above its log if that lost its tail."""
    doubtful: bool = False
    """Whether a power failure may have cut the log's tail unnoticed. [S004:4.8]"""


class LaneFetch(msgspec.Struct, frozen=True, tag=True):
    """Request the receiver's log from `end_offset` on. [S004:R8]"""

    epoch: int
    end_offset: int
    last_epoch: int
    """The epoch of the sender's last batch, or −1, to detect divergence."""


class LaneDiverged(msgspec.Struct, frozen=True, tag=True):
    """A response to `LaneFetch`: the logs diverge. It has the responder's newest epoch at or below
    the requested one, and that epoch's end offset, as in KIP-279."""

    epoch: int
    last_epoch: int
    end_offset: int


class LaneLog(msgspec.Struct, frozen=True, tag=True):
    """A response to `LaneFetch`: the next batches."""

    epoch: int
    offset: int
    data: bytes
    record: CutRecord | None
    """The sender's last cut, if `data` reaches the end of its log."""
    cut: LaneCut | None
    """The same cut as it was proposed, if the sender leads."""
    committed: int
    log_start: int
    compacted: int = 0
    """With `purged`, the compaction marks of the sender's log."""
    purged: int = 0


class LaneData(msgspec.Struct, frozen=True, tag=True):
    """Owner → member: the next whole requests of the owner's lane. [S004:R10]"""

    after: int
    """The end of the previous part. The lane has no bytes between there and `start`."""
    start: int
    fresh: int
    """The position at which the owner's current stay in the ISR began."""
    data: Batches
    relayed: int = 0
    """The end of the last relayed part, which this one may overtake."""


class LaneRelay(msgspec.Struct, frozen=True, tag=True):
    """A part of a lane that members pass on."""

    owner: int
    onward: tuple[int, ...]
    """The members that still need it, in order."""
    part: LaneData


class LaneResend(msgspec.Struct, frozen=True, tag=True):
    """Member → owner: resend your lane from this position on."""

    position: int


class LaneBind(msgspec.Struct, frozen=True, tag=True):
    """Member → leader: request a producer's lane; the sender's, if it has none in the ISR."""

    epoch: int
    producer_id: int


class LaneBound(msgspec.Struct, frozen=True, tag=True):
    """The response to `LaneBind`. `broker` is UNDECIDED if the sender does not lead that epoch."""

    epoch: int
    producer_id: int
    broker: int


class LaneForward(msgspec.Struct, frozen=True, tag=True):
    """Member → owner: a request of a producer that is bound to the owner's lane."""

    number: int
    acks: int
    records: bytes


class LaneForwarded(msgspec.Struct, frozen=True, tag=True):
    """The response to the `LaneForward` with this number."""

    number: int
    result: LogAppended | Refused


class LaneFenced(msgspec.Struct, frozen=True, tag=True):
    """Replica → stale leader: a later epoch, this one, has begun. [S004:R2]"""

    epoch: int


LaneMessage: TypeAlias = (
    LaneCut
    | LaneDone
    | LaneCommit
    | LaneCollect
    | LaneState
    | LaneFetch
    | LaneDiverged
    | LaneLog
    | LaneData
    | LaneRelay
    | LaneResend
    | LaneBind
    | LaneBound
    | LaneForward
    | LaneForwarded
    | LaneFenced
)
