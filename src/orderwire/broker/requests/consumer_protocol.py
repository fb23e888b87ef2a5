"""ConsumerGroupHeartbeat and ConsumerGroupDescribe: groups with `group.protocol=consumer`."""

from orderwire.base import NS_PER_MS, Instant
from orderwire.broker.consumer_groups.assignors import ASSIGNORS
from orderwire.broker.consumer_groups.consumer_group import AWAY_EPOCH, JOIN_EPOCH
from orderwire.broker.consumer_groups.group_model import (
    NAME_BYTES_MAX,
    ConsumerHeartbeat,
    HeartbeatResult,
    PartitionId,
    by_topic,
)
from orderwire.broker.consumer_groups.patterns import pattern_error
from orderwire.broker.replies import RETRY_DELAY_NS, Outcome, Reply, Request, reply
from orderwire.broker.requests.groups import coordinator_for, group_operations, warn_of_limit
from orderwire.broker.requests.permission import may_topic
from orderwire.broker.state import BrokerState
from orderwire.kafka.error_codes import RETRIED_AT_ONCE, ErrorCode
from orderwire.kafka.generated import consumer_group_describe as describe
from orderwire.kafka.generated.consumer_group_heartbeat import (
    Assignment,
    ConsumerGroupHeartbeatResponse,
    TopicPartitions,
)
from orderwire.kafka.operations import Operation


def consumer_group_heartbeat(
    broker: BrokerState, request: Request, now: Instant
) -> Reply | Outcome:
    """Let a member join, stay or leave; respond once its new state is committed."""
    body = request.body
    at = coordinator_for(broker, request, Operation.READ, body.group_id, now)
    if isinstance(at, ErrorCode):
        return reply(request, _failure(at), delay_ns=RETRY_DELAY_NS)
    refusal = _refusal(broker, request)
    if refusal is not None:
        return reply(request, _response(refusal))
    if body.member_epoch == JOIN_EPOCH and at.groups.is_full_for(body.group_id):
        warn_of_limit(broker, body.group_id, now)

    def match(pattern: str) -> frozenset[str] | None:
        names = broker.shards.patterns.matches(pattern)
        if names is None or broker.guard is None:
            return names
        return frozenset(n for n in names if may_topic(broker, request, Operation.DESCRIBE, n))

    result, effects = at.groups.consumer_heartbeat(_heartbeat(request), match, now)
    at.apply(effects, now)
    if result.error in RETRIED_AT_ONCE:
        return reply(request, _response(result), delay_ns=RETRY_DELAY_NS)
    return at.kept(request, _response(result), _failure, now)


def _refusal(broker: BrokerState, request: Request) -> HeartbeatResult | None:
    body = request.body
    if (problem := _malformation(request)) is not None:
        return HeartbeatResult(ErrorCode.INVALID_REQUEST, problem)
    if body.server_assignor is not None and body.server_assignor not in ASSIGNORS:
        message = f"unknown assignor {body.server_assignor[:200]!r}; use {' or '.join(ASSIGNORS)}"
        return HeartbeatResult(ErrorCode.UNSUPPORTED_ASSIGNOR, message)
    if body.subscribed_topic_regex and (problem := pattern_error(body.subscribed_topic_regex)):
        return HeartbeatResult(ErrorCode.INVALID_REGULAR_EXPRESSION, problem)
    for name in body.subscribed_topic_names or ():
        if not may_topic(broker, request, Operation.DESCRIBE, name):
            message = f"not authorized to describe topic {name[:250]!r}"
            return HeartbeatResult(ErrorCode.TOPIC_AUTHORIZATION_FAILED, message)
    return None


def _malformation(request: Request) -> str | None:
    body = request.body
    joins = body.member_epoch == JOIN_EPOCH
    if "" in (body.group_id, body.instance_id, body.rack_id):
        return "the group id, instance id and rack id must not be empty"
    ids = body.group_id, body.member_id, body.instance_id or ""
    longest = max(len(each.encode()) for each in (*ids, *(body.subscribed_topic_names or ())))
    if longest > NAME_BYTES_MAX:
        return f"an id or topic name has {longest} bytes; the limit is {NAME_BYTES_MAX}"
    if not body.member_id and (request.version >= 1 or not joins):
        return "the member id must not be empty"
    if body.member_epoch < AWAY_EPOCH or (body.member_epoch == AWAY_EPOCH and not body.instance_id):
        return f"member epoch {body.member_epoch} is invalid for this member"
    subscribes = body.subscribed_topic_names is not None or body.subscribed_topic_regex is not None
    if joins and (body.rebalance_timeout_ms < 0 or body.topic_partitions or not subscribes):
        return "a joining member must send a rebalance timeout, a subscription and no partitions"
    return None


def _heartbeat(request: Request) -> ConsumerHeartbeat:
    body = request.body
    timeout_ms, names = body.rebalance_timeout_ms, body.subscribed_topic_names
    owned = None
    if body.topic_partitions is not None or body.member_epoch == JOIN_EPOCH:
        topics = ((bytes(each.topic_id), each.partitions) for each in body.topic_partitions or ())
        owned = frozenset((topic_id, index) for topic_id, indexes in topics for index in indexes)
    return ConsumerHeartbeat(
        group_id=body.group_id,
        member_id=body.member_id,
        epoch=body.member_epoch,
        instance_id=body.instance_id,
        client_id=request.client_id,
        client_host=request.client.host,
        principal=request.client.principal,
        rack_id=body.rack_id,
        rebalance_timeout_ns=None if timeout_ms < 0 else timeout_ms * NS_PER_MS,
        topics=None if names is None else frozenset(names),
        regex=body.subscribed_topic_regex,
        assignor=body.server_assignor,
        owned=owned,
    )


def _failure(error: ErrorCode) -> ConsumerGroupHeartbeatResponse:
    return ConsumerGroupHeartbeatResponse(error_code=error)


def _response(result: HeartbeatResult) -> ConsumerGroupHeartbeatResponse:
    assignment = None
    if result.assignment is not None:
        assignment = Assignment([TopicPartitions(*each) for each in by_topic(result.assignment)])
    return ConsumerGroupHeartbeatResponse(
        error_code=result.error,
        error_message=result.message,
        member_id=result.member_id,
        member_epoch=result.epoch,
        heartbeat_interval_ms=result.interval_ns // NS_PER_MS,
        assignment=assignment,
    )


def consumer_group_describe(broker: BrokerState, request: Request, now: Instant) -> Reply | Outcome:
    """Describe groups. For a classic group, clients fall back to DescribeGroups."""
    group_ids = dict.fromkeys(request.body.group_ids)
    groups = [_described(broker, request, group_id, now) for group_id in group_ids]
    return reply(request, describe.ConsumerGroupDescribeResponse(groups=groups))


def _described(
    broker: BrokerState, request: Request, group_id: str, now: Instant
) -> describe.DescribedGroup:
    at = coordinator_for(broker, request, Operation.DESCRIBE, group_id, now)
    if isinstance(at, ErrorCode):
        return describe.DescribedGroup(at, None, group_id)
    group = at.groups.consumer_group(group_id)
    if group is None:
        message = f"there is no group {group_id[:200]!r} with group.protocol=consumer"
        return describe.DescribedGroup(ErrorCode.GROUP_ID_NOT_FOUND, message, group_id)
    names: set[str] = set()

    def assignment(partitions: frozenset[PartitionId]) -> describe.Assignment:
        found = [(broker.topics.by_id(key), each) for key, each in by_topic(partitions)]
        named = [describe.TopicPartitions(t.topic_id, t.name, each) for t, each in found if t]
        names.update(each.topic_name for each in named)
        return describe.Assignment(named)

    members = [
        describe.Member(
            member_id=member.member_id,
            instance_id=member.instance_id,
            rack_id=member.rack_id,
            member_epoch=member.epoch,
            client_id=member.client_id,
            client_host=f"/{member.client_host}",
            subscribed_topic_names=sorted(member.topics),
            subscribed_topic_regex=member.regex,
            assignment=assignment(member.assigned),
            target_assignment=assignment(member.target),
            member_type=int(member.classic is None),
        )
        for member in group.members.values()
    ]
    if not all(may_topic(broker, request, Operation.DESCRIBE, name) for name in names):
        message = "the group reads topics that this client may not describe"
        return describe.DescribedGroup(ErrorCode.TOPIC_AUTHORIZATION_FAILED, message, group_id)
    return describe.DescribedGroup(
        group_id=group_id,
        group_state=group.state.value,
        group_epoch=group.generation,
        assignment_epoch=group.assignment_epoch,
        assignor_name=group.assignor,
        members=members,
        authorized_operations=group_operations(broker, request, group_id),
    )
