"""The coordinator of consumer groups of both protocols, and of their committed offsets.

It is a state machine without I/O, and takes the time as an argument. Its effects are records that
must be durable before a response (`Persist`), and responses to waiting requests (`GroupAnswer`).
"""

import heapq
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from functools import lru_cache
from random import Random

import msgspec
from msgspec.structs import replace

from orderwire.base import NS_PER_MS, Instant
from orderwire.base.time import earliest
from orderwire.broker.consumer_groups.consumer_group import JOIN_EPOCH, Match
from orderwire.broker.consumer_groups.group import ClassicGroup
from orderwire.broker.consumer_groups.group_model import (
    NAME_BYTES_MAX,
    CommittedOffset,
    ConsumerGroupRecord,
    ConsumerHeartbeat,
    ConsumerMember,
    ConsumerRemoved,
    DurableRecord,
    GroupAnswer,
    GroupDeleted,
    GroupEffects,
    GroupRecord,
    GroupSettings,
    GroupState,
    HeartbeatResult,
    JoinGroup,
    JoinResult,
    LeaveResult,
    OffsetDeleted,
    OffsetRecord,
    PendingOffset,
    PendingRecord,
    Persist,
    ProducerRecord,
    SyncGroup,
    SyncResult,
)
from orderwire.broker.consumer_groups.migration import MigratingGroup, classic_subscription
from orderwire.broker.consumer_groups.pending_offsets import PendingOffsets
from orderwire.broker.consumer_groups.positions import after_reset, is_permanent
from orderwire.broker.log import MemoryStorage
from orderwire.broker.metadata.topics import KafkaTopic, TopicSettings, TopicStore
from orderwire.broker.retention_clock import RetentionClock
from orderwire.kafka.error_codes import ErrorCode

TopicPartition = tuple[str, int]
Group = ClassicGroup | MigratingGroup
EXPIRY_EVERY_NS = 60 * 1_000_000_000
"""How often offsets are checked for having outlived their retention."""
TOO_MANY_GROUPS = ErrorCode.POLICY_VIOLATION
"""Refuses a group beyond `groups_max`.  Clients report this code instead of retrying silently."""
_EMPTY_GRACE_NS = EXPIRY_EVERY_NS // 2
"""Minimum time for which a group without members and offsets stays visible."""
SWEEP_OFFSETS = 1_000
"""Work on all groups is done in steps of about this many offsets."""
_NO_TOPIC = bytes(16)
_Visit = Callable[[Group, Instant], GroupEffects]


@lru_cache(maxsize=1 << 16)
def _shared(topic: str, partition: int) -> tuple[str, int]:
    """Return one key for all groups, which saves memory and work for the garbage collector."""
    return topic, partition


class MemberDescription(msgspec.Struct, frozen=True, kw_only=True):
    """A member as DescribeGroups reports it."""

    member_id: str
    instance_id: str | None
    client_id: str
    client_host: str
    metadata: bytes
    assignment: bytes


class GroupDescription(msgspec.Struct, frozen=True, kw_only=True):
    """A group as DescribeGroups reports it."""

    error: ErrorCode = ErrorCode.NONE
    group_id: str
    state: str = GroupState.DEAD.value
    protocol_type: str = ""
    protocol_data: str = ""
    members: tuple[MemberDescription, ...] = ()


class GroupSummary(msgspec.Struct, frozen=True):
    """A group as ListGroups and metrics report it."""

    group_id: str
    protocol_type: str
    state: str
    group_type: str
    """The group protocol: classic or consumer."""
    members: int


class GroupCoordinator:
    """The groups in one partition of `__consumer_offsets`."""

    def __init__(
        self,
        settings: GroupSettings,
        chance: Random,
        topics: TopicStore | None = None,
        clock: RetentionClock | None = None,
    ) -> None:
        """Groups of the consumer protocol are assigned the partitions of `topics`."""
        self._settings = settings
        self._rng = chance
        self._clock = clock or RetentionClock()
        self._topics = topics or TopicStore(MemoryStorage(), TopicSettings(), chance)
        self._groups: dict[str, Group] = {}
        self._pending = PendingOffsets()
        self._due: list[tuple[Instant, int, str]] = []
        """A heap of (deadline, ordinal, group id). Entries may be stale, so `wake` checks."""
        self._armed: dict[str, Instant] = {}
        self._ordinal = 0
        self._next_expiry: Instant | None = None
        self._sweeps: deque[tuple[_Visit, list[str]]] = deque()
        """Work on all groups, with the groups that it has yet to visit."""
        self._deleted_unswept: set[bytes] | None = None
        """Ids of deleted topics whose sweep has not begun."""
        self.lacks_topic_ids = False
        """Whether the replay found offsets of a release that stored no topic ids."""
        self._assumed_ids: dict[str, bytes] = {}
        """The topics that those offsets are taken to belong to, by name."""
        self._assumed_otherwise = b""

    # -- membership -------------------------------------------------------------------------

    def join(self, request: JoinGroup, token: int, now: Instant) -> GroupEffects:
        """Answer a JoinGroup, now or through the effects of a later call."""
        error = self._join_refusal(request)
        if error is not ErrorCode.NONE:
            return [GroupAnswer(token, JoinResult(error=error, member_id=request.member_id))]
        group = self._group(request.group_id, now)
        if isinstance(group, MigratingGroup) and not group.members:
            group = self._replace(
                ClassicGroup.restore(group.as_classic(), self._settings, self._rng, now)
            )
        return group.join(request, token, now) + self._changed(group, now)

    def consumer_heartbeat(
        self, request: ConsumerHeartbeat, match: Match, now: Instant
    ) -> tuple[HeartbeatResult, GroupEffects]:
        """Serve a valid ConsumerGroupHeartbeat. A joining member creates or converts the group."""
        group = self._groups.get(request.group_id)
        if isinstance(group, MigratingGroup):
            result, effects = group.consumer_heartbeat(request, match, now)
            return result, effects + self._changed(group, now)
        if request.epoch != JOIN_EPOCH:
            return HeartbeatResult(ErrorCode.UNKNOWN_MEMBER_ID, "not a member of the group"), []
        if self.is_full_for(request.group_id):
            message = f"the coordinator has reached its limit of {len(self._groups)} groups"
            return HeartbeatResult(ErrorCode.GROUP_MAX_SIZE_REACHED, message), []
        if group is not None and group.state not in (GroupState.STABLE, GroupState.EMPTY):
            message = "the classic group is converted once its rebalance ends"
            return HeartbeatResult(ErrorCode.COORDINATOR_LOAD_IN_PROGRESS, message), []
        new = MigratingGroup(request.group_id, self._settings, self._rng, self._topics, now)
        if group is not None and not new.adopt(group, now):
            message = (
                "the group's classic members are not plain consumers or use a custom assignor;"
                " stop them first, or set group.protocol=classic"
            )
            return HeartbeatResult(ErrorCode.GROUP_ID_NOT_FOUND, message), []
        result, _ = new.consumer_heartbeat(request, match, now)
        if result.error:
            return result, []
        self._settle(self._replace(new))
        return result, [Persist(record) for record in new.records()]

    def sync(self, request: SyncGroup, token: int, now: Instant) -> GroupEffects:
        """Answer a SyncGroup, now or when the leader has sent the assignments."""
        group = self._groups.get(request.group_id)
        if group is None:
            return [GroupAnswer(token, SyncResult(error=_absent(request.group_id)))]
        effects = group.sync(request, token, now)
        self._settle(group)
        return effects

    def heartbeat(
        self,
        group_id: str,
        member_id: str,
        instance_id: str | None,
        generation: int,
        now: Instant,
    ) -> ErrorCode:
        """Extend a member's session."""
        group = self._groups.get(group_id)
        if group is None:
            return _absent(group_id)
        error = group.heartbeat(member_id, instance_id, generation, now)
        if isinstance(group, MigratingGroup):
            self._settle(group)
        return error

    def leave(
        self, group_id: str, leaving: Collection[tuple[str, str | None]], now: Instant
    ) -> tuple[ErrorCode, tuple[LeaveResult, ...], GroupEffects]:
        """Remove members from a group."""
        if not group_id:
            return ErrorCode.INVALID_GROUP_ID, (), []
        group = self._groups.get(group_id)
        if group is None:
            unknown = ErrorCode.UNKNOWN_MEMBER_ID
            return ErrorCode.NONE, tuple(LeaveResult(m, i, unknown) for m, i in leaving), []
        results, effects = group.leave(leaving, now)
        return ErrorCode.NONE, results, effects + self._changed(group, now)

    def is_full_for(self, group_id: str) -> bool:
        """Whether this group would be new and exceed `groups_max`."""
        return group_id not in self._groups and len(self._groups) >= self._settings.groups_max

    def _join_refusal(self, request: JoinGroup) -> ErrorCode:
        settings = self._settings
        if not 0 < len(request.group_id.encode()) <= NAME_BYTES_MAX:
            return ErrorCode.INVALID_GROUP_ID
        names = request.instance_id or "", request.protocol_type, *dict(request.protocols)
        if max(len(name.encode()) for name in names) > NAME_BYTES_MAX:
            return ErrorCode.INVALID_REQUEST
        timeout_ns = request.session_timeout_ns
        if not settings.session_timeout_min_ns <= timeout_ns <= settings.session_timeout_max_ns:
            return ErrorCode.INVALID_SESSION_TIMEOUT
        if request.group_id not in self._groups:
            if request.member_id:
                return ErrorCode.UNKNOWN_MEMBER_ID
            if self.is_full_for(request.group_id):
                return TOO_MANY_GROUPS
        return ErrorCode.NONE

    # -- offsets ----------------------------------------------------------------------------

    def commit_error(
        self, group_id: str, member_id: str, instance_id: str | None, generation: int
    ) -> ErrorCode:
        """Return why this caller may not commit offsets now, or NONE."""
        group = self._groups.get(group_id)
        if group is not None:
            return group.commit_error(member_id, instance_id, generation)
        if not 0 < len(group_id.encode()) <= NAME_BYTES_MAX:
            return ErrorCode.INVALID_GROUP_ID
        if generation >= 0:
            return ErrorCode.ILLEGAL_GENERATION
        if self.is_full_for(group_id):
            return TOO_MANY_GROUPS
        return ErrorCode.NONE

    def transactional_commit_error(
        self,
        group_id: str,
        member_id: str,
        instance_id: str | None,
        generation: int,
        producer: tuple[int, int],
    ) -> ErrorCode:
        """Return why a producer (id, epoch) may not commit for this member, or NONE."""
        if error := self._pending.epoch_error(*producer):
            return error
        group = self._groups.get(group_id)
        if group is None:
            return self.commit_error(group_id, member_id, instance_id, generation)
        if generation < 0 and not (group.members and (member_id or instance_id)):
            return ErrorCode.NONE  # the producer names no member
        error = group.member_error(member_id, instance_id, generation)
        return ErrorCode.ILLEGAL_GENERATION if error is ErrorCode.STALE_MEMBER_EPOCH else error

    def fetch_error(self, group_id: str, member_id: str | None, epoch: int) -> ErrorCode:
        """Return why this caller may not fetch offsets, or NONE."""
        group = self._groups.get(group_id)
        if isinstance(group, MigratingGroup) and epoch >= 0:
            return group.member_error(member_id or "", None, epoch)
        return ErrorCode.NONE

    def commit(
        self,
        group_id: str,
        member_id: str,
        offsets: Mapping[TopicPartition, CommittedOffset],
        now: Instant,
        producer: tuple[int, int] | None = None,
    ) -> tuple[dict[TopicPartition, ErrorCode], GroupEffects]:
        """Store offsets of a permitted caller. With a `producer` id and epoch they are pending."""
        group = self._group(group_id, now)
        if isinstance(group, ClassicGroup) and member_id in group.members:
            member = group.members[member_id]
            member.deadline = Instant(now + member.session_timeout_ns)
        errors: dict[TopicPartition, ErrorCode] = {}
        effects: GroupEffects = []
        limit = self._settings.offset_metadata_bytes_max
        for (topic, partition), committed in offsets.items():
            if len(committed.metadata.encode()) > limit:
                errors[topic, partition] = ErrorCode.OFFSET_METADATA_TOO_LARGE
                continue
            errors[topic, partition] = ErrorCode.NONE
            if producer is None:
                key = _shared(topic, partition)
                kept = committed if member_id else after_reset(group.offsets.get(key), committed)
                group.offsets[key] = kept
                effects.append(Persist(OffsetRecord(group_id, topic, partition, kept)))
                effects += self._pending.drop(group_id, [(topic, partition)])
            else:
                pending = PendingOffset(*producer, committed)
                effects += self._pending.add(group_id, (topic, partition), pending)
        self._settle(group)
        return errors, effects

    def end_transaction(
        self, producer_id: int, epoch: int, coordinator_epoch: int, now: Instant, *, commit: bool
    ) -> tuple[ErrorCode, GroupEffects]:
        """Commit or abort a producer's pending offsets in all groups."""
        if error := self._pending.epoch_error(producer_id, epoch, coordinator_epoch):
            return error, []
        offsets, effects = self._pending.end(
            producer_id, epoch, coordinator_epoch, now, commit=commit
        )
        offsets = [self._with_topic_id(record) for record in offsets]
        for record in offsets:
            self.replay(record, now)
        return error, [*map(Persist, offsets), *effects]

    def open_transactions(self) -> list[ProducerRecord]:
        """Return the producers with pending offsets."""
        return self._pending.open_transactions()

    def unstable_offsets(self, group_id: str) -> Collection[TopicPartition]:
        """Return the partitions for which an open transaction has committed an offset."""
        return self._pending.groups.get(group_id, ())

    def delete_offsets(
        self, group_id: str, keys: Collection[TopicPartition]
    ) -> tuple[ErrorCode, dict[TopicPartition, ErrorCode], GroupEffects]:
        """Delete offsets, except those of topics that the group subscribes to."""
        group = self._groups.get(group_id)
        if group is None:
            return ErrorCode.GROUP_ID_NOT_FOUND if group_id else ErrorCode.INVALID_GROUP_ID, {}, []
        subscribed = _subscribed_topics(group)
        if subscribed is None:
            return ErrorCode.NON_EMPTY_GROUP, {}, []
        errors = dict.fromkeys(keys, ErrorCode.GROUP_SUBSCRIBED_TO_TOPIC)
        gone = [key for key in errors if key[0] not in subscribed]
        effects = self._pending.drop(group_id, gone) + _delete_offsets(group, gone)
        return ErrorCode.NONE, errors | dict.fromkeys(gone, ErrorCode.NONE), effects

    def offsets_of(self, group_id: str) -> Mapping[TopicPartition, CommittedOffset]:
        """Return a group's committed offsets, except those of topics that were deleted.

        A coordinator can miss a deletion, and its view of the topics can lag. Offsets with an
        unknown topic id are therefore hidden, and left to expire.
        """
        group = self._groups.get(group_id)
        offsets = () if group is None else group.offsets.items()
        return {key: kept for key, kept in offsets if self._has_topic(key[0], kept)}

    def _topic_id(self, name: str, kept: CommittedOffset) -> bytes:
        return kept.topic_id or self._assumed_ids.get(name, self._assumed_otherwise)

    def _has_topic(self, name: str, kept: CommittedOffset) -> bool:
        topic_id = self._topic_id(name, kept)
        return not topic_id or self._topics.by_id(topic_id) is not None

    def _with_topic_id(self, record: OffsetRecord) -> OffsetRecord:
        topic_id = self._topic_id(record.topic, record.committed)
        return replace(record, committed=replace(record.committed, topic_id=topic_id))

    def assign_topic_ids(self, now: Instant) -> GroupEffects:
        """Tie the offsets of earlier releases to today's topics, all of which must be known."""
        for topic in self._topics:
            self._assumed_ids.setdefault(topic.name, topic.topic_id)
        self._assumed_otherwise = _NO_TOPIC

        def assign(group: Group, _: Instant) -> GroupEffects:
            effects: GroupEffects = []
            for key, kept in group.offsets.items():
                if not kept.topic_id:
                    record = self._with_topic_id(OffsetRecord(group.group_id, *key, kept))
                    group.offsets[key] = record.committed
                    effects.append(Persist(record))
            return effects

        return self._begin_sweep(assign, now)

    def topic_deleted(self, topic: KafkaTopic, now: Instant) -> GroupEffects:
        """Drop the offsets of a deleted topic. `sweep` does the rest if there are many."""
        self._assumed_ids.setdefault(topic.name, topic.topic_id)
        effects = self._pending.drop_topics({topic.name})
        if self._deleted_unswept is not None:  # deletions in quick succession share a sweep
            self._deleted_unswept.add(topic.topic_id)
            return effects
        deleted = self._deleted_unswept = {topic.topic_id}

        def drop(group: Group, _: Instant) -> GroupEffects:
            if self._deleted_unswept is deleted:
                self._deleted_unswept = None
            offsets = group.offsets.items()
            gone = [key for key, kept in offsets if self._topic_id(key[0], kept) in deleted]
            return self._drop_offsets(group, gone)

        return effects + self._begin_sweep(drop, now)

    def clamp_offsets(
        self,
        log_ends: Mapping[TopicPartition, int],
        intact: Collection[TopicPartition] = (),
        group_ids: Iterable[str] | None = None,
    ) -> GroupEffects:
        """After a start, lower the offsets of records that were lost.

        Such an offset would skip whatever is appended next. One that was committed beyond the end
        stays; for earlier releases that is assumed if the log is `intact`. Offsets of partitions
        that do not exist are dropped.
        """
        effects: GroupEffects = []
        for group_id in sorted(self._groups) if group_ids is None else group_ids:
            group = self._groups[group_id]
            gone = [key for key in group.offsets if key not in log_ends]
            for key, committed in list(group.offsets.items()):
                end = log_ends.get(key)
                if end is None or committed.offset <= end or committed.beyond_end:
                    continue
                if key in intact and not committed.topic_id:
                    kept = group.offsets[key] = replace(committed, beyond_end=True)
                elif self._has_topic(key[0], committed):
                    kept = group.offsets[key] = replace(committed, offset=end)
                else:
                    continue
                effects.append(Persist(OffsetRecord(group_id, *key, kept)))
            effects += self._drop_offsets(group, gone)
        return effects

    # -- administration ---------------------------------------------------------------------

    def describe(self, group_id: str) -> GroupDescription:
        """Describe a group. An unknown one has the state Dead."""
        group = self._groups.get(group_id)
        if group is None:
            return GroupDescription(group_id=group_id)
        state = group.state
        if isinstance(group, MigratingGroup):  # for clients without ConsumerGroupDescribe
            if state in (GroupState.ASSIGNING, GroupState.RECONCILING):
                state = GroupState.PREPARING_REBALANCE
            group = ClassicGroup.restore(group.as_classic(), self._settings, self._rng, group.since)
        chosen = group.protocol_name
        return GroupDescription(
            group_id=group_id,
            state=state.value,
            protocol_type=group.protocol_type,
            protocol_data=chosen or "",
            members=tuple(
                MemberDescription(
                    member_id=member.member_id,
                    instance_id=member.instance_id,
                    client_id=member.client_id,
                    client_host=member.client_host,
                    metadata=member.metadata_of(chosen),
                    assignment=member.assignment,
                )
                for member in group.members.values()
            ),
        )

    def summaries(self, *, ordered: bool = True) -> Iterator[GroupSummary]:
        """Yield every group, by default in order of id. Groups may change meanwhile."""
        for group_id in sorted(self._groups) if ordered else list(self._groups):
            if (group := self._groups.get(group_id)) is None:
                continue
            kind = "classic" if isinstance(group, ClassicGroup) else "consumer"
            yield GroupSummary(
                group_id, group.protocol_type, group.state.value, kind, len(group.members)
            )

    def consumer_group(self, group_id: str) -> MigratingGroup | None:
        """Return a group if it uses the consumer protocol."""
        group = self._groups.get(group_id)
        return group if isinstance(group, MigratingGroup) else None

    def delete(self, group_id: str) -> tuple[ErrorCode, GroupEffects]:
        """Delete an empty group and its offsets."""
        if not group_id:
            return ErrorCode.INVALID_GROUP_ID, []
        group = self._groups.get(group_id)
        if group is None:
            return ErrorCode.GROUP_ID_NOT_FOUND, []
        if group.members or group.pending:
            return ErrorCode.NON_EMPTY_GROUP, []
        effects = self._pending.drop(group_id, self.unstable_offsets(group_id))
        effects += _delete_offsets(group, list(group.offsets))
        self._forget(group)
        return ErrorCode.NONE, [*effects, Persist(GroupDeleted(group_id))]

    # -- time -------------------------------------------------------------------------------

    def next_deadline(self) -> Instant | None:
        """When `wake` is next due."""
        return earliest(self._next_expiry, self._due[0][0] if self._due else None)

    def wake(self, now: Instant) -> GroupEffects:
        """Act on every deadline at or before `now`."""
        effects: GroupEffects = []
        while self._due and self._due[0][0] <= now:
            when, _, group_id = heapq.heappop(self._due)
            if self._armed.get(group_id) != when:
                continue
            del self._armed[group_id]
            group = self._groups[group_id]
            effects += group.wake(now) + self._changed(group, now)
        if self._next_expiry is not None and self._next_expiry <= now:
            self._next_expiry = Instant(now + EXPIRY_EVERY_NS)
            self._pending.expire(now)
            if not self._sweeps:
                effects += self._begin_sweep(self._expire_offsets, now)
        return effects

    @property
    def is_sweeping(self) -> bool:
        """Whether `sweep` has work to do."""
        return bool(self._sweeps)

    def sweep(self, now: Instant) -> GroupEffects:
        """Do the next step of the work that concerns all groups."""
        effects: GroupEffects = []
        budget = SWEEP_OFFSETS
        while self._sweeps and budget > 0:
            visit, left = self._sweeps[0]
            if not left:
                self._sweeps.popleft()
            elif (group := self._groups.get(left.pop())) is not None:
                budget -= 1 + len(group.offsets)
                effects += visit(group, now)
        if not self._sweeps:
            self._deleted_unswept = None
        return effects

    def _begin_sweep(self, visit: _Visit, now: Instant) -> GroupEffects:
        self._sweeps.append((visit, list(reversed(self._groups))))
        return self.sweep(now) if len(self._sweeps) == 1 else []

    def start(self, now: Instant) -> None:
        """Begin to look for offsets past their retention."""
        self._next_expiry = Instant(now + EXPIRY_EVERY_NS)

    def _expire_offsets(self, group: Group, now: Instant) -> GroupEffects:
        if self._is_used(group):
            return []
        if not group.offsets and group.since + _EMPTY_GRACE_NS <= now:
            return self.delete(group.group_id)[1]
        gone = [key for key, kept in group.offsets.items() if self._expired(group, kept, now)]
        return self._drop_offsets(group, gone)

    def _expired(self, group: Group, kept: CommittedOffset, now: Instant) -> bool:
        if is_permanent(kept):
            return False
        if kept.expires_at is not None:
            return self._age_ns(kept.committed_at, now) >= kept.expires_at - kept.committed_at
        last_use = max(kept.committed_at, group.since) if group.generation else kept.committed_at
        return self._age_ns(last_use, now) >= self._settings.offsets_retention_ns

    def _age_ns(self, since: Instant, now: Instant) -> int:
        return self._clock.elapsed_ms(since // NS_PER_MS, now // NS_PER_MS) * NS_PER_MS

    def _drop_offsets(self, group: Group, keys: Iterable[TopicPartition]) -> GroupEffects:
        effects = _delete_offsets(group, keys)
        if effects and not (group.offsets or self._is_used(group)):
            self._forget(group)
            effects.append(Persist(GroupDeleted(group.group_id)))
        return effects

    def _is_used(self, group: Group) -> bool:
        return bool(group.members or group.pending or self.unstable_offsets(group.group_id))

    def _group(self, group_id: str, now: Instant) -> Group:
        """Return a group, creating a classic one if there is none."""
        group = self._groups.get(group_id)
        return group or self._replace(ClassicGroup(group_id, self._settings, self._rng, now))

    def _replace(self, group: Group) -> Group:
        """Register a group, which inherits the offsets of its predecessor."""
        before = self._groups.get(group.group_id)
        if before is not None:
            group.offsets = before.offsets
        self._groups[group.group_id] = group
        return group

    def _changed(self, group: Group, now: Instant) -> GroupEffects:
        """Settle a group, and convert it if only classic members remain."""
        effects: GroupEffects = []
        if isinstance(group, MigratingGroup) and group.is_classic_again:
            record = group.as_classic()
            classic = ClassicGroup.restore(record, self._settings, self._rng, now)
            effects = [Persist(record), *classic.rebalance(now)]
            group = self._replace(classic)
        self._settle(group)
        return effects

    def _forget(self, group: Group) -> None:
        del self._groups[group.group_id]
        self._armed.pop(group.group_id, None)

    def _settle(self, group: Group) -> None:
        """Schedule the group's next deadline, or drop it if it has never been used."""
        if not (group.offsets or group.generation or self._is_used(group)):
            self._forget(group)
            return
        when = group.next_deadline()
        if when is None:
            self._armed.pop(group.group_id, None)
            return
        armed = self._armed.get(group.group_id)
        if armed is None or when < armed:
            self._armed[group.group_id] = when
            self._ordinal += 1
            heapq.heappush(self._due, (when, self._ordinal, group.group_id))

    # -- disk -------------------------------------------------------------------------------

    def replay(self, record: DurableRecord, now: Instant) -> None:
        """Apply one stored record. Records must be replayed in the order of writing."""
        match record:
            case GroupRecord():
                group = self._replace(ClassicGroup.restore(record, self._settings, self._rng, now))
            case ConsumerGroupRecord() | ConsumerMember() | ConsumerRemoved():
                group = self.consumer_group(record.group_id) or MigratingGroup(
                    record.group_id, self._settings, self._rng, self._topics, now
                )
                group.replay(record, now)
                self._replace(group)
            case PendingRecord():
                self._pending.replay(record)
                self.lacks_topic_ids |= any(not each.committed.topic_id for each in record.pending)
                group = self._group(record.group_id, now)
            case ProducerRecord():
                self._pending.producers[record.producer_id] = record
                return
            case GroupDeleted(group_id):
                self._groups.pop(group_id, None)
                self._armed.pop(group_id, None)
                return
            case OffsetRecord(group_id, topic, partition, committed):
                group = self._group(group_id, now)
                group.offsets[_shared(topic, partition)] = committed
                self.lacks_topic_ids |= not committed.topic_id
                return  # the group's deadline is unchanged
            case OffsetDeleted(group_id, topic, partition):
                kept = self._groups.get(group_id)
                if kept is not None:
                    kept.offsets.pop((topic, partition), None)
                return
        self._settle(group)

    def forget_pending(self) -> None:
        """Discard the pending offsets that were replayed so far."""
        for group_id, keys in list(self._pending.groups.items()):
            self._pending.drop(group_id, keys)

    def steps(self, *, of_members: bool = False) -> Iterator[list[str]]:
        """Yield all group ids, in lists with about `SWEEP_OFFSETS` offsets, or members."""
        some: list[str] = []
        size = 0
        for group_id in list(self._groups):
            if size >= SWEEP_OFFSETS:
                yield some
                some, size = [], 0
            if (group := self._groups.get(group_id)) is not None:
                some.append(group_id)
                size += 1 + len(group.members if of_members else group.offsets)
        yield some

    def with_offsets_in(
        self, partitions: Collection[TopicPartition], group_ids: Iterable[str]
    ) -> list[str]:
        """Return those of the groups that have committed in one of these partitions."""
        groups = self._groups
        return [it for it in group_ids if any(key in partitions for key in groups[it].offsets)]

    def restart_sessions(self, group_ids: Iterable[str], now: Instant) -> None:
        """Give members their full timeouts again, after a replay that took time."""
        for group_id in group_ids:
            if (group := self._groups[group_id]).members:
                for record in group.records():
                    self.replay(record, now)

    def records(self) -> Iterator[DurableRecord]:
        """Yield records that rebuild everything: the snapshot."""
        for group_id in self.ids():
            yield from self.records_of(group_id)

    @property
    def group_count(self) -> int:
        """The number of groups."""
        return len(self._groups)

    def ids(self) -> list[str]:
        """Every group that is known, after the empty id if producers are known."""
        return ([""] if self._pending.producers else []) + list(self._groups)

    def records_of(self, group_id: str) -> Iterator[DurableRecord]:
        """Yield the records that rebuild one group, if it still exists."""
        yield from self._pending.records_of(group_id)
        group = self._groups.get(group_id)
        if group is None:
            return
        yield from group.records()
        for (topic, partition), committed in group.offsets.items():
            yield OffsetRecord(group_id, topic, partition, committed)


def _delete_offsets(group: Group, keys: Iterable[TopicPartition]) -> GroupEffects:
    gone = [key for key in keys if group.offsets.pop(key, None) is not None]
    return [Persist(OffsetDeleted(group.group_id, *key)) for key in gone]


def _subscribed_topics(group: Group) -> set[str] | None:
    """Return the topics that a group's members read; None if they are not consumers."""
    if isinstance(group, MigratingGroup):
        return group.subscribed_topics()
    topics: set[str] = set()
    for member in group.members.values():
        subscription = classic_subscription(member.protocols)
        if subscription is None or group.protocol_type != MigratingGroup.protocol_type:
            return None
        topics.update(subscription.topics)
    return topics


def _absent(group_id: str) -> ErrorCode:
    return ErrorCode.UNKNOWN_MEMBER_ID if group_id else ErrorCode.INVALID_GROUP_ID
