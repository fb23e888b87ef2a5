"""Clients are referred to the listener that they came through, and meet its security."""

import contextlib

import pytest
import released
from broker_harness.cluster_client import until
from broker_harness.monitoring import free_address
from certificates import Authority
from confluent_kafka import Consumer, KafkaException, Producer, admin
from polling import DEADLINE_S

from orderwire.server.broker import BrokerDidNotStart, BrokerProcess
from orderwire_lab.chaos.cluster_process import ClusterProcess


def brokers_of(client):
    found = admin.AdminClient(client).list_topics(timeout=DEADLINE_S).brokers
    return {number: f"{broker.host}:{broker.port}" for number, broker in found.items()}


def test_each_listener_has_its_own_address_and_security(tmp_path):
    authority = Authority(tmp_path, "plant")
    cert, key = authority.issue("broker")
    (tmp_path / "users").write_text("root=root-password\n")
    (tmp_path / "users").chmod(0o600)
    secure, translated = (int(free_address().partition(":")[2]) for _ in range(2))
    (tmp_path / "broker.toml").write_text(f"""
        users = "users"
        authorize = true
        super-user = "User:root"
        rack = "hall 1"
        [[listener]]
        name = "secure"
        listen = "127.0.0.1:{secure}"
        tls-cert = "{cert.relative_to(tmp_path)}"
        tls-key = "{key.relative_to(tmp_path)}"
        sasl = ["PLAIN", "SCRAM-SHA-256"]
        [[listener]]
        name = "translated"
        listen = "127.0.0.1:{translated}"
        advertise = "localhost:{translated}"
    """)
    with BrokerProcess.start(tmp_path / "data", f"--config={tmp_path}/broker.toml") as broker:
        root = released.login(f"127.0.0.1:{secure}", "root")
        root |= {"security.protocol": "SASL_SSL", "ssl.ca.location": str(authority.ca)}
        anonymous = {"bootstrap.servers": f"127.0.0.1:{translated}"}
        assert brokers_of(root) == {1: f"127.0.0.1:{secure}"}
        assert brokers_of(anonymous) == {1: f"localhost:{translated}"}
        assert brokers_of({"bootstrap.servers": broker.address}) == {1: broker.address}

        allowed, denied = admin.AdminClient(root), admin.AdminClient(anonymous)
        released.results(allowed.create_topics([admin.NewTopic("orders", 2)]))
        with pytest.raises(KafkaException, match="AUTHORIZATION_FAILED"):
            released.results(denied.delete_topics(["orders"]))
        (node,) = allowed.describe_cluster().result(DEADLINE_S).nodes
        assert (node.port, node.rack) == (secure, "hall 1")

        with pytest.raises(BrokerDidNotStart, match="in use"):
            BrokerProcess.start(tmp_path / "b", f"--listener=name=x,listen=127.0.0.1:{secure}")


def test_insecure_allows_plain_logins_without_tls(tmp_path):
    (tmp_path / "users").write_text("root=root-password\n")
    (tmp_path / "users").chmod(0o600)
    second = free_address()
    options = [f"--users={tmp_path}/users", "--sasl=PLAIN", "--insecure"]
    options.append(f"--listener=name=second,listen={second},sasl=PLAIN")
    with BrokerProcess.start(tmp_path / "data", *options) as broker:
        for address in (broker.address, second):
            assert brokers_of(released.login(address, "root") | {"sasl.mechanism": "PLAIN"}) == {
                1: address
            }


def test_a_cluster_refers_clients_to_their_listener_and_spreads_replicas_over_racks(tmp_path):
    outside = {number: free_address() for number in range(3)}
    racks = ["a", "a", "b"]
    each = [[f"--listener=name=outside,listen={outside[n]}", f"--rack={racks[n]}"] for n in outside]
    partial = free_address()
    each[0].append(f"--listener=name=partial,listen={partial}")
    with ClusterProcess.start(tmp_path, each=each) as cluster:
        client = {"bootstrap.servers": outside[0]}
        assert brokers_of(client) == outside
        inside = {number: broker.address for number, broker in enumerate(cluster.brokers)}
        assert brokers_of({"bootstrap.servers": cluster.bootstrap}) == inside

        manager = admin.AdminClient(client)
        released.results(manager.create_topics([admin.NewTopic("orders", 6, 2)]))
        nodes = manager.describe_cluster().result(DEADLINE_S).nodes
        assert [(f"{n.host}:{n.port}", n.rack) for n in nodes] == [
            *zip(outside.values(), racks, strict=True)
        ]
        partitions = manager.list_topics(timeout=DEADLINE_S).topics["orders"].partitions.values()
        assert all({racks[n] for n in each.replicas} == {"a", "b"} for each in partitions)
        assert sorted(each.replicas[0] for each in partitions) == [0, 0, 1, 1, 2, 2]

        producer = Producer(client)
        for index in range(6):
            producer.produce("orders", b"x", partition=index)
        assert producer.flush(DEADLINE_S) == 0
        group = {"group.id": "billing", "auto.offset.reset": "earliest"}
        with contextlib.closing(Consumer(client | group)) as consumer:
            consumer.subscribe(["orders"])
            assert [record.value() for record in consumer.consume(6, DEADLINE_S)] == [b"x"] * 6
            (found,) = released.results(manager.describe_consumer_groups(["billing"]))
            coordinator = found.coordinator
            assert f"{coordinator.host}:{coordinator.port}" == outside[coordinator.id]

        isolated = admin.AdminClient({"bootstrap.servers": partial}).list_topics(timeout=DEADLINE_S)
        assert list(isolated.brokers) == [0]
        assert {each.leader for each in isolated.topics["orders"].partitions.values()} == {0, -1}
        log = cluster.brokers[0].log
        until(lambda: "broker 1 has no --listener partial" in log.read_text(), "no warning")
