"""The manual's three hosts, run in network namespaces under traffic while one link is captured."""

import json
import shutil
import socket
import time
from contextlib import suppress
from pathlib import Path

import pytest
from namespaces import INTERFACE, network
from polling import DEADLINE_S, Poller
from process_harness.local_hosts import SCP, SUPPORT, power_off, shell
from snippets import section, snippets

pytestmark = [pytest.mark.network, pytest.mark.serial]

ETH_P_ALL = 3


class Guide:
    """The guide's blocks, with the addresses of three servers and a client."""

    def __init__(self, hosts, folder):
        self.hosts, self.folder = hosts, folder
        page = section("docs/operating/deployment.md", "Several hosts")
        assert "insecure" not in page
        for number, host in enumerate(hosts, 1):
            page = page.replace(f"10.0.0.{number}", host.address)
            (folder / host.address).mkdir()
        certs, self.up, program, self.first, self.second, self.check = snippets(page)
        self.address = self.up.output.strip().partition("=")[2]
        (folder / hosts[3].address / program.file).write_text(program.code)
        assert self.start(hosts[3], SCP + certs.code).wait(DEADLINE_S) == 0

    def start(self, host, code):
        return shell(host, code, self.folder / host.address)

    def run(self, block, more=""):
        """Return the status and output of a block, on the host that its comment names."""
        [host] = [each for each in self.hosts if block.code.startswith(f"# on {each.address}\n")]
        process = self.start(host, block.code.rstrip() + more)
        output = process.communicate(timeout=DEADLINE_S)[0]
        return process.returncode, output

    def serve(self, hosts, options):
        command = self.up.code.partition("\n")[2].rstrip()
        servers = [self.start(host, f"exec {command} {options}") for host in hosts]
        assert [each.stdout.readline() for each in servers] == [self.up.output] * len(hosts)
        return servers

    def replicated_status(self):
        """Return the status if each partition has three replicas in sync.

        The check alone accepts a topic that was created with two and has yet to get its third.
        """
        code, output = self.run(self.check, " --json")
        if code != 0:
            return None
        status = json.loads(output)
        counts = {len(one["replicas"]) - len(one.get("adding", ())) for one in partitions(status)}
        return status if counts == {3} else None


def partitions(status):
    return [one for each in status["brokers"] for one in each["partitions"]]


def captured(tap):
    frames = []
    with suppress(BlockingIOError):
        while True:
            frames.append(tap.recv(65_536, socket.MSG_DONTWAIT))
    return frames


@pytest.mark.needs("root")
@pytest.mark.parametrize("brokers", [3, 6])
def test_no_flushed_sample_is_lost_with_a_host(tmp_path, brokers):
    with network(4) as hosts:
        guide, (first, _, third, client) = Guide(hosts, tmp_path), hosts
        with first.entered():
            tap = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
        servers = []
        try:
            with tap:
                tap.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 16 << 20)
                tap.bind((INTERFACE, ETH_P_ALL))
                servers += guide.serve(hosts[:3], "" if brokers == 3 else f"--replicas {brokers}")
                script = Path(__file__).with_name("traffic.py")
                arguments = f"{script} {first.address}:9092 {guide.address}"
                traffic = guide.start(client, f"PYTHONPATH={SUPPORT} exec python {arguments}")

                def await_traffic():
                    print(file=traffic.stdin, flush=True)
                    line = traffic.stdout.readline()
                    assert line
                    print(time.strftime("%X"), "samples flushed:", line, end="")

                assert guide.run(guide.first) == (0, guide.first.output)
                await_traffic()
                frames = captured(tap)
            ports = {int.from_bytes(frame[at : at + 2]) for frame in frames for at in (34, 36)}
            assert ports >= {9092, 9102, 9104, 9105, 9106, 9107}
            for text in (b"plant.orders", b"traffic", b"PRIVATE KEY", b"orderwire:", b"/brokers"):
                assert text not in b"".join(frames)

            first.drop()
            await_traffic()
            assert guide.run(guide.second) == (0, guide.second.output)
            if brokers > 3:  # a topic that is created while a host is down
                created = guide.second._replace(code=guide.second.code.replace("orders", "late"))
                program = (tmp_path / client.address / "orders.py").read_text()
                (tmp_path / client.address / "late.py").write_text(
                    program.replace("orders", "late")
                )
                assert guide.run(created) == (0, "close\n")

            power_off(servers[0])
            shutil.rmtree(tmp_path / first.address / "orderwire-data")
            first.restore()
            servers[0] = guide.serve([first], "")[0]
            status = Poller().blocking(guide.replicated_status, "a partition lacks a replica")
            await_traffic()
            assert len(status["brokers"]) == brokers
            for partition in partitions(status):
                assert sorted(node % 3 for node in partition["replicas"]) == [0, 1, 2], partition

            third.drop()  # the replaced host is now needed for ZooKeeper's quorum and for the ISR
            await_traffic()
            traffic.stdin.close()
            assert traffic.wait(DEADLINE_S) == 0
        finally:
            for server in servers:
                power_off(server)
