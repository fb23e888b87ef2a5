"""Quotas: precedence, sharing and throttle times; validation; ACLs of the admin APIs."""

import struct
from random import Random
from types import SimpleNamespace

import pytest
from broker_harness.nodes import START, Node, decode, fetch_request

from orderwire.base import NS_PER_MS, NS_PER_S
from orderwire.broker.metadata.dynamic_config import Quota
from orderwire.broker.quotas import FETCH, PRODUCE, REQUEST, Quotas
from orderwire.broker.replies import Client, framed
from orderwire.broker.security.guard import Guard, SecuritySettings
from orderwire.broker.settings import BrokerSettings
from orderwire.kafka.apis import API_BY_KEY, ApiKey
from orderwire.kafka.error_codes import ErrorCode
from orderwire.kafka.generated import alter_client_quotas as alter
from orderwire.kafka.generated import alter_configs as legacy
from orderwire.kafka.generated import alter_replica_log_dirs as move
from orderwire.kafka.generated import describe_topic_partitions as pages
from orderwire.kafka.generated.describe_client_quotas import DescribeClientQuotasRequest
from orderwire.kafka.generated.describe_log_dirs import DescribeLogDirsRequest
from orderwire.kafka.generated.list_config_resources import ListConfigResourcesRequest
from orderwire.kafka.generated.metadata import MetadataResponse
from orderwire.kafka.generated.produce import ProduceResponse

PRECEDENCE = [
    {"user": "ann", "client-id": "app"},
    {"user": "ann", "client-id": None},
    {"user": "ann"},
    {"user": None, "client-id": "app"},
    {"user": None, "client-id": None},
    {"user": None},
    {"client-id": "app"},
    {"client-id": None},
]


def meter(quotas, user="ann", client_id="app", key=ApiKey.PRODUCE, version=9, now=START):
    client = Client("", "", 0, SimpleNamespace(principal=f"User:{user}"))
    frame = struct.pack(">hhih", key, version, 1, len(client_id)) + client_id.encode()
    return quotas.meter(client, memoryview(frame), now)


def set_quota(node, entity, key=PRODUCE, value=100):
    entry = alter.EntryData(
        [alter.EntityData(*each) for each in entity], [alter.OpData(key, value)]
    )
    request = alter.AlterClientQuotasRequest([entry])
    return node.call_api(ApiKey.ALTER_CLIENT_QUOTAS, 1, request).entries[0].error_code


@pytest.mark.parametrize("first", range(len(PRECEDENCE)))
def test_the_most_specific_quota_applies_and_is_shared_by_its_names(first):
    entity, *others = PRECEDENCE[first:]
    quotas = Quotas(
        [*(Quota(each, {PRODUCE: 1}) for each in others), Quota(entity, {PRODUCE: 100})]
    )
    meter(quotas).served(1_200, 0, START)
    assert meter(quotas).delay_ms(START) == 2_000
    assert meter(quotas).delay_ms(START + 2 * NS_PER_S) == 0
    meter(quotas).served(100, 0, START)
    assert bool(meter(quotas, user="bob").delay_ms(START)) == ("user" not in entity)
    assert bool(meter(quotas, client_id="other").delay_ms(START)) == ("client-id" not in entity)
    assert meter(quotas, key=ApiKey.FETCH) is None


@pytest.mark.parametrize(
    ("key", "response"),
    [(ApiKey.PRODUCE, ProduceResponse()), (ApiKey.METADATA, MetadataResponse())],
)
@pytest.mark.parametrize("version", [3, 9])
def test_request_time_throttles_every_api_for_at_most_a_second(key, response, version):
    quotas = Quotas([Quota({"user": None}, {REQUEST: 1})])
    for busy_ms, throttle_ms in [(100, 0), (5, 500), (1_000, 1_000)]:
        metered = meter(quotas, key=key, version=version)
        metered.served(0, busy_ms * NS_PER_MS, START)
        reply = metered.answered(framed(API_BY_KEY[key], version, 1, response), START)
        assert decode(key, version, reply).throttle_time_ms == throttle_ms


def test_a_consumer_in_debt_gets_no_records_on_a_new_connection():
    node = Node(BrokerSettings())
    node.create("t")
    assert set_quota(node, [("client-id", "c")], FETCH) == 0
    meter(node.broker.quotas, client_id="c", key=ApiKey.FETCH).traffic.charge(1_100, START)
    assert node.call_api(ApiKey.FETCH, 12, fetch_request("t", [(0, 0)])).responses == []
    node.advance(NS_PER_S)
    assert len(node.call_api(ApiKey.FETCH, 12, fetch_request("t", [(0, 0)])).responses) == 1


@pytest.mark.parametrize(
    ("entity", "key", "value"),
    [
        ([], PRODUCE, 1),
        ([("user", "")], PRODUCE, 1),
        ([("user", "a"), ("user", "b")], PRODUCE, 1),
        ([("ip", None)], "connection_creation_rate", 1),
        ([("user", "a")], "controller_mutation_rate", 1),
        *(([("user", "a")], PRODUCE, value) for value in (0, -1, 1.5, float("nan"), float("inf"))),
        ([("user", "a")], REQUEST, 5e-324),
    ],
)
def test_a_quota_that_cannot_be_enforced_is_refused(entity, key, value):
    node = Node(BrokerSettings())
    assert set_quota(node, entity, key, value) == ErrorCode.INVALID_REQUEST
    assert not node.broker.quotas.active


def test_topic_partitions_come_in_pages():
    node, seen, cursor = Node(BrokerSettings()), [], None
    for name, partitions in [("b", 3), ("a", 2), ("c", 1)]:
        node.create(name, partitions)
    while cursor is not None or not seen:
        request = pages.DescribeTopicPartitionsRequest([], 2, cursor)
        page = node.call_api(ApiKey.DESCRIBE_TOPIC_PARTITIONS, 0, request)
        seen.append([f"{t.name}{p.partition_index}" for t in page.topics for p in t.partitions])
        cursor = page.next_cursor
    assert seen == [["a0", "a1"], ["b0", "b1"], ["b2", "c0"]]


@pytest.mark.parametrize("allowed", [True, False])
def test_admin_apis_check_acls(allowed):
    node = Node(BrokerSettings())
    node.create("t")
    node.broker.guard = Guard(
        SecuritySettings(authorize=True, allow_without_acl=allowed), b"", Random(0)
    )
    directories = [move.AlterReplicaLogDir("", [move.AlterReplicaLogDirTopic("t", [0])])]
    moved = node.call_api(
        ApiKey.ALTER_REPLICA_LOG_DIRS, 2, move.AlterReplicaLogDirsRequest(directories)
    )
    resources = [legacy.AlterConfigsResource(4, ""), legacy.AlterConfigsResource(2, "t")]
    altered = node.call_api(
        ApiKey.ALTER_CONFIGS, 2, legacy.AlterConfigsRequest(resources)
    ).responses
    listed = node.call_api(
        ApiKey.DESCRIBE_TOPIC_PARTITIONS, 0, pages.DescribeTopicPartitionsRequest()
    )
    errors = {
        set_quota(node, [("user", "a")]),
        node.call_api(ApiKey.DESCRIBE_CLIENT_QUOTAS, 1, DescribeClientQuotasRequest()).error_code,
        node.call_api(ApiKey.DESCRIBE_LOG_DIRS, 4, DescribeLogDirsRequest(None)).error_code,
        node.call_api(ApiKey.LIST_CONFIG_RESOURCES, 1, ListConfigResourcesRequest()).error_code,
        moved.results[0].partitions[0].error_code,
        altered[0].error_code,
    }
    assert errors == {0 if allowed else ErrorCode.CLUSTER_AUTHORIZATION_FAILED}
    assert altered[1].error_code == (0 if allowed else ErrorCode.TOPIC_AUTHORIZATION_FAILED)
    assert [topic.name for topic in listed.topics] == (["t"] if allowed else [])
