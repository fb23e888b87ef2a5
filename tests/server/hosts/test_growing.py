"""The manual's section on adding and moving hosts, run in network namespaces under traffic."""

import json
import select
import time
from contextlib import closing
from pathlib import Path

import pytest
from namespaces import network
from polling import DEADLINE_S
from process_harness.local_hosts import SCP, SUPPORT, power_off, shell
from snippets import section, snippets

pytestmark = [pytest.mark.network, pytest.mark.serial]

CREDENTIALS = """
umask 077
orderwire certs keys one app --host {first}
echo password > password.txt
echo admin=password > users.txt
scp keys/ca.pem keys/one.pem keys/one.key users.txt {first}:
"""
ONE_HOST = (
    "orderwire up --listen {first}:9092 --users users.txt --authorize "
    "--tls-cert one.pem --tls-key one.key --tls-ca ca.pem"
)


def procedure(name, addresses):
    """Return the manual's three steps, with this certificate name and these hosts."""
    text = section("docs/operating/deployment.md", "Add or move hosts").replace("three", name)
    shown = "10.0.0.1", "10.0.0.2", "10.0.0.3"
    for separator in " --host ", " ", ",", ":9092,":
        text = text.replace(separator.join(shown), separator.join(addresses))
    return snippets(text)


class Plant:
    """Servers, and a last host that has the keys and the application."""

    def __init__(self, hosts, folder):
        self.hosts, self.folder, self.servers = hosts, folder, {}
        for host in hosts:
            (folder / host.address).mkdir()

    def start(self, index, code):
        return shell(self.hosts[index], code, self.folder / self.hosts[index].address)

    def run(self, index, code):
        process = self.start(index, SCP + code)
        output = process.communicate(timeout=DEADLINE_S)[0]
        assert process.returncode == 0, output
        return output

    def stop(self, *indexes):
        servers = [self.servers.pop(index) for index in indexes if index in self.servers]
        for server in servers:
            server.terminate()
        assert [server.wait(DEADLINE_S) for server in servers] == [0] * len(servers)

    def serve(self, index, command):
        self.servers[index] = self.start(index, f"exec {command.rstrip()} --no-web")

    def start_one_host(self, options=""):
        first = self.hosts[0].address
        self.run(-1, CREDENTIALS.format(first=first))
        self.serve(0, f"{ONE_HOST.format(first=first)} {options}")
        assert self.servers[0].stdout.readline()
        script = Path(__file__).with_name("growing_traffic.py")
        self.traffic = self.start(-1, f"PYTHONPATH={SUPPORT} exec python {script} {first}:9092")
        self.await_traffic()

    def change(self, name, indexes):
        """Follow the procedure with a new certificate, restarting the hosts in this order."""
        addresses = [self.hosts[index].address for index in sorted(indexes)]
        certs, up, self.rebalancing = procedure(name, addresses)
        self.run(-1, certs.code)
        for index in indexes:
            self.stop(index)
            self.serve(index, up.code.partition("\n")[2])
        starting = [self.servers[index].stdout for index in indexes]
        while starting:  # the others would wait for one that has exited
            output = select.select(starting, [], [])[0][0]
            assert output.readline() == up.output
            starting.remove(output)
        self.address = up.output.strip().partition("=")[2]
        self.await_traffic()

    def rebalance(self):
        """Return the hosts that have replicas. Each partition must be on three."""
        self.run(2, self.rebalancing.code)
        reports = json.loads(self.run(2, "orderwire cluster status --data orderwire-data --json"))
        used = set()
        for report in reports["brokers"]:
            host_of = {each["id"]: each["host"] for each in report["brokers"]}
            for partition in report["partitions"]:
                hosts = {host_of[node] for node in partition["replicas"]}
                assert len(hosts) == len(partition["replicas"]) == 3, partition
                used |= hosts
        return used

    def grow_to_five_and_move(self):
        self.change("five", [3, 4, 0, 1, 2])
        assert len(self.rebalance()) == 5
        self.stop(1)
        self.run(1, f"mv orderwire-data ../{self.hosts[5].address}")
        self.change("moved", [5, 0, 2, 3, 4])
        assert self.rebalance() == {self.hosts[index].address for index in (0, 2, 3, 4, 5)}
        self.run(2, "until orderwire cluster status --data orderwire-data --check; do :; done")

    def await_traffic(self):
        print(file=self.traffic.stdin, flush=True)
        line = self.traffic.stdout.readline()
        assert line
        print(time.strftime("%X"), "samples flushed:", line, end="")

    def check_traffic(self):
        self.traffic.communicate(f"{self.address}\n", DEADLINE_S)
        assert self.traffic.returncode == 0

    def close(self):
        for server in self.servers.values():
            if server.poll() is None:
                power_off(server)


@pytest.mark.needs("root")
@pytest.mark.parametrize(
    ("size", "options", "order"),
    [(3, "", [2, 1, 0]), (5, "--replicas 2", [0, 1, 2])],
    ids=["three hosts", "five hosts and a move"],
)
def test_one_host_grows_and_then_survives_the_loss_of_a_host(tmp_path, size, options, order):
    with network(4 if size == 3 else 7) as hosts, closing(Plant(hosts, tmp_path)) as plant:
        plant.start_one_host(options)
        plant.change("three", order)
        assert len(plant.rebalance()) == 3
        if size == 5:
            plant.grow_to_five_and_move()
        power_off(plant.servers.pop(order[-1]))
        plant.check_traffic()
