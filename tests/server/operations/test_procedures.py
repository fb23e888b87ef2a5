"""The procedures of the operations guide, on the files and commands that it shows."""

import contextlib
import re
import shutil
import subprocess
import sys
import threading
from collections import defaultdict
from pathlib import Path

import pytest
import released
from broker_harness.ensemble import Ensemble
from broker_harness.monitoring import Scrape, free_address, get, until
from certificates import Authority
from click.testing import CliRunner
from confluent_kafka import Consumer, Producer, TopicPartition, admin
from polling import DEADLINE_S
from process_harness.systemd_unit import TEMPLATE
from snippets import section, snippets

from orderwire.broker.replication.settings import Mode
from orderwire.cli.main import main
from orderwire.net.child_process import reap, spawn
from orderwire.net.zookeeper.server import managed_zookeeper
from orderwire.server.broker import BrokerProcess

TOPICS = [mode.value for mode in Mode]
PARTITIONS = [(topic, index) for topic in TOPICS for index in range(3)]
BROKERS = (1, 2, 3)
SETUP = "docs/operating/deployment.md", "Brokers"
BACKUP = "docs/operating/recovery.md", "Brokers that run separately"
REBUILD = "docs/operating/recovery.md", "ZooKeeper is empty or was restored"


def documented(place, text):
    """Return the first code block under a page's heading that contains this text."""
    blocks = snippets(section(*place))
    return next(block.code for block in blocks if text in block.code)


def is_healthy(*options):
    return CliRunner().invoke(main, ["cluster", "status", "--check", *options]).exit_code == 0


def create_topics(client):
    manager = admin.AdminClient(client)
    until(lambda: len(manager.list_topics(timeout=DEADLINE_S).brokers) == 3)
    topics = [admin.NewTopic(mode, 3, 3, config={"orderwire.mode": mode}) for mode in TOPICS]
    released.results(manager.create_topics(topics))


class Traffic:
    """An idempotent producer and a consumer group on a topic of each replication mode."""

    def __init__(self, client, lane_bytes=0):
        self._headers = {(TOPICS[-1], 0): {"padding": bytes(lane_bytes)}}
        self.acknowledged, self.errors = defaultdict(list), []
        self.consumed = defaultdict(dict)
        self._client, self._stop = client, threading.Event()
        self._thread = threading.Thread(target=self._run)

    def __enter__(self):
        self._thread.start()
        return self

    def __exit__(self, *_):
        self._stop.set()
        self._thread.join()

    def advance(self, topics=TOPICS):
        """Wait until new records of every partition have been acknowledged and consumed."""
        goal = {key: len(self.acknowledged[key]) + 5 for key in PARTITIONS if key[0] in topics}
        until(lambda: self.errors or all(len(self.consumed[key]) >= goal[key] for key in goal))
        assert self.errors == []

    def _delivered(self, error, record):
        if error is not None:
            self.errors.append(error)
        self.acknowledged[record.topic(), record.partition()].append(record.value())

    def _run(self):
        producer = Producer(self._client | {"enable.idempotence": True})
        group = {"group.id": "billing", "auto.offset.reset": "earliest"}
        group |= {"auto.commit.interval.ms": 100, "heartbeat.interval.ms": 500}
        with contextlib.closing(Consumer(self._client | group)) as consumer:
            consumer.subscribe(TOPICS)
            number = 0
            while not self._stop.is_set():
                number += 1
                for topic, index in PARTITIONS:
                    headers = self._headers.get((topic, index), {})
                    producer.produce(
                        topic, b"%d" % number, None, index, self._delivered, headers=headers
                    )
                self._consume(consumer)
                producer.poll(0)
            if producer.flush(DEADLINE_S):
                self.errors.append("records were not acknowledged")
            until(lambda: self._consume(consumer) >= number * len(PARTITIONS))

    def _consume(self, consumer):
        for record in consumer.consume(1_000, 0.05):
            if record.error() is None:
                self.consumed[record.topic(), record.partition()][record.offset()] = record.value()
        return sum(map(len, self.consumed.values()))

    def check(self):
        """Every record was consumed in order, is stored once, and is committed by the group."""
        assert self.errors == []
        assert {
            key: list(read.values()) for key, read in self.consumed.items()
        } == self.acknowledged
        assert stored(self._client) == self.consumed
        assert committed(self._client) == {
            key: max(read) + 1 for key, read in self.consumed.items()
        }


def stored(client):
    records, ended = defaultdict(dict), set()

    def read():
        for record in consumer.consume(1_000, 0.1):
            key = record.topic(), record.partition()
            if record.error() is None:
                records[key][record.offset()] = record.value()
            elif record.error().name() == "_PARTITION_EOF":
                ended.add(key)
        return len(ended) == len(PARTITIONS)

    settings = {"group.id": "audit", "enable.auto.commit": False, "enable.partition.eof": True}
    with contextlib.closing(Consumer(client | settings)) as consumer:
        consumer.assign([TopicPartition(*key, 0) for key in PARTITIONS])
        until(read)
    return records


def committed(client):
    with contextlib.closing(Consumer(client | {"group.id": "billing"})) as consumer:
        offsets = consumer.committed([TopicPartition(*key) for key in PARTITIONS], DEADLINE_S)
    return {(each.topic, each.partition): each.offset for each in offsets}


class Host:
    """A directory in place of a machine, set up as the deployment guide says."""

    def __init__(self, root, number, ensemble, authority, stack):
        self.root, self._stack = root, stack
        self.address, self.http, internal = (free_address() for _ in range(3))
        self.etc, self.data = root / "etc/orderwire", root / "var/lib/orderwire/broker"
        self._replaced = {
            "/opt/orderwire/bin/orderwire": "orderwire",
            "/etc/orderwire": str(self.etc),
            "/var/lib": f"{root}/var/lib",
            "node-id = 1": f"node-id = {number}",
            "hall-1": f"hall-{number}",
            "127.0.0.1:9100": self.http,
            **{f"zk{n}:2181": address for n, address in ensemble.addresses.items()},
            **{f"{host}:9092": self.address for host in ("0.0.0.0", "10.0.0.1")},
            **{f"{host}:9192": internal for host in ("0.0.0.0", "10.0.0.1")},
        }
        self.etc.mkdir(parents=True)
        (self.etc / "broker.toml").write_text(self.local(documented(SETUP, "node-id =")))
        for file in (authority.ca, *authority.issue("broker")):
            shutil.copy(file, self.etc)
        secrets = {"users.txt": "admin=admin-password", "zookeeper-user.txt": "brokers:secret"}
        for name, text in secrets.items():
            (self.etc / name).write_text(text)
            (self.etc / name).chmod(0o600)

    def local(self, text):
        pattern = "|".join(map(re.escape, self._replaced))
        return re.sub(pattern, lambda found: self._replaced[found[0]], text)

    def start(self):
        (line,) = re.findall("ExecStart=(.*)", TEMPLATE.read_text())
        command = [sys.executable, "-m", *self.local(line.replace("%i", "broker")).split()]
        self.process = spawn(command, self.root / "journal")
        self._stack.callback(reap, self.process)

    def is_ready(self):
        assert self.process.poll() is None, (self.root / "journal").read_text()
        return get(self.http, "/readyz")[0] == 200

    def run(self, script):
        script = f'orderwire() {{ "{sys.executable}" -m orderwire "$@"; }}\n{self.local(script)}'
        done = subprocess.run(["bash", "-ec", script], cwd=self.etc, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
        return done.stdout + done.stderr


def start(hosts):
    for host in hosts:
        host.start()
    until(lambda: all(host.is_ready() for host in hosts))


def stop(hosts):
    for host in hosts:
        host.process.terminate()
    assert [reap(host.process, DEADLINE_S) for host in hosts] == [0] * len(hosts)


@pytest.mark.needs("systemd")
def test_the_systemd_unit_is_valid(tmp_path):
    unit = TEMPLATE.read_text()
    path = tmp_path / "orderwire@broker.service"
    path.write_text(unit.replace("/opt/orderwire/bin", str(Path(sys.executable).parent)))
    done = subprocess.run(["systemd-analyze", "verify", path], capture_output=True, text=True)
    assert (done.returncode, "orderwire" in done.stderr) == (0, False), done.stderr


def test_lose_a_zookeeper_server_replace_a_broker_back_up_and_restore(tmp_path):
    with contextlib.ExitStack() as stack:
        ensemble, authority = Ensemble(tmp_path, stack), Authority(tmp_path, "plant")
        hosts = [Host(tmp_path / f"host-{n}", n, ensemble, authority, stack) for n in BROKERS]
        start(hosts)
        client = released.login(",".join(host.address for host in hosts), "admin")
        client |= {"security.protocol": "SASL_SSL", "ssl.ca.location": str(authority.ca)}
        etc = hosts[0].etc
        status = [
            f"--zookeeper={','.join(ensemble.addresses.values())}/production",
            f"--zookeeper-user={etc}/zookeeper-user.txt",
            f"--internal-cert={etc}/broker.pem",
            f"--internal-key={etc}/broker.key",
            f"--internal-ca={etc}/ca.pem",
        ]
        create_topics(client)
        with Traffic(client) as traffic:
            traffic.advance()
            reap(ensemble.processes[ensemble.leader()])
            ensemble.leader()
            traffic.advance()
            until(lambda: is_healthy(*status))

            reap(hosts[2].process)
            assert not is_healthy(*status)
            traffic.advance()
            until(lambda: Scrape(hosts[0].http)("offline_partitions") == 0)
            hosts[2] = Host(tmp_path / "new-host", 3, ensemble, authority, stack)
            start(hosts[2:])
            until(lambda: is_healthy(*status))
            traffic.advance()
        traffic.check()
        for key, records in traffic.consumed.items():
            labels = {"topic": key[0], "partition": str(key[1])}
            assert Scrape(hosts[2].http)("partition_high_watermark", **labels) > max(records)

        stop(hosts)
        for host in hosts:
            host.run(documented(BACKUP, "-czf"))
        start(hosts)
        manager = admin.AdminClient(client)
        released.results(manager.delete_topics(TOPICS[:1]))
        producer = Producer(client)
        producer.produce(TOPICS[1], b"after the backup")
        assert producer.flush(DEADLINE_S) == 0

        stop(hosts)
        for number, host in zip(BROKERS, hosts, strict=True):
            host.run(documented(BACKUP, "-xpzf"))
            host.run(documented(REBUILD, "--export"))
            (host.etc / "broker1.json").rename(etc / f"broker{number}.json")
        rebuild = documented(REBUILD, "--summary")
        assert f"records the deletion of {TOPICS[0]}" in hosts[0].run(rebuild)
        hosts[0].run(rebuild.replace("/production", "/restored").replace("--dry-run", ""))
        status[0] = status[0].replace("/production", "/restored")
        for config in (host.etc / "broker.toml" for host in hosts):
            config.write_text(config.read_text().replace("/production", "/restored"))
        start(hosts)
        until(lambda: is_healthy(*status))
        traffic.check()
        producer = Producer(client)
        for topic, index in PARTITIONS:
            producer.produce(topic, b"after the restore", partition=index)
        assert producer.flush(DEADLINE_S) == 0
        assert [
            len(records) - len(traffic.consumed[key]) for key, records in stored(client).items()
        ] == [1] * len(PARTITIONS)


def test_back_up_and_restore_a_standalone_broker(tmp_path):
    def run(text):
        script = documented(BACKUP, text).replace("/var/lib/orderwire", str(tmp_path))
        subprocess.run(["bash", "-ec", script], cwd=tmp_path, check=True)

    with BrokerProcess.start(tmp_path / "broker") as broker:
        released.run("topic", "write", "t", "--bootstrap", broker.address, stdin="kept\n")
    run("-czf")
    with BrokerProcess.start(tmp_path / "broker") as broker:
        released.run("topic", "delete", "t", "--bootstrap", broker.address)
    run("-xpzf")
    with BrokerProcess.start(tmp_path / "broker") as broker:
        read = CliRunner().invoke(main, ["topic", "read", "t", "--bootstrap", broker.address])
    assert read.stdout.strip() == "kept"


@pytest.mark.needs("git")
def test_rolling_upgrade_under_traffic(tmp_path):
    source = released.check_out(released.RELEASES[-1], tmp_path)
    listen, http, outside = ({n: free_address() for n in BROKERS} for _ in range(3))
    client = {"bootstrap.servers": ",".join(listen.values()), "log_level": 0}

    def launch(number, directory, *options):
        """`python -m` prefers a package in the working directory."""
        command = [sys.executable, "-m", "orderwire", "broker", f"--node-id={number}", zookeeper]
        command += [f"--data={tmp_path}/broker-{number}", f"--listen={listen[number]}", *options]
        process = spawn(command, tmp_path / f"broker-{number}.log", cwd=directory)
        stack.callback(reap, process)
        return process

    with contextlib.ExitStack() as stack:
        server = stack.enter_context(managed_zookeeper(tmp_path / "zookeeper"))
        zookeeper = f"--zookeeper={server.address}"
        old = {number: launch(number, source) for number in BROKERS}
        create_topics(client)
        with Traffic(client, lane_bytes=20_000) as traffic:  # enough for a lane to be relayed
            for number in BROKERS:
                until(lambda: is_healthy(zookeeper))
                traffic.advance()
                old[number].terminate()
                assert reap(old[number], DEADLINE_S) == 0
                assert not is_healthy(zookeeper)
                traffic.advance()
                listener = f"--listener=name=outside,listen={outside[number]}"
                launch(number, tmp_path, f"--http={http[number]}", f"--rack=r{number}", listener)
                until(lambda n=number: get(http[n], "/readyz")[0] == 200)
            until(lambda: is_healthy(zookeeper))
            traffic.advance()
        traffic.check()
        assert stored({"bootstrap.servers": outside[1]}) == traffic.consumed
    for number in BROKERS:
        assert not re.search(
            "Traceback| (ERROR|CRITICAL) |malformed",
            (tmp_path / f"broker-{number}.log").read_text(),
        )
