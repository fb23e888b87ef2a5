"""/metrics, /healthz and /readyz of real servers and participants, and `cluster status --check`."""

import asyncio
import contextlib
import os
import queue
import re
import select
import signal
import socket
import subprocess
import time
from pathlib import Path

import pytest
import released
from bridge_harness.processes import program
from broker_harness.monitoring import Scrape, free_address, get, until
from click.testing import CliRunner
from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition, admin
from polling import DEADLINE_S

from orderwire import Fifo, Participant, Topic, sync
from orderwire.broker.replication.settings import Mode
from orderwire.cli.main import main
from orderwire.net.addresses import split_address
from orderwire.net.monitoring import monitor
from orderwire.server.broker import BrokerProcess
from orderwire_lab.chaos.cluster_process import ClusterProcess

pytestmark = pytest.mark.network
HTTP = "--http=127.0.0.1:0"
ROOT = Path(__file__).parents[3]
REFERENCE = (ROOT / "docs/reference/metrics.md").read_text()


def documented(scrape):
    names = {family.name for family in scrape.families if family.name.startswith("orderwire_")}
    pattern = "`(orderwire_)?{}(_total)?[`{{]"
    assert {n for n in names if not re.search(pattern.format(n[10:]), REFERENCE)} == set()
    return scrape


def write(client, topic, partitions, count):
    errors = []
    producer = Producer(client | {"linger.ms": 0})
    for number in range(count):
        done = lambda error, _: errors.append(error)  # noqa: E731
        producer.produce(topic, b"x" * 100, partition=number % partitions, on_delivery=done)
    producer.flush(DEADLINE_S)
    assert errors == [None] * count


def commit(client, group, offsets):
    with contextlib.closing(Consumer(client | {"group.id": group})) as consumer:
        consumer.commit(offsets=offsets, asynchronous=False)


def test_a_broker_reports_traffic_errors_latency_and_lag(tmp_path):
    with BrokerProcess.start(tmp_path / "data", HTTP, "--rack=r1") as broker:
        assert get(broker.http, "/healthz") == get(broker.http, "/readyz") == (200, "ok\n")
        assert get(broker.http, "/")[0] == 404
        assert get(broker.http, "/metrics", Host="plant.example")[0] == 403
        client = {"bootstrap.servers": broker.address}
        manager = admin.AdminClient(client)
        released.results(manager.create_topics([admin.NewTopic("orders", 2)]))
        with pytest.raises(KafkaException, match="TOPIC_ALREADY_EXISTS"):
            released.results(manager.create_topics([admin.NewTopic("orders", 2)]))
        write(client, "orders", 2, 20)
        group = 'bill"ing\n'
        commit(client, group, [TopicPartition("orders", 0, 3), TopicPartition("orders", 1, 10)])
        reading = client | {"group.id": "g", "auto.offset.reset": "earliest"}
        with contextlib.closing(Consumer(reading | {"enable.auto.commit": False})) as consumer:
            consumer.assign([TopicPartition("orders", 0, 999)])
            assert len(consumer.consume(10, DEADLINE_S)) == 10

        metric = documented(Scrape(broker.http))
        assert metric("ready") == metric("broker_info", rack="r1") == 1
        assert metric("requests_total", api="CreateTopics") == 2
        assert 1 <= metric("requests_total", api="Produce") <= 20
        assert metric("request_errors_total", api="CreateTopics", error="TOPIC_ALREADY_EXISTS") == 1
        assert metric("request_errors_total", api="Fetch", error="OFFSET_OUT_OF_RANGE") == 1
        assert metric("request_errors_total", api="Produce") is None
        assert 0 < metric("request_seconds_sum", api="Produce") < DEADLINE_S
        assert metric.values("partition_high_watermark", topic="orders") == [10, 10]
        size = metric("partition_size_bytes", topic="orders", partition="0")
        assert size > 1_000
        assert metric("partition_appended_bytes_total", topic="orders", partition="0") == size
        assert metric("partition_fetched_bytes_total", topic="orders") == size
        assert metric("consumer_lag", group=group, partition="0") == 7
        assert metric("consumer_lag", group=group, partition="1") == 0
        assert metric("offline_partitions") == metric("disk_full") == 0
        assert 0 < metric("disk_free_bytes") < metric("disk_size_bytes")


def test_a_broker_reports_transactions_and_compaction(tmp_path):
    with BrokerProcess.start(tmp_path / "data", HTTP, "--cleaner-interval-ms=50") as broker:
        client = {"bootstrap.servers": broker.address}
        manager = admin.AdminClient(client)
        compact = {"cleanup.policy": "compact", "max.compaction.lag.ms": "1"}
        released.results(manager.create_topics([admin.NewTopic("state", 1, config=compact)]))
        producer = Producer(client | {"transactional.id": "t"})
        producer.init_transactions(DEADLINE_S)
        producer.begin_transaction()
        for _ in range(10):
            producer.produce("state", b"x" * 100, key=b"k")
        assert producer.flush(DEADLINE_S) == 0
        metric = Scrape(broker.http)
        assert metric("transactions_open") == 1
        assert metric("partition_unstable_offsets", topic="state") == 10
        producer.commit_transaction(DEADLINE_S)
        until(lambda: Scrape(broker.http)("compaction_removed_bytes_total") > 0)
        metric = Scrape(broker.http)
        assert metric("transaction_events_total", event="committed") == 1
        assert metric("partition_unstable_offsets", topic="state") == 0
        assert metric("compaction_failures_total") == metric("quota_throttles_total") == 0


def test_a_broker_reports_a_blocked_event_loop(tmp_path):
    with BrokerProcess.start(tmp_path / "data", HTTP) as broker:

        def delays_above(bound):
            metric, name = Scrape(broker.http), "event_loop_lag_seconds"
            return metric(f"{name}_count") - metric(f"{name}_bucket", le=bound)

        def stall():
            os.kill(broker.pid, signal.SIGSTOP)
            time.sleep(0.2)
            os.kill(broker.pid, signal.SIGCONT)
            return delays_above("0.1") > before

        before = delays_above("0.1")
        until(stall)


def test_a_broker_with_a_full_disk_is_healthy_but_not_ready(tmp_path):
    limit = f"--limit=disk_free_bytes_min={1 << 60}"
    with BrokerProcess.start(tmp_path / "data", HTTP, limit) as broker:
        status, reason = get(broker.http, "/readyz")
        assert (status, "disk is full" in reason) == (503, True)
        assert get(broker.http, "/healthz")[0] == 200
        metric = Scrape(broker.http)
        assert (metric("ready"), metric("disk_low"), metric("disk_full")) == (0, 1, 1)


def test_a_thousand_partitions_are_scraped_quickly(tmp_path):
    with BrokerProcess.start(tmp_path / "data", HTTP, "--flush=none") as broker:
        client = {"bootstrap.servers": broker.address}
        manager = admin.AdminClient(client)
        released.results(manager.create_topics([admin.NewTopic("wide", 1_000)]))
        commit(client, "g", [TopicPartition("wide", index, 0) for index in range(1_000)])
        before = broker.cpu_seconds()
        metric = Scrape(broker.http)
        assert broker.cpu_seconds() - before < 1.0
        assert metric.values("consumer_lag") == [0] * 1_000


def test_a_participant_reports_its_counters_and_a_blocked_event_loop(monkeypatch):
    async def run():
        async with Participant("anna", http="127.0.0.1:0") as anna:
            topic = Topic("chat", Fifo())
            reader, writer = anna.reader(topic, own=True), anna.writer(topic)
            for _ in range(3):
                writer.write(b"hello")
            await reader.read(DEADLINE_S)
            metric = documented(await asyncio.to_thread(Scrape, anna.http))
            assert metric("participant_messages_total", event="written") == 3
            assert metric("reader_samples_total", pattern="chat", event="handed_over") == 1
            assert metric("reader_pending_samples", pattern="chat") == 2
            assert metric("reader_writers", pattern="chat") == 1
            assert await asyncio.to_thread(get, anna.http, "/readyz") == (200, "ok\n")
            monkeypatch.setattr(monitor, "LOOP_TIMEOUT_S", 0.05)
            for path in ("/healthz", "/readyz", "/metrics"):
                status, reason = get(anna.http, path)  # blocks the loop
                assert (status, "did not respond" in reason) == (503, True)
        assert get(anna.http, "/healthz")[0] == 0

    asyncio.run(run())


def test_a_probe_gets_its_status_only_together_with_its_text(monkeypatch):
    """Otherwise a process that exits between the two would cut the response short."""
    end_headers, was_sent = monitor._Handler.end_headers, queue.SimpleQueue()

    def observed(handler):
        end_headers(handler)
        was_sent.put(bool(select.select([client], [], [], 0)[0]))

    monkeypatch.setattr(monitor._Handler, "end_headers", observed)
    with (
        contextlib.closing(monitor.Monitor("127.0.0.1:0")) as served,
        socket.create_connection(split_address(served.address), DEADLINE_S) as client,
    ):
        client.sendall(b"GET /readyz HTTP/1.0\r\n\r\n")
        assert not was_sent.get(timeout=DEADLINE_S)
        assert client.recv(4_096).endswith(b"\r\n\r\nstarting\n")


def test_a_taken_or_malformed_address_is_reported():
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        with pytest.raises(OSError, match=f"cannot serve HTTP on {address}"):
            sync.Participant("anna", http=address)
        for value, status, message in ((address, 1, "choose another"), ("9100", 2, "HOST:PORT")):
            for command in ("channel", "sub t"):
                result = CliRunner().invoke(main, [*command.split(), f"--http={value}"])
                assert (result.exit_code, value in result.output) == (status, True)
                assert command != "channel" or message in result.output


def test_a_bootstrap_server_is_not_ready_while_it_recovers_leases(tmp_path):
    options = ("bootstrap", f"--listen={free_address()}", f"--state={tmp_path}/state", HTTP)
    first = released.spawn(*options)
    with first:
        first.stdout.readline()
        first.kill()
    (tmp_path / "state.leases").unlink()
    with released.serving(*options, "--lease=600") as (server, *_):
        assert get(server["http"], "/readyz") == (503, "recovering leases\n")
        assert documented(Scrape(server["http"]))("bootstrap_ids") == 0


def test_a_frozen_zookeeper_is_unhealthy_and_its_relay_is_not_ready():
    with released.serving("zookeeper", "--port=0", HTTP) as (zookeeper, *_):
        options = ("--listen=127.0.0.1:0", f"--zookeeper={zookeeper['listen']}", HTTP)
        with released.serving("channel", *options) as (relay, *_):
            until(lambda: get(zookeeper["http"], "/readyz")[0] == 200)
            until(lambda: get(relay["http"], "/readyz")[0] == 200)
            assert documented(Scrape(zookeeper["http"]))("zookeeper_resident_bytes") > 0
            assert documented(Scrape(relay["http"]))("relay_members") == 0
            os.kill(zookeeper["pid"], signal.SIGSTOP)
            try:
                assert get(zookeeper["http"], "/healthz") == (503, "ZooKeeper does not respond\n")
                until(lambda: get(relay["http"], "/readyz") == (503, "no ZooKeeper session\n"))
            finally:
                os.kill(zookeeper["pid"], signal.SIGCONT)


def test_up_merges_the_metrics_of_its_services_and_keeps_its_own_settings(tmp_path, monkeypatch):
    (tmp_path / "up.toml").write_text('data = "plant"\nlisten = "127.0.0.1:0"\n')
    monkeypatch.setenv("ORDERWIRE_UP_CONFIG", str(tmp_path / "up.toml"))
    monkeypatch.setenv("ORDERWIRE_BROKER_CONFIG", str(tmp_path / "of-another-broker.toml"))
    monkeypatch.setenv("ORDERWIRE_ADDRESS", free_address())
    with released.serving("up", HTTP, "--log-level=warning") as (up, *_):
        until(lambda: get(up["http"], "/readyz")[0] == 200)
        metric = documented(Scrape(up["http"]))
        assert metric("offline_partitions", service="broker-0") == 0
        assert metric("bootstrap_ids_max", service="discovery") > 0
        assert "INFO" not in (tmp_path / "plant/broker-0.log").read_text()
        assert check(f"--address={up['address']}").exit_code == 0


def check(*options):
    return CliRunner().invoke(main, ["cluster", "status", "--check", *options])


def test_a_cluster_reports_dead_followers_offline_partitions_and_a_lost_zookeeper(tmp_path):
    with ClusterProcess.start(tmp_path, HTTP, mode=Mode.ACTIVE_ACTIVE_LANES) as cluster:
        client, zookeeper = (
            {"bootstrap.servers": cluster.bootstrap},
            f"--zookeeper={cluster.zookeeper}",
        )
        manager = admin.AdminClient(client)
        single = {"orderwire.mode": "active-standby", "min.insync.replicas": "1"}
        topics = [
            admin.NewTopic("idle", 1, replica_assignment=[[0, 1, 2]]),
            admin.NewTopic("single", 3, replica_assignment=[[0], [1], [2]], config=single),
        ]
        released.results(manager.create_topics(topics))
        write(client, "single", 3, 30)
        commit(client, "g", [TopicPartition("single", index, 4) for index in range(3)])

        def total(name, brokers=cluster.brokers):
            return sum(Scrape(broker.http)(name) or 0 for broker in brokers)

        until(lambda: check(zookeeper).exit_code == 0)
        assert check(zookeeper).output == "partitions: 0 under-replicated, 0 offline\n"
        until(lambda: total("consumer_lag") == 18)  # two ends come from other brokers
        assert total("under_replicated_partitions") == 0
        documented(Scrape(cluster.brokers[0].http))

        leader = released.run("cluster", "status", zookeeper, "--topic=idle")[0]["brokers"][0][
            "partitions"
        ][0]["original"]
        victim = (leader + 1) % 3
        cluster.brokers[victim].kill()
        survivors = [broker for broker in cluster.brokers if broker.is_running]
        until(lambda: "does not respond" not in check(zookeeper).output)  # its session has expired
        result = check(zookeeper, "--topic=idle")
        assert result.exit_code == 1
        assert result.output == "partitions: 1 under-replicated (idle-0), 0 offline\n"
        assert f"1 offline (single-{victim})" in check(zookeeper, "--topic=single").output
        plain = CliRunner().invoke(main, ["cluster", "status", zookeeper])
        assert (plain.exit_code, "under-replicated (" in plain.output) == (0, True)
        metric = Scrape(cluster.brokers[leader].http)
        assert metric("partition_isr", topic="idle") == metric("live_brokers") == 2
        assert metric("offline_partitions") == 1
        assert total("under_replicated_partitions", survivors) >= 1

        cluster.restart(victim)
        until(lambda: get(cluster.brokers[victim].http, "/readyz")[0] == 200)
        until(lambda: check(zookeeper).exit_code == 0)
        cluster.server.kill()
        until(lambda: get(survivors[0].http, "/readyz") == (503, "no ZooKeeper session\n"))
        assert get(survivors[0].http, "/healthz")[0] == 200


@pytest.mark.needs("prometheus")
def test_the_example_alert_rules_are_valid_and_use_documented_metrics():
    files = sorted(ROOT.glob("src/orderwire/cli/init/prometheus/*.yml"))
    subprocess.run([program("promtool"), "check", "rules", *files], check=True)
    used = {name for file in files for name in re.findall(r"orderwire_(\w+)", file.read_text())}
    assert used
    assert used <= set(re.findall(r"`(\w+)[`{]", REFERENCE))
