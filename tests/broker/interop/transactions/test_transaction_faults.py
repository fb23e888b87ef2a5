"""Transactions across broker failures and recoveries, and Kafka's tool for them."""

import shutil
from collections import Counter
from contextlib import closing
from pathlib import Path
from random import Random

import pytest
from apache_kafka import java, tool
from broker_harness.cluster_client import in_sync, make, until
from broker_harness.kafka_raw import RawClient
from broker_harness.transactional import begin, client, create, producer, read
from click.testing import CliRunner
from confluent_kafka import KafkaError, KafkaException, Producer
from confluent_kafka.admin import NewTopic
from polling import DEADLINE_S

from orderwire.broker.internal_topics import standalone_topic
from orderwire.cli.main import main
from orderwire.kafka.apis import ApiKey
from orderwire.kafka.generated.describe_cluster import DescribeClusterRequest
from orderwire.kafka.generated.describe_transactions import DescribeTransactionsRequest
from orderwire.kafka.generated.list_transactions import ListTransactionsRequest
from orderwire.net.child_process import reap, spawn
from orderwire.net.zookeeper.server import managed_zookeeper
from orderwire.server.broker import BrokerProcess


def send_request(address, key, version, body):
    with closing(RawClient(address)) as raw:
        return raw.call_api(key, version, body)


def coordinator_of(cluster, prefix):
    """Return the index of the broker that coordinates an id with this prefix, or None."""
    for index, broker in enumerate(cluster.brokers):
        listed = send_request(
            broker.address, ApiKey.LIST_TRANSACTIONS, 1, ListTransactionsRequest()
        )
        if any(each.transactional_id.startswith(prefix) for each in listed.transaction_states):
            return index
    return None


def state_of(broker, transactional_id):
    body = DescribeTransactionsRequest([transactional_id])
    answer = send_request(broker.address, ApiKey.DESCRIBE_TRANSACTIONS, 0, body)
    return answer.transaction_states[0].transaction_state


def rejoin(cluster, index):
    cluster.restart(index)
    for topic in ("__transaction_state", "__consumer_offsets"):
        for part in range(4):
            until(
                lambda t=topic, p=part: len(in_sync(cluster.address, t, p)) == 3, "a replica lags"
            )


@pytest.mark.parametrize("mode", ["active-active", "active-active-lanes"])
def test_active_active_topics_refuse_transactions(cluster, mode):
    topic = create(cluster.address, mode, 1, **{"orderwire.mode": mode})
    writer = producer(cluster.address, mode)
    begin(writer, topic, b"refused", 1)
    with pytest.raises(KafkaException) as refused:
        writer.commit_transaction(DEADLINE_S)
    assert refused.value.args[0].code() == KafkaError.UNSUPPORTED_FOR_MESSAGE_FORMAT
    assert "does not support" in refused.value.args[0].str()
    until(  # a broker logs after it has responded
        lambda: any("not support transactions" in one.log.read_text() for one in cluster.brokers),
        "no broker logs the reason",
    )
    writer.abort_transaction(DEADLINE_S)
    begin(writer, create(cluster.address, f"not-{mode}"), b"next")
    writer.commit_transaction(DEADLINE_S)
    assert read(cluster.address, topic, 1, "read_uncommitted") == [[]]


@pytest.mark.needs("maven")
def test_streams_counts_words_exactly_once_across_a_broker_kill(cluster, tmp_path):
    address, rng, expected = cluster.address, Random(1), Counter()
    create(address, "lines")
    create(address, "counts")
    writer = Producer(client(address, enable_idempotence=True))
    source = Path(__file__).parents[1] / "clients" / "ExactlyOnceWordCount.java"
    log = tmp_path / "streams.log"
    streams = spawn([*java("kafka-streams"), str(source), address, str(tmp_path)], log)

    def feed(lines):
        for _ in range(lines):
            words = [f"w{rng.randrange(50)}" for _ in range(5)]
            expected.update(words)
            writer.produce("lines", " ".join(words), partition=rng.randrange(3))

    def updates():
        assert streams.poll() is None, log.read_text()
        return Counter(value.decode() for values in read(address, "counts") for value in values)

    def is_in_a_transaction():
        feed(50)
        assert streams.poll() is None, log.read_text()
        body = ListTransactionsRequest(["Ongoing"])
        return send_request(victim.address, ApiKey.LIST_TRANSACTIONS, 1, body).transaction_states

    try:
        feed(200)
        until(updates, "Streams produces nothing")
        index = coordinator_of(cluster, "word-count")
        victim = cluster.brokers[index]
        until(is_in_a_transaction, "Streams begins no transaction")
        feed(500)
        victim.kill()
        feed(500)
        assert writer.flush(DEADLINE_S) == 0
        until(lambda: updates().total() >= expected.total(), "counts are missing")
    finally:
        reap(streams)
    exact = Counter(f"{word} {n + 1}" for word, count in expected.items() for n in range(count))
    assert Counter(v.decode() for values in read(address, "counts") for v in values) == exact
    rejoin(cluster, index)


def test_a_new_coordinator_completes_a_prepared_commit(cluster):
    address = cluster.address
    writer = producer(address, "prepared")
    first = coordinator_of(cluster, "prepared")
    away, third = (index for index in range(3) if index != first)
    make(address, NewTopic("prepared", 3, replica_assignment=[[first], [away], [third]]))
    begin(writer, "prepared", b"aborted")
    writer.abort_transaction(DEADLINE_S)
    begin(writer, "prepared", b"committed")
    cluster.brokers[away].kill()
    writer.commit_transaction(DEADLINE_S)
    assert state_of(cluster.brokers[first], "prepared") == "PrepareCommit"
    cluster.brokers[first].kill()
    cluster.restart(away)
    cluster.restart(first)
    until(lambda: read(address, "prepared") == [[b"committed"]] * 3, "a marker is missing")


@pytest.mark.needs("maven")
def test_recovery_keeps_transactions_and_the_tool_aborts_a_hanging_one(tmp_path):
    data, backup = tmp_path / "data", tmp_path / "backup"
    with BrokerProcess.start(data) as broker:
        address = broker.address
        patient = {"transaction.timeout.ms": 900_000}  # stays open while the tools run
        kept, lost = (producer(address, name, **patient) for name in ("kept", "lost"))
        begin(kept, create(address, "t", 1), b"aborted", 1)
        kept.abort_transaction(DEADLINE_S)
        begin(kept, "t", b"committed", 1)
        cluster_id = send_request(
            address, ApiKey.DESCRIBE_CLUSTER, 0, DescribeClusterRequest()
        ).cluster_id
        state = data / "topics" / standalone_topic("__transaction_state", cluster_id).topic_id.hex()
        shutil.copytree(state, backup)
        begin(lost, "t", b"hanging", 1)
    shutil.rmtree(state)
    backup.rename(state)

    def rows(*arguments):
        lines = tool("TransactionsCommand", address, *arguments).splitlines()
        header, *found = ([cell.strip() for cell in line.split("\t")] for line in lines or [""])
        return [dict(zip(header, row, strict=True)) for row in found]

    with managed_zookeeper() as zookeeper:
        member = f"--zookeeper={zookeeper.address}"
        recovered = CliRunner().invoke(main, ["cluster", "recover", f"--data={data}", member])
        assert recovered.exit_code == 0, recovered.output
        with BrokerProcess.start(data, member, listen=address) as broker:
            until(lambda: state_of(broker, "kept") == "Ongoing", "the coordinator does not load")
            states = {row["TransactionalId"]: row["TransactionState"] for row in rows("list")}
            assert states == {"kept": "Ongoing", "lost": "Empty"}
            (described,) = rows("describe", "--transactional-id", "kept")
            assert described["TopicPartitions"] == "t-0"
            place = "--topic", "t", "--partition", 0
            producers = rows("describe-producers", *place)
            assert {row["CurrentTransactionStartOffset"] for row in producers} == {"2", "3"}
            (hanging,) = rows("find-hanging", "--broker-id", 1, "--max-transaction-timeout", 0)
            assert hanging["StartOffset"] == "3"
            kept.commit_transaction(DEADLINE_S)
            begin(kept, "t", b"blocked", 1)
            kept.commit_transaction(DEADLINE_S)
            assert read(address, "t", 1) == [[b"committed"]]
            rows("abort", *place, "--start-offset", 3)
            assert read(address, "t", 1) == [[b"committed", b"blocked"]]
