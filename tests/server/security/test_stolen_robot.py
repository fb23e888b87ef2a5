"""The manual's procedures enrol two robots and revoke one, whose credentials try everything."""

import asyncio
import gc
import os
import re
import shutil
import socket
import ssl
import subprocess
import sys
from contextlib import ExitStack, closing
from pathlib import Path

import msgspec
import pytest
from broker_harness.cluster_client import delivery_error
from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition, admin
from deltalake import DeltaTable
from lake_harness.inline_spark import inline_spark
from namespaces import network
from polling import DEADLINE_S, Poller
from snippets import ROOT, snippets

from orderwire.pipeline import Lake, TopicSource, find_gaps, ingest_fleet
from orderwire.pipeline.log.kafka_client import CLIENTS
from orderwire.records.records import HEADER, PREFIX_HEADER, RecordHeader, encode_header
from orderwire.server.console.client import ConsoleBrokers
from orderwire.server.console.fleet.watch import FleetWatch

pytestmark = pytest.mark.network

OWN, OTHER = "orderwire_source.fleet.r1", "orderwire_source.fleet.r2"
until = Poller(interval_s=0.1).blocking


class Site:
    """Runs the page's blocks on one host. Only the first robot has a certificate."""

    def __init__(self, host, folder, stack):
        self.host, self.folder, self.stack = host, folder, stack
        self.address = f"{host.address}:9092"
        page = (ROOT / "docs/operating/security.md").read_text().replace("10.0.0.1", host.address)
        self.keys, self.up, self.enrol, self.bridge, self.certify, self.revoke = snippets(page)
        self.live_options = re.search("`(--address [^`]+)`", page)[1]
        shutil.copy(ROOT / "examples/ros2/drive.py", folder)

    def start(self, code):
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        own = dict.fromkeys(("XDG_STATE_HOME", "ORDERWIRE_RUNTIME_DIR"), str(self.folder))
        environment = os.environ | own | {"PATH": path}
        return self.host.start("bash", "-ec", code, cwd=self.folder, env=environment)

    def run(self, *codes):
        processes = [self.start(code) for code in codes]
        outputs = [each.communicate(timeout=DEADLINE_S)[0] for each in processes]
        assert [each.returncode for each in processes] == [0] * len(codes), outputs
        return outputs

    def serve(self, code, options):
        command = code.partition("\n")[2].rstrip()
        process = self.start(f"exec {command} {options}")
        self.stack.callback(stop, process)
        return process

    def start_server(self):
        server = self.serve(self.up.code, "--no-web")
        assert server.stdout.readline() == f"export ORDERWIRE_ADDRESS={self.address}\n"
        return server

    def start_bridge(self, robot):
        code = self.bridge.code.replace("r1", f"r{robot}")
        if robot == 1:
            code = code.replace(f"--brokers {self.address}", self.live_options)
        return self.serve(code, f"--dds-domain {robot} 2> r{robot}.log")

    def drive(self, first, *robots):
        self.run(*(f"python drive.py {robot} {first}" for robot in robots))

    def login(self, user):
        lines = (self.folder / f"{user}.properties").read_text().splitlines()
        return dict(line.split("=", 1) for line in lines)

    def client(self, kind, user, **more):
        return kind({"bootstrap.servers": self.address, "log_level": 0, **self.login(user), **more})

    def await_records(self, topic, count):
        with closing(self.client(Consumer, "admin", **{"group.id": "test"})) as consumer:
            where = TopicPartition(topic, 0)
            until(lambda: consumer.get_watermark_offsets(where, DEADLINE_S)[1] >= count, topic)

    def connect(self, service, name):
        context = ssl.create_default_context(cafile="keys/ca.pem")
        context.load_cert_chain(f"keys/{name}.pem", f"keys/{name}.key")
        port = msgspec.json.decode(Path("orderwire-data/ports.json").read_bytes())[service]
        plain = socket.create_connection((self.host.address, port), DEADLINE_S)
        return context.wrap_socket(plain, server_hostname=self.host.address)

    def zookeeper_admits(self, name):
        try:
            with self.connect("zookeeper", name) as connection:
                connection.sendall(b"conf")
                return bool(connection.recv(1))
        except (ssl.SSLError, ConnectionError):
            return False


def stop(process):
    process.terminate()
    try:
        return process.wait(DEADLINE_S)
    except subprocess.TimeoutExpired:
        process.kill()
        raise


def append(producer, topic, **record):
    """Return the name of the error, if there is one."""
    error = delivery_error(producer, topic, DEADLINE_S, partition=0, **record)
    return None if error is None else error.name()


def refusal(futures):
    (future,) = futures.values()
    error = future.exception(DEADLINE_S)
    return error.args[0].name() if isinstance(error, KafkaException) else error


def rule(kind, topic):
    subject = admin.ResourceType.TOPIC, topic, admin.ResourcePatternType.LITERAL, "User:fleet/r1"
    return kind(*subject, "*", admin.AclOperation.WRITE, admin.AclPermissionType.ALLOW)


def check_refusals(site, producer):
    internal = "aliases", "schemas", "schemas.fleet.r2", "status", "status.fleet.r2", "retired"
    for topic in OTHER, f"{OWN}0", *(f"_orderwire_{each}" for each in internal):
        assert append(producer, topic, key="k", value="v") == "TOPIC_AUTHORIZATION_FAILED", topic
    client = site.client(admin.AdminClient, "r1")
    assert set(client.list_topics(timeout=DEADLINE_S).topics) == {
        OWN,
        "_orderwire_status.fleet.r1",
        "_orderwire_schemas.fleet.r1",
        "_orderwire_fetch.fleet.r1",
        "_orderwire_clock",
    }
    entry = admin.ConfigEntry(
        "retention.ms", "1", incremental_operation=admin.AlterConfigOpType.SET
    )
    change = admin.ConfigResource("topic", "_orderwire_clock", incremental_configs=[entry])
    for futures in (
        client.delete_topics([OWN]),
        client.delete_topics([OTHER]),
        client.create_topics([admin.NewTopic("fleet.r2.position", 1)]),
        client.create_partitions([admin.NewPartitions(OWN, 2)]),
        client.incremental_alter_configs([change]),
    ):
        assert refusal(futures) == "TOPIC_AUTHORIZATION_FAILED"
    other_login = admin.UserScramCredentialDeletion("fleet/r2", admin.ScramMechanism.SCRAM_SHA_256)
    for futures in (
        client.create_acls([rule(admin.AclBinding, OTHER)]),
        client.alter_user_scram_credentials([other_login]),
    ):
        assert refusal(futures) == "CLUSTER_AUTHORIZATION_FAILED"
    # A client fetches only from topics that it may describe, which `Read` would imply.
    error = client.list_topics(OTHER, DEADLINE_S).topics[OTHER].error
    assert error.name() == "TOPIC_AUTHORIZATION_FAILED"


def check_revoked(site, producer, errors):
    def is_refused():
        producer.poll(0.1)
        return "_AUTHENTICATION" in errors

    errors.clear()
    producer.produce(OWN, "{}", "fleet/r1/position", 0)
    until(is_refused, "the login was not refused")
    until(lambda: not site.zookeeper_admits("r1"))
    assert site.zookeeper_admits("server")
    client = site.client(admin.AdminClient, "admin")
    assert client.describe_acls(rule(admin.AclBindingFilter, None)).result(DEADLINE_S) == []


def check_lake(site):
    lake = Lake("lake")
    source = TopicSource(bootstrap=site.address, client=site.login("admin"))
    ingest_fleet(inline_spark(), source, lake, topics="fleet/**")
    rows = DeltaTable(lake.path("position")).to_pyarrow_dataset().to_table().to_pylist()
    expected = [("fleet/r1", x) for x in range(200)] + [("fleet/r2", x) for x in range(300)]
    assert sorted((row["_robot"], row["x"]) for row in rows) == expected
    gaps = [(g.source, g.state, g.count, g.reason) for g in find_gaps(lake).gaps if g.count]
    assert gaps == [("fleet/r1", "dead_letter", 1, "forbidden_name")]


async def fleet_page(site):
    fleet = FleetWatch(ConsoleBrokers(site.address, None, site.login("admin")))
    try:
        return {row["source"]: row for row in (await fleet.poll()).tables["sources"]}
    finally:
        await fleet.disconnect()


def enrol_and_revoke(site):
    site.run(site.keys.code)
    server = site.start_server()
    outputs = site.run(site.enrol.code, site.enrol.code.replace("r1", "r2"), site.certify.code)
    assert outputs[0] == site.enrol.output
    stolen, honest = site.start_bridge(1), site.start_bridge(2)
    site.drive(0, 1, 2)
    site.await_records(OWN, 100)

    stop(server)
    site.drive(100, 1, 2)
    assert stop(honest) == 0  # the next run uploads its spool
    honest, server = site.start_bridge(2), site.start_server()
    site.await_records(OWN, 200)
    site.await_records(OTHER, 200)

    errors = []
    retries = {"reconnect.backoff.max.ms": 200, "error_cb": lambda e: errors.append(e.name())}
    thief = site.client(Producer, "r1", **retries)
    check_refusals(site, thief)
    header = RecordHeader(1, 7, 1, f"fleet/r2/** in {OWN}", OWN, "r2", 0)
    headers = {HEADER: encode_header(header), PREFIX_HEADER: "fleet/r2"}
    assert append(thief, OWN, key="fleet/r2/position", value='{"x": -1}', headers=headers) is None
    assert site.zookeeper_admits("r1")
    assert "authoriz" not in Path("r1.log").read_text().lower()

    site.run(site.revoke.code)
    check_revoked(site, thief, errors)
    discovery_log = Path("orderwire-data/discovery.log")
    until(lambda: "revoked" in discovery_log.read_text(), "discovery still admits the robot")
    stolen.kill()
    stop(server)
    site.drive(200, 2)
    site.start_server()
    thief.poll(0)
    check_revoked(site, thief, errors)

    site.await_records(OTHER, 300)
    assert stop(honest) == 0
    check_lake(site)
    page = asyncio.run(fleet_page(site))
    assert sorted(page) == ["fleet/r1", "fleet/r2"]
    assert (page["fleet/r2"]["written"], page["fleet/r2"]["lost"]) == (300, 0)


@pytest.mark.needs("root")
def test_a_stolen_robot_reaches_only_its_own_records_until_it_is_revoked(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with network(1) as [host], host.entered(), ExitStack() as stack:
        stack.callback(gc.collect)
        stack.callback(CLIENTS.sweep, 0)
        enrol_and_revoke(Site(host, tmp_path, stack))
