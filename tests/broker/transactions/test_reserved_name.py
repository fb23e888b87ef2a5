"""A cluster of release 0.1.0 let clients use the topic name `__transaction_state`."""

import pytest
from broker_harness.logs import batch
from broker_harness.nodes import decode
from broker_harness.replicated_world import World, produced
from msgspec.structs import replace

from orderwire.broker.log import LogAppended
from orderwire.broker.requests.changes import of_the_cluster
from orderwire.broker.transactions.model import TRANSACTIONS_TOPIC
from orderwire.kafka.apis import ApiKey
from orderwire.kafka.error_codes import ErrorCode
from orderwire.kafka.generated import produce
from orderwire.kafka.generated.find_coordinator import FindCoordinatorRequest


@pytest.fixture
def world():
    return World("active-standby", topic=TRANSACTIONS_TOPIC)


def test_a_clients_topic_is_not_replayed_and_transactions_are_refused(world):
    world.replica.fill(2)
    world.partition.high_watermark = 2
    world.broker.groups_recovered(world.partition, world.now)
    assert not list(world.broker.transactions)
    _, reply = world.send(ApiKey.FIND_COORDINATOR, 3, FindCoordinatorRequest("x", 1))
    found = decode(ApiKey.FIND_COORDINATOR, 3, reply)
    assert found.error_code == ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED
    assert "delete it" in found.error_message


def test_a_clients_topic_stays_writable_and_deletable_and_keeps_its_policy(world):
    world.replica.at_once = LogAppended(0, 0)
    data = [produce.PartitionProduceData(0, batch(b"x"))]
    topics = [produce.TopicProduceData(TRANSACTIONS_TOPIC, partition_data=data)]
    _, reply = world.send(ApiKey.PRODUCE, 9, produce.ProduceRequest(None, -1, 1_000, topics))
    assert produced(reply)[0].error_code == ErrorCode.NONE
    assert of_the_cluster(world.broker, TRANSACTIONS_TOPIC) is None
    compacted = replace(world.partition.of, configs={"cleanup.policy": "compact"})
    assert world.broker.log_config(compacted).retention_ms == -1
