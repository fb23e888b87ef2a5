"""Handlers for consumer groups: membership, offsets and administration."""

from collections.abc import Callable, Iterable, Mapping
from itertools import chain, islice
from typing import Any, TypeAlias

import msgspec

from orderwire.base import NS_PER_MS, Instant
from orderwire.broker.consumer_groups.coordinator import TOO_MANY_GROUPS, GroupDescription
from orderwire.broker.consumer_groups.group_model import (
    CommittedOffset,
    JoinGroup,
    JoinResult,
    SyncGroup,
    SyncResult,
)
from orderwire.broker.consumer_groups.responses import join_response, sync_response
from orderwire.broker.coordinators import Coordinator
from orderwire.broker.internal_topics import kept_by_all
from orderwire.broker.log import Refused
from orderwire.broker.replies import RETRY_DELAY_NS, Outcome, Reply, Request, reply
from orderwire.broker.requests.permission import (
    authorized_operations,
    may,
    may_cluster,
    may_group,
    may_topic,
)
from orderwire.broker.requests.verification import after_verification
from orderwire.broker.security.acls import ResourceType
from orderwire.broker.state import BrokerState
from orderwire.kafka.error_codes import RETRIED_AT_ONCE, ErrorCode
from orderwire.kafka.generated.delete_groups import DeletableGroupResult, DeleteGroupsResponse
from orderwire.kafka.generated.describe_groups import (
    DescribedGroup,
    DescribedGroupMember,
    DescribeGroupsResponse,
)
from orderwire.kafka.generated.heartbeat import HeartbeatResponse
from orderwire.kafka.generated.leave_group import LeaveGroupResponse, MemberResponse
from orderwire.kafka.generated.list_groups import ListedGroup, ListGroupsResponse
from orderwire.kafka.generated.offset_commit import (
    OffsetCommitResponse,
    OffsetCommitResponsePartition,
    OffsetCommitResponseTopic,
)
from orderwire.kafka.generated.offset_delete import (
    OffsetDeleteResponse,
    OffsetDeleteResponsePartition,
    OffsetDeleteResponseTopic,
)
from orderwire.kafka.generated.offset_fetch import (
    OffsetFetchResponse,
    OffsetFetchResponseGroup,
    OffsetFetchResponsePartition,
    OffsetFetchResponsePartitions,
    OffsetFetchResponseTopic,
    OffsetFetchResponseTopics,
)
from orderwire.kafka.generated.txn_offset_commit import (
    TxnOffsetCommitResponse,
    TxnOffsetCommitResponsePartition,
    TxnOffsetCommitResponseTopic,
)
from orderwire.kafka.operations import Operation

_NO_OFFSET = -1
_LATEST_NS = (1 << 63) - 1
_Errors: TypeAlias = Mapping[tuple[str, int], ErrorCode]
_Fetched: TypeAlias = dict[str, list[tuple[int, int, int, str, ErrorCode]]]
"""By topic: partition, offset, leader epoch, metadata and error."""


def join_group(broker: BrokerState, request: Request, now: Instant) -> Reply | Outcome:
    """Let a member into a group's next generation."""
    body = request.body
    rebalance_ms = body.rebalance_timeout_ms
    command = JoinGroup(
        group_id=body.group_id,
        member_id=body.member_id,
        instance_id=body.group_instance_id,
        client_id=request.client_id,
        client_host=request.client.host,
        session_timeout_ns=body.session_timeout_ms * NS_PER_MS,
        rebalance_timeout_ns=(rebalance_ms if rebalance_ms >= 0 else body.session_timeout_ms)
        * NS_PER_MS,
        protocol_type=body.protocol_type,
        protocols=tuple((one.name, bytes(one.metadata)) for one in body.protocols),
        id_required=request.version >= 4,
        skip_assignment_known=request.version >= 9,
    )
    at = coordinator_for(broker, request, Operation.READ, body.group_id, now)
    if isinstance(at, ErrorCode):
        refused = join_response(request, JoinResult(error=at, member_id=body.member_id))
        return _delayed_reply(request, refused)
    if at.groups.is_full_for(body.group_id):
        warn_of_limit(broker, body.group_id, now)
    at.expect(request)
    at.apply(at.groups.join(command, request.token, now), now)
    return Outcome.PARKED


def warn_of_limit(broker: BrokerState, group_id: str, now: Instant) -> None:
    """Log that `groups_max` refused a group."""
    message = (
        f"refused new consumer group {group_id[:200]!r}: its coordinator has reached the limit of"
        f" {broker.settings.groups.groups_max} groups; delete unused groups or raise --groups-max"
    )
    broker.warnings.add("group limit", message, now)


def coordinator_for(
    broker: BrokerState, request: Request, operation: Operation, group_id: str, now: Instant
) -> Coordinator | ErrorCode:
    """Return a group's coordinator, or an error if it is not here or access is denied."""
    if not may_group(broker, request, operation, group_id):
        return ErrorCode.GROUP_AUTHORIZATION_FAILED
    broker.shards.open_standalone(now)
    return broker.coordinator(group_id)


def _delayed_reply(request: Request, response: msgspec.Struct) -> Reply:
    """Delay the response to a failed coordinator lookup, which clients may retry at once."""
    return reply(request, response, delay_ns=RETRY_DELAY_NS)


def sync_group(broker: BrokerState, request: Request, now: Instant) -> Reply | Outcome:
    """Give a member its assignment."""
    body = request.body
    command = SyncGroup(
        group_id=body.group_id,
        generation=body.generation_id,
        member_id=body.member_id,
        instance_id=body.group_instance_id,
        protocol_type=body.protocol_type,
        protocol_name=body.protocol_name,
        assignments=tuple((one.member_id, bytes(one.assignment)) for one in body.assignments),
    )
    at = coordinator_for(broker, request, Operation.READ, body.group_id, now)
    if at is ErrorCode.COORDINATOR_LOAD_IN_PROGRESS:  # fatal for clients in this response
        at = ErrorCode.REBALANCE_IN_PROGRESS
    if isinstance(at, ErrorCode):
        return _delayed_reply(request, sync_response(SyncResult(error=at)))
    at.expect(request)
    at.apply(at.groups.sync(command, request.token, now), now)
    return Outcome.PARKED


def heartbeat(broker: BrokerState, request: Request, now: Instant) -> Reply | Outcome:
    """Extend a member's session."""
    body = request.body
    at = coordinator_for(broker, request, Operation.READ, body.group_id, now)
    if at is ErrorCode.COORDINATOR_LOAD_IN_PROGRESS:  # as in Kafka: sessions restart once loaded
        at = ErrorCode.NONE
    if isinstance(at, ErrorCode):
        return _delayed_reply(request, HeartbeatResponse(error_code=at))
    error = at.groups.heartbeat(
        body.group_id, body.member_id, body.group_instance_id, body.generation_id, now
    )
    return reply(request, HeartbeatResponse(error_code=error))


def leave_group(broker: BrokerState, request: Request, now: Instant) -> Reply | Outcome:
    """Remove members from a group."""
    body = request.body
    leaving: list[tuple[str, str | None]] = [(body.member_id, None)]
    if request.version >= 3:
        leaving = [(one.member_id, one.group_instance_id) for one in body.members]
    at = coordinator_for(broker, request, Operation.READ, body.group_id, now)
    if isinstance(at, ErrorCode):
        return _delayed_reply(request, LeaveGroupResponse(error_code=at))
    error, results, effects = at.groups.leave(body.group_id, leaving, now)
    at.apply(effects, now)
    if request.version < 3:
        return reply(request, LeaveGroupResponse(error_code=error or results[0].error))
    members = [MemberResponse(one.member_id, one.instance_id, one.error) for one in results]
    return reply(request, LeaveGroupResponse(error_code=error, members=members))


def offset_commit(broker: BrokerState, request: Request, now: Instant) -> Reply | Outcome:
    """Commit a group's offsets, and respond once they are as durable as produced records."""
    body = request.body

    def respond(errors: _Errors, otherwise: ErrorCode) -> OffsetCommitResponse:
        kinds = OffsetCommitResponseTopic, OffsetCommitResponsePartition
        return OffsetCommitResponse(topics=_per_partition(body, errors, otherwise, *kinds))

    at = coordinator_for(broker, request, Operation.READ, body.group_id, now)
    if isinstance(at, ErrorCode):
        return _delayed_reply(request, respond({}, at))
    error = at.groups.commit_error(
        body.group_id, body.member_id, body.group_instance_id, body.generation_id_or_member_epoch
    )
    retention_ms = body.retention_time_ms
    expires = (
        Instant(min(now + retention_ms * NS_PER_MS, _LATEST_NS)) if retention_ms >= 0 else None
    )
    return _commit(broker, request, at, error, respond, now, expires=expires)


def txn_offset_commit(broker: BrokerState, request: Request, now: Instant) -> Reply | Outcome:
    """Store offsets that take effect if the producer's transaction commits."""
    body = request.body

    def respond(errors: _Errors, otherwise: ErrorCode) -> TxnOffsetCommitResponse:
        kinds = TxnOffsetCommitResponseTopic, TxnOffsetCommitResponsePartition
        return TxnOffsetCommitResponse(topics=_per_partition(body, errors, otherwise, *kinds))

    kind = ResourceType.TRANSACTIONAL_ID
    if not may(broker, request.client, Operation.WRITE, kind, body.transactional_id):
        return reply(request, respond({}, ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED))
    at = coordinator_for(broker, request, Operation.READ, body.group_id, now)
    if isinstance(at, ErrorCode):
        return _delayed_reply(request, respond({}, at))
    producer = body.producer_id, body.producer_epoch

    def verified(refused: Refused | None, later: Instant) -> Reply | Outcome:
        shard = broker.coordinator(body.group_id) if refused is None else refused.error
        if isinstance(shard, ErrorCode):
            return _delayed_reply(request, respond({}, shard))
        error = shard.groups.transactional_commit_error(
            body.group_id, body.member_id, body.group_instance_id, body.generation_id, producer
        )
        return _commit(broker, request, shard, error, respond, later, producer=producer)

    target = [(at.partition.topic, at.partition.index)]
    return after_verification(
        broker, request, body.transactional_id, *producer, target, verified, now
    )


def _commit(
    broker: BrokerState,
    request: Request,
    at: Coordinator,
    error: ErrorCode,
    respond: Callable[[_Errors, ErrorCode], msgspec.Struct],
    now: Instant,
    *,
    expires: Instant | None = None,
    producer: tuple[int, int] | None = None,
) -> Reply | Outcome:
    body = request.body
    if error is TOO_MANY_GROUPS:
        warn_of_limit(broker, body.group_id, now)
    if error:
        return reply(request, respond({}, error))
    readable, errors = _readable(broker, request)
    if not readable:
        return reply(request, respond(errors, error))
    offsets = {}
    for key, one in readable.items():
        topic = broker.topics.get(key[0])
        assert topic is not None
        local = None if broker.replicas else broker.partition(*key)
        offsets[key] = CommittedOffset(
            one.committed_offset,
            one.committed_leader_epoch,
            one.committed_metadata or "",
            now,
            expires,
            topic.topic_id,
            beyond_end=local is not None and one.committed_offset > local.log.end_offset,
        )
    stored, effects = at.groups.commit(body.group_id, body.member_id, offsets, now, producer)
    at.apply(effects, now)
    return at.kept(request, respond(errors | stored, error), lambda why: respond({}, why), now)


def _readable(
    broker: BrokerState, request: Request
) -> tuple[dict[tuple[str, int], Any], dict[tuple[str, int], ErrorCode]]:
    """Return the request's partitions that exist and may be read, and the errors of the others."""
    readable, errors = {}, {}
    for topic in request.body.topics:
        permitted = may_topic(broker, request, Operation.READ, topic.name)
        for one in topic.partitions:
            key = topic.name, one.partition_index
            if not permitted:
                errors[key] = ErrorCode.TOPIC_AUTHORIZATION_FAILED
            elif broker.exists(*key):
                readable[key] = one
            else:
                errors[key] = ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
    return readable, errors


def _per_partition(
    body: Any,
    errors: _Errors,
    otherwise: ErrorCode,
    topic: Callable[..., Any],
    partition: Callable[..., Any],
) -> list[Any]:
    """Build a response's topics, with an error code for each partition of the request."""
    return [
        topic(
            each.name,
            [
                partition(
                    one.partition_index, errors.get((each.name, one.partition_index), otherwise)
                )
                for one in each.partitions
            ],
        )
        for each in body.topics
    ]


def offset_delete(broker: BrokerState, request: Request, now: Instant) -> Reply | Outcome:
    """Delete a group's offsets of topics that it does not subscribe to."""
    body = request.body
    at = coordinator_for(broker, request, Operation.DELETE, body.group_id, now)
    if isinstance(at, ErrorCode):
        return _delayed_reply(request, OffsetDeleteResponse(at))
    readable, errors = _readable(broker, request)
    error, deleted, effects = at.groups.delete_offsets(body.group_id, readable)
    if error:
        return reply(request, OffsetDeleteResponse(error))
    at.apply(effects, now)
    kinds = OffsetDeleteResponseTopic, OffsetDeleteResponsePartition
    response = OffsetDeleteResponse(topics=_per_partition(body, errors | deleted, error, *kinds))
    return at.kept(request, response, OffsetDeleteResponse, now)


def offset_fetch(broker: BrokerState, request: Request, now: Instant) -> Reply | Outcome:
    """Report the offsets of groups, once the coordinator's writes are committed."""
    body = request.body
    asked = body.groups if request.version >= 8 else [body]
    results: list[_Fetched | ErrorCode] = []
    keeping: dict[Coordinator, None] = {}
    for group in asked:
        at = coordinator_for(broker, request, Operation.DESCRIBE, group.group_id, now)
        results.append(at if isinstance(at, ErrorCode) else _fetch(broker, request, at, group, now))
        if not isinstance(at, ErrorCode) and at.is_keeping:
            keeping[at] = None
    response = _fetch_response(request, results)
    if keeping:

        def failed(error: ErrorCode) -> OffsetFetchResponse:
            return _fetch_response(request, [error] * len(asked))

        return kept_by_all(broker, list(keeping), request, response, failed, now)
    needs_delay = any(each in RETRIED_AT_ONCE for each in results if isinstance(each, ErrorCode))
    return reply(request, response, delay_ns=RETRY_DELAY_NS if needs_delay else 0)


def _fetch(
    broker: BrokerState, request: Request, at: Coordinator, group: Any, now: Instant
) -> _Fetched | ErrorCode:
    if request.version >= 9:
        error = at.groups.fetch_error(group.group_id, group.member_id, group.member_epoch)
        if error:
            return error
    offsets = at.groups.offsets_of(group.group_id)
    unstable = at.groups.unstable_offsets(group.group_id) if request.body.require_stable else ()
    wanted: dict[str, list[int]] = {}
    if group.topics is None:
        if not offsets and at.is_incomplete:
            return _unknown_offset(broker, group.group_id, "any topic", now)
        for name, index in sorted(offsets):
            wanted.setdefault(name, []).append(index)
    else:
        wanted = {topic.name: topic.partition_indexes for topic in group.topics}
    fetched: _Fetched = {}
    for name, indexes in wanted.items():
        if not may_topic(broker, request, Operation.DESCRIBE, name):
            if group.topics is not None:
                fetched[name] = _no_offsets(indexes, ErrorCode.TOPIC_AUTHORIZATION_FAILED)
            continue
        rows = fetched[name] = []
        for index in indexes:
            found = offsets.get((name, index))
            if (name, index) in unstable:
                rows += _no_offsets([index], ErrorCode.UNSTABLE_OFFSET_COMMIT)
            elif found is None:
                if at.is_incomplete:
                    return _unknown_offset(broker, group.group_id, f"{name}-{index}", now)
                rows += _no_offsets([index], ErrorCode.NONE)
            else:
                rows.append(
                    (index, found.offset, found.leader_epoch, found.metadata, ErrorCode.NONE)
                )
    return fetched


def _unknown_offset(broker: BrokerState, group_id: str, where: str, now: Instant) -> ErrorCode:
    """Return an error for the whole group, since applications often ignore a partition's."""
    message = (
        f"refused the offsets of group {group_id[:200]!r}: it has none for {where[:260]!r}, and its"
        " commit may be lost. Set that offset, or accept the loss with `orderwire log repair`"
    )
    broker.warnings.add("unknown group offset", message, now)
    return ErrorCode.POLICY_VIOLATION  # librdkafka would retry CORRUPT_MESSAGE silently


def _no_offsets(
    indexes: Iterable[int], error: ErrorCode
) -> list[tuple[int, int, int, str, ErrorCode]]:
    return [(index, _NO_OFFSET, -1, "", error) for index in indexes]


def _fetch_response(request: Request, results: list[_Fetched | ErrorCode]) -> OffsetFetchResponse:
    body = request.body
    if request.version >= 8:
        groups = []
        for group, result in zip(body.groups, results, strict=True):
            if isinstance(result, ErrorCode):
                groups.append(OffsetFetchResponseGroup(group.group_id, error_code=result))
                continue
            found = [
                OffsetFetchResponseTopics(
                    name, [OffsetFetchResponsePartitions(*row) for row in rows]
                )
                for name, rows in result.items()
            ]
            groups.append(OffsetFetchResponseGroup(group.group_id, found))
        return OffsetFetchResponse(groups=groups)
    (result,), error = results, ErrorCode.NONE
    if isinstance(result, ErrorCode):  # version 1 has error codes only for partitions
        error = result
        result = {
            each.name: _no_offsets(each.partition_indexes, error) for each in body.topics or ()
        }
    topics = [
        OffsetFetchResponseTopic(name, [OffsetFetchResponsePartition(*row) for row in rows])
        for name, rows in result.items()
    ]
    return OffsetFetchResponse(topics=topics, error_code=error)


def describe_groups(broker: BrokerState, request: Request, now: Instant) -> Reply | Outcome:
    """Describe groups; one that does not exist is Dead."""
    described = [_description(broker, request, group_id, now) for group_id in request.body.groups]
    response = DescribeGroupsResponse(
        groups=[
            DescribedGroup(
                error_code=group.error,
                group_id=group.group_id,
                group_state=group.state,
                protocol_type=group.protocol_type,
                protocol_data=group.protocol_data,
                authorized_operations=group_operations(broker, request, group.group_id),
                members=[
                    DescribedGroupMember(
                        member_id=member.member_id,
                        group_instance_id=member.instance_id,
                        client_id=member.client_id,
                        client_host=f"/{member.client_host}",
                        member_metadata=member.metadata,
                        member_assignment=member.assignment,
                    )
                    for member in group.members
                ],
            )
            for group in described
        ]
    )
    return reply(request, response)


def group_operations(broker: BrokerState, request: Request, group_id: str) -> int:
    """Return the client's permitted operations on a group, if a describe request asks for them."""
    if not request.body.include_authorized_operations:
        return DescribedGroup().authorized_operations
    return authorized_operations(broker, request, ResourceType.GROUP, group_id)


def _description(
    broker: BrokerState, request: Request, group_id: str, now: Instant
) -> GroupDescription:
    at = coordinator_for(broker, request, Operation.DESCRIBE, group_id, now)
    if isinstance(at, ErrorCode):
        return GroupDescription(error=at, group_id=group_id)
    return at.groups.describe(group_id)


LISTED_PER_STEP = 1_000


def list_groups(broker: BrokerState, request: Request, now: Instant) -> Reply | Outcome:
    """List all groups, or those of some states and types."""
    if broker.shards.is_loading:
        loading = ListGroupsResponse(error_code=ErrorCode.COORDINATOR_LOAD_IN_PROGRESS)
        return reply(request, loading, delay_ns=RETRY_DELAY_NS)
    states = {each.lower() for each in request.body.states_filter}
    types = {each.lower() for each in request.body.types_filter}
    sees_all = may_cluster(broker, request, Operation.DESCRIBE)
    coordinators = [at.groups for at in broker.coordinators()]
    few = sum(each.group_count for each in coordinators) <= LISTED_PER_STEP
    summaries = chain.from_iterable(each.summaries(ordered=few) for each in coordinators)
    listed: list[ListedGroup] = []

    def add_some() -> bool:
        some = list(islice(summaries, LISTED_PER_STEP))
        listed.extend(
            ListedGroup(one.group_id, one.protocol_type, one.state, one.group_type)
            for one in some
            if (not states or one.state.lower() in states)
            and (not types or one.group_type in types)
            and (sees_all or may_group(broker, request, Operation.DESCRIBE, one.group_id))
        )
        return bool(some)

    def respond() -> Reply:
        return reply(request, ListGroupsResponse(groups=listed))

    def step(done: Reply | None, later: Instant) -> None:
        """Read the groups on the event loop, and encode the response in a thread."""
        if done is not None:
            broker.parked.answer(request.token, done)
        elif request.token in broker.parked:
            broker.aside((lambda: None) if add_some() else respond, step, later)

    if few:
        add_some()
        return respond()
    broker.parked.expect(request)
    step(None, now)
    return Outcome.PARKED


def delete_groups(broker: BrokerState, request: Request, now: Instant) -> Reply | Outcome:
    """Delete empty groups."""
    names = list(request.body.groups_names)
    results = []
    changed: list[Coordinator] = []
    for group_id in names:
        at = coordinator_for(broker, request, Operation.DELETE, group_id, now)
        if isinstance(at, ErrorCode):
            results.append(DeletableGroupResult(group_id, at))
            continue
        error, effects = at.groups.delete(group_id)
        if effects:
            at.apply(effects, now)
            changed.append(at)
        results.append(DeletableGroupResult(group_id, error))
    response = DeleteGroupsResponse(results=results)
    if not changed:
        return reply(request, response)
    return kept_by_all(
        broker,
        changed,
        request,
        response,
        lambda error: DeleteGroupsResponse(
            results=[DeletableGroupResult(one, error) for one in names]
        ),
        now,
    )
