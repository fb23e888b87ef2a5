"""Brokers as operators start them: credentials, advertised addresses, ACL and group limits."""

import asyncio
import json
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from uuid import uuid4

import pytest
from broker_harness.cluster_client import QUIET, Acked, until
from confluent_kafka import Consumer, KafkaError, KafkaException, TopicPartition
from confluent_kafka.admin import AclBinding, AclBindingFilter, AdminClient, NewTopic
from polling import DEADLINE_S

from orderwire.base.znodes import Znode
from orderwire.net.zookeeper.client import ZookeeperClient
from orderwire.net.zookeeper.errors import ZookeeperRefused
from orderwire.net.zookeeper.server import managed_zookeeper
from orderwire.server.broker import BrokerProcess

pytestmark = pytest.mark.network

LOGIN = {
    "security.protocol": "SASL_PLAINTEXT",
    "sasl.mechanism": "SCRAM-SHA-256",
    "sasl.username": "root",
    "sasl.password": "secret",
}


@pytest.fixture(scope="module")
def server() -> Iterator[str]:
    with managed_zookeeper() as running:
        yield running.address


@pytest.fixture
def zookeeper(server: str) -> str:
    return f"{server}/{uuid4().hex}"


@pytest.fixture
def sasl(tmp_path: Path) -> list[str]:
    users = tmp_path / "users"
    users.touch(0o600)
    users.write_text("root=secret\n")
    return ["--sasl=SCRAM-SHA-256", f"--users={users}", "--authorize", "--super-user=User:root"]


def admin_of(broker: BrokerProcess, **settings: str) -> AdminClient:
    return AdminClient({"bootstrap.servers": broker.address, **QUIET, **settings})


def create(admin: AdminClient, name: str, **config: str) -> None:
    admin.create_topics([NewTopic(name, 1, config=config)])[name].result(DEADLINE_S)


def read_anonymously(zookeeper: str, path: str) -> Znode:
    async def read() -> Znode:
        async with ZookeeperClient(zookeeper) as client:
            return await client.get(f"/orderwire/{path}")

    return asyncio.run(read())


def test_all_acls_are_created_and_deleted_with_one_commit_each(
    tmp_path: Path, zookeeper: str, sasl: list[str]
) -> None:
    rules = [("TOPIC", f"t{n}", "LITERAL", "User:ann", "*", "READ", "ALLOW") for n in range(10_001)]
    everything = AclBindingFilter("ANY", None, "ANY", None, None, "ANY", "ANY")
    options = [f"--zookeeper={zookeeper}", *sasl]
    with BrokerProcess.start(tmp_path / "1", *options) as first:
        admin = admin_of(first, **LOGIN)
        *created, excess = admin.create_acls([AclBinding(*rule) for rule in rules]).values()
        assert {future.exception(DEADLINE_S) for future in created} == {None}
        assert "limit of 10000 ACLs" in str(excess.exception(DEADLINE_S))
        with BrokerProcess.start(tmp_path / "2", "--node-id=2", *options) as second:
            first.stop()
            admin = admin_of(second, **LOGIN)
            assert len(admin.describe_acls(everything).result(DEADLINE_S)) == 10_000
            deleted = admin.delete_acls([AclBindingFilter(*rule) for rule in rules[1:-1]])
            assert {len(future.result(DEADLINE_S)) for future in deleted.values()} == {1}
            assert admin.describe_acls(everything).result(DEADLINE_S) == [AclBinding(*rules[0])]
    assert read_anonymously(zookeeper, "config/acls").version == 1


def test_adding_a_zookeeper_user_restricts_existing_znodes(
    tmp_path: Path, zookeeper: str, sasl: list[str]
) -> None:
    async def join_domain(name: str) -> None:
        async with ZookeeperClient(zookeeper) as client:
            await client.ensure(f"/orderwire/domains/{name}")

    options = [f"--zookeeper={zookeeper}", *sasl]
    with BrokerProcess.start(tmp_path / "data", *options) as broker:
        create(admin_of(broker, **LOGIN), "t")
        first_log = broker.log.read_text()
    asyncio.run(join_domain("before"))
    (user := tmp_path / "user").write_text("brokers:password")
    with BrokerProcess.start(tmp_path / "data", *options, f"--zookeeper-user={user}") as broker:
        admin = admin_of(broker, **LOGIN)
        assert "t" in admin.list_topics(timeout=DEADLINE_S).topics
        for path in ("", "config", "config/secret", "config/users/root", "topics/t/0/isr"):
            with pytest.raises(ZookeeperRefused):
                read_anonymously(zookeeper, path)
        asyncio.run(join_domain("after"))
    assert "--zookeeper-user" in first_log


def test_standalone_credentials_are_private(tmp_path: Path, sasl: list[str]) -> None:
    file = tmp_path / "data" / "security.json"
    for _ in range(2):
        with BrokerProcess.start(file.parent, *sasl):
            assert file.stat().st_mode & 0o777 == 0o600
        file.chmod(0o644)


def test_advertised_wildcard_means_the_listeners_address(tmp_path: Path, zookeeper: str) -> None:
    options = ["--advertise=0.0.0.0:9092", "--internal-advertise=[::]:9192"]
    with BrokerProcess.start(tmp_path / "data", f"--zookeeper={zookeeper}", *options):
        registered = json.loads(read_anonymously(zookeeper, "brokers/1").data)
    assert (registered["host"], registered["internal"]) == ("127.0.0.1", "127.0.0.1:9192")


IN_NAMESPACE = """
import asyncio, pathlib, subprocess
from orderwire.server.broker import BrokerProcess
from orderwire.net.zookeeper.client import ZookeeperClient
from orderwire.net.zookeeper.server import ZookeeperServerSettings, managed_zookeeper

async def main():
    subprocess.run("ip link set lo up && ip address add 192.0.2.1 dev lo", shell=True, check=True)
    with managed_zookeeper(None, ZookeeperServerSettings(host="192.0.2.1", insecure=True)) as zk:
        options = [f"--zookeeper={zk.address}", "--internal-listen=0.0.0.0:9192", "--insecure"]
        with BrokerProcess.start(pathlib.Path("data"), *options, listen="0.0.0.0:9092"):
            async with ZookeeperClient(zk.address) as client:
                print((await client.get("/orderwire/brokers/1")).data.decode())

asyncio.run(main())
"""


@pytest.mark.needs("root")
def test_wildcard_listeners_advertise_the_interface_towards_zookeeper(tmp_path: Path) -> None:
    isolated = ["unshare", "--map-root-user", "--net"]
    if not shutil.which("unshare") or subprocess.call([*isolated, "ip", "link"]):
        pytest.skip("needs unprivileged network namespaces and iproute2")
    command = [*isolated, sys.executable, "-c", IN_NAMESPACE]
    registered = json.loads(subprocess.check_output(command, cwd=tmp_path))
    assert (registered["host"], registered["internal"]) == ("192.0.2.1", "192.0.2.1:9192")


def test_degraded_cluster_refuses_topics_below_min_insync(tmp_path: Path, zookeeper: str) -> None:
    member = f"--zookeeper={zookeeper}"
    with BrokerProcess.start(tmp_path / "1", member) as first:
        admin = admin_of(first)

        def brokers() -> int:
            return len(admin.list_topics(timeout=DEADLINE_S).brokers)

        with BrokerProcess.start(tmp_path / "2", member, "--node-id=2"):
            until(lambda: brokers() == 2, "the second broker did not join")
            create(admin, "two")
        admin = admin_of(first)
        until(lambda: brokers() == 1, "the second broker did not leave")
        with pytest.raises(KafkaException, match="needs 2 live brokers"):
            create(admin, "t")
        assert admin.list_topics("auto", DEADLINE_S).topics["auto"].error is not None
        until(lambda: "cannot auto-create" in first.log.read_text(), "nothing was logged")
        create(admin, "lenient", **{"min.insync.replicas": "1"})
    with (
        BrokerProcess.start(tmp_path / "1", member) as first,
        pytest.raises(KafkaException, match="needs 2 live brokers"),
    ):
        create(admin_of(first), "t")


def test_min_insync_counts_brokers_that_hold_no_topic(tmp_path: Path, zookeeper: str) -> None:
    member = f"--zookeeper={zookeeper}"
    BrokerProcess.start(tmp_path / "2", member, "--node-id=2").stop()
    with (
        BrokerProcess.start(tmp_path / "1", member) as broker,
        pytest.raises(KafkaException, match="needs 2 live brokers"),
    ):
        create(admin_of(broker), "t")


def test_cluster_of_one_enforces_only_explicit_min_insync(tmp_path: Path, zookeeper: str) -> None:
    member = f"--zookeeper={zookeeper}"
    with BrokerProcess.start(tmp_path / "1", member) as broker:
        create(admin_of(broker), "t")
        producer = Acked(broker.address, "t")
        producer.send(1)
        producer.flush()
        assert producer.at == {0: b"0"}
        with pytest.raises(KafkaException, match="needs 2 live brokers"):
            create(admin_of(broker), "strict", **{"min.insync.replicas": "2"})
        assert "has one replica" in broker.log.read_text()
    strict = "--topic-config=min.insync.replicas=2"
    with (
        BrokerProcess.start(tmp_path / "1", member, strict) as broker,
        pytest.raises(KafkaException, match="needs 2 live brokers"),
    ):
        create(admin_of(broker), "strict")


def test_group_limit_reaches_the_application_and_the_log(tmp_path: Path) -> None:
    with BrokerProcess.start(tmp_path / "data", "--groups-max=1") as broker:
        create(admin_of(broker), "t")
        settings = {"bootstrap.servers": broker.address, **QUIET}
        offsets = [TopicPartition("t", 0, 0)]
        with closing(Consumer({**settings, "group.id": "first"})) as consumer:
            consumer.commit(offsets=offsets, asynchronous=False)
        with closing(Consumer({**settings, "group.id": "second"})) as consumer:
            consumer.subscribe(["t"])
            assert consumer.poll(DEADLINE_S).error().code() == KafkaError.POLICY_VIOLATION
            with pytest.raises(KafkaException, match="POLICY_VIOLATION"):
                consumer.commit(offsets=offsets, asynchronous=False)
        assert broker.log.read_text().count("refused new consumer group 'second'") == 1
