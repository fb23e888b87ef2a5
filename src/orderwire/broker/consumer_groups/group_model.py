"""The settings, commands, results and durable records of consumer groups."""

from collections.abc import Iterable
from enum import Enum
from typing import ClassVar, TypeAlias

import msgspec

from orderwire.base import NS_PER_MS, NS_PER_S, Instant
from orderwire.kafka.error_codes import ErrorCode

NAME_BYTES_MAX = 32_767
"""The longest string that older versions of ListGroups and DescribeGroups can return."""


class GroupSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Limits and delays of the group coordinator."""

    initial_rebalance_delay_ns: int = 300 * NS_PER_MS
    """How long an empty group waits for more members before its first generation."""
    session_timeout_min_ns: int = 1 * NS_PER_S
    """Shortest session timeout a member may ask for."""
    session_timeout_max_ns: int = 1_800 * NS_PER_S
    """Longest session timeout a member may ask for."""
    new_member_timeout_ns: int = 300 * NS_PER_S
    """A member in its first join is not expired earlier than this."""
    group_members_max: int = 10_000
    """The most members of one group, including those that have yet to rejoin with their id."""
    groups_max: int = 250_000
    """Groups of one coordinator: a standalone broker, or a partition of the offsets topic."""
    offsets_retention_ns: int = 7 * 86_400 * NS_PER_S
    """How long an empty group keeps its offsets, unless they are a reader's `Position`."""
    offset_metadata_bytes_max: int = 4_096
    """Longest text a client may store with an offset, in UTF-8 bytes."""
    consumer_session_timeout_ns: int = 45 * NS_PER_S
    """Session timeout of members with `group.protocol=consumer`."""
    consumer_heartbeat_interval_ns: int = 5 * NS_PER_S
    """Heartbeat interval of members with `group.protocol=consumer`."""

    def __post_init__(self) -> None:
        interval_ns, timeout_ns = (
            self.consumer_heartbeat_interval_ns,
            self.consumer_session_timeout_ns,
        )
        if not NS_PER_MS <= interval_ns < timeout_ns:
            raise ValueError(
                f"the consumer heartbeat interval ({interval_ns // NS_PER_MS} ms) must be positive"
                f" and below the consumer session timeout ({timeout_ns // NS_PER_MS} ms)"
            )


class GroupState(Enum):
    """States of a group, under the names that DescribeGroups and ListGroups report."""

    EMPTY = "Empty"
    PREPARING_REBALANCE = "PreparingRebalance"
    COMPLETING_REBALANCE = "CompletingRebalance"
    ASSIGNING = "Assigning"
    RECONCILING = "Reconciling"
    STABLE = "Stable"
    DEAD = "Dead"


class JoinGroup(msgspec.Struct, frozen=True, kw_only=True):
    """A member's request to join the next generation."""

    group_id: str
    member_id: str
    instance_id: str | None = None
    client_id: str = ""
    client_host: str = ""
    session_timeout_ns: int
    rebalance_timeout_ns: int
    protocol_type: str
    protocols: tuple[tuple[str, bytes], ...]
    """(name, metadata) in the member's order of preference."""
    id_required: bool = False
    """JoinGroup v4 and later: a member without an id is issued one, and must join again."""
    skip_assignment_known: bool = False
    """JoinGroup v9 and later: a replaced static leader supports `skip_assignment`."""


class SyncGroup(msgspec.Struct, frozen=True, kw_only=True):
    """A member's request for its assignment. The leader's request carries all assignments."""

    group_id: str
    generation: int
    member_id: str
    instance_id: str | None = None
    protocol_type: str | None = None
    protocol_name: str | None = None
    assignments: tuple[tuple[str, bytes], ...] = ()


class MemberInfo(msgspec.Struct, frozen=True):
    """One member, as the leader sees it."""

    member_id: str
    instance_id: str | None
    metadata: bytes


class JoinResult(msgspec.Struct, frozen=True, kw_only=True):
    """The response to JoinGroup."""

    error: ErrorCode
    member_id: str = ""
    generation: int = -1
    protocol_type: str | None = None
    protocol_name: str | None = None
    leader: str = ""
    skip_assignment: bool = False
    members: tuple[MemberInfo, ...] = ()


class SyncResult(msgspec.Struct, frozen=True, kw_only=True):
    """The response to SyncGroup."""

    error: ErrorCode
    protocol_type: str | None = None
    protocol_name: str | None = None
    assignment: bytes = b""


class LeaveResult(msgspec.Struct, frozen=True):
    """The result of LeaveGroup for one member."""

    member_id: str
    instance_id: str | None
    error: ErrorCode


class CommittedOffset(msgspec.Struct, frozen=True, gc=False):
    """How far a group has read one partition."""

    offset: int
    leader_epoch: int
    metadata: str
    committed_at: Instant
    expires_at: Instant | None = None
    """Set by OffsetCommit v2-4 and `after_reset`; otherwise the broker's retention counts."""
    topic_id: bytes = b""
    """The id of the topic that the offset is valid for. Empty in records from before 0.3.0."""
    beyond_end: bool = False
    """Whether it was committed beyond a standalone broker's log end, and so implies no loss."""


class MemberRecord(msgspec.Struct, frozen=True, kw_only=True):
    """A member as it is kept on disk."""

    member_id: str
    instance_id: str | None
    client_id: str
    client_host: str
    session_timeout_ns: int
    rebalance_timeout_ns: int
    protocols: tuple[tuple[str, bytes], ...]
    assignment: bytes


class GroupRecord(msgspec.Struct, frozen=True, kw_only=True, tag="group"):
    """The last generation of a group that every member may rely on."""

    group_id: str
    generation: int
    protocol_type: str
    protocol_name: str | None
    leader: str | None
    members: tuple[MemberRecord, ...]
    since: Instant
    """When the group entered this state."""


class GroupDeleted(msgspec.Struct, frozen=True, tag="group-deleted"):
    """The group and all its offsets are gone."""

    group_id: str


class OffsetRecord(msgspec.Struct, frozen=True, tag="offset"):
    """One committed offset."""

    group_id: str
    topic: str
    partition: int
    committed: CommittedOffset


class OffsetDeleted(msgspec.Struct, frozen=True, tag="offset-deleted"):
    """One committed offset is gone: expired, or its topic was deleted."""

    group_id: str
    topic: str
    partition: int


class PendingOffset(msgspec.Struct, frozen=True):
    """An offset that takes effect if its producer's transaction commits."""

    producer_id: int
    epoch: int
    committed: CommittedOffset


class PendingRecord(msgspec.Struct, frozen=True, tag="pending"):
    """All pending offsets of one group and partition, oldest first."""

    group_id: str
    topic: str
    partition: int
    pending: tuple[PendingOffset, ...]


class ProducerRecord(msgspec.Struct, frozen=True, tag="producer"):
    """The latest epochs seen of a transactional producer and its coordinator."""

    group_id: ClassVar[str] = ""
    producer_id: int
    epoch: int
    coordinator_epoch: int
    since: Instant


PartitionId: TypeAlias = tuple[bytes, int]
"""A topic id and a partition index."""


def by_topic(partitions: Iterable[PartitionId]) -> list[tuple[bytes, list[int]]]:
    """Group partitions by topic id, in ascending order."""
    topics: dict[bytes, list[int]] = {}
    for topic_id, index in sorted(partitions):
        topics.setdefault(topic_id, []).append(index)
    return list(topics.items())


class ConsumerHeartbeat(msgspec.Struct, frozen=True, kw_only=True):
    """A ConsumerGroupHeartbeat request. None leaves a field unchanged."""

    group_id: str
    member_id: str
    epoch: int
    instance_id: str | None = None
    client_id: str = ""
    client_host: str = ""
    principal: str = ""
    rack_id: str | None = None
    rebalance_timeout_ns: int | None = None
    topics: frozenset[str] | None = None
    regex: str | None = None
    assignor: str | None = None
    owned: frozenset[PartitionId] | None = None


class HeartbeatResult(msgspec.Struct, frozen=True):
    """The response to ConsumerGroupHeartbeat."""

    error: ErrorCode = ErrorCode.NONE
    message: str | None = None
    member_id: str | None = None
    epoch: int = 0
    interval_ns: int = 0
    assignment: frozenset[PartitionId] | None = None
    """None if it is unchanged."""


class ClassicSession(msgspec.Struct, frozen=True):
    """What a classic member of a consumer-protocol group sent in its last join."""

    session_timeout_ns: int
    protocols: tuple[tuple[str, bytes], ...]


class ConsumerMember(msgspec.Struct, frozen=True, omit_defaults=True, tag="consumer-member"):
    """A member of a consumer-protocol group."""

    group_id: str
    member_id: str
    instance_id: str | None = None
    client_id: str = ""
    client_host: str = ""
    principal: str = ""
    rack_id: str | None = None
    rebalance_timeout_ns: int = 0
    topics: frozenset[str] = frozenset()
    regex: str = ""
    matched: frozenset[str] = frozenset()
    """The topics that match `regex` and that `principal` may describe."""
    assignor: str | None = None
    epoch: int = 0
    previous_epoch: int = 0
    assigned: frozenset[PartitionId] = frozenset()
    revoking: frozenset[PartitionId] = frozenset()
    """No longer assigned, but the member has not confirmed that yet."""
    target: frozenset[PartitionId] = frozenset()
    classic: ClassicSession | None = None

    @property
    def subscription(self) -> frozenset[str]:
        """All subscribed topics."""
        return self.topics | self.matched if self.matched else self.topics


class ConsumerRemoved(msgspec.Struct, frozen=True, tag="consumer-member-removed"):
    """A member has left a consumer-protocol group."""

    group_id: str
    member_id: str


class ConsumerGroupRecord(msgspec.Struct, frozen=True, tag="consumer-group"):
    """The epochs of a consumer-protocol group."""

    group_id: str
    epoch: int
    assignment_epoch: int
    since: Instant


DurableRecord: TypeAlias = (
    GroupRecord
    | GroupDeleted
    | OffsetRecord
    | OffsetDeleted
    | PendingRecord
    | ProducerRecord
    | ConsumerGroupRecord
    | ConsumerMember
    | ConsumerRemoved
)
"""What the coordinator persists."""


class GroupAnswer(msgspec.Struct, frozen=True):
    """Respond to the request with this token, once every earlier `Persist` is durable."""

    token: int
    result: JoinResult | SyncResult


class Persist(msgspec.Struct, frozen=True):
    """Persist this record."""

    record: DurableRecord


GroupEffect: TypeAlias = GroupAnswer | Persist
GroupEffects: TypeAlias = list[GroupEffect]
