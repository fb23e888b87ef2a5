"""Which partitions are offline or short of replicas, as far as one broker knows."""

from collections.abc import Iterator

from orderwire.broker.metadata.cluster import live_brokers
from orderwire.broker.replica_manager.replicas import Replicas
from orderwire.broker.state import BrokerState


def offline_partitions(broker: BrokerState) -> Iterator[tuple[str, int]]:
    """Yield the cluster's partitions without a live leader; standalone, the unreadable ones."""
    replicas = broker.replicas
    live = set() if replicas is None else live_brokers(replicas.cluster)
    for topic in broker.topics:
        for index in range(topic.partitions):
            if replicas is None:
                partition = broker.partition(topic.name, index)
                online = partition is not None and partition.log.is_readable
            else:
                view = replicas.cluster.view(topic, index)
                online = view is not None and view.original in live
            if not online:
                yield topic.name, index


def lagging_replicas(broker: BrokerState, replicas: Replicas) -> int:
    """Count this broker's replicas that are not open yet, or are catching up with a leader."""
    count = 0
    for topic in broker.topics:
        for index in range(topic.partitions):
            if replicas.me not in topic.assigned(index):
                continue
            partition = broker.partition(topic.name, index)
            if partition is None or (replica := partition.replica) is None or replica.view is None:
                count += 1
            elif replica.view.original is not None:
                count += replica.is_blank or replicas.me not in replica.view.isr
    return count
