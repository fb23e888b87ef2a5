"""A cluster of broker processes continues without one full or hung disk, or without ZooKeeper."""

import os
import shutil
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, closing, contextmanager, suppress
from itertools import count
from pathlib import Path

import pytest
from broker_harness.monitoring import Scrape, get, until
from confluent_kafka import Consumer, Producer
from confluent_kafka.admin import AdminClient, NewTopic
from polling import DEADLINE_S

from orderwire.broker.replication.settings import Mode
from orderwire_lab.chaos.cluster_process import ClusterProcess

pytestmark = [
    pytest.mark.network,
    pytest.mark.serial,
    pytest.mark.skipif(not shutil.which("strace"), reason="needs strace"),
    pytest.mark.needs("root", "strace"),
]
BAD = 2
PLACEMENTS = ([2, 0, 1], [0, 1, 2])
PLACES = [(mode.value, index) for mode in Mode for index in range(len(PLACEMENTS))]
SYNCS = "fsync,fdatasync"


@contextmanager
def delayed(brokers, calls, delay="1000s"):
    command = ["strace", "-f", "-o", os.devnull, f"--trace={calls}"]
    command += [f"--inject={calls}:delay_enter={delay}", *(f"-p{one.pid}" for one in brokers)]
    with subprocess.Popen(command, stderr=subprocess.PIPE) as strace:
        try:
            if not all(b"attached" in strace.stderr.readline() for _ in brokers):
                pytest.skip("strace cannot attach")
            yield
        finally:
            strace.kill()


@contextmanager
def filled(folder):
    ballast = folder.readlink()
    with suppress(OSError), (ballast / "ballast").open("ab", buffering=0) as file:
        while True:
            file.write(bytes(1 << 20))
    yield
    (ballast / "ballast").unlink()


@contextmanager
def small_disk(link):
    point = link.with_suffix(".mount")
    point.mkdir()
    script = 'mount -t tmpfs -o size=64m tmpfs "$0" && echo mounted && exec cat'
    command = ["unshare", "-Urm", "sh", "-c", script, point]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        if not holder.stdout.readline():
            pytest.skip("needs unprivileged user namespaces")
        link.symlink_to(Path(f"/proc/{holder.pid}/root{point}"))
        yield


class Traffic:
    """Three idempotent producers, so that each lane has one, write to every partition.

    Their requests never time out: only the brokers can move them to another leader.
    """

    def __init__(self, bootstrap):
        self.records = []
        """When each was sent, and how long its acknowledgement took."""
        self._stop = threading.Event()
        config = {"bootstrap.servers": bootstrap, "enable.idempotence": True, "log_level": 0}
        config |= {"request.timeout.ms": 300_000, "socket.timeout.ms": 300_000}
        self._producers = [Producer(config | {"client.id": f"p{n}"}) for n in range(3)]
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _run(self):
        while not self._stop.wait(0.2):
            for producer in self._producers:
                for topic, index in PLACES:
                    self._send(producer, topic, index)
                producer.poll(0)

    def _send(self, producer, topic, index):
        record = [time.monotonic(), None]
        self.records.append(record)

        def done(error, message):
            record[1] = None if error else message.latency()

        producer.produce(topic, bytes(1_000), partition=index, on_delivery=done)

    def acknowledged(self, seconds):
        """Wait for all records sent up to `seconds` from now; return the longest latency."""
        end = time.monotonic() + seconds
        until(lambda: self.records and self.records[-1][0] > end)
        sent = [one for one in self.records if one[0] <= end]
        until(lambda: all(latency is not None for _, latency in sent))
        return max(latency for _, latency in sent)

    def close(self):
        self._stop.set()
        self._thread.join()
        for producer in self._producers:
            producer.purge()
            producer.flush(0)
        self._producers.clear()


def check(cluster):
    command = [sys.executable, "-m", "orderwire", "cluster", "status", "--check"]
    done = subprocess.run(
        [*command, "--zookeeper", cluster.zookeeper], capture_output=True, text=True, check=False
    )
    return done.returncode, done.stdout


def total(cluster, metric, **labels):
    return sum(Scrape(one.http)(metric, **labels) or 0 for one in cluster.brokers)


def wait_until_healthy(cluster):
    until(lambda: all(get(one.http, "/readyz")[0] == 200 for one in cluster.brokers))
    bad = cluster.brokers[BAD]
    for topic in (mode.value for mode in Mode):
        until(lambda t=topic: Scrape(bad.http)("partition_isr", topic=t, partition="0"))
        until(lambda t=topic: total(cluster, "partition_isr", topic=t) == 3 * len(PLACEMENTS))


def elections(cluster):
    return sum(one.log.read_text().count(": Elected(") for one in cluster.brokers)


@pytest.fixture
def running(tmp_path):
    with ExitStack() as stack:
        stack.enter_context(small_disk(tmp_path / f"broker-{BAD}"))
        options = ("--http=127.0.0.1:0", "--preferred-after-s=1")
        cluster = stack.enter_context(ClusterProcess.start(tmp_path, *options))
        admin = AdminClient({"bootstrap.servers": cluster.bootstrap})
        topics = [
            NewTopic(
                mode.value,
                len(PLACEMENTS),
                replica_assignment=list(PLACEMENTS),
                config={"orderwire.mode": mode.value, "min.insync.replicas": "2"},
            )
            for mode in Mode
        ]
        for created in admin.create_topics(topics).values():
            created.result()
        del admin
        traffic = Traffic(cluster.bootstrap)
        stack.callback(traffic.close)
        traffic.acknowledged(0.5)
        wait_until_healthy(cluster)
        yield cluster, traffic
        assert not any("Traceback" in one.log.read_text() for one in cluster.brokers)


@pytest.mark.parametrize(
    "calls",
    [
        pytest.param("pwrite64", id="hung-writes"),
        pytest.param(SYNCS, id="hung-syncs"),
        pytest.param(None, id="full"),
    ],
)
def test_writes_continue_without_a_bad_disk(running, tmp_path, calls, record_property):
    cluster, traffic = running
    bad, state = cluster.brokers[BAD], "hung" if calls else "full"
    with delayed([bad], calls) if calls else filled(tmp_path / f"broker-{BAD}"):
        record_property("longest_acknowledgement_s", traffic.acknowledged(6))
        status, reasons = get(bad.http, "/readyz")
        assert status == 503
        assert f"disk is {state}" in reasons
        scrape = Scrape(bad.http)
        assert scrape(f"disk_{state}") == 1
        if calls:
            assert scrape("disk_oldest_operation_seconds") > 3
        if calls == SYNCS:
            assert scrape("disk_oldest_sync_seconds") > 3
        peer = Scrape(cluster.brokers[0].http)
        assert peer.values("bad_disk") == [peer("bad_disk", broker=str(BAD), state=state)] == [1]
        status, summary = check(cluster)
        assert status == 1
        assert f"broker {BAD}: the disk is {state}" in summary
    wait_until_healthy(cluster)
    traffic.acknowledged(0.5)
    assert check(cluster)[0] == 0


@pytest.mark.parametrize("calls", ["pwrite64", None], ids=["hung-writes", "full"])
def test_the_only_producer_leaves_the_lane_of_a_bad_follower(running, tmp_path, calls):
    cluster, traffic = running
    traffic.close()
    topic, config = Mode.ACTIVE_ACTIVE_LANES.value, {"bootstrap.servers": cluster.bootstrap}
    config |= {"request.timeout.ms": 300_000, "socket.timeout.ms": 300_000, "log_level": 0}
    producers = (Producer(config | {"client.id": f"lane{number}"}) for number in count())
    producer = next(
        each
        for each in producers
        if each.list_topics(topic).topics[topic].partitions[1].leader == BAD
    )
    results = []
    with delayed([cluster.brokers[BAD]], calls) if calls else filled(tmp_path / f"broker-{BAD}"):
        producer.produce(
            topic, bytes(100_000), partition=1, on_delivery=lambda e, _: results.append(e)
        )
        producer.flush(DEADLINE_S)
    assert results == [None]


@pytest.mark.parametrize(("slow", "delay"), [(slice(BAD, None), "300ms"), (slice(None), "5s")])
def test_slow_disks_cause_no_election(running, slow, delay):
    cluster, traffic = running
    before = elections(cluster)
    with delayed(cluster.brokers[slow], SYNCS, delay):
        end = time.monotonic() + 15
        until(lambda: traffic.records[-1][0] > end)
    traffic.acknowledged(0.5)
    wait_until_healthy(cluster)
    assert elections(cluster) == before


def test_clients_continue_through_a_long_zookeeper_outage(running, record_property):
    cluster, traffic = running
    config = {"bootstrap.servers": cluster.bootstrap, "log_level": 0}

    def consume(group):
        consumer = Consumer(config | {"group.id": group, "auto.offset.reset": "earliest"})
        consumer.subscribe([mode.value for mode in Mode])
        places = set()
        while len(places) < len(PLACES):
            if (message := consumer.poll(1)) is not None:
                assert message.error() is None
                places.add((message.topic(), message.partition()))
        consumer.commit(asynchronous=False)
        consumer.close()

    consume("before")
    until(lambda: total(cluster, "offline_partitions") == 0)
    before = elections(cluster)
    cluster.server.kill()
    record_property("longest_acknowledgement_s", traffic.acknowledged(35))
    assert total(cluster, "zookeeper_connected") == 0
    with closing(Traffic(cluster.bootstrap)) as new_producers:
        new_producers.acknowledged(0.5)
    consume("during")
    admin = AdminClient(config)
    listed = admin.list_consumer_groups().result()
    del admin
    assert ({each.group_id for each in listed.valid}, listed.errors) == ({"before", "during"}, [])
    cluster.server.start()
    wait_until_healthy(cluster)
    traffic.acknowledged(0.5)
    assert elections(cluster) == before
