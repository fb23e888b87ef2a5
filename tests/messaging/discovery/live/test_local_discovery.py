"""Participants on one machine find each other with no server and no arguments."""

import asyncio
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import AsyncExitStack, contextmanager

import pytest
from discovered import first, in_a_loop, until
from polling import DEADLINE_S
from virtual_members import virtually

from orderwire import Fifo, LocalProtocolError, Participant, Topic, sync
from orderwire.messaging.discovery.core.commands import IdWanted
from orderwire.messaging.discovery.sockets.local import (
    DIRECTORY_VARIABLE,
    LocalRegistry,
    local_deployment,
    registered_deployment,
    registry_path,
)

TOPIC = Topic("t", Fifo())
MEMBER = """
import sys
from orderwire.sync import Participant
with Participant("child") as child:
    print(flush=True)
    sys.stdin.read()
"""


@contextmanager
def child_member() -> Iterator["subprocess.Popen[bytes]"]:
    with subprocess.Popen(
        [sys.executable, "-c", MEMBER], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as child:
        try:
            assert child.stdout is not None
            assert child.stdout.readline()
            yield child
        finally:
            child.kill()


def exchange() -> None:
    with sync.Participant("ana") as one, sync.Participant("ana") as other:
        reader, writer = one.reader(TOPIC), other.writer(TOPIC)
        writer.wait_matched(timeout_s=DEADLINE_S)
        writer.write(b"hello")
        assert reader.take(timeout_s=DEADLINE_S).data == b"hello"


@virtually
async def test_the_registry_lists_known_members_only_for_joining(tmp_path) -> None:
    commands: asyncio.Queue = asyncio.Queue()
    async with AsyncExitStack() as stack:
        for at in range(3):
            submit = commands.put_nowait if at == 2 else lambda command: None
            registry = LocalRegistry(
                tmp_path / "d", f"a{at}", submit, id_space=4, wish=at, known={0}
            )
            stack.push_async_callback(registry.close)
            await registry.open()
            registry.wanted(IdWanted(0))
        assert {each.id for each in (await commands.get()).members} == {0, 1}
        assert {each.id for each in (await commands.get()).members} == {1}


def test_blocking_participants_with_equal_names_exchange_samples() -> None:
    exchange()


@in_a_loop
async def test_simultaneous_starters_get_distinct_ids_and_outlive_the_first() -> None:
    async with AsyncExitStack() as stack:
        group = await asyncio.gather(
            *(stack.enter_async_context(Participant(f"p{n}", wish=7)) for n in range(8))
        )
        assert len({each.id for each in group}) == 8
        await until(lambda: all(len(each.members) == 8 for each in group))
        await group[0].close()
        async with Participant("late") as late:
            assert sorted(late.members) == ["late", *(f"p{n}" for n in range(1, 8))]


@in_a_loop
async def test_the_id_of_a_killed_process_is_free_at_once() -> None:
    with child_member():
        (entry,) = registry_path("default").iterdir()
    async with Participant("ana", wish=int(entry.name)) as ana:
        assert (ana.id, ana.members) == (int(entry.name), ("ana",))


@in_a_loop
async def test_a_stopped_process_does_not_block_others_and_is_found_when_it_resumes() -> None:
    with child_member() as child:
        child.send_signal(signal.SIGSTOP)
        await asyncio.to_thread(exchange)
        async with Participant("ben") as ben:
            child.send_signal(signal.SIGCONT)
            await until(lambda: "child" in ben.members)


@in_a_loop
async def test_more_successive_writers_than_ids(monkeypatch) -> None:
    monkeypatch.setattr("orderwire.messaging.participant.LINGER_S", DEADLINE_S)
    async with Participant("ben") as ben:
        reader = ben.reader(TOPIC)
        for number in range(300):
            async with Participant("ana") as ana:
                ana.writer(TOPIC).write(b"%d" % number)
            assert await first(reader) == b"%d" % number


def test_stale_and_corrupt_files_are_ignored() -> None:
    path = registry_path("default")
    path.parent.mkdir(mode=0o700, parents=True)
    path.mkdir()
    for n in range(256):
        stale = [b"", b"\xff" * 500, b'[%d,"127.0.0.1:1",%d]' % (n, 1 << 62)]
        (path / str(n)).write_bytes(stale[n % 3])
    exchange()


@in_a_loop
async def test_a_deleted_directory_is_restored() -> None:
    async with Participant("ana", wish=1):
        shutil.rmtree(registry_path("default").parent)
        async with Participant("ben", wish=2) as ben:
            await until(lambda: ben.members == ("ana", "ben"))


@in_a_loop
async def test_a_deployment_restores_its_deleted_file():
    with registered_deployment("default", "127.0.0.1:1", joinable=True):
        for _ in range(2):
            private = registry_path("default").parent
            shutil.rmtree(private.rename(private.with_name("deleted")))
            await until(lambda: local_deployment("default") == "127.0.0.1:1")
    assert local_deployment("default") is None


@pytest.mark.needs("root")
@pytest.mark.skipif(sys.platform != "linux" or os.geteuid() != 0, reason="needs a bind mount")
def test_one_directory_may_be_mounted_at_different_paths(tmp_path):
    mount = f'mount --bind "${DIRECTORY_VARIABLE}" "$0" && {DIRECTORY_VARIABLE}="$0" exec "$@"'
    program = "from orderwire.sync import Participant\nprint(*Participant('ben').members)"
    command = ["unshare", "--mount", "sh", "-c", mount, tmp_path, sys.executable, "-c", program]
    with sync.Participant("ana"):
        assert sorted(subprocess.check_output(command, text=True).split()) == ["ana", "ben"]


@in_a_loop
async def test_domains_and_directories_are_separate() -> None:
    async with Participant("ana"), Participant("ben", domain="../other") as ben:
        os.environ[DIRECTORY_VARIABLE] += "-other"  # restored by conftest
        async with Participant("carl") as carl:
            assert (ben.members, carl.members) == (("ben",), ("carl",))


def test_the_directory_depends_on_the_user_but_not_the_login(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delenv(DIRECTORY_VARIABLE)
    before, user = registry_path("default"), os.geteuid()
    for name in ("HOME", "TMPDIR", "XDG_RUNTIME_DIR"):
        monkeypatch.setenv(name, "/elsewhere")
    assert registry_path("default") == before
    monkeypatch.setattr(os, "geteuid", lambda: user + 1)
    assert registry_path("default").parent != before.parent


def test_a_directory_that_others_can_write_to_is_refused() -> None:
    shared = registry_path("default").parent
    shared.mkdir(parents=True)
    shared.chmod(0o777)
    with pytest.raises(OSError, match=f"only this user.*{DIRECTORY_VARIABLE}"):
        sync.Participant("ana")


def test_arguments_meant_for_a_network_do_not_fall_back_to_local_discovery() -> None:
    with pytest.raises(LocalProtocolError, match="cannot reach other hosts"):
        Participant("ana", listen="192.0.2.1:0", insecure=True)
    with pytest.raises(LocalProtocolError, match="exactly one of"):
        Participant("ana", bootstrap="")
