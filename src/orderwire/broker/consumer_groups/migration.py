"""Online migration between the classic protocol and the consumer protocol.

The first consumer-protocol member converts a stable classic group. The remaining classic members
keep sending JoinGroup, SyncGroup and Heartbeat; their generation is their member epoch, and the
broker assigns their partitions. A group with only classic members becomes a classic group again.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Any, TypeVar

from msgspec.structs import replace

from orderwire.base import Instant, RemoteProtocolError
from orderwire.broker.consumer_groups.consumer_group import ConsumerGroup
from orderwire.broker.consumer_groups.group import ClassicGroup
from orderwire.broker.consumer_groups.group_model import (
    ClassicSession,
    ConsumerMember,
    GroupAnswer,
    GroupEffects,
    GroupRecord,
    GroupState,
    JoinGroup,
    JoinResult,
    LeaveResult,
    MemberRecord,
    PartitionId,
    SyncGroup,
    SyncResult,
    by_topic,
)
from orderwire.kafka.error_codes import ErrorCode
from orderwire.kafka.generated.consumer_protocol import (
    ConsumerProtocolAssignment,
    ConsumerProtocolSubscription,
    TopicPartition,
    decode_consumer_protocol_assignment,
    decode_consumer_protocol_subscription,
    encode_consumer_protocol_assignment,
    encode_consumer_protocol_subscription,
)

_VERSION_0 = bytes(2)
_VERSION_MAX = 3
T = TypeVar("T")


def _decoded(decode: Callable[[Any, int, int], tuple[T, int]], data: bytes) -> T | None:
    try:
        return decode(memoryview(data), 2, min(int.from_bytes(data[:2], "big"), _VERSION_MAX))[0]
    except RemoteProtocolError:
        return None


def classic_subscription(
    protocols: Sequence[tuple[str, bytes]],
) -> ConsumerProtocolSubscription | None:
    """Decode a classic consumer's subscription; None if it is malformed."""
    return _decoded(decode_consumer_protocol_subscription, protocols[0][1] if protocols else b"")


class MigratingGroup(ConsumerGroup):
    """A consumer-protocol group that also serves classic members."""

    def adopt(self, classic: ClassicGroup, now: Instant) -> bool:
        """Take over a stable or empty classic group; False unless it has plain consumers."""
        self.generation = self.assignment_epoch = classic.generation
        for old in classic.members.values():
            subscription = classic_subscription(old.protocols)
            assignment: ConsumerProtocolAssignment | None = ConsumerProtocolAssignment()
            if old.assignment:
                assignment = _decoded(decode_consumer_protocol_assignment, old.assignment)
            if subscription is None or assignment is None or assignment.user_data:
                return False
            assigned = self._partition_ids(assignment.assigned_partitions)
            member = ConsumerMember(
                self.group_id,
                old.member_id,
                old.instance_id,
                client_id=old.client_id,
                client_host=old.client_host,
                rebalance_timeout_ns=old.rebalance_timeout_ns,
                topics=frozenset(subscription.topics),
                epoch=classic.generation,
                assigned=assigned,
                revoking=self._partition_ids(subscription.owned_partitions) - assigned,
                target=assigned,
                classic=ClassicSession(old.session_timeout_ns, old.protocols),
            )
            self._put(member, now, [])
        return not classic.members or classic.protocol_type == self.protocol_type

    @property
    def is_classic_again(self) -> bool:
        """Whether only classic members remain, all in the same generation."""
        only_classic = all(member.classic is not None for member in self.members.values())
        return only_classic and self.state is GroupState.STABLE

    def as_classic(self) -> GroupRecord:
        """Describe the group in the terms of the classic protocol."""
        sessions = [member.classic for member in self.members.values() if member.classic]
        name = self._shared_protocol([each.protocols for each in sessions]) or self.assignor
        members = []
        for member in self.members.values():
            session = member.classic
            if session is None:
                subscription = ConsumerProtocolSubscription(sorted(member.subscription))
                metadata = _VERSION_0 + encode_consumer_protocol_subscription(subscription, 0)
                session = ClassicSession(0, ((name, metadata),))
            members.append(
                MemberRecord(
                    member_id=member.member_id,
                    instance_id=member.instance_id,
                    client_id=member.client_id,
                    client_host=member.client_host,
                    session_timeout_ns=session.session_timeout_ns,
                    rebalance_timeout_ns=member.rebalance_timeout_ns,
                    protocols=session.protocols,
                    assignment=self._assignment(member),
                )
            )
        return GroupRecord(
            group_id=self.group_id,
            generation=self.generation,
            protocol_type=self.protocol_type,
            protocol_name=name if members else None,
            leader=next(iter(self.members), None),
            members=tuple(members),
            since=self.since,
        )

    # -- requests of classic members --------------------------------------------------------

    def join(self, request: JoinGroup, token: int, now: Instant) -> GroupEffects:
        """Reconcile a classic member. It never leads, so it never assigns."""
        member_id = request.member_id or self._new_id(request.instance_id or request.client_id)
        subscription = classic_subscription(request.protocols)
        error = self._join_error(request)
        if error or subscription is None:
            error = error or ErrorCode.INCONSISTENT_GROUP_PROTOCOL
            return [GroupAnswer(token, JoinResult(error=error, member_id=request.member_id))]
        if not request.member_id and request.instance_id is None and request.id_required:
            required = JoinResult(error=ErrorCode.MEMBER_ID_REQUIRED, member_id=member_id)
            return [GroupAnswer(token, required)]
        effects: GroupEffects = []
        before = self._admit(member_id, request.instance_id, now, effects)
        member = replace(
            before,
            client_id=request.client_id,
            client_host=request.client_host,
            rebalance_timeout_ns=request.rebalance_timeout_ns,
            topics=frozenset(subscription.topics),
            regex="",
            matched=frozenset(),
            assignor=None,
            classic=ClassicSession(request.session_timeout_ns, request.protocols),
        )
        self._update(before, member, now, effects)
        self._assign(now, effects)
        owned = self._partition_ids(subscription.owned_partitions)
        member = self._reconcile(member_id, owned, now, effects, stopped=True)
        self._extend_session(member, now)
        if not member.revoking:
            self._rebalance_ends.pop(member_id, None)
        result = JoinResult(
            error=ErrorCode.NONE,
            member_id=member_id,
            generation=member.epoch,
            protocol_type=self.protocol_type,
            protocol_name=request.protocols[0][0],
        )
        return [*effects, GroupAnswer(token, result)]

    def sync(self, request: SyncGroup, token: int, now: Instant) -> GroupEffects:
        """Give a classic member its current assignment."""
        error = self._classic_error(request.member_id, request.instance_id, request.generation)
        if error:
            return [GroupAnswer(token, SyncResult(error=error))]
        member = self.members[request.member_id]
        assert member.classic is not None
        self._extend_session(member, now)
        result = SyncResult(
            error=error,
            protocol_type=self.protocol_type,
            protocol_name=request.protocol_name or member.classic.protocols[0][0],
            assignment=self._assignment(member),
        )
        return [GroupAnswer(token, result)]

    def heartbeat(
        self, member_id: str, instance_id: str | None, generation: int, now: Instant
    ) -> ErrorCode:
        """Extend a classic member's session, and make it rejoin if it can advance."""
        error = self._classic_error(member_id, instance_id, generation)
        if error:
            return error
        member = self.members[member_id]
        self._extend_session(member, now)
        if member.epoch < self.generation or member.revoking or self._obtainable(member):
            self._rebalance_ends.setdefault(member_id, Instant(now + member.rebalance_timeout_ns))
            return ErrorCode.REBALANCE_IN_PROGRESS
        return ErrorCode.NONE

    def leave(
        self, leaving: Iterable[tuple[str, str | None]], now: Instant
    ) -> tuple[tuple[LeaveResult, ...], GroupEffects]:
        """Remove members of either protocol, by member id or instance id."""
        effects: GroupEffects = []
        results = []
        for member_id, instance_id in leaving:
            holder = self._holder_of(instance_id)
            known = member_id or (holder.member_id if holder else "")
            error = self._identity_error(known, instance_id)
            if not error:
                self._expel(known, now, effects)
            results.append(LeaveResult(member_id, instance_id, error))
        return tuple(results), effects

    def _join_error(self, request: JoinGroup) -> ErrorCode:
        if request.member_id and request.instance_id is not None:
            error = self._identity_error(request.member_id, request.instance_id)
            if error:
                return error
        if self._is_full_for(request.member_id, request.instance_id):
            return ErrorCode.GROUP_MAX_SIZE_REACHED
        others = [
            each.classic.protocols
            for each in self.members.values()
            if each.classic is not None and each.member_id != request.member_id
        ]
        shared = self._shared_protocol([request.protocols, *others])
        if request.protocol_type != self.protocol_type or shared is None:
            return ErrorCode.INCONSISTENT_GROUP_PROTOCOL
        return ErrorCode.NONE

    def _classic_error(self, member_id: str, instance_id: str | None, generation: int) -> ErrorCode:
        if member_id in self.members and self.members[member_id].classic is None:
            return ErrorCode.UNKNOWN_MEMBER_ID
        return self.member_error(member_id, instance_id, generation)

    @staticmethod
    def _shared_protocol(offers: Sequence[Sequence[tuple[str, bytes]]]) -> str | None:
        names = [dict(offer) for offer in offers]
        shared = (name for name in names[0] if all(name in each for each in names)) if names else ()
        return next(iter(shared), None)

    def _partition_ids(self, named: Iterable[TopicPartition]) -> frozenset[PartitionId]:
        found = ((self._topics.get(each.topic), each.partitions) for each in named)
        return frozenset(
            (topic.topic_id, index) for topic, indexes in found if topic for index in indexes
        )

    def _assignment(self, member: ConsumerMember) -> bytes:
        found = ((self._topics.by_id(key), each) for key, each in by_topic(member.assigned))
        named = [TopicPartition(topic.name, indexes) for topic, indexes in found if topic]
        return _VERSION_0 + encode_consumer_protocol_assignment(
            ConsumerProtocolAssignment(named), 0
        )
