"""DescribeLogDirs and AlterReplicaLogDirs, for a broker with one data directory."""

from orderwire.base import Instant
from orderwire.broker.replies import Outcome, Reply, Request, reply
from orderwire.broker.requests.permission import may_cluster
from orderwire.broker.state import BrokerState
from orderwire.kafka.error_codes import ErrorCode
from orderwire.kafka.generated.alter_replica_log_dirs import (
    AlterReplicaLogDirPartitionResult,
    AlterReplicaLogDirsResponse,
    AlterReplicaLogDirTopicResult,
)
from orderwire.kafka.generated.describe_log_dirs import (
    DescribeLogDirsPartition,
    DescribeLogDirsResponse,
    DescribeLogDirsResult,
    DescribeLogDirsTopic,
)
from orderwire.kafka.operations import Operation


def _usage(broker: BrokerState) -> tuple[str, int, int]:
    return ("", -1, -1) if broker.space is None else broker.space.usage()


def describe_log_dirs(broker: BrokerState, request: Request, now: Instant) -> Reply | Outcome:
    """Report the size of each requested replica on this broker; a null list requests all."""
    if not may_cluster(broker, request, Operation.DESCRIBE):
        error = ErrorCode.CLUSTER_AUTHORIZATION_FAILED
        return reply(request, DescribeLogDirsResponse(error_code=error))
    asked = request.body.topics
    wanted = {(topic.topic, index) for topic in asked or () for index in topic.partitions}
    found: dict[str, list[DescribeLogDirsPartition]] = {}
    for each in broker.all_partitions():
        if asked is None or (each.topic, each.index) in wanted:
            lag = max(each.high_watermark - each.log.end_offset, 0)
            described = DescribeLogDirsPartition(each.index, each.log.size_bytes, lag)
            found.setdefault(each.topic, []).append(described)
    topics = [DescribeLogDirsTopic(*each) for each in found.items()]
    path, total, usable = _usage(broker)
    result = DescribeLogDirsResult(ErrorCode.NONE, path, topics, total, usable)
    return reply(request, DescribeLogDirsResponse(results=[result]))


def alter_replica_log_dirs(broker: BrokerState, request: Request, now: Instant) -> Reply | Outcome:
    """Confirm a move to the data directory, where every replica already is, and refuse others."""
    allowed, own = may_cluster(broker, request, Operation.ALTER), _usage(broker)[0]

    def error(path: str, topic: str, index: int) -> ErrorCode:
        if not allowed:
            return ErrorCode.CLUSTER_AUTHORIZATION_FAILED
        if path != own:
            return ErrorCode.LOG_DIR_NOT_FOUND
        # The reassignment tool retries on this error until the replica has been created.
        return ErrorCode.NONE if broker.partition(topic, index) else ErrorCode.REPLICA_NOT_AVAILABLE

    results = [
        AlterReplicaLogDirTopicResult(
            topic.name,
            [
                AlterReplicaLogDirPartitionResult(index, error(directory.path, topic.name, index))
                for index in topic.partitions
            ],
        )
        for directory in request.body.dirs
        for topic in directory.topics
    ]
    return reply(request, AlterReplicaLogDirsResponse(results=results))
