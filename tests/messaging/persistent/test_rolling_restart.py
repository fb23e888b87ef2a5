"""Readers, positions, the console and the commands while three brokers restart in turn."""

import json
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from itertools import count

import pytest
from apache_kafka import ApacheCluster
from broker_harness.persistent_topics import logged, persistent
from click.testing import CliRunner
from confluent_kafka import Consumer, ElectionType, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient
from kafka_cluster import OrderwireCluster
from lake_harness.inline_spark import inline_spark
from polling import DEADLINE_S, Poller
from web_harness.console import console

from orderwire import Position
from orderwire.cli.main import main
from orderwire.net.security.authority import Authority
from orderwire.pipeline import Lake, TopicSource, ingest_table
from orderwire.pipeline.ingestion import lag
from orderwire.pipeline.log.kafka_client import CLIENTS
from orderwire.records.ingest_groups import GROUP_PREFIX
from orderwire.sync import Participant

WRITERS = 260
"""Their marks need pages in further groups."""
DOWN_S = 11
"""Longer than any request waits for a coordinator."""
until = Poller(interval_s=0.2).blocking


@pytest.fixture(
    params=[OrderwireCluster, pytest.param(ApacheCluster, marks=pytest.mark.needs("maven"))]
)
def cluster(request, tmp_path):
    Authority.create(keys := tmp_path / "keys").issue("server")
    with request.param(tmp_path / "brokers", 3, keys=keys) as running:
        running.create_topics("t", "plant", *(f"_orderwire_status.r{n}" for n in range(3)))
        running.create_topics("wide", partitions=3)
        yield running
        CLIENTS.sweep(0)


def restore_leaders(cluster):
    """Move each partition back to its first replica, while the connections stay open."""

    def are_restored():
        admin = AdminClient(cluster.config() | {"socket.timeout.ms": 3_000, "log_level": 0})
        with suppress(KafkaException):
            admin.elect_leaders(ElectionType.PREFERRED).result(DEADLINE_S)
        topics = cluster.admin.list_topics(timeout=DEADLINE_S).topics.values()
        return all(p.leader == p.replicas[0] for each in topics for p in each.partitions.values())

    until(are_restored)


def run_commands(cluster, stop):
    """Run commands until `stop`, and return the number of rounds."""
    options = ["--bootstrap", cluster.address, "--client-config", str(cluster.login_file())]

    def run(line, text=None):
        result = CliRunner().invoke(main, [*line.split(), *options], text, catch_exceptions=False)
        assert result.exit_code == 0, (line, result.output)
        return result.stdout

    def commit(group):
        with closing(Consumer(cluster.config() | {"group.id": group, "log_level": 0})) as consumer:
            with suppress(KafkaException):
                offsets = [TopicPartition("wide", 0, 0, "orderwire1 0")]
                return not consumer.commit(offsets=offsets, asynchronous=False)[0].error
            return False

    for number in count():
        until(lambda: commit("old") and commit(GROUP_PREFIX + "old"))
        assert "old: wide-0 at offset 0" in run("position list")
        run("position delete old")
        run("fleet retire --ingest old")
        run(f"fleet enrol fleet/r1 {cluster.folder}/r1-{number}.properties")
        run("fleet revoke fleet/r1")
        run("topic write wide", "text\n")
        assert run("topic read wide").count("text") > number
        assert len(json.loads(run("topic describe wide --json"))["partitions"]) == 3
        run(f"topic alter wide --config retention.ms={10**9 + number}")
        run("topic delete-records wide --before 0")
        assert "wide" in run("topic list --sizes")
        if stop.wait(0.5):
            return number + 1
    return 0


def test_every_client_continues(cluster, tmp_path, monkeypatch):
    monkeypatch.setattr(lag, "HEARTBEAT_S", 0.5)
    producer = Producer(cluster.config() | {"enable.idempotence": True, "log_level": 0})
    topic, stop, rounds = persistent("t", cause_timeout_ms=600_000), threading.Event(), count(1)
    options = "--brokers", cluster.address, "--client-config", cluster.login_file()

    def participant(name="ben", **more):
        return Participant(name, brokers=cluster.address, broker_config=cluster.login(), **more)

    def write_spooled():
        """Each new writer makes the spool request the end of the log."""
        with closing(robot.writer(persistent("spooled"))) as writer:
            writer.write(b"sample")
            writer.flush(DEADLINE_S)

    def read_and_commit():
        sequence = next(rounds)
        records = [logged("t", 2**62 + each, sequence) for each in range(WRITERS)]
        for record in records:
            producer.produce("t", **record)
        producer.produce("plant", json.dumps({"n": sequence}))
        assert producer.flush(DEADLINE_S) == 0
        assert [reader.read().data for _ in records] == [each["value"] for each in records]
        reader.commit(DEADLINE_S)
        return sequence

    def check_consoles():
        for api in consoles:
            api.rows("fleet/ingests", lambda rows: ("running", 0) in map(state_and_lag, rows))
            api.rows("cluster/groups", lambda rows: "t.marks-a0" in [r["group"] for r in rows])
            until(lambda api=api: api.get("fleet").get("warnings") == [])
            until(lambda api=api: api.get("cluster").get("warnings") == [])

    def state_and_lag(row):
        return row["state"], row["lag"]

    with ExitStack() as held:
        consoles = [held.enter_context(console(*options))]
        producer.produce("t", **logged("t", 1, 1, (2, 1)))  # it waits, so the position stays at 0
        reader = held.enter_context(participant()).reader(topic, start=Position("t"))
        read_and_commit()
        robot = held.enter_context(participant("robot", spool=tmp_path / "spool"))
        write_spooled()
        pool = held.enter_context(ThreadPoolExecutor(2))
        held.callback(stop.set)
        source, lake = (
            TopicSource(bootstrap=cluster.address, client=cluster.login()),
            Lake(tmp_path / "lake"),
        )
        following = {"topics": "plant", "table": "plant", "interval_s": 1, "stop": stop}
        ingest = pool.submit(ingest_table, inline_spark(), source, lake, **following)
        commands = pool.submit(run_commands, cluster, stop)
        check_consoles()
        for node in range(3):
            (cluster.kill if node == 1 else cluster.stop)(node)
            back_at = time.monotonic() + DOWN_S
            if node == 0:
                consoles.append(held.enter_context(console(*options)))
            read_and_commit()
            assert not commands.done(), commands.result()
            stop.wait(back_at - time.monotonic())
            cluster.start(node)
            restore_leaders(cluster)
            written = read_and_commit()
            write_spooled()
            assert not commands.done(), commands.result()
            assert not ingest.done(), ingest.result()
            check_consoles()
        until(lambda: lake.rows("plant") >= written)
        stop.set()
        assert commands.result() >= 3
        ingest.result()
        assert sorted(lake.read_arrow("plant")["n"].to_pylist()) == [*range(1, written + 1)]
    with participant() as successor:
        producer.produce("t", **logged("t", 3, 1))
        assert producer.flush(DEADLINE_S) == 0
        assert successor.reader(topic, start=Position("t")).read().data == b"3.1"
