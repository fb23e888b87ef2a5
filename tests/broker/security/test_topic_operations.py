"""A request that changes a topic's records needs its own operation; no other one will do."""

import struct
from random import Random

import pytest
from broker_harness.logs import batch
from broker_harness.nodes import Node

from orderwire.broker.flush import Flush
from orderwire.broker.replies import Client
from orderwire.broker.requests.produce_run import produce_run
from orderwire.broker.security.acls import Binding, Operation, PatternType, Permission, ResourceType
from orderwire.broker.security.guard import Guard, SecuritySettings
from orderwire.broker.settings import BrokerSettings
from orderwire.kafka.apis import API_BY_KEY, ApiKey
from orderwire.kafka.error_codes import ErrorCode
from orderwire.kafka.generated.delete_records import (
    DeleteRecordsPartition,
    DeleteRecordsRequest,
    DeleteRecordsTopic,
)
from orderwire.kafka.generated.delete_topics import DeleteTopicsRequest, DeleteTopicState
from orderwire.kafka.generated.produce import (
    PartitionProduceData,
    ProduceRequest,
    TopicProduceData,
)

GRANTED = pytest.mark.parametrize(
    "granted",
    [Operation.DESCRIBE, Operation.READ, Operation.WRITE, Operation.ALTER, Operation.DELETE],
    ids=lambda operation: operation.name,
)


def node_granting(operation):
    """Return a broker whose topic `t` has one record, and allows only this operation."""
    node = Node(BrokerSettings(flush=Flush.NONE))
    node.create("t")
    assert node.produce("t", batch(b"first")).error_code == 0
    rule = PatternType.LITERAL, "User:*", "*", operation, Permission.ALLOW
    node.broker.guard = Guard(SecuritySettings(authorize=True), b"", Random(0))
    node.broker.guard.told_rules([Binding(ResourceType.TOPIC, "t", *rule)])
    return node


def produce_frame(version=7):
    topic = TopicProduceData("t", partition_data=[PartitionProduceData(0, batch(b"more"))])
    body = API_BY_KEY[ApiKey.PRODUCE].encode_request(
        ProduceRequest(None, 1, 1_000, [topic]), version
    )
    request = struct.pack(">hhih", ApiKey.PRODUCE, version, 1, 0) + body
    return struct.pack(">i", len(request)) + request


@GRANTED
def test_producing_needs_write(granted):
    node = node_granting(granted)
    result = node.produce("t", batch(b"more"))
    log = node.broker.partition("t", 0).log
    if granted is Operation.WRITE:
        assert (result.error_code, log.end_offset) == (0, 2)
    else:
        assert (result.error_code, log.end_offset) == (ErrorCode.TOPIC_AUTHORIZATION_FAILED, 1)


@GRANTED
def test_the_fast_path_for_consecutive_produce_requests_needs_write(granted):
    node, frame = node_granting(granted), produce_frame()
    produce_run(
        node.broker,
        node.broker.shape(memoryview(frame)[4:]),
        memoryview(bytearray(2 * frame)),
        0,
        node.now,
        token=1,
        client=Client("10.0.0.1", "here", 9092),
        requests_max=10,
        request_bytes_max=1 << 20,
    )
    log = node.broker.partition("t", 0).log
    assert log.end_offset == (3 if granted is Operation.WRITE else 1)


@GRANTED
def test_deleting_records_needs_delete(granted):
    node = node_granting(granted)
    request = DeleteRecordsRequest([DeleteRecordsTopic("t", [DeleteRecordsPartition(0, 1)])], 1_000)
    (result,) = node.call_api(ApiKey.DELETE_RECORDS, 2, request).topics[0].partitions
    log = node.broker.partition("t", 0).log
    if granted is Operation.DELETE:
        assert (result.error_code, log.start_offset) == (0, 1)
    else:
        assert (result.error_code, log.start_offset) == (ErrorCode.TOPIC_AUTHORIZATION_FAILED, 0)


@GRANTED
def test_deleting_a_topic_needs_delete(granted):
    node = node_granting(granted)
    request = DeleteTopicsRequest([DeleteTopicState("t")])
    (result,) = node.call_api(ApiKey.DELETE_TOPICS, 6, request).responses
    exists = node.broker.topics.get("t") is not None
    if granted is Operation.DELETE:
        assert (result.error_code, exists) == (0, False)
    else:
        assert (result.error_code, exists) == (ErrorCode.TOPIC_AUTHORIZATION_FAILED, True)
