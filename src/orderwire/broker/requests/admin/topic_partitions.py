"""DescribeTopicPartitions: the topics of a Metadata response, in pages."""

from orderwire.base import Instant
from orderwire.broker.metadata.topics import name_error
from orderwire.broker.replies import Outcome, Reply, Request, reply
from orderwire.broker.requests.cluster import description
from orderwire.broker.requests.permission import authorized_operations, may_topic
from orderwire.broker.security.acls import ResourceType
from orderwire.broker.state import BrokerState
from orderwire.kafka.error_codes import ErrorCode
from orderwire.kafka.generated.describe_topic_partitions import (
    Cursor,
    DescribeTopicPartitionsResponse,
)
from orderwire.kafka.generated.describe_topic_partitions import (
    DescribeTopicPartitionsResponsePartition as PartitionResult,
)
from orderwire.kafka.generated.describe_topic_partitions import (
    DescribeTopicPartitionsResponseTopic as TopicResult,
)
from orderwire.kafka.operations import Operation

PAGE_PARTITIONS_MAX = 2_000


def describe_topic_partitions(
    broker: BrokerState, request: Request, now: Instant
) -> Reply | Outcome:
    """Describe topics in name order, from the cursor on; an empty list requests all."""
    body = request.body
    asked = sorted({topic.name for topic in body.topics})
    cursor = body.cursor or Cursor("", 0)
    if cursor.partition_index < 0 or (body.cursor and asked and cursor.topic_name not in asked):
        invalid = [TopicResult(ErrorCode.INVALID_REQUEST, name) for name in asked]
        return reply(request, DescribeTopicPartitionsResponse(topics=invalid))
    described = description(broker, request)
    left = max(min(body.response_partition_limit, PAGE_PARTITIONS_MAX), 1)
    results: list[TopicResult] = []
    following = None
    for name in asked or [topic.name for topic in broker.topics]:
        if name < cursor.topic_name:
            continue
        if not may_topic(broker, request, Operation.DESCRIBE, name):
            if asked:
                results.append(TopicResult(ErrorCode.TOPIC_AUTHORIZATION_FAILED, name))
            continue
        if not left:
            following = Cursor(name, 0)
            break
        topic = broker.topics.get(name)
        if topic is None:
            error = ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
            results.append(
                TopicResult(ErrorCode.INVALID_TOPIC_EXCEPTION if name_error(name) else error, name)
            )
            continue
        first = cursor.partition_index if name == cursor.topic_name else 0
        whole = described(topic)
        page = [
            PartitionResult(
                partition_index=one.partition_index,
                leader_id=one.leader_id,
                leader_epoch=one.leader_epoch,
                replica_nodes=one.replica_nodes,
                isr_nodes=one.isr_nodes,
                eligible_leader_replicas=(),
                last_known_elr=(),
                offline_replicas=one.offline_replicas,
            )
            for one in whole.partitions[first : first + left]
        ]
        operations = authorized_operations(broker, request, ResourceType.TOPIC, name)
        results.append(
            TopicResult(ErrorCode.NONE, name, topic.topic_id, whole.is_internal, page, operations)
        )
        left -= len(page)
        if first + len(page) < topic.partitions:
            following = Cursor(name, first + len(page))
            break
    return reply(request, DescribeTopicPartitionsResponse(topics=results, next_cursor=following))
