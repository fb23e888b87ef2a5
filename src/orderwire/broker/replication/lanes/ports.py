"""The interfaces through which the intake, member and leader roles of a replica interact."""

from typing import Protocol

from orderwire.base import Instant
from orderwire.broker.log import PartitionLog
from orderwire.broker.replication.effects import Effects
from orderwire.broker.replication.lanes.messages import (
    LaneCut,
    LaneDone,
    LaneSlice,
    Stamp,
)
from orderwire.broker.replication.lanes.order import PlacedSlice
from orderwire.broker.replication.lanes.producers import LaneProducers
from orderwire.broker.replication.lanes.store import LaneStore
from orderwire.broker.replication.lanes.waiting import WaitingRequests
from orderwire.broker.replication.leadership import Leadership
from orderwire.broker.replication.settings import ReplicationSettings
from orderwire.broker.replication.view import BrokerId, PartitionView


class LeaderRole(Protocol):
    """The leader, as the other roles of the same replica see it."""

    epoch: int

    @property
    def cut(self) -> LaneCut | None:
        """The last cut proposed."""

    def go_on(self, now: Instant) -> Effects:
        """Advance recovery or the current round."""

    def record_done(self, source: BrokerId, message: LaneDone, now: Instant) -> Effects:
        """Record a member's acknowledgement of a cut."""

    def lacks(self, source: BrokerId, end_offset: int, now: Instant) -> Effects:
        """Remove `source` from the ISR if its log's `end_offset` is below the high watermark."""

    def fetched(self, source: BrokerId) -> None:
        """Record that a member has fetched to the end of the log."""


class MemberRole(Protocol):
    """The member, as the leader of the same replica sees it."""

    def put_on_disk(self, now: Instant) -> Effects:
        """Make the last cut durable, then acknowledge it."""

    def fetch(self, source: BrokerId, now: Instant) -> Effects:
        """Copy another replica's log from the end of the local one."""

    def stop_fetching(self, now: Instant) -> None:
        """Stop copying another replica's log."""


class LaneReplica(Protocol):
    """The state and operations that the roles share."""

    me: BrokerId
    log: PartitionLog
    settings: ReplicationSettings
    store: LaneStore
    leadership: Leadership
    producers: LaneProducers
    waiting: WaitingRequests
    links: set[BrokerId]
    lost_at: dict[int, Instant]
    gone: set[BrokerId]
    high_watermark: int
    is_open: bool

    @property
    def leader(self) -> LeaderRole | None:
        """The leader role, while this replica leads."""

    @property
    def member(self) -> MemberRole:
        """The member role."""

    @property
    def view(self) -> PartitionView | None:
        """The latest view of the partition."""

    @property
    def isr(self) -> tuple[BrokerId, ...]:
        """The in-sync replicas."""

    @property
    def in_sync(self) -> bool:
        """Whether this replica is in the ISR."""

    @property
    def known_epoch(self) -> int:
        """The highest epoch this replica has acted in."""

    @property
    def known_committed(self) -> int:
        """The highest high watermark this replica has recorded."""

    @property
    def pending_bytes(self) -> int:
        """Uncommitted bytes in the local lane."""

    def open_lane(self) -> None:
        """Start accepting batches, if in sync."""

    def taken(self, size: int, now: Instant) -> Effects:
        """Handle an append of `size` bytes to the local lane, and replicate them."""

    def push(self, now: Instant, *, everything: bool = False) -> Effects:
        """Send the local lane to the other members."""

    def orderable(self, broker: int) -> int:
        """Return how far a broker's lane can be ordered."""

    def count_traffic(self, slices: tuple[LaneSlice, ...], now: Instant) -> None:
        """Account for a written cut in the window and the route of the local lane."""

    def ordered(self, slices: tuple[LaneSlice, ...], placed: dict[int, PlacedSlice]) -> Effects:
        """Answer the requests that a written cut covers."""

    def committed(self, stamp: Stamp, high_watermark: int) -> Effects:
        """Commit everything up to a cut."""

    def advance(self, high_watermark: int) -> Effects:
        """Raise the high watermark and answer acks=all requests."""

    def superseded(self, epoch: int) -> Effects:
        """Adopt a higher epoch, stepping down if leading."""

    def leave(self) -> Effects:
        """Complete a leadership transfer."""
