"""How the hosts of `orderwire up --hosts` replace their shared credentials."""

import asyncio
import json
import shutil
import subprocess
from pathlib import Path

import pytest
from click.testing import CliRunner
from namespaces import network
from polling import DEADLINE_S
from process_harness.exchanging_hosts import runner
from process_harness.local_hosts import HOSTS, LocalHosts

from orderwire.base import LocalProtocolError
from orderwire.cli.cluster.rotation import rotate_credentials
from orderwire.server import host_rotation
from orderwire.server.host_exchange import HostExchange
from orderwire.server.host_record import read_host_record
from orderwire.server.host_rotation import REQUEST_FILE, STATE_FILE, Rotator, secrets_in_use

pytestmark = pytest.mark.network

FIXTURE = Path(__file__).parents[2] / "compat/hosts-3.json"


class Plant:
    """Real exchanges and rotators, with services that check every restart."""

    def __init__(self, hosts, monkeypatch):
        self.hosts, self.exchanges, self.rotators = hosts, {}, {}
        self.secrets, self.restarting, self.restarts, self.faults = {}, set(), [], []
        self.owners = set()
        """The users that own a znode."""
        self.problem = None
        listen = HostExchange.listen

        def remembered(exchange, interface):
            self.exchanges[exchange.record.index] = exchange
            return listen(exchange, interface)

        monkeypatch.setattr(HostExchange, "listen", remembered)
        monkeypatch.setattr(host_rotation, "POLL_S", 0.005)

    async def found(self):
        await self.hosts.found()
        for index, disk in enumerate("abc"):
            self.serve(index, disk)
        self.owners = {self.secrets[0].zookeeper_user}

    def serve(self, index, disk):
        exchange, plant = self.exchanges[index], self
        (data := self.hosts.folder / disk).joinpath("internal").mkdir(exist_ok=True)
        self.secrets[index] = secrets_in_use(exchange.record)

        class Services:
            async def apply_secrets(self):
                if plant.secrets[index] != (wanted := secrets_in_use(exchange.record)):
                    plant.restarting.add(index)
                    plant.restarts.append(index)
                    await asyncio.sleep(0.03)
                    plant.secrets[index] = wanted
                    plant.check(exchange.record)
                    plant.restarting.discard(index)

            async def unhealthy(self):
                return plant.problem

            async def replace_zookeeper_user(self, old, new):
                plant.owners = {new}
                plant.check(exchange.record)

        self.rotators[index] = task = asyncio.create_task(Rotator(data, exchange, Services()).run())
        self.hosts.running[index].callback(task.cancel)

    def check(self, record):
        if len(self.restarting) > 1:
            self.faults.append(f"{self.restarting} restart together")
        ca_of = {each.cert: each.ca for each in (record.secrets, record.rotation.secrets)}
        for own in self.secrets.values():
            if any(ca_of[other.cert] not in own.ca for other in self.secrets.values()):
                self.faults.append("a host refuses another")
            if not self.owners & {*own.zookeeper_user.split("\n")}:
                self.faults.append("a host cannot read the metadata")

    def request(self, disk):
        (self.hosts.folder / disk / REQUEST_FILE).touch()

    async def until(self, condition):
        while not condition():
            await asyncio.sleep(0.002)

    async def reports(self, disk, text):
        path = self.hosts.folder / disk / STATE_FILE
        await self.until(lambda: path.exists() and text in path.read_text())

    async def finished(self, count=1):
        """Return the secrets on which all hosts agree."""
        records = self.exchanges.values()
        await self.until(lambda: all(each.record.rotations == count for each in records))
        [secrets] = {*self.secrets.values(), *(each.record.secrets for each in records)}
        assert (self.faults, self.owners) == ([], {secrets.zookeeper_user})
        return secrets


@pytest.fixture
def run(tmp_path, monkeypatch):
    async def founded(scenario, hosts):
        plant = Plant(hosts, monkeypatch)
        await plant.found()
        await scenario(plant)

    run = runner(tmp_path, monkeypatch, tls=False)
    return lambda scenario: run(lambda hosts: founded(scenario, hosts))


def test_the_hosts_restart_one_at_a_time_also_after_two_requests_at_once(run):
    async def scenario(plant):
        first = plant.secrets[0]
        plant.request("b")
        plant.request("c")
        second = await plant.finished()
        assert plant.restarts == [0, 1, 2] * 3
        plant.request("a")
        assert len({first.ca, second.ca, (await plant.finished(2)).ca}) == 3

    run(scenario)


@pytest.mark.parametrize("disk", ["a", "empty"])
@pytest.mark.parametrize("restarts", [1, 5, 7])
def test_a_rotation_continues_after_a_host_is_restarted_or_replaced(run, disk, restarts):
    async def scenario(plant):
        plant.request("b")
        await plant.until(lambda: len(plant.restarts) >= restarts)
        plant.problem = "a host is down"
        await plant.hosts.stop(0)
        plant.restarting.discard(0)
        await (await plant.hosts.start(0, disk))
        plant.serve(0, disk)
        plant.problem = None
        await plant.finished()

    run(scenario)


def test_a_rotation_waits_for_every_host_and_its_replicas(run):
    async def scenario(plant):
        await plant.hosts.stop(2)
        await plant.until(lambda: len(plant.exchanges[0].peers) == 1)
        plant.request("a")
        await plant.reports("a", f"waiting for {plant.hosts.hosts[2]}; start or replace")
        await (await plant.hosts.start(2, "c"))
        plant.serve(2, "c")
        plant.problem = "1 offline"
        await plant.reports("a", "until every replica is in sync; 1 offline")
        assert not plant.restarts
        plant.problem = None
        await plant.finished()

    run(scenario)


def test_a_directory_from_before_a_rotation_is_refused_and_the_list_can_change(run):
    async def scenario(plant):
        hosts = plant.hosts
        shutil.copytree(hosts.folder / "c", hosts.folder / "backup")
        plant.request("a")
        secrets = await plant.finished()
        with pytest.raises(LocalProtocolError, match="from before and after a rotation"):
            await (await hosts.start(2, "backup"))
        await hosts.stop(0, 1, 2)
        moved = (*hosts.hosts[:2], hosts.spare)
        places = zip((0, 1, 3), "abc", strict=True)
        await asyncio.gather(
            *[await hosts.start(*each, hosts=moved, may_change=True) for each in places]
        )
        assert (hosts.record("c").version, hosts.record("c").secrets) == (3, secrets)

    run(scenario)


def test_version_3_of_the_record_is_read_and_written(tmp_path):
    shutil.copy(FIXTURE, tmp_path / "hosts.json")
    record = read_host_record(tmp_path)
    assert (record.rotations, record.rotation.round) == (1, 2)
    assert json.loads(record.encode()) == json.loads(FIXTURE.read_text())


def test_the_command_needs_a_running_host(tmp_path):
    def error():
        result = CliRunner().invoke(rotate_credentials, ["--data", str(tmp_path)])
        assert result.exit_code == 2
        return result.output

    assert "is not the directory of" in error()
    shutil.copy(FIXTURE, tmp_path / "hosts.json")
    assert "is not running" in error()


WRITER = """
import select, sys
from confluent_kafka import Producer
producer = Producer({"bootstrap.servers": sys.argv[1], "enable.idempotence": True, "log_level": 0})
errors, count = [], 0
while not select.select([sys.stdin], [], [], 0.2)[0]:
    producer.produce("log", b"x", on_delivery=lambda error, _: error and errors.append(error))
    assert producer.flush() == 0 and not errors, errors
    count += 1
print(count)
"""


@pytest.mark.needs("root")
def test_real_hosts_accept_writes_throughout_and_then_refuse_the_old_credentials(tmp_path):
    with network(1) as [machine]:
        hosts = LocalHosts(machine, tmp_path)
        servers = hosts.serve(range(3))
        old = shutil.copytree(tmp_path / "0/internal", tmp_path / "stolen")
        writer = machine.python("-c", WRITER, ",".join(HOSTS), stdin=subprocess.PIPE)
        rotating = hosts.start("cluster", "rotate-credentials", "--data=1", "--json")
        assert json.loads(rotating.communicate()[0]) == {"rotations": 1}
        count = int(writer.communicate("\n", timeout=DEADLINE_S)[0])
        assert hosts.read("log").count("x") == count > 0
        status = "cluster", "status", "--data=2"
        hosts.run(*status, "--check")
        user = f"--zookeeper-user={old}/zookeeper-user.txt"
        assert "denied" in hosts.run(*status, user, status=2)
        (both := old / "both.pem").write_text(
            (old / "ca.pem").read_text() + (tmp_path / "0/internal/ca.pem").read_text()
        )
        cert = f"--internal-cert={old}/internal.pem", f"--internal-key={old}/internal.key"
        hosts.run(*status, *cert, f"--internal-ca={both}", status=1)
        hosts.stop(servers)
