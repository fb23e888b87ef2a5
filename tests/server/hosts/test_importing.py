"""`orderwire up --change-hosts` on the data of earlier releases, with interruptions and clients."""

import asyncio
import json
import subprocess

import pytest
import released
from msgspec.structs import replace
from namespaces import network
from process_harness.local_hosts import ADDRESS, HOSTS, LocalHosts, power_off
from view_cluster import until

from orderwire.broker.cluster.zookeeper_assignments import Assignments
from orderwire.net.zookeeper.client import ZookeeperClient
from orderwire.net.zookeeper.errors import ZookeeperUnavailable
from orderwire.net.zookeeper.server import managed_zookeeper
from orderwire.pipeline.storage.lake import Lake
from orderwire.server.host_record import HostRecord, updated
from orderwire.server.single_host import await_import

pytestmark = pytest.mark.network

LOGIN = "--sasl=SCRAM-SHA-256", "--authorize", "--super-user=User:root"


def unpack(kind, release, data):
    source = released.unpack(kind, data.parent, release)
    if kind == "standalone":
        data.mkdir()
    source.rename(data / "broker-0" if kind == "standalone" else data)


@pytest.mark.needs("root")
@pytest.mark.parametrize(
    ("kind", "release"),
    [
        *(("standalone", release) for release in released.RELEASES[1:]),
        *((mode, "0.2.0") for mode in released.DEPLOYMENTS[1:]),
    ],
)
def test_the_new_hosts_serve_all_that_the_first_one_had(tmp_path, kind, release):
    unpack(kind, release, tmp_path / "1")
    options = "--change-hosts", *(f"--broker-option={each}" for each in LOGIN)
    with network(1) as [machine]:
        hosts = LocalHosts(machine, tmp_path)
        servers = hosts.serve(range(3), *options)
        hosts.run("cluster", "rebalance", "--data=0")
        hosts.stop([servers.pop(1)])
        with machine.entered():
            found = released.broker_content("127.0.0.1:9092")
        wanted = released.expected(kind, release)
        assert found == {key: wanted[key] for key in found}
        hosts.stop(servers)


@pytest.mark.needs("root")
def test_the_power_fails_at_each_step(tmp_path):
    (released.unpack("up", tmp_path, "0.4.0") / "data").rename(tmp_path / "0")
    with network(1) as [machine]:
        hosts = LocalHosts(machine, tmp_path)
        for step in ("founding deployment", "importing the topics", "broker-0 listens"):
            servers = [
                hosts.start(*hosts.up(index), "--change-hosts", stderr=subprocess.STDOUT)
                for index in range(3)
            ]
            assert any(step in line for line in servers[0].stdout)
            for server in servers:
                power_off(server)
        servers = hosts.serve(range(3), "--change-hosts")
        hosts.run("cluster", "rebalance", "--data=1")
        hosts.stop(servers[:1])
        assert hosts.read("plant/orders") == "012345"
        hosts.stop(servers[1:])


@pytest.mark.parametrize(("kind", "count"), [("standalone", 1), ("active-standby", 3)])
def test_the_import_is_repeated_after_any_write(tmp_path, kind, count):
    first, *empty = (HostRecord(version=2, hosts=(*HOSTS,), host=each, disk=each) for each in HOSTS)
    record = updated(replace(first, origin=first.disk, brokers=count), empty)

    async def import_with_failure(address, data, failing):
        """Return the number of writes, and the assignments."""
        writes = 0

        async def counted(request):
            nonlocal writes
            result = await request
            writes += 1
            if writes == failing:
                raise ZookeeperUnavailable("the response was lost")
            return result

        class Client(ZookeeperClient):
            def multi(self, *operations):
                return counted(super().multi(*operations))

            def set(self, *arguments):
                return counted(super().set(*arguments))

            def ensure(self, *arguments):
                return counted(super().ensure(*arguments))

        unpack(kind, "0.2.0", data)
        await await_import(lambda: Client(address), data, record)
        async with ZookeeperClient(address) as client:
            return writes, await Assignments(client).topics()

    def run(failing):
        address, data = f"{server.address}/{failing}", tmp_path / str(failing)
        return asyncio.run(import_with_failure(address, data, failing))

    with managed_zookeeper() as server:
        writes, wanted = run(0)
        assert {frozenset(each.target(0)[1:]) for each in wanted} == {frozenset({count, count + 1})}
        for failing in range(1, writes + 1):
            assert run(failing)[1] == wanted


@pytest.mark.needs("root")
def test_an_ingest_continues_its_table(tmp_path):
    (tmp_path / "ingest.toml").write_text(
        'topic = ["plant/#"]\ntable = "plant"\nschema = "n long"\nlake = "lake"\ntrigger = "1s"\n'
    )

    def rows():
        if not any(tmp_path.glob("lake/plant/_delta_log/*.json")):
            return []
        return sorted(Lake(tmp_path / "lake").read_arrow("plant")["n"].to_pylist())

    def write(number):
        hosts.run("pub", "plant/a", json.dumps({"n": number}), "--durability=persistent", ADDRESS)
        until(lambda: number in rows())

    with network(1) as [machine]:
        hosts = LocalHosts(machine, tmp_path)
        first = hosts.start("up", "--data=0", "--no-web", "--ingest=ingest.toml")
        assert first.stdout.readline()
        write(1)
        hosts.stop([first])
        servers = [hosts.start(*hosts.up(index), "--change-hosts") for index in (1, 2)]
        servers += hosts.serve([0], "--change-hosts", "--ingest=ingest.toml")
        write(2)
        hosts.stop(servers)
    assert rows() == [1, 2]
