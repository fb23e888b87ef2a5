"""A host of `orderwire up --hosts` waits for its name and its address."""

import asyncio
import socket
import subprocess

import pytest
from namespaces import network
from polling import DEADLINE_S
from process_harness.exchanging_hosts import logged
from process_harness.local_hosts import LocalHosts

from orderwire.server import host_list

pytestmark = pytest.mark.network

UP = "up", "--hosts=10.77.1.1,10.77.1.2,10.77.1.3", "--insecure", "--no-web"


@pytest.mark.needs("root")
def test_a_host_waits_for_its_address_and_can_be_stopped_meanwhile(tmp_path):
    with network(1) as [machine]:
        hosts = LocalHosts(machine, tmp_path)
        stopped = hosts.start(*UP, "--listen=10.77.1.2:9092", stderr=subprocess.STDOUT)
        server = hosts.start(*UP, stderr=subprocess.STDOUT)
        for each in (stopped, server):
            assert "waiting for this host's name and address" in each.stdout.readline()
        hosts.stop([stopped])
        machine.run("ip addr add 10.77.1.1/32 dev lo")
        assert any("waiting for the other hosts" in line for line in server.stdout)
        hosts.stop([server])


@pytest.mark.parametrize("at_boot", [{}, {"a": "127.0.0.2"}])
@pytest.mark.parametrize("listen", ["a:9092", "127.0.0.5:9092"])
def test_a_host_waits_for_its_name(monkeypatch, caplog, at_boot, listen):
    names, resolve = dict(at_boot), socket.getaddrinfo

    def slow_dns(name, *arguments, **options):
        if name not in names:
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        return resolve(names[name], *arguments, **options)

    async def boot():
        finding = asyncio.create_task(host_list.find_own_host("a,b,c", listen, 9092))
        await logged(caplog, "waiting for this host's name and address")
        names.update(a="127.0.0.5", b="127.0.0.6", c="127.0.0.7")
        return await finding

    monkeypatch.setattr(socket, "getaddrinfo", slow_dns)
    monkeypatch.setattr(socket, "gethostname", lambda: "a")
    monkeypatch.setattr(host_list, "POLL_S", 0.01)
    assert asyncio.run(asyncio.wait_for(boot(), DEADLINE_S))[1] == "a:9092"
