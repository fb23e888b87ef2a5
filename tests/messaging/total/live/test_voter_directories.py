"""Voters that keep their promises in a directory, and the command that founds a group again."""

import asyncio
import errno
import itertools
import shutil
from contextlib import closing
from pathlib import Path

import pytest
from broker_harness.monitoring import Scrape, get
from click.testing import CliRunner
from discovered import in_a_loop, until
from polling import DEADLINE_S
from service_harness.voter_groups import ORDER, VOTERS, names_in_view, node_of, people

from orderwire import LocalProtocolError, Participant, SelectiveTotal, Topic, sync
from orderwire.cli.main import main
from orderwire.messaging.total.core.voting.messages import Accept, Accepted, Prepare, Promise
from orderwire.messaging.total.sockets import voter_file
from orderwire.messaging.total.sockets.voter_file import VoterFile

pytestmark = pytest.mark.network

TOPIC = Topic("book/orders", ORDER)
NUMBERS = itertools.count()
FIXTURE = Path(__file__).parents[3] / "compat/group-1.voter"


async def start(group, folder, names, **options):
    """Start these voters, and wait until their nodes run."""
    voters = [await group.start(name, state=folder / name, **options) for name in names]
    for each in voters:
        each.writer(TOPIC)
    await until(lambda: all(each._control.voting.nodes for each in voters))
    return voters


async def all_deliver(voters):
    names = sorted(each.name for each in voters)
    await until(lambda: all(names_in_view(each) == names for each in voters))
    topic = Topic(f"book/{next(NUMBERS)}", ORDER)  # so that no earlier reader matches
    readers = [each.reader(topic) for each in voters]
    writer = voters[0].writer(topic)
    await writer.wait_matched(len(voters), DEADLINE_S)
    writer.write(b"order")
    assert {(await each.read(DEADLINE_S)).data for each in readers} == {b"order"}


async def stop(voters):
    await asyncio.gather(*(each.close(linger_s=0) for each in voters))


async def founded_and_stopped(group, folder):
    voters = await start(group, folder, VOTERS)
    await all_deliver(voters)
    node = node_of(voters[0])
    founding, number = node.founding, node.view.number
    await stop(voters)
    return founding, number


def found(*arguments):
    return CliRunner().invoke(main, ["group", "found", *map(str, arguments)])


@pytest.mark.parametrize("majority", ["ab", "bc"])
@in_a_loop
async def test_a_majority_resumes_after_all_have_stopped(majority, tmp_path):
    async with people() as group:
        founding, number = await founded_and_stopped(group, tmp_path)
        one, other = await start(group, tmp_path, majority)
        await all_deliver([one, other])
        assert node_of(one).view.number > number
        await other.close(linger_s=0)
        await all_deliver([one, *await start(group, tmp_path, other.name)])
        assert node_of(one).founding == founding


@in_a_loop
async def test_a_majority_admits_a_voter_that_has_lost_its_directory(tmp_path):
    async with people() as group:
        founding, _ = await founded_and_stopped(group, tmp_path)
        shutil.rmtree(tmp_path / "a")
        a, b = await start(group, tmp_path, "ab")
        await until(lambda: node_of(a).founding)
        assert not node_of(a).core.register.is_acceptor
        await all_deliver([a, b, *await start(group, tmp_path, "c")])
        assert node_of(a).founding == founding


@pytest.mark.parametrize("loss", ["removed", "restored"])
@in_a_loop
async def test_the_command_founds_a_group_that_has_lost_its_majority(loss, tmp_path):
    async with people() as group:
        founding, _ = await founded_and_stopped(group, tmp_path)
        for name in "ab":
            (tmp_path / name).rename(tmp_path / f"old-{name}")
            if loss == "restored":
                shutil.copytree(tmp_path / f"old-{name}", tmp_path / name)
        a, b, c = await start(group, tmp_path, VOTERS)
        await until(lambda: "have lost their votes" in node_of(c).lacking())
        assert "orderwire group found" in node_of(c).lacking()
        assert "a running voter uses" in found("--state", tmp_path / "c").output
        await stop([a, c])
        result = found("--state", tmp_path / "c")
        assert (result.exit_code, result.output[:12]) == (0, "c will found")
        (c,) = await start(group, tmp_path, "c")
        await all_deliver([b, c])
        again = node_of(c).founding
        assert (again.number, again.ancestors) == (founding.number + 1, (founding.lineage,))

        old = await group.start("a", state=tmp_path / "old-a")  # fenced, and then admitted
        old.writer(TOPIC)
        await until(lambda: names_in_view(c) == [*VOTERS])
        assert node_of(old).core.ancestry.fenced == (founding.lineage,)
        assert node_of(c).founding == again


@in_a_loop
async def test_the_log_can_outrank_and_fence_a_founding(tmp_path):
    async with people() as group:
        voters = await start(group, tmp_path, VOTERS)
        await all_deliver(voters)
        nodes, told = [*map(node_of, voters)], []
        nodes[2].outrank(9)
        await until(lambda: [each.founding.number for each in nodes] == [9, 9, 9])
        for each in nodes:
            each.on_fenced = told.append
        nodes[1].fence(nodes[1].founding.lineage, "the log has a later founding")
        await until(lambda: len(told) == 3)
        assert told[0] == "the log has a later founding"
        assert [each.founding for each in nodes] == [None] * 3
        assert all(each.unready() for each in nodes)


@in_a_loop
async def test_a_vote_is_synced_before_it_is_sent_and_messages_need_no_sync(tmp_path, monkeypatch):
    syncs, votes = [], []
    write = voter_file.write_atomically
    monkeypatch.setattr(
        voter_file,
        "write_atomically",
        lambda *all, sync: (syncs.append(sync), write(*all, sync=sync)),
    )

    def watch(node):
        def send(peers, message, send=node.links.send):
            if isinstance(message, Prepare | Promise | Accept | Accepted):
                votes.append(node._file._read().memory == node.core.memory())
            send(peers, message)

        node.links.send = send

    async with people() as group:
        voters = await start(group, tmp_path, "ab")
        for each in voters:
            watch(node_of(each))
        voters += await start(group, tmp_path, "c")
        await all_deliver(voters)
        before = len(syncs)
        await all_deliver(voters)
        assert len(syncs) == before
    assert (set(syncs), set(votes)) == ({True}, {True})


@in_a_loop
async def test_a_voter_with_a_full_disk_does_not_vote_until_it_has_space(tmp_path, caplog):
    def no_space(memory):
        raise OSError(errno.ENOSPC, "No space left on device")

    async with people() as group:
        a, b, c = await start(group, tmp_path, VOTERS)
        await all_deliver([a, b, c])
        node, saved = node_of(b), node_of(b)._file.memory
        node._file.save = no_space
        await c.close(linger_s=0)
        await until(lambda: "No space left on device" in node.unready())
        sent = []
        node.links.send = lambda *message: sent.append(message)
        tick = node.core._tick
        await until(lambda: node.core._tick > tick + 3)
        assert (sent, node._file._read().memory) == ([], saved)
        assert caplog.text.count("It does not vote meanwhile") == 1
        del node._file.save, node.links.send
        b.writer(TOPIC)
        await until(lambda: names_in_view(a) == ["a", "b"] and not node.unready())


@in_a_loop
async def test_readiness_and_metrics_follow_the_majority(tmp_path):
    async def status():
        return await asyncio.to_thread(get, a.http, "/readyz")

    async def has_status(code):
        while (response := await status())[0] != code:
            await asyncio.sleep(0.01)
        return response[1]

    async with people() as group:
        a, b, c = await start(group, tmp_path, VOTERS, http="127.0.0.1:0")
        await all_deliver([a, b, c])
        await c.close(linger_s=0)
        await all_deliver([a, b])
        await has_status(200)
        scrape = await asyncio.to_thread(Scrape, a.http)
        view = node_of(a).view
        assert (scrape("group_view"), scrape("group_founding")) == (view.number, 1)
        assert scrape("group_majority", group="group") == 1
        assert scrape.values("group_voter_in_view") == [1, 1, 0]
        assert scrape("group_relay_host", voter=view.host.name) == scrape("group_relay_host") == 1
        await b.close(linger_s=0)
        await until(lambda: not node_of(a).core.voters_heard())
        assert "needs a majority of voters" in await has_status(503)
        assert (await asyncio.to_thread(Scrape, a.http))("group_majority") == 0


SOLE = Topic("t", SelectiveTotal(voters=["a"]))


def open_writer(state, name="a", topic=SOLE):
    with sync.Participant(name, state=state) as participant:
        participant.writer(topic)


@pytest.mark.parametrize(
    ("damage", "message"),
    [
        (lambda data: b"", "is corrupt; remove it"),
        (lambda data: data[:-1], "is corrupt"),
        (lambda data: data[:20] + bytes([data[20] ^ 1]) + data[21:], "is corrupt"),
        (lambda data: data[:4] + b"\x02" + data[5:], "format 2, which needs a newer release"),
    ],
)
def test_a_damaged_file_is_refused_and_kept(damage, message, tmp_path):
    open_writer(tmp_path)
    path = tmp_path / "group.voter"
    path.write_bytes(damaged := damage(path.read_bytes()))
    with pytest.raises(LocalProtocolError, match=message):
        open_writer(tmp_path)
    assert message in found("--state", tmp_path).output
    assert path.read_bytes() == damaged


def test_a_directory_of_another_voter_or_group_is_refused(tmp_path):
    open_writer(tmp_path)
    pair = Topic("t", SelectiveTotal(voters=["a", "b"]))
    with pytest.raises(LocalProtocolError, match=r"belongs to voter 'a' .* not to 'b'"):
        open_writer(tmp_path, "b", pair)
    with pytest.raises(LocalProtocolError, match=r"voters \('a',\), not \('a', 'b'\)"):
        open_writer(tmp_path, "a", pair)
    shutil.copy(tmp_path / "group.voter", tmp_path / "other.voter")
    with pytest.raises(LocalProtocolError, match=r"group 'group', not to 'a' of 'other'"):
        open_writer(tmp_path, "a", Topic("t", SelectiveTotal(voters=["a"], group="other")))
    assert "choose one with --group" in found("--state", tmp_path).output
    assert found("--state", tmp_path, "--group", "group").exit_code == 0


def test_a_directory_that_cannot_be_used_is_refused(tmp_path):
    assert "holds no voter's state" in found("--state", tmp_path).output
    (tmp_path / "file").touch()
    with pytest.raises(LocalProtocolError, match="must be a writable directory"):
        open_writer(tmp_path / "file")
    with (
        closing(VoterFile(tmp_path, "group", ("a", ("a",)))),
        pytest.raises(LocalProtocolError, match="a running voter uses"),
    ):
        open_writer(tmp_path)
    for state in "", 7:
        with pytest.raises(LocalProtocolError, match="must be the path of a directory"):
            Participant("a", state=state)


def test_a_client_leaves_the_directory_alone(tmp_path):
    async def check():
        async with Participant("client", state=tmp_path / "state") as client:
            client._control.voting.check(ORDER, client.name)

    asyncio.run(check())
    assert not (tmp_path / "state").exists()


def test_format_1_is_read(tmp_path, monkeypatch):
    shutil.copy(FIXTURE, tmp_path / "group.voter")
    monkeypatch.setattr(voter_file, "file_identity", lambda path: "fixture")
    with closing(VoterFile(tmp_path, "group", ("b", VOTERS))) as file:
        votes, ancestry = file.memory.votes, file.memory.ancestry
    assert (votes.me.name, votes.is_bound, votes.promised) == ("b", True, (2, "c"))
    assert (votes.accepted_in, votes.accepted.version) == ((1, "a"), votes.decision.version + 1)
    assert [each.node.name for each in votes.decision.view.admissions] == [*VOTERS]
    assert (ancestry.founding.number, ancestry.fenced) == (2, ancestry.founding.ancestors)
