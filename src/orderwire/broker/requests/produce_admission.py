"""Decides whether the fast paths, `produce_single` and `produce_run`, may write to a partition.

This module refuses no request. One that it does not admit goes to the general path, `produce`,
which applies the rule in question and chooses the error code. So when `produce` gets a new rule
about topics or clients, `fast_path_partition` must return None wherever that rule applies.
"""

from orderwire.broker.metadata.topics import INTERNAL_TOPICS
from orderwire.broker.partitions import Partition
from orderwire.broker.replies import Client
from orderwire.broker.requests.permission import may
from orderwire.broker.security.acls import ResourceType
from orderwire.broker.state import BrokerState
from orderwire.broker.wire.single_produce import BY_ID_FROM
from orderwire.kafka.operations import Operation


def fast_path_partition(
    broker: BrokerState, client: Client, version: int, topic: bytes, index: int
) -> Partition | None:
    """Return the partition, or None if this client's requests for it need the general path.

    `topic` is the topic's name or its id, depending on the version of the request.
    """
    if version >= BY_ID_FROM:
        found = broker.topics.by_id(topic)
        if found is None:
            return None
        name = found.name
    else:
        try:
            name = topic.decode()
        except UnicodeDecodeError:
            return None
    partition = broker.partition(name, index)
    if partition is None or name in INTERNAL_TOPICS or name in broker.fences.topics:
        return None
    config = partition.log.config
    if config.log_append_time or config.compression is not None:
        return None
    if partition.replica is not None and not partition.replica.takes_produce:
        return None  # the general path can hold the request until the replica is ready
    if broker.guard is None or may(broker, client, Operation.WRITE, ResourceType.TOPIC, name):
        return partition
    return None
