"""Reassign partitions of a running cluster over the Kafka protocol, and observe the result."""

from contextlib import contextmanager
from pathlib import Path

from broker_harness.cluster_client import QUIET, until
from broker_harness.kafka_raw import RawClient
from confluent_kafka import Producer
from polling import DEADLINE_S

from orderwire.kafka.apis import ApiKey
from orderwire.kafka.error_codes import ErrorCode
from orderwire.kafka.generated.alter_partition_reassignments import (
    AlterPartitionReassignmentsRequest,
    ReassignablePartition,
    ReassignableTopic,
)
from orderwire.kafka.generated.incremental_alter_configs import (
    AlterableConfig,
    AlterConfigsResource,
    IncrementalAlterConfigsRequest,
)
from orderwire.kafka.generated.list_partition_reassignments import (
    ListPartitionReassignmentsRequest,
)
from orderwire.kafka.generated.metadata import MetadataRequest
from orderwire_lab.chaos.cluster_process import ClusterProcess


class Reassigning:
    def __init__(self, processes: ClusterProcess, folder: Path):
        self.processes = processes
        self.folder = folder
        self.bootstrap = processes.bootstrap

    def call_api(self, key, version, body):
        address = next(one.address for one in self.processes.brokers if one.is_running)
        with RawClient(address) as client:
            return client.call_api(key, version, body)

    def metadata(self):
        return self.call_api(ApiKey.METADATA, 12, MetadataRequest(topics=None))

    def topic(self, name):
        return next(one for one in self.metadata().topics if one.name == name)

    def partition(self, name, index=0):
        return self.topic(name).partitions[index]

    def alter(self, name, target, index=0, resize=True):
        request = AlterPartitionReassignmentsRequest(
            allow_replication_factor_change=resize,
            topics=[ReassignableTopic(name, [ReassignablePartition(index, target)])],
        )
        response = self.call_api(ApiKey.ALTER_PARTITION_REASSIGNMENTS, 1, request)
        return response.responses[0].partitions[0].error_code

    def listed(self, name):
        """Return the replicas, added replicas and removed replicas of each move."""
        request = ListPartitionReassignmentsRequest(topics=None)
        return [
            (list(one.replicas), list(one.adding_replicas), list(one.removing_replicas))
            for topic in self.call_api(ApiKey.LIST_PARTITION_REASSIGNMENTS, 0, request).topics
            for one in topic.partitions
            if topic.name == name
        ]

    def holders(self, name, index=0):
        """Return the brokers that have a directory for the partition."""
        paths = self.folder.glob(
            f"broker-*/topics/{bytes(self.topic(name).topic_id).hex()}/{index}"
        )
        return {int(path.parents[2].name.removeprefix("broker-")) for path in paths}

    def wait_for(self, name, target, index=0):
        def is_done():
            found = self.partition(name, index)
            return list(found.replica_nodes) == target and set(found.isr_nodes) == set(target)

        until(lambda: is_done() and not self.listed(name), f"{name} has not moved to {target}")

    def move(self, name, target, index=0):
        assert self.alter(name, target, index) == ErrorCode.NONE
        self.wait_for(name, target, index)
        until(lambda: self.holders(name, index) == set(target), "an old log is still there")

    def fill(self, name, size):
        producer = Producer({"bootstrap.servers": self.bootstrap, "batch.size": 20_000, **QUIET})
        for _ in range(size // 10_000):
            producer.produce(name, bytes(10_000))
        assert producer.flush(DEADLINE_S) == 0

    def set_rate(self, role, rate):
        """Set or delete every broker's replication quota."""
        value = None if rate is None else str(rate)
        config = AlterableConfig(f"{role}.replication.throttled.rate", int(rate is None), value)
        request = IncrementalAlterConfigsRequest([AlterConfigsResource(4, "", [config])])
        response = self.call_api(ApiKey.INCREMENTAL_ALTER_CONFIGS, 1, request)
        assert response.responses[0].error_code == ErrorCode.NONE

    def start_all(self):
        for index, broker in enumerate(self.processes.brokers):
            if not broker.is_running:
                self.processes.restart(index)
        count = len(self.processes.brokers)
        until(lambda: len(self.metadata().brokers) == count, "brokers are missing")

    @contextmanager
    def frozen(self, index):
        self.processes.freeze(index)
        try:
            yield
        finally:
            self.processes.thaw(index)
