"""The two-host example, run between network namespaces while one link is captured."""

import os
import socket
import sys
from contextlib import suppress
from pathlib import Path

import pytest
from namespaces import INTERFACE, network
from polling import DEADLINE_S
from snippets import section, snippets

pytestmark = pytest.mark.network

ETH_P_ALL = 3
SCP = 'scp() { local to=${!#}; cp "${@:1:$#-1}" "../${to%:}"; }\n'


@pytest.mark.needs("root")
def test_the_guide_works_and_its_traffic_is_encrypted(tmp_path):
    environment = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    page = section("docs/guides/networks.md", "Two hosts with encryption")
    assert "insecure" not in page
    with network(2) as hosts:
        for number, host in enumerate(hosts, 1):
            page = page.replace(f"10.0.0.{number}", host.address)
            (tmp_path / host.address).mkdir()

        def start(block, prefix="exec "):
            comment, _, code = block.code.partition("\n")
            [host] = [each for each in hosts if comment == f"# on {each.address}"]
            folder = tmp_path / host.address
            return host.start("bash", "-ec", prefix + code, cwd=folder, env=environment)

        certs, server, publish, program, read = snippets(page)
        (tmp_path / hosts[0].address / program.file).write_text(program.code)
        with hosts[1].entered():
            tap = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
        with tap:
            tap.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4 << 20)
            tap.bind((INTERFACE, ETH_P_ALL))
            assert start(certs, SCP).wait(DEADLINE_S) == 0
            assert start(server).stdout.readline()
            sensor, monitor = start(publish), start(read)
            assert monitor.communicate(timeout=DEADLINE_S)[0] == read.output
            assert (monitor.returncode, sensor.wait(DEADLINE_S)) == (0, 0)
            frames = []
            with suppress(BlockingIOError):
                while True:
                    frames.append(tap.recv(65_536, socket.MSG_DONTWAIT))
    protocols = {frame[23] for frame in frames if frame[12:14] == b"\x08\x00"}
    assert protocols >= {socket.IPPROTO_TCP, socket.IPPROTO_UDP}
    for text in (b"pressure", b"boiler", b"sensor"):
        assert text not in b"".join(frames)
