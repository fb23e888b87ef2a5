"""The state of a disk, from the ages of its unfinished operations."""

import asyncio
import socket
from threading import Event

import pytest

from orderwire.broker.log import DiskStorage
from orderwire.broker.log.space import DiskSpace
from orderwire.broker.server import disk_watch
from orderwire.broker.server.disk_watch import HUNG_S, RECOVERY_S, DiskWatch, disconnect_clients


class Watched:
    def __init__(self, folder):
        self.space, self.commit, self.probes_finish = DiskSpace(folder), None, True
        self.probes, self.states = [], []
        self.watch = DiskWatch(
            self.space,
            commit=lambda: self.commit,
            changed=lambda: self.states.append(self.watch.state),
            checked=lambda: None,
        )
        self.watch._start_probe = lambda: self.probes.append(Event()) or self.probes[-1]

    async def run(self, seconds, *, loop_runs=True):
        for _ in range(int(seconds / disk_watch.CHECK_S) + 1):
            self.watch.check(disk_watch.CHECK_S)
            for probe in self.probes if self.probes_finish else ():
                probe.set()
            if loop_runs:
                await asyncio.sleep(0)
        return self.watch.state


@pytest.mark.parametrize("blocked", ["commit", "probe", "loop", None])
def test_a_long_sync_is_a_hang_only_if_something_waits_for_the_disk(tmp_path, blocked):
    async def scenario():
        disk = Watched(tmp_path)
        assert await disk.run(10) == "ok"
        assert not disk.probes, "a good disk is not probed"
        disk.space.operations[object()] = "sync"
        disk.commit = object() if blocked == "commit" else None
        disk.probes_finish = blocked != "probe"
        assert await disk.run(HUNG_S, loop_runs=blocked != "loop") == (
            "hung" if blocked else "slow"
        )
        assert disk.watch.oldest_sync_s == HUNG_S
        disk.space.operations.clear()
        disk.commit, disk.probes_finish = None, True
        assert await disk.run(RECOVERY_S - 1) != "ok"
        assert await disk.run(1) == disk.states[-1] == "ok"

    asyncio.run(scenario())


def test_many_short_operations_or_a_busy_loop_are_no_hang(tmp_path):
    async def scenario():
        disk = Watched(tmp_path)
        disk.commit = object()
        for _ in range(20):
            disk.space.operations = {object(): "sync"}
            await disk.run(1.5)
        disk.space.operations = {}
        assert await disk.run(30, loop_runs=False) == "ok"
        assert disk.states == []

    asyncio.run(scenario())


def test_storage_registers_its_operations(tmp_path, monkeypatch):
    space, seen = DiskSpace(tmp_path), []
    storage = DiskStorage(tmp_path, space)
    file = storage.create("a")

    def record(*_):
        seen.append(set(space.operations.values()))
        return 1

    for name in ("pwrite", "fsync", "fdatasync"):
        monkeypatch.setattr(f"os.{name}", record, raising=False)
    file.append(b"x")
    file.sync()
    storage.replace_file("b", b"")
    assert seen == [{"write"}, {"sync"}, {"write", "sync"}, {"sync"}]
    assert space.operations == {}


@pytest.mark.network
def test_only_the_brokers_client_sockets_are_disconnected(tmp_path):
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as client,
        listener.accept()[0] as accepted,
        socket.create_connection(listener.getsockname()) as waiting,
        (tmp_path / "file").open("wb") as file,
    ):
        listener.setblocking(False)
        descriptors = [-1, *(each.fileno() for each in (file, listener, accepted))]
        disconnect_clients(descriptors, {0})
        accepted.sendall(b"x")
        assert client.recv(1) == b"x"
        disconnect_clients(descriptors, {listener.getsockname()[1]})
        assert client.recv(1) == waiting.recv(1) == b""
