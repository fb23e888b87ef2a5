"""`orderwire topic` shows sizes, alters settings and deletes records; brokers list listeners."""

import json

import pytest
from click.testing import CliRunner
from confluent_kafka import Producer
from kafka.admin import ConfigResource, ConfigResourceType, KafkaAdminClient
from polling import DEADLINE_S
from view_cluster import until

from orderwire.cli.main import main
from orderwire.server.broker import BrokerProcess

TIME_MS = 1_700_000_000_000


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    listener = "--listener=name=lan,listen=127.0.0.1:0,advertise=[fd00::1]:19092"
    with BrokerProcess.start(tmp_path_factory.mktemp("space") / "data", listener) as started:
        yield started


def call(server, *arguments):
    return CliRunner().invoke(main, ["topic", *arguments, "--bootstrap", server.address])


def answer(server, *arguments):
    done = call(server, *arguments, "--json")
    assert done.exit_code == 0, done.output
    return json.loads(done.stdout)


def fill(server, topic, partitions, count):
    answer(server, "create", topic, f"--partitions={partitions}", "--config=retention.ms=-1")
    producer = Producer({"bootstrap.servers": server.address, "batch.num.messages": 1})
    for index in range(partitions):
        for number in range(count):
            producer.produce(topic, bytes(10_000), partition=index, timestamp=TIME_MS + number)
    assert producer.flush(DEADLINE_S) == 0


def test_sizes_are_shown_and_a_lower_retention_frees_them(server):
    fill(server, "camera", 1, 200)
    first = answer(server, "list", "--sizes")["topics"][0]
    assert (first["topic"], first["bytes"] // 100_000) == ("camera", 20)
    assert "camera: 1 partitions, 1.9 MiB" in call(server, "list", "--sizes").stdout
    answer(server, "alter", "camera", "--config=retention.bytes=100000")
    until(lambda: answer(server, "describe", "camera")["partitions"][0]["bytes"] < 120_000)
    assert answer(server, "read", "camera")["messages"] == 10
    answer(server, "alter", "camera", "--reset=retention.bytes")
    configs = answer(server, "describe", "camera")["configs"]
    assert (configs["retention.bytes"], configs["retention.ms"]) == ("-1", "-1")


def test_records_are_deleted_by_time_by_offset_or_all(server):
    def starts(*options):
        rows = answer(server, "delete-records", "odom", *options)["partitions"]
        return [(row["deleted"], row["start"]) for row in rows]

    fill(server, "odom", 2, 10)
    assert starts(f"--before={TIME_MS + 3}") == [(3, 3), (3, 3)]
    assert starts("--before-offset=5", "--partition=1") == [(2, 5)]
    assert starts("--before=2100-01-01", "--partition=0") == [(7, 10)]
    assert starts("--all") == [(0, 10), (5, 10)]
    for status, text, *arguments in [
        (2, "exactly one of", "delete-records", "odom"),
        (2, "pass --partition", "delete-records", "odom", "--before-offset=1"),
        (1, "no partition 2", "delete-records", "odom", "--all", "--partition=2"),
        (1, "out of range", "delete-records", "odom", "--before-offset=11", "--partition=0"),
        (1, "has no topic", "delete-records", "none", "--all"),
        (2, "nothing to change", "alter", "odom"),
        (1, "retention.bytes", "alter", "odom", "--config=retention.bytes=much"),
        (1, "does not exist", "alter", "none", "--reset=retention.ms"),
    ]:
        done = call(server, *arguments)
        assert (done.exit_code, text in done.output) == (status, True), done.output


def test_a_broker_describes_its_listeners(server):
    admin = KafkaAdminClient(bootstrap_servers=server.address)
    try:
        (node,) = admin._manager.cluster.brokers()
        resource = ConfigResource(ConfigResourceType.BROKER, node.node_id)
        (configs,) = admin.describe_configs([resource], config_filter="all")["broker"].values()
    finally:
        admin.close()
    advertised = configs["advertised.listeners"]
    assert advertised["value"] == f"PLAINTEXT://{server.address},LAN://[fd00::1]:19092"
    assert (advertised["config_source"], advertised["read_only"]) == ("STATIC_BROKER_CONFIG", True)
    assert configs["listeners"]["value"].startswith(
        f"PLAINTEXT://{server.address},LAN://127.0.0.1:"
    )
