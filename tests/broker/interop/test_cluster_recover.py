"""Real brokers refuse missing, stale and foreign metadata, and `cluster recover` rebuilds it."""

import json
import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from broker_harness.cluster_client import Acked, in_sync, make_topic, read_all, until
from click.testing import CliRunner
from confluent_kafka import Consumer, ElectionType, TopicPartition
from confluent_kafka import admin as kafka
from kazoo.client import KazooClient
from polling import DEADLINE_S

from orderwire.broker.replication.settings import Mode
from orderwire.cli.cluster import command
from orderwire.net.zookeeper.server import managed_zookeeper
from orderwire.server.broker import BrokerDidNotStart, BrokerProcess
from orderwire_lab.chaos.cluster_process import ClusterProcess


@pytest.fixture(scope="module")
def zookeeper() -> Iterator[str]:
    with managed_zookeeper() as server:
        yield server.address


def recover(*options: str) -> Any:
    result = CliRunner().invoke(command, ["recover", "--json", *options], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout or "null")


def produce(address: str, topic: str, count: int, **settings: Any) -> dict[int, bytes]:
    # With several batches in flight, librdkafka may report no offset for one that it retries.
    settings |= {"enable.idempotence": True, "max.in.flight": 1}
    producer = Acked(address, topic, **settings)
    producer.send(count)
    producer.flush()
    assert len(producer.at) == count, producer.errors
    return producer.at


def group_offset(address: str, topic: str, commit: int | None = None, **settings: Any) -> int:
    with closing(Consumer({"bootstrap.servers": address, "group.id": "g", **settings})) as consumer:
        found = consumer.committed([TopicPartition(topic, 0)], 60)[0].offset
        if commit is not None:
            consumer.commit(offsets=[TopicPartition(topic, 0, commit)], asynchronous=False)
        return int(found)


def files(folder: Path, pattern: str = "**/*") -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in folder.glob(pattern) if path.is_file()}


def results(futures: dict[Any, Any]) -> list[Any]:
    return [future.result(DEADLINE_S) for future in futures.values()]


def test_a_restored_zookeeper_is_refused_and_recovered_in_every_mode(tmp_path: Path) -> None:
    folder, written = tmp_path / "my cluster", {}
    with ClusterProcess.start(folder) as cluster:
        make_topic(cluster.bootstrap, "deleted")
        for mode in Mode:
            make_topic(cluster.bootstrap, mode.value, **{"orderwire.mode": mode.value})
            written[mode.value] = produce(cluster.bootstrap, mode.value, 5)
        shutil.copytree(folder / "zookeeper", tmp_path / "backup")
        make_topic(cluster.bootstrap, "late", **{"retention.ms": "123456789"})
        group_offset(cluster.bootstrap, "late", commit=3)
        cluster.brokers[0].stop()  # The backup has this lagging broker in every ISR.
        address = cluster.brokers[1].address
        for topic in [*written, "late"]:
            written[topic] = written.get(topic, {}) | produce(address, topic, 5)
        admin = kafka.AdminClient({"bootstrap.servers": address})
        results(admin.delete_topics(["deleted"]))
        for broker in cluster.brokers:
            broker.kill()
    shutil.rmtree(folder / "zookeeper")
    shutil.copytree(tmp_path / "backup", folder / "zookeeper")
    logs = files(folder, "broker-*/topics/**/*")
    with pytest.raises(BrokerDidNotStart, match=r"older than.*orderwire cluster recover"):
        ClusterProcess.start(folder).stop()
    assert files(folder, "broker-*/topics/**/*") == logs

    before = files(folder)
    preview = recover(f"--data={folder}", "--dry-run")
    assert files(folder) == before
    assert recover(f"--data={folder}") == preview | {"dry_run": False}
    with ClusterProcess.start(folder) as cluster:
        admin = kafka.AdminClient({"bootstrap.servers": cluster.bootstrap})
        assert set(admin.list_topics(timeout=DEADLINE_S).topics) == {*written, "__consumer_offsets"}
        (configs,) = results(admin.describe_configs([kafka.ConfigResource("topic", "late")]))
        assert configs["retention.ms"].value == "123456789"
        assert group_offset(cluster.bootstrap, "late") == 3
        for topic, records in written.items():
            until(lambda t=topic: in_sync(cluster.bootstrap, t) == [0, 1, 2], "a replica lags")
            more = produce(cluster.bootstrap, topic, 5)
            assert read_all(cluster.bootstrap, topic, len(records) + 5) == records | more


def test_a_standalone_broker_becomes_a_member_and_survives_a_wipe(
    tmp_path: Path, zookeeper: str
) -> None:
    data, users = tmp_path / "data", tmp_path / "users"
    users.touch(0o600)
    users.write_text("root=toor-toor\n")
    secure = ["--sasl=SCRAM-SHA-256", "--authorize", "--super-user=User:root"]
    login: dict[str, Any] = {
        "security.protocol": "SASL_PLAINTEXT",
        "sasl.mechanism": "SCRAM-SHA-256",
        "sasl.username": "root",
        "sasl.password": "toor-toor",
    }
    rule = ("TOPIC", "t", "LITERAL", "User:eve", "*", "READ", "DENY")
    keep = kafka.ConfigEntry(
        "log.retention.ms", "-1", incremental_operation=kafka.AlterConfigOpType.SET
    )
    retention = kafka.ConfigResource("broker", "1", incremental_configs=[keep])
    with BrokerProcess.start(data, *secure, f"--users={users}") as broker:
        records = produce(broker.address, "t", 5, **login)
        group_offset(broker.address, "t", commit=4, **login)
        admin = kafka.AdminClient({"bootstrap.servers": broker.address, **login})
        results(admin.create_acls([kafka.AclBinding(*rule)]))
        results(admin.incremental_alter_configs([retention]))

    def check(address: str) -> None:
        count = len(records) + 2
        records.update(produce(address, "t", 2, **login))
        assert read_all(address, "t", count, **login) == records
        assert group_offset(address, "t", **login) == 4
        admin = kafka.AdminClient({"bootstrap.servers": address, **login})
        assert len(admin.describe_acls(kafka.AclBindingFilter(*rule)).result(DEADLINE_S)) == 1
        assert (
            admin.describe_configs([retention])[retention].result(DEADLINE_S)[keep.name].value
            == "-1"
        )

    member = f"--zookeeper={zookeeper}/first"
    with pytest.raises(BrokerDidNotStart, match=r"standalone broker.*cluster recover"):
        BrokerProcess.start(data, member).stop()
    recover(f"--data={data}", member)
    with BrokerProcess.start(data, member, *secure) as broker:
        check(broker.address)
        with closing(KazooClient(zookeeper)) as client:
            client.start()
            client.delete("/first/orderwire/cluster_id")
            client.delete("/first", recursive=True)
            client.stop()
        until(lambda: not broker.is_running, "the broker did not notice the wipe")
        assert broker.stop() == 1
    recover(f"--data={data}", f"--export={tmp_path / 'summary'}")
    recover(f"--summary={tmp_path / 'summary'}", member)
    with (
        BrokerProcess.start(data, member, *secure) as broker,
        BrokerProcess.start(tmp_path / "second", member, "--node-id=2", *secure),
    ):
        admin = kafka.AdminClient({"bootstrap.servers": broker.address, **login})
        until(
            lambda: admin.list_topics("t", DEADLINE_S).topics["t"].partitions[0].isrs == [1, 2],
            "the second broker did not get a replica",
        )
        check(broker.address)


def test_a_directory_in_the_wrong_place_is_refused(tmp_path: Path, zookeeper: str) -> None:
    data, copy, member = tmp_path / "data", tmp_path / "copy", f"--zookeeper={zookeeper}/right"
    with BrokerProcess.start(data, member) as broker:
        records = produce(broker.address, "t", 3)
        shutil.copytree(data, copy, ignore=shutil.ignore_patterns("*.new"))
        for options, message in [
            ([member, "--node-id=2"], "belongs to broker 1, not 2"),
            ([f"--zookeeper={zookeeper}/mistyped"], "holds no cluster"),
            ([], "Start it with --zookeeper"),
        ]:
            with pytest.raises(BrokerDidNotStart, match=message):
                BrokerProcess.start(copy, *options).stop()
        assert read_all(broker.address, "t", 3) == records
        assert "lost its ZooKeeper session" not in broker.log.read_text()


@pytest.mark.parametrize("last_in_sync", [False, True])
def test_a_restored_directory_does_not_truncate_other_replicas(
    tmp_path: Path, zookeeper: str, last_in_sync: bool
) -> None:
    folder, ensemble = tmp_path / "cluster", f"{zookeeper}/{tmp_path.name}"
    topics = [mode.value for mode in Mode]

    def wait_for_isr(address: str, isr: list[int]) -> None:
        until(lambda: all(in_sync(address, t) == isr for t in topics), f"an ISR is not {isr}")

    def start() -> ClusterProcess:
        lenient = "--topic-config=min.insync.replicas=1"
        return ClusterProcess.start(folder, lenient, zookeeper=ensemble)

    with start() as cluster:
        for topic in topics:
            make_topic(cluster.bootstrap, topic, **{"orderwire.mode": topic})
        written = {topic: produce(cluster.bootstrap, topic, 5) for topic in topics}
        cluster.brokers[0].stop()
        shutil.copytree(folder / "broker-0", tmp_path / "backup")
        cluster.restart(0)
        wait_for_isr(cluster.bootstrap, [0, 1, 2])
        for topic in topics:
            written[topic] |= produce(cluster.bootstrap, topic, 5)
        if last_in_sync:
            cluster.brokers[2].stop()
            cluster.brokers[1].stop()
            # Lanes shrink the ISR only on a write. The restore loses this record's only replica.
            produce(cluster.brokers[0].address, "active-active-lanes", 1)
            wait_for_isr(cluster.brokers[0].address, [0])
        else:
            for broker in cluster.brokers:
                broker.kill()
    shutil.rmtree(folder / "broker-0")
    shutil.copytree(tmp_path / "backup", folder / "broker-0")
    with start() as cluster:
        assert "restored from a backup" in cluster.brokers[0].log.read_text()
        admin = kafka.AdminClient({"bootstrap.servers": cluster.bootstrap})
        if last_in_sync:
            until(
                lambda: not admin.elect_leaders(ElectionType.UNCLEAN).result(DEADLINE_S),
                "no leader",
            )
        wait_for_isr(cluster.bootstrap, [0, 1, 2])
        for topic, records in written.items():
            more = produce(cluster.bootstrap, topic, 5)
            assert read_all(cluster.bootstrap, topic, 15) == records | more
