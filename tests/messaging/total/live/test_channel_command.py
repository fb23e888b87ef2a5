"""`orderwire channel` as a process, and members in processes of their own."""

import asyncio
import json
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner
from polling import DEADLINE_S
from total_groups import DeliveryLog
from view_cluster import QUICK, Process, start_relay

from orderwire.base.extras import EXTRAS
from orderwire.cli.channel import command
from orderwire.messaging.total.sockets.views import group_path
from orderwire.net.addresses import join_address
from orderwire.net.zookeeper.client import ZookeeperClient
from orderwire.net.zookeeper.server import managed_zookeeper

pytestmark = pytest.mark.network

MEMBER = Path(__file__).parents[3] / "support/total_member.py"
CHANNEL = [sys.executable, "-m", "orderwire", "channel", "--listen", "127.0.0.1:0", "--json"]


def _read_json_line(process: "subprocess.Popen[str]") -> dict[str, object]:
    assert process.stdout is not None
    line = json.loads(process.stdout.readline())
    assert isinstance(line, dict)
    return line


@pytest.mark.parametrize("loss", ["0", "0.02"])
def test_three_processes_deliver_in_total_order(loss: str) -> None:
    count = 200
    channel = subprocess.Popen([*CHANNEL, "--loss", loss], stdout=subprocess.PIPE, text=True)
    members: list[subprocess.Popen[str]] = []
    try:
        where = str(_read_json_line(channel)["listen"])
        members = [
            subprocess.Popen(
                [sys.executable, str(MEMBER), where, str(me), "3", str(count)],
                stdout=subprocess.PIPE,
                text=True,
            )
            for me in range(3)
        ]
        told = DeliveryLog(3)
        for me, member in enumerate(members):
            log = _read_json_line(member)
            for number, to in log["sent"]:  # type: ignore[attr-defined]
                told.wrote(me, number, to)
            told.received[me] = [(s, n) for s, n in log["received"]]  # type: ignore[attr-defined]
            assert member.wait(DEADLINE_S) == 0
        logs = told.logs()
        assert logs.service() == "ST"
        assert logs.is_acyclic()
        channel.send_signal(signal.SIGINT)
        last = _read_json_line(channel)
        assert channel.wait(DEADLINE_S) == 0
        assert int(str(last["pdus"])) > count
        assert ("lost on purpose" in str(last["counters"])) == (loss != "0")
    finally:
        for process in (channel, *members):
            process.kill()
            process.wait()
            if process.stdout is not None:
                process.stdout.close()


def _wait_for_relays(zookeeper: str, count: int) -> list[str]:
    """Wait until so many relays stand in the row; return their addresses."""

    async def poll_relays() -> list[str]:
        client = ZookeeperClient(zookeeper)
        await client.open()
        relays = f"{group_path('g')}/relays"
        try:
            while len(names := await client.children(relays)) != count:
                await asyncio.sleep(0.05)
            return [
                json.loads((await client.get(f"{relays}/{name}")).data)["address"] for name in names
            ]
        finally:
            await client.close()

    return asyncio.run(poll_relays())


def test_a_dead_relay_stays_registered_until_its_session_expires() -> None:
    relays: list[Process] = []
    with managed_zookeeper(settings=QUICK) as server:
        try:
            relays = [
                start_relay(server.address, "g", "--session-ms", length)
                for length in ("60000", "1000")
            ]
            both = _wait_for_relays(server.address, 2)
            for relay in relays:
                relay.kill()
            [left] = _wait_for_relays(server.address, 1)
            assert left == relays[0].told["listen"]
            assert sorted(both) == sorted(str(relay.told["listen"]) for relay in relays)
        finally:
            for relay in relays:
                relay.end()


def test_the_relay_can_exit_at_the_end_of_its_input() -> None:
    channel = subprocess.Popen(
        [*CHANNEL, "--end-with-input"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    )
    try:
        _read_json_line(channel)
        assert channel.stdin is not None
        channel.stdin.close()
        assert _read_json_line(channel)["pdus"] == 0
        assert channel.wait(DEADLINE_S) == 0
    finally:
        channel.kill()
        channel.wait()
        if channel.stdout is not None:
            channel.stdout.close()


@pytest.mark.parametrize(
    ("options", "sentence"),
    [
        (["--listen=nonsense"], "expected HOST:PORT"),
        (["--listen=127.0.0.1:0", "--multicast=abc:7501"], "'abc' is not a multicast address"),
        (["--listen=127.0.0.1:0", "--multicast=10.0.0.1:7501"], "224.0.0.0 to 239.255.255.255"),
        (["--listen=127.0.0.1:0", "--multicast=239.1.2.3:0"], "needs a port"),
        (
            ["--multicast=239.1.2.3:7501", "--multicast-interface=eth0"],
            "the IPv4 address of an interface",
        ),
        (["--multicast-interface=127.0.0.1"], "no effect without --multicast"),
        (["--receive-buffer=99999999999"], "expected 2304 to 1073741824"),
        (["--group=books"], "no effect without --zookeeper"),
        (["--session-ms=5000"], "no effect without --zookeeper"),
        (
            ["--listen=0.0.0.0:0", "--insecure", "--zookeeper=127.0.0.1:1"],
            "advertised through ZooKeeper",
        ),
        (["--listen=127.0.0.1:0", "--zookeeper=rubbish"], "ZooKeeper at 'rubbish'"),
        (["--listen=127.0.0.1:0", "--zookeeper=127.0.0.1:1", "--group="], "invalid group name"),
    ],
)
def test_invalid_options_are_a_usage_error(options: list[str], sentence: str) -> None:
    done = CliRunner().invoke(command, options)
    assert done.exit_code == 2, done.output
    assert sentence in " ".join(done.output.split())


def test_an_address_in_use_is_named() -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as taken:
        taken.bind(("127.0.0.1", 0))
        where = join_address(*taken.getsockname())
        done = CliRunner().invoke(command, ["--listen", where])
    assert done.exit_code == 1
    assert f"{where}: Address already in use" in done.output


def test_a_public_address_requires_insecure() -> None:
    done = subprocess.run(
        [sys.executable, "-m", "orderwire", "channel", "--listen", "0.0.0.0:0"],
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )
    assert done.returncode == 2
    assert "--insecure" in done.stderr


def _with_only(extras: set[str], program: str) -> "subprocess.CompletedProcess[str]":
    missing = [module for module, extra in EXTRAS.items() if extra not in extras]
    hide = f"import sys; sys.modules.update(dict.fromkeys({missing}))\n"
    command = [sys.executable, "-c", hide + program]
    return subprocess.run(command, input="", capture_output=True, text=True)


RELAY = """
from orderwire.cli.main import main
main(["channel", "--listen=127.0.0.1:0", "--end-with-input", {}])
"""


def test_the_relay_of_a_fixed_group_needs_no_extra() -> None:
    done = _with_only(set(), RELAY.format(""))
    assert done.returncode == 0, done.stderr
    assert "listening on" in done.stdout


def test_a_relay_with_zookeeper_needs_only_that_extra() -> None:
    program = RELAY.format("'--zookeeper=no-port:'")
    assert "[zookeeper]" in _with_only(set(), program).stderr
    assert "no-port" in _with_only({"zookeeper"}, program).stderr  # the client rejects it
