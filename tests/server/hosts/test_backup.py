"""The manual's backup and restore of `orderwire up`, and restores that depart from it."""

import json
import select
import shutil
import subprocess

import pytest
import released
from confluent_kafka import admin
from namespaces import network
from polling import DEADLINE_S
from process_harness.local_hosts import ADDRESS, LocalHosts
from snippets import section, snippets

pytestmark = [pytest.mark.network, pytest.mark.needs("root")]

[BACK_UP] = snippets(section("docs/operating/recovery.md", "Back up"))
[RESTORE] = snippets(section("docs/operating/recovery.md", "Restore"))
ONE_HOST = "up", "--data=0/orderwire-data", "--no-web"


class Site(LocalHosts):
    """One or three hosts, each with `orderwire-data` in a folder of its own."""

    def __init__(self, machine, folder, kind):
        super().__init__(machine, folder, "{}/orderwire-data")
        self.homes = [folder / str(index) for index in range(3 if kind == "hosts" else 1)]
        self.kind = kind

    def commands(self):
        if self.kind == "hosts":
            return [self.up(index) for index in range(3)]
        return [(*ONE_HOST, "--json", f"--replicas={1 if self.kind == 'standalone' else 3}")]

    def serve_all(self, *options):
        servers = [self.start(*command, *options) for command in self.commands()]
        for server in servers:
            assert not json.loads(server.stdout.readline()).get("offline")
        return servers

    def on_each(self, code, homes=None):
        for home in homes or self.homes:
            subprocess.run(["bash", "-ec", code], cwd=home, check=True)

    def write(self, topic, value):
        self.run("pub", topic, value, "--durability=persistent", ADDRESS)

    def back_up_and_continue(self):
        servers = self.serve_all()
        self.write("kept", "1")
        self.write("deleted", "1")
        self.stop(servers)
        self.on_each(BACK_UP.code)
        servers = self.serve_all()
        self.write("kept", "2")
        self.run("topic", "delete", "deleted", ADDRESS)
        self.stop(servers)

    def check_restored(self, *options):
        servers = self.serve_all(*options)
        for topic in ("kept", "deleted"):
            self.write(topic, "3")
            assert self.read(topic) == "13"
        self.stop(servers)


@pytest.mark.parametrize(
    "kind",
    [
        "standalone",
        "replicas",
        "hosts",
    ],
)
def test_a_restore_brings_back_a_deleted_topic(tmp_path, kind):
    with network(1) as [machine]:
        site = Site(machine, tmp_path, kind)
        site.back_up_and_continue()
        shutil.rmtree(site.homes[-1] / "orderwire-data")  # a new machine
        site.on_each(RESTORE.code)
        site.check_restored()


@pytest.mark.parametrize("kind", ["replicas", "hosts"])
def test_restoring_only_the_brokers_is_refused_and_the_remedy_works(tmp_path, kind):
    with network(1) as [machine]:
        site = Site(machine, tmp_path, kind)
        site.back_up_and_continue()
        site.on_each("rm -r orderwire-data/broker-?; tar -xf *.gz --wildcards '*/broker-?/*'")
        servers = [site.start(*each, stderr=subprocess.PIPE) for each in site.commands()[:2]]
        # The host that exits first may take the other one's quorum with it.
        first = select.select([each.stdout for each in servers], [], [], DEADLINE_S)[0][0]
        assert first.readline() == ""
        [refused] = [each for each in servers if each.stdout is first]
        assert refused.wait(DEADLINE_S) == 2
        assert "an older backup of broker-" in refused.stderr.read()
        for server in servers:
            server.terminate()
            server.wait(DEADLINE_S)

        site.on_each("mkdir -p ../all; mv orderwire-data/broker-? ../all; rm -r orderwire-data")
        (tmp_path / "all").rename(tmp_path / "0/orderwire-data")
        if kind == "hosts":
            site.check_restored("--change-hosts")
        else:
            site.run("cluster", "recover", "--data=0/orderwire-data")
            site.check_restored()


def test_a_host_that_was_not_restored_cannot_join_those_that_were(tmp_path):
    with network(1) as [machine]:
        site = Site(machine, tmp_path, "hosts")
        site.back_up_and_continue()
        site.on_each(RESTORE.code, site.homes[:2])
        servers = site.serve([0, 1])
        assert "is newer than the other hosts' data" in site.run(*site.up(2), status=2)
        site.on_each(RESTORE.code, site.homes[2:])
        servers += site.serve([2])
        assert site.read("deleted") == "1"
        site.stop(servers)


def printed_until(server, text):
    printed = ""
    while text not in printed:
        printed += (line := server.stdout.readline())
        assert line, printed
    return printed


def test_a_host_is_ready_only_once_every_partition_has_a_leader(tmp_path):
    with network(1) as [machine]:
        hosts = LocalHosts(machine, tmp_path)
        servers = hosts.serve(range(3))
        with machine.entered():
            client = admin.AdminClient({"bootstrap.servers": "127.0.0.1:9092"})
            released.results(
                client.create_topics([admin.NewTopic("single", 1, replica_assignment=[[2]])])
            )
            del client
        hosts.stop([servers[0], servers[2]])
        command = [each for each in hosts.up(0) if each != "--json"]
        servers[0] = hosts.start(*command, stderr=subprocess.STDOUT)
        printed = printed_until(servers[0], "export ORDERWIRE_ADDRESS")
        assert "ready," not in printed
        assert "single-0" in printed
        [servers[2]] = hosts.serve([2])
        printed_until(servers[0], "ready: every partition is online")
        hosts.stop(servers)


def test_a_standalone_broker_with_an_unreadable_partition_is_not_ready(tmp_path):
    data = released.unpack("up", tmp_path, "0.4.0") / "data"
    for segment in data.glob("broker-0/topics/*/0/*.log"):
        segment.write_bytes(segment.read_bytes()[:10])
    with network(1) as [machine]:
        hosts = LocalHosts(machine, tmp_path)
        server = hosts.start("up", f"--data={data}", "--no-web", stderr=subprocess.STDOUT)
        printed = printed_until(server, "export ORDERWIRE_ADDRESS")
        hosts.stop([server])
    assert "ready," not in printed
    assert "plant.orders-0" in printed
