"""Effects, which the runtime executes in order for a replica, and the events that it reports."""

from typing import TypeAlias

import msgspec

from orderwire.broker.log import LogAppended, Refused
from orderwire.broker.replication.view import BrokerId


class Tell(msgspec.Struct, frozen=True, gc=False):
    """Send a message to another replica of the partition.

    Messages between two brokers arrive in order. A broken connection loses a suffix of them; both
    replicas then get `disconnected`, and `connected` for the next connection.
    """

    to: BrokerId
    message: msgspec.Struct


class Answer(msgspec.Struct, frozen=True, gc=False):
    """Respond to the produce request with this token."""

    token: int
    result: LogAppended | Refused


class Advance(msgspec.Struct, frozen=True, gc=False):
    """Let consumers at this replica read below this offset. Only a recorded loss lowers it."""

    high_watermark: int


class Fsync(msgspec.Struct, frozen=True, gc=False):
    """Request an fsync: call `begin_sync`, run the job in a worker thread, and call `end_sync`."""


class Elect(msgspec.Struct, frozen=True, gc=False):
    """Stand for election. [S004:R7]

    In one transaction: if the epoch is still `epoch`, there is no leader and this replica is in the
    ISR, it becomes leader of `epoch + 1`. `viewed` follows, whatever the outcome.
    """

    epoch: int


class Resign(msgspec.Struct, frozen=True, gc=False):
    """Delete this replica's leader znode of this epoch, if it exists."""

    epoch: int


class Evict(msgspec.Struct, frozen=True, gc=False):
    """Delete the znode of a leader whose disk hangs, as the expiry of its session would."""

    leader: BrokerId


class ChangeIsr(msgspec.Struct, frozen=True, gc=False):
    """Replace the ISR if it still has this version and this replica leads this epoch. `viewed`
    follows, whatever the outcome."""

    isr: tuple[BrokerId, ...]
    version: int
    epoch: int


class SwitchIsr(msgspec.Struct, frozen=True, gc=False):
    """Like `ChangeIsr`, and record that the ISR now follows a reassignment's target. [S004:4.9]"""

    isr: tuple[BrokerId, ...]
    version: int
    epoch: int
    move: int
    resigns: bool
    """Resign in the same transaction. The new ISR may then exclude the leader."""


class SetSync(msgspec.Struct, frozen=True, gc=False):
    """Write `syncStart` or `syncEnd` with its epoch and round. None leaves a znode unchanged.
    Writes are lazy and may be coalesced, except with `Coordination.ZOOKEEPER`."""

    start: int | None
    end: int | None
    epoch: int
    round: int


class RecordLoss(msgspec.Struct, frozen=True, gc=False):
    """As leader of `epoch`, record that no ISR member has the committed offsets [start, end).
    `syncStart` becomes `start`, and `viewed` follows. [S004:4.8]"""

    epoch: int
    start: int
    end: int
    unclean: bool = False
    """Whether an unclean election caused the loss."""


class Replace(msgspec.Struct, frozen=True, gc=False):
    """Start an unclean election: replace a permanently failed ISR with one replica. [S004:4.8]

    Applies only if the epoch and the ISR's version match and there is no leader. An operator or the
    topic's configuration requests this, never a replica.
    """

    member: BrokerId
    version: int
    epoch: int


class Lock(msgspec.Struct, frozen=True, gc=False):
    """Request a round by creating `lock/<broker id>`; the leader gets `locked`. [S004:3b]"""


class Unlock(msgspec.Struct, frozen=True, gc=False):
    """End a round by deleting every child of `lock`. [S004:3d]"""


class ReportEvent(msgspec.Struct, frozen=True, gc=False):
    """Report an event to the status, the log and the trace."""

    event: "Event"


class Elected(msgspec.Struct, frozen=True, tag=True):
    """This replica became leader. It accepts writes only after `Recovered`."""

    epoch: int


class Recovered(msgspec.Struct, frozen=True, tag=True):
    """The new leader finished recovery and accepts writes from this offset on. [S004:R7]"""

    epoch: int
    end_offset: int


class Deposed(msgspec.Struct, frozen=True, tag=True):
    """This replica stopped being leader."""

    epoch: int
    reason: str


class RoundOpened(msgspec.Struct, frozen=True, tag=True):
    """A round over (start, end] began, or restarted with a new attempt number. [S004:R3]"""

    epoch: int
    round: int
    attempt: int
    start: int
    end: int


class Committed(msgspec.Struct, frozen=True, tag=True):
    """Every offset below this one is on every in-sync replica. [S004:R6]"""

    epoch: int
    round: int
    high_watermark: int


class Sealed(msgspec.Struct, frozen=True, tag=True):
    """No ISR member had these offsets, so a control batch fills them. [S004:R4]"""

    epoch: int
    first: int
    last: int


class MemberRemoved(msgspec.Struct, frozen=True, tag=True):
    """A replica left the ISR. [S004:R5]"""

    epoch: int
    member: BrokerId
    reason: str


class MemberJoined(msgspec.Struct, frozen=True, tag=True):
    """A replica caught up and joined the ISR. [S004:R8]"""

    epoch: int
    member: BrokerId


class Orphaned(msgspec.Struct, frozen=True, tag=True):
    """A batch that this replica holds was left out of the committed log. [S004:R8]"""

    base_offset: int
    epoch: int
    count: int


class Republished(msgspec.Struct, frozen=True, tag=True):
    """An orphan was written at new offsets, or was already committed (`duplicate`). [S004:R8]"""

    base_offset: int
    new_offset: int
    duplicate: bool


class Truncated(msgspec.Struct, frozen=True, tag=True):
    """A follower truncated its log where it diverged from the leader's. [S004:AS]"""

    from_offset: int
    to_offset: int


class LostRange(msgspec.Struct, frozen=True, tag=True):
    """No ISR member has the committed offsets [start, end), for example after a power failure. The
    high watermark falls to `start`. If `end <= start`, no record is known to be lost."""

    epoch: int
    start: int
    end: int
    unclean: bool = False
    """Whether an unclean election caused the loss."""


Event: TypeAlias = (
    Elected
    | Recovered
    | Deposed
    | RoundOpened
    | Committed
    | Sealed
    | MemberRemoved
    | MemberJoined
    | Orphaned
    | Republished
    | Truncated
    | LostRange
)

Effect: TypeAlias = (
    Tell
    | Answer
    | Advance
    | Fsync
    | Elect
    | Resign
    | Evict
    | ChangeIsr
    | SwitchIsr
    | SetSync
    | RecordLoss
    | Replace
    | Lock
    | Unlock
    | ReportEvent
)
Effects: TypeAlias = list[Effect]
