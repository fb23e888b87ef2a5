"""Three broker processes and a ZooKeeper: what is acknowledged survives, whoever is killed."""

import contextlib
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from threading import Event, Thread
from typing import Any

import pytest
from broker_harness.cluster_client import (
    QUIET,
    Acked,
    in_sync,
    logs_of,
    make_topic,
    read_all,
    until,
)
from broker_harness.kafka_raw import RawClient
from confluent_kafka import Consumer, KafkaException, TopicPartition
from polling import DEADLINE_S
from process_state import is_running

from orderwire.broker.replication.settings import Mode
from orderwire.kafka.apis import ApiKey
from orderwire.kafka.generated.find_coordinator import FindCoordinatorRequest
from orderwire.net.zookeeper.server import ZookeeperServerSettings, managed_zookeeper
from orderwire_lab.chaos.cluster_process import ClusterProcess

pytestmark = pytest.mark.network
MAIN = "from orderwire.cli.main import main; main()"
MODES = list(Mode)


def run_cli(*order: str) -> str:
    done = subprocess.run(
        [sys.executable, "-c", MAIN, *order],
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=True,
    )
    return done.stdout


@pytest.mark.parametrize("mode", MODES, ids=lambda mode: mode.value)
def test_acked_messages_survive_a_leader_crash_and_the_leader_rejoins(
    tmp_path: Path, mode: Mode
) -> None:
    hour_ms = 3_600_000  # a failover that waited for the dead broker's session would time out
    with (
        managed_zookeeper(settings=ZookeeperServerSettings(session_ms_max=hour_ms)) as server,
        ClusterProcess.start(
            tmp_path, mode=mode, zookeeper=server.address, session_ms=hour_ms
        ) as cluster,
    ):
        make_topic(cluster.bootstrap, "t")
        every = Acked(cluster.bootstrap, "t", **{"enable.idempotence": True})
        every.send(100)
        every.flush()

        def broker_statuses() -> list[dict[str, object]]:
            answer = run_cli("cluster", "status", "--zookeeper", cluster.zookeeper, "--json")
            brokers: list[dict[str, object]] = json.loads(answer)["brokers"]
            return brokers

        places = [one for one in broker_statuses()[0]["partitions"] if one["topic"] == "t"]  # type: ignore[index, attr-defined]
        original = places[0]["original"]
        assert places[0]["isr"] == [0, 1, 2]
        cluster.brokers[original].kill()
        every.send(400, 0.01)
        every.flush()
        assert not every.errors
        cluster.restart(original)
        until(lambda: in_sync(cluster.bootstrap, "t") == [0, 1, 2], "it did not come back")
        every.send(100)
        every.flush()
        every.assert_all_in(read_all(cluster.bootstrap, "t", 600))

        def is_converged() -> bool:
            marks = {
                (one["high_watermark"], one["end_offset"])
                for broker in broker_statuses()
                for one in broker["partitions"]  # type: ignore[attr-defined]
                if one["topic"] == "t"
            }
            return len(marks) == 1 and len(broker_statuses()) == 3

        until(is_converged, "the replicas did not become level")
        topic = next(
            path.name
            for path in (tmp_path / "broker-0" / "topics").iterdir()
            if not list(path.glob("1"))
        )
        assert cluster.stop() == [0, 0, 0]
        logs = [logs_of(tmp_path / f"broker-{index}", topic) for index in range(3)]
        assert logs[0]
        assert logs[0] == logs[1] == logs[2]
        for broker in cluster.brokers:
            assert "Traceback" not in broker.log.read_text()


def test_a_cluster_from_the_shell_leaves_nothing_behind(tmp_path: Path) -> None:
    order = [sys.executable, "-c", MAIN, "cluster", "up", "--mode", "active-standby", "--json"]
    with subprocess.Popen(order, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        try:
            told = json.loads(process.stdout.readline())
            make_topic(told["bootstrap"], "t")
            every = Acked(told["bootstrap"], "t")
            every.send(10)
            every.flush()
            shown = run_cli("cluster", "status", "--zookeeper", told["zookeeper"], "--topic", "t")
            assert "active-standby" in shown
            assert "0,1,2" in shown
        finally:
            process.terminate()
        assert process.wait(DEADLINE_S) == 0
    for broker in told["brokers"]:
        assert not is_running(broker["pid"])


def test_brokers_end_with_the_shell_that_is_killed(tmp_path: Path) -> None:
    order = [sys.executable, "-c", MAIN, "cluster", "up", "--replicas", "1", "--json"]
    order.append(f"--data={tmp_path}")  # who is killed removes nothing
    with subprocess.Popen(order, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        told = json.loads(process.stdout.readline())
        process.kill()
    until(
        lambda: not any(is_running(one["pid"]) for one in told["brokers"]),
        "a broker goes on alone",
    )


def test_a_killed_broker_is_restarted_at_its_address(tmp_path: Path) -> None:
    with cluster_up(f"--data={tmp_path}", "--json") as process:
        assert process.stdout is not None
        assert process.stderr is not None
        told = json.loads(process.stdout.readline())
        os.kill(told["brokers"][0]["pid"], signal.SIGKILL)
        assert any("broker-0 exited with status -9" in line for line in process.stderr)
        assert any(f"broker-0 listens on {told['bootstrap']} " in line for line in process.stderr)
        run_cli("topic", "create", "t", "--bootstrap", told["bootstrap"])
        process.terminate()
        assert process.wait(DEADLINE_S) == 0


@contextlib.contextmanager
def cluster_up(*options: str) -> "Iterator[subprocess.Popen[str]]":
    """Killed when the test fails: else it is waited for."""
    order = [sys.executable, "-c", MAIN, "cluster", "up", "--replicas", "1", *options]
    pipe = subprocess.PIPE
    with subprocess.Popen(order, stdout=pipe, stderr=pipe, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def test_a_failed_start_reports_its_cause(tmp_path: Path) -> None:
    """A busy port is a failure, a wrong option a wrong use; what an earlier start wrote is old."""
    data = f"--data={tmp_path}"
    with socket.create_server(("127.0.0.1", 0)) as busy:
        with cluster_up(data, f"--listen=127.0.0.1:{busy.getsockname()[1]}") as process:
            told = process.communicate(timeout=DEADLINE_S)
        assert process.returncode == 1
        assert "address already in use" in told[1]
    with cluster_up(data, "--broker-option=--flush=sometimes") as process:
        told = process.communicate(timeout=DEADLINE_S)
    assert process.returncode == 2
    assert "'sometimes' is not one of" in told[1]
    assert "address already in use" not in told[1]


def test_waiting_for_zookeeper_is_reported_and_can_be_interrupted(tmp_path: Path) -> None:
    with cluster_up(f"--data={tmp_path}", "--zookeeper=127.0.0.1:1") as process:
        assert process.stderr is not None
        assert "waiting for the brokers to start" in process.stderr.readline()
        log = tmp_path / "broker-0.log"
        until(lambda: "waiting for ZooKeeper at 127.0.0.1:1" in log.read_text(), "it says nothing")
        assert "Connection refused" in log.read_text()
        process.send_signal(signal.SIGINT)
        assert process.wait(DEADLINE_S) == 0


def test_status_reports_when_there_is_nothing_to_show(tmp_path: Path) -> None:
    def refused(*options: str) -> str:
        order = [sys.executable, "-c", MAIN, "cluster", "status", *options]
        done = subprocess.run(
            order, capture_output=True, text=True, timeout=DEADLINE_S, check=False
        )
        assert done.returncode == 1
        assert done.stdout == ""
        return done.stderr

    # The frozen broker must stay registered for as long as the command may take.
    with ClusterProcess.start(tmp_path, replicas=1, session_ms=60_000) as cluster:
        here = f"--zookeeper={cluster.zookeeper}"
        assert "unknown topic 'missing'" in refused(here, "--topic=missing")
        assert "no live broker is registered at" in refused(f"{here}/elsewhere")
        cluster.freeze(0)
        assert "does not respond: timed out" in refused(here)
        cluster.thaw(0)


def test_a_broker_that_was_killed_is_back_at_once_whatever_its_session(tmp_path: Path) -> None:
    """It ends its own old session by the key in its locked directory."""
    hour_ms = 3_600_000  # the old session cannot expire during the test
    with (
        managed_zookeeper(settings=ZookeeperServerSettings(session_ms_max=hour_ms)) as server,
        ClusterProcess.start(tmp_path, zookeeper=server.address, session_ms=hour_ms) as cluster,
    ):
        make_topic(cluster.bootstrap, "t")
        every = Acked(cluster.bootstrap, "t")
        every.send(10)
        every.flush()
        key = tmp_path / "broker-1" / "zookeeper-session"
        assert key.stat().st_mode & 0o777 == 0o600
        cluster.brokers[1].kill()
        cluster.restart(1)
        until(lambda: in_sync(cluster.bootstrap, "t") == [0, 1, 2], "it did not come back")
        every.send(10)
        every.flush()
        assert cluster.stop() == [0, 0, 0]
        assert not key.exists()


@pytest.mark.parametrize("mode", MODES, ids=lambda mode: mode.value)
def test_a_broker_that_lost_its_disk_is_not_elected_alone(tmp_path: Path, mode: Mode) -> None:
    """All end at once, one comes back first with nothing: what was acknowledged is not gone."""
    with ClusterProcess.start(tmp_path, mode=mode, session_ms=2_000) as cluster:
        make_topic(cluster.bootstrap, "t")
        every = Acked(cluster.bootstrap, "t")
        every.send(50)
        every.flush()
        for broker in cluster.brokers:
            broker.kill()
        shutil.rmtree(tmp_path / "broker-0")
        cluster.restart(0)
        time.sleep(4)
        cluster.restart(1)
        cluster.restart(2)
        until(lambda: in_sync(cluster.bootstrap, "t") == [0, 1, 2], "it did not come back")
        assert read_all(cluster.bootstrap, "t", 50) == every.at


class Spread(Acked):
    """Over partitions, which have the same offsets."""

    def _done(self, error: Any, message: Any) -> None:
        if error is not None:
            self.errors.append(str(error))


class Reader(Thread):
    """A member of a group that commits each message it has read, and remembers what was told."""

    def __init__(self, bootstrap: str, ended: Event) -> None:
        super().__init__()
        self.settings = {
            "bootstrap.servers": bootstrap,
            "group.id": "readers",
            "enable.auto.commit": False,
            "auto.offset.reset": "earliest",
            "session.timeout.ms": 6_000,
            **QUIET,
        }
        self.ended = ended
        self.read: list[tuple[int, bytes]] = []
        self.told: list[tuple[float, int, int]] = []
        """When, of which partition, up to where."""
        self.failed = 0

    def run(self) -> None:
        consumer = Consumer(self.settings)
        consumer.subscribe(["t"])
        while not self.ended.is_set():
            message = consumer.poll(0.2)
            if message is None or message.error():
                continue
            self.read.append((message.partition(), message.value()))
            try:
                done = consumer.commit(message=message, asynchronous=False)
            except KafkaException:
                self.failed += 1  # not known: it may be there
                continue
            for place in done:
                if place.error is None:
                    self.told.append((time.monotonic(), place.partition, place.offset))
        consumer.close()


def coordinator_of(bootstrap: str, group: str) -> int:
    for address in bootstrap.split(","):
        with contextlib.suppress(ConnectionRefusedError), RawClient(address) as raw:
            ask = FindCoordinatorRequest(group)
            found = raw.call_with_retries(
                ApiKey.FIND_COORDINATOR, 3, ask, lambda each: [each.error_code]
            )
            return int(found.node_id)
    raise AssertionError("no broker answers")


def committed(bootstrap: str) -> dict[int, int]:
    asker = Consumer({"bootstrap.servers": bootstrap, "group.id": "readers", **QUIET})
    places = asker.committed([TopicPartition("t", index) for index in range(2)], DEADLINE_S)
    asker.close()
    return {place.partition: place.offset for place in places}


def test_a_group_continues_when_its_coordinator_is_killed(tmp_path: Path) -> None:
    """No committed offset is lost or goes back."""
    with ClusterProcess.start(tmp_path, session_ms=8_000) as cluster:
        make_topic(cluster.bootstrap, "t", 2)
        every = Spread(cluster.bootstrap, "t", **{"enable.idempotence": True})
        ended = Event()
        readers = [Reader(cluster.bootstrap, ended) for _ in range(2)]
        for one in readers:
            one.start()
        try:
            until(
                lambda: every.send(5, 0.01) is None and all(len(one.told) > 5 for one in readers),
                "both members should read",
            )
            gone = coordinator_of(cluster.bootstrap, "readers")
            cluster.brokers[gone].kill()
            killed = time.monotonic()
            until(
                lambda: (
                    every.send(5, 0.01) is None
                    and sum(at > killed + 0.5 for one in readers for at, _, _ in one.told) > 20
                ),
                "the group does not go on",
            )
            every.flush()
            assert not every.errors
            until(
                lambda: (
                    {value for one in readers for _, value in one.read}
                    >= {b"%d" % number for number in range(every.sent)}
                ),
                "something was never read",
            )
        finally:
            ended.set()
            for one in readers:
                one.join(DEADLINE_S)
        assert coordinator_of(cluster.bootstrap, "readers") != gone
        now = committed(cluster.bootstrap)
        for partition in range(2):
            told = sorted(each for one in readers for each in one.told if each[1] == partition)
            ends = [end for _, _, end in told]
            assert ends, "both partitions are read"
            assert now[partition] >= max(ends), "a committed offset is lost"
            before = [end for at, _, end in told if at <= killed]
            after = [end for at, _, end in told if at > killed]
            assert not before or not after or min(after) >= max(before), "it went back"
