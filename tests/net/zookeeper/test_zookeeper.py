"""The managed ZooKeeper server and its client, for real: starting, ending, crashing, refusing."""

import asyncio
import json
import os
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest
from certificates import Authority
from polling import DEADLINE_S, Poller
from process_state import is_running

from orderwire.base import NS_PER_MS, LocalProtocolError
from orderwire.net.zookeeper.access import ZookeeperAccess
from orderwire.net.zookeeper.client import ClientSettings, ZkSession, ZookeeperClient
from orderwire.net.zookeeper.errors import (
    NoZnode,
    ZnodeExists,
    ZnodeNotEmpty,
    ZookeeperRefused,
    ZookeeperUnavailable,
)
from orderwire.net.zookeeper.server import (
    ZookeeperServerSettings,
    ZookeeperTls,
    managed_zookeeper,
)

pytestmark = pytest.mark.network

MAIN = "from orderwire.cli.main import main; main()"


until = Poller(interval_s=0.02).blocking


class Command:
    """`orderwire zookeeper --json`, started."""

    def __init__(self, *options: str) -> None:
        order = [sys.executable, "-W", "error", "-c", MAIN, "zookeeper", "--json", *options]
        self.popen = subprocess.Popen(
            order, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
        )
        assert self.popen.stdout is not None
        self.startup_info = json.loads(self.popen.stdout.readline())

    def end(self, number: signal.Signals) -> tuple[int, str]:
        self.popen.send_signal(number)
        _, errors = self.popen.communicate(timeout=DEADLINE_S)
        return self.popen.returncode, errors


def test_command_keeps_its_data_and_leaves_no_process_however_it_ends(tmp_path: Path) -> None:
    data = tmp_path / "zoo keeper ü"
    first = Command("--port", "0", "--data", str(data))
    address, pid = first.startup_info["listen"], first.startup_info["pid"]
    port = address.rpartition(":")[2]

    async def remember() -> None:
        async with ZookeeperClient(f"{address}/at/a/folder") as client:
            await client.ensure("/kept", b"it")

    asyncio.run(remember())
    for options, why in (
        (["--data", str(data), "--port", "0"], "in use by another ZooKeeper"),
        (["--port", port], "in use"),
    ):
        done = subprocess.run(
            [sys.executable, "-c", MAIN, "zookeeper", *options],
            capture_output=True,
            text=True,
            timeout=DEADLINE_S,
        )
        assert (done.returncode, done.stdout) == (1, "")
        assert why in done.stderr

    first.end(signal.SIGKILL)
    until(lambda: not is_running(pid), "the server outlived the process that started it")

    again = Command("--port", port, "--data", str(data))
    assert again.startup_info["listen"] == address

    async def recall() -> bytes:
        async with ZookeeperClient(address) as client:
            return (await client.get("/at/a/folder/kept")).data

    assert asyncio.run(recall()) == b"it"
    assert again.end(signal.SIGTERM) == (0, "")
    assert not is_running(again.startup_info["pid"])
    assert (data / "version-2").is_dir()


def test_temporary_data_go_with_a_process_that_is_killed() -> None:
    command = Command("--port", "0")
    data = Path(command.startup_info["data"])
    assert data.is_dir()
    # A closed connection to what it listens on must not keep the port: it is given out again.
    host, _, port = command.startup_info["listen"].rpartition(":")
    socket.create_connection((host, int(port))).close()
    command.end(signal.SIGKILL)
    until(lambda: not is_running(command.startup_info["pid"]), "the server outlived its parent")
    until(lambda: not data.exists(), f"{data} is still there")


def test_command_reports_an_unexpected_server_exit() -> None:
    command = Command("--port", "0")
    os.kill(command.startup_info["pid"], signal.SIGKILL)
    _, errors = command.popen.communicate(timeout=DEADLINE_S)
    assert command.popen.returncode == 1
    assert "ZooKeeper exited unexpectedly" in errors
    assert not Path(command.startup_info["data"]).exists()


def test_client_operations_against_one_server_process(tmp_path: Path) -> None:
    settings = ZookeeperServerSettings(tick_ms=100, session_ms_min=200)
    told: list[ZkSession] = []
    times = ClientSettings(session_ns=8_000 * NS_PER_MS, reply_ns=4_000 * NS_PER_MS)

    async def work() -> None:
        async with managed_zookeeper(tmp_path / "data", settings) as server:
            async with ZookeeperClient(server.address, times, on_session=told.append) as client:
                await client.ensure("/a/b", b"first")
                await client.ensure("/a/b", b"again")
                znode = await client.get("/a/b")
                assert (znode.data, znode.version) == (b"first", 0)
                assert abs(znode.created_ms / 1_000 - time.time()) < 60
                names = [await client.create("/a/b/n-", sequence=True) for _ in range(3)]
                assert names == [f"/a/b/n-{number:010}" for number in range(3)]
                assert sorted(await client.children("/a/b")) == [name[5:] for name in names]
                with pytest.raises(ZnodeExists, match="/a/b"):
                    await client.create("/a/b")
                for doomed in (client.get("/c"), client.children("/c"), client.delete("/c")):
                    with pytest.raises(NoZnode, match="/c"):
                        await doomed
                with pytest.raises(ZnodeNotEmpty, match="/a/b"):
                    await client.delete("/a/b")
                await client.delete(names[0])
                await client.create("/a/mine", b"x", ephemeral=True)

            async with ZookeeperClient(server.address, times, on_session=told.append) as client:
                with pytest.raises(NoZnode):
                    await client.get("/a/mine")  # Closing has ended the session at once.
                await asyncio.to_thread(server.kill)
                with pytest.raises(ZookeeperUnavailable):
                    await client.get("/a/b")
                assert client.session is ZkSession.SUSPENDED
        with pytest.raises(ZookeeperUnavailable, match="no ZooKeeper at"):
            async with ZookeeperClient(
                server.address, ClientSettings(reply_ns=200 * NS_PER_MS)
            ) as client:
                await client.get("/a/b")

    asyncio.run(work())
    assert told == [ZkSession.CONNECTED, ZkSession.CONNECTED, ZkSession.SUSPENDED]


# kazoo leaves the socket of a handshake that failed to the collector.
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
def test_an_ensemble_with_tls_requires_a_client_certificate(tmp_path: Path) -> None:
    """And the others hear why: no TLS, a CA that is not the server's, no certificate of its CA."""
    authority, stranger = Authority(tmp_path, "ours"), Authority(tmp_path, "other")
    server_cert, server_key = authority.issue("server")
    cert, key = authority.issue("client")
    other_cert, other_key = stranger.issue("stranger")
    tls = ZookeeperTls(cert=server_cert, key=server_key, ca=authority.ca)
    settings = ZookeeperServerSettings(tls=tls)

    async def work() -> None:
        async with managed_zookeeper(settings=settings) as server:
            access = ZookeeperAccess(ca=authority.ca, cert=cert, key=key)
            async with ZookeeperClient(server.address, access=access) as client:
                await client.ensure("/a/b", b"data")
                assert (await client.get("/a/b")).data == b"data"
            for wrong, why in (
                (None, "specify its CA"),
                (ZookeeperAccess(ca=stranger.ca, cert=cert, key=key), "CERTIFICATE_VERIFY_FAILED"),
                (ZookeeperAccess(ca=authority.ca), "no ZooKeeper at"),
                (
                    ZookeeperAccess(ca=authority.ca, cert=other_cert, key=other_key),
                    "no ZooKeeper at",
                ),
            ):
                short = ClientSettings(reply_ns=1_500 * NS_PER_MS)
                async with ZookeeperClient(server.address, short, access=wrong) as client:
                    with pytest.raises(ZookeeperUnavailable, match=why):
                        await client.get("/a/b")

    asyncio.run(work())


def test_znodes_are_private_to_the_user_that_created_them() -> None:
    async def work() -> None:
        async with managed_zookeeper() as server:
            ana, ben = [ZookeeperAccess(digest=f"{name}:secret") for name in ("ana", "ben")]
            async with ZookeeperClient(f"{server.address}/ana", access=ana) as client:
                await client.ensure("/a", b"ana's")
                assert (await client.get("/a")).data == b"ana's"
            for other in (ben, None):
                async with ZookeeperClient(f"{server.address}/ana", access=other) as client:
                    with pytest.raises(ZookeeperRefused, match="another user's"):
                        await client.get("/a")

    asyncio.run(work())


def test_the_connection_limit_of_an_ensemble_is_reported() -> None:
    """ZooKeeper's own limit is 60 of one address; it closes what comes above it without a word."""

    async def work() -> None:
        async with managed_zookeeper(settings=ZookeeperServerSettings(connections_max=2)) as server:
            short = ClientSettings(reply_ns=1_500 * NS_PER_MS)
            async with (
                ZookeeperClient(server.address) as one,
                ZookeeperClient(server.address) as two,
            ):
                await asyncio.gather(one.ensure("/a"), two.ensure("/b"))
                async with ZookeeperClient(server.address, short) as third:
                    with pytest.raises(ZookeeperUnavailable, match="maxClientCnxns"):
                        await third.get("/a")

    asyncio.run(work())


def test_contradictory_access_options_are_refused(tmp_path: Path) -> None:
    cert, key = Authority(tmp_path, "ca").issue("c")
    for given, why in (
        ({"cert": cert}, "needs its key"),
        ({"cert": cert, "key": key}, "need the ensemble's CA"),
        ({"ca": tmp_path / "none"}, "file not found"),
        ({"ca": key}, "cannot load"),
        ({"digest": "nobody"}, "user:password"),
    ):
        with pytest.raises(LocalProtocolError, match=why):
            ZookeeperAccess(**given)  # type: ignore[arg-type]


def test_command_sets_the_heap_and_keeps_its_data_private(tmp_path: Path) -> None:
    server = Command("--port=0", f"--data={tmp_path}", "--heap-mib=48")
    try:
        assert "-Xmx48m" in psutil.Process(server.startup_info["pid"]).cmdline()
        assert (tmp_path / "version-2").stat().st_mode & 0o777 == 0o700
    finally:
        server.end(signal.SIGTERM)


@pytest.mark.parametrize("name", ["zookeeper.cfg", "logging.properties", "zookeeper.log.1"])
def test_server_does_not_overwrite_files_of_the_user(tmp_path: Path, name: str) -> None:
    (tmp_path / name).write_text("mine")
    with pytest.raises(FileExistsError, match=name), managed_zookeeper(tmp_path):
        pass
    assert [path.read_text() for path in tmp_path.iterdir()] == ["mine"]
