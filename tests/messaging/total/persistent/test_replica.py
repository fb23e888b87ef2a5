"""`Replica` applies each command once, returns its result, and stops clearly when it must."""

import asyncio
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from broker_harness.persistent_topics import asynchronous, produce
from discovered import until
from loopback import free_members
from msgspec import Struct
from msgspec.structs import replace
from polling import DEADLINE_S
from service_harness.total_log import exclude, values
from service_harness.voter_groups import names_of_members
from spool_harness.disk import volatile_disk

from orderwire import (
    BufferFullError,
    ClosedError,
    Fifo,
    ForeignRecordError,
    LocalProtocolError,
    MembershipLostError,
    MessageTooLargeError,
    Participant,
    PayloadTypeError,
    PersistenceError,
    Persistent,
    ReaderStoppedError,
    Replica,
    SelectiveTotal,
    Topic,
)
from orderwire.messaging.replica import repeats
from orderwire.messaging.replica.snapshots import SnapshotFile, encode_snapshot
from orderwire.messaging.total.hub.transactions import HubTransactions
from orderwire.messaging.total.sockets.relay import ChannelRelay

pytestmark = pytest.mark.network

ORDER = SelectiveTotal(voters=("a",), session_ms=30_000)
FIXTURE = Path(__file__).parent / "snapshot-1.txt"


class Add(Struct):
    word: str


class Words(Struct):
    words: list[str] = []

    def apply(self, command):
        self.words.append(command.word)
        if error := {"invalid": ValueError, "slow": TimeoutError}.get(command.word):
            raise error(command.word)
        return len(self.words)


class FaultyWriter:
    """A writer whose failures a test chooses."""

    def __init__(self, writer):
        self._writer = writer
        self.drain, self.close = writer.drain, writer.close
        self.is_mute = False
        """Whether it accepts commands without sending them."""
        self.write_error = self.flush_error = None
        self.writes = []
        self.may_flush = asyncio.Event()
        self.may_flush.set()

    def write(self, command, headers):
        if self.write_error:
            raise self.write_error
        self.writes.append((command, headers))
        if not self.is_mute:
            self._writer.write(command, headers=headers)

    async def flush(self):
        await self.may_flush.wait()
        if self.flush_error:
            raise self.flush_error
        await self._writer.flush()


class Member(Participant):
    """`current` is its newest writer."""

    def writer(self, topic):
        self.current = FaultyWriter(super().writer(topic))
        return self.current

    def plain_writer(self, topic):
        return super().writer(topic)


def topic_of(name, order=ORDER):
    return Topic(name, replace(order, group=name), type=Add, durability=Persistent())


@asynccontextmanager
async def members(brokers):
    group = free_members("a", "b")
    async with (
        Member("a", members=group, brokers=brokers) as a,
        Member("b", members=group, brokers=brokers) as b,
    ):
        yield a, b


@asynccontextmanager
async def replicas(brokers, topic, **options):
    """Yield two replicas, and the participant of the second, which has submitted `first`."""
    async with (
        members(brokers) as (a, b),
        Replica(a, topic, Words(), **options) as one,
        Replica(b, topic, Words(), **options) as two,
    ):
        assert await two.submit(Add("first")) == 1
        yield one, two, b


async def started(replica, *words):
    tasks = [asyncio.create_task(replica.submit(Add(word))) for word in words]
    await asyncio.sleep(0)
    return tasks


async def words_of(*replicas):
    """The words after `first`, which must be the same at all replicas."""
    count = await replicas[0].submit(Add("last"))
    await until(lambda: all(len(each.state.words) >= count for each in replicas))
    assert all(each.state == replicas[0].state for each in replicas)
    return replicas[0].state.words[1:-1]


@asynchronous
async def test_concurrent_submits_get_their_own_results(brokers, name):
    async with replicas(brokers, topic_of(name)) as (one, two, _):
        words = [str(number) for number in range(2_000)]
        tasks = await started(one, *words[:1_000]) + await started(two, *words[1_000:])
        positions = await asyncio.gather(*tasks)
        assert [one.state.words[at - 1] for at in positions[:1_000]] == words[:1_000]
        assert [two.state.words[at - 1] for at in positions[1_000:]] == words[1_000:]
        assert sorted(await words_of(one, two)) == sorted(words)


@asynchronous
async def test_the_commands_of_a_plain_writer_are_applied(orderwire_broker, name):
    async with replicas(orderwire_broker, topic := topic_of(name)) as (one, two, b):
        writer = b.plain_writer(topic)
        writer.write_many([Add("same"), Add("same"), Add("invalid")])
        await writer.flush()
        assert await words_of(one, two) == ["same", "same", "invalid"]


@asynchronous
async def test_a_lost_command_is_repeated_and_a_late_original_ignored(orderwire_broker, name):
    async with replicas(orderwire_broker, topic := topic_of(name)) as (one, two, b):
        (lost := b.current).is_mute = True
        tasks = await started(two, "x", "y")
        lost.flush_error = MembershipLostError("excluded")
        assert await asyncio.gather(*tasks) == [2, 3]
        late = b.plain_writer(topic)
        for command, headers in lost.writes:
            late.write(command, headers=headers)
        await late.flush()
        assert await words_of(one, two) == ["x", "y"]


@pytest.mark.parametrize("is_logged_late", [False, True])
@asynchronous
async def test_a_command_in_doubt_is_logged_once(brokers, name, is_logged_late, monkeypatch):
    commit, committing, may_commit = HubTransactions.commit, asyncio.Event(), asyncio.Event()

    async def commit_late(*arguments):
        committing.set()
        await may_commit.wait()
        await commit(*arguments)

    async with replicas(brokers, topic_of(name)) as (one, two, b):
        monkeypatch.setattr(HubTransactions, "commit", commit_late)
        (task,) = await started(two, "x")
        await committing.wait()
        await exclude(b)
        if is_logged_late:
            await until(lambda: names_of_members(b).count("b") == 2)
        may_commit.set()
        assert await task == 2
        assert await words_of(two, one) == ["x"]
        assert len(await values(brokers, name)) == len(["first", "x", "last"])


@asynchronous
async def test_a_command_that_outwaits_its_session_is_applied_once(
    orderwire_broker, name, monkeypatch
):
    monkeypatch.setattr(repeats, "SESSIONS_MAX", 1)
    async with replicas(orderwire_broker, topic_of(name)) as (one, two, b):
        await one.submit(Add("evicts two"))
        await until(lambda: len(two.state.words) == 2)
        b.current.is_mute = True
        (task,) = await started(two, "x")
        await one.submit(Add("y"))
        async with Replica(b, topic_of(name), Words()) as third:
            lost = b.current
            await third.submit(Add("evicts one"))
        lost.flush_error = MembershipLostError("excluded")
        assert await task == 5
        assert [command.word for command, _ in b.current.writes] == ["x", "x"]
        assert await words_of(one, two) == ["evicts two", "y", "evicts one", "x"]


@asynchronous
async def test_without_voters_a_result_waits_for_the_log(orderwire_broker, name):
    relay = await ChannelRelay.open(("127.0.0.1", 0))
    order = SelectiveTotal(relay=f"127.0.0.1:{relay.address[1]}")
    topic = Topic(name, order, type=Add, durability=Persistent())
    try:
        async with replicas(orderwire_broker, topic) as (one, two, b):
            (lost := b.current).may_flush.clear()
            (task,) = await started(two, "x")
            await until(lambda: "x" in two.state.words and "x" in one.state.words)
            assert not task.done()
            lost.flush_error = MembershipLostError("excluded")
            lost.may_flush.set()
            assert await task == 2
            assert len(b.current.writes) == 1
            assert await words_of(two, one) == ["x"]
    finally:
        await relay.close()


@asynchronous
async def test_with_voters_a_result_waits_for_no_flush(orderwire_broker, name):
    async with replicas(orderwire_broker, topic_of(name)) as (_, two, b):
        b.current.may_flush.clear()
        assert await two.submit(Add("x")) == 2


@asynchronous
async def test_an_exception_of_apply_is_the_commands_result(orderwire_broker, name):
    async with replicas(orderwire_broker, topic_of(name)) as (one, two, _):
        with pytest.raises(ValueError, match="invalid"):
            await two.submit(Add("invalid"))
        with pytest.raises(TimeoutError, match=r"^slow$"):
            await two.submit(Add("slow"), DEADLINE_S)
        assert await words_of(one, two) == ["invalid", "slow"]


@asynchronous
async def test_a_replica_that_runs_out_of_memory_stops_without_saving(
    orderwire_broker, name, tmp_path
):
    class Small(Words):
        def apply(self, command):
            if super().apply(command) > 1:
                raise MemoryError

    async with members(orderwire_broker) as (a, _):
        async with Replica(a, topic_of(name), Small(), snapshot=tmp_path / "file") as replica:
            await replica.submit(Add("x"))
            with pytest.raises(MemoryError):
                await replica.submit(Add("y"))
        assert not (tmp_path / "file").exists()


@asynchronous
async def test_an_invalid_command_fails_alone(orderwire_broker, name):
    async with replicas(orderwire_broker, topic_of(name)) as (one, two, _):
        (before,) = await started(two, "x")
        with pytest.raises(PayloadTypeError, match="takes Add"):
            await two.submit("x")
        with pytest.raises(MessageTooLargeError):
            await two.submit(Add("x" * (2 << 20)))
        assert await before == 2
        assert await words_of(two, one) == ["x"]


@asynchronous
async def test_a_refusal_by_the_log_fails_the_submit_but_not_the_next(orderwire_broker, name):
    async with replicas(orderwire_broker, topic_of(name)) as (one, two, b):
        b.current.is_mute, b.current.flush_error = True, PersistenceError("denied")
        with pytest.raises(PersistenceError, match="denied"):
            await two.submit(Add("x"))
        assert await words_of(two, one) == []


@asynchronous
async def test_commands_wait_for_buffer_space_unless_they_are_withdrawn(orderwire_broker, name):
    async with replicas(orderwire_broker, topic_of(name)) as (one, two, b):
        b.current.write_error = BufferFullError("full")
        x, cancelled, y = await started(two, "x", "cancelled", "y")
        cancelled.cancel()
        with pytest.raises(TimeoutError, match=r"after 0\.05 s, and the command was not sent"):
            await two.submit(Add("timed out"), 0.05)
        b.current.write_error = None
        assert [await x, await y] == [2, 3]
        assert await words_of(two, one) == ["x", "y"]
        assert not two._session._unfinished


@asynchronous
async def test_a_timeout_reports_that_a_sent_command_is_in_doubt(orderwire_broker, name):
    async with replicas(orderwire_broker, topic_of(name)) as (_, two, b):
        b.current.is_mute = True
        with pytest.raises(TimeoutError, match="may still be applied"):
            await two.submit(Add("x"), 0.05)


@pytest.mark.parametrize("closed", ["replica", "participant"])
@asynchronous
async def test_closing_ends_the_submits(orderwire_broker, name, closed):
    tasks = asyncio.all_tasks()
    async with replicas(orderwire_broker, topic_of(name)) as (_, two, b):
        b.current.is_mute = True
        (task,) = await started(two, "x")
        await (two if closed == "replica" else b).close()
        for waiting in task, two.submit(Add("y")):
            with pytest.raises(ClosedError):
                await waiting
        if closed == "replica":
            await two.wait_stopped()
        else:
            with pytest.raises(ClosedError, match="participant is closed"):
                await two.wait_stopped()
    await until(lambda: asyncio.all_tasks() <= tasks)


@asynchronous
async def test_an_undecodable_command_stops_every_replica(orderwire_broker, name):
    async with replicas(orderwire_broker, topic := topic_of(name)) as (one, two, b):
        b.current.is_mute = True
        (task,) = await started(two, "x")
        b.plain_writer(Topic(name, topic.order, durability=Persistent())).write(b"?")
        for waiting in task, one.wait_stopped(), two.wait_stopped(), one.submit(Add("y")):
            with pytest.raises(ReaderStoppedError, match="skip="):
                await waiting
        with pytest.raises(ReaderStoppedError):
            one.snapshot()


@asynchronous
async def test_a_skipped_command_fails_its_submit(orderwire_broker, name):
    topic = topic_of(name)
    topic = Topic(name, topic.order, str.encode, lambda data: Add(data.decode("ascii")))
    topic = replace(topic, durability=Persistent())
    async with (
        members(orderwire_broker) as (a, _),
        Replica(a, topic, Words(), skip=lambda error: True) as replica,
    ):
        with pytest.raises(ReaderStoppedError, match="UnicodeDecodeError"):
            await replica.submit("Δ")
        assert await replica.submit("x") == 1


@asynchronous
async def test_a_foreign_record_stops_a_replica_that_does_not_skip_it(brokers, name):
    def is_foreign(error):
        return isinstance(error, ForeignRecordError)

    async with replicas(brokers, topic := topic_of(name), skip=is_foreign) as (one, two, b):
        async with Replica(b, topic, Words()) as strict:
            await asyncio.to_thread(produce, brokers, name, [{"value": b'{"word": "foreign"}'}])
            await two.submit(Add("x"))
            with pytest.raises(ForeignRecordError):
                await strict.wait_stopped()
        async with Replica(b, topic, Words(), skip=is_foreign) as late:
            assert await words_of(late, one, two) == ["x"]


@asynchronous
async def test_a_snapshot_has_the_state_the_position_and_the_repeats(brokers, name, tmp_path):
    async with replicas(brokers, topic := topic_of(name)) as (one, two, b):
        (tmp_path / "copy").write_bytes(two.snapshot())
        ((first, headers),) = b.current.writes
        (writer := b.plain_writer(topic)).write(first, headers=headers)
        await writer.flush()
        await two.submit(Add("x"))
        async with Replica(b, topic, Words(), snapshot=tmp_path / "copy") as late:
            assert late.state.words == ["first"]
            assert await words_of(late, one, two) == ["x"]
        async with Replica(b, topic, Words(), snapshot=tmp_path / "copy") as restarted:
            assert restarted.state.words == ["first", "x", "last"]
            assert await restarted.submit(Add("y")) == 4


@asynchronous
async def test_a_late_replica_submits_after_a_replay_longer_than_its_queue(orderwire_broker, name):
    async with replicas(orderwire_broker, topic := topic_of(name)) as (_, _, b):
        writer = b.plain_writer(topic)
        for _ in range(70):
            writer.write_many([Add("")] * 1_000)
            await writer.flush()
        async with Replica(b, topic, Words()) as late:
            assert await late.submit(Add("x")) == 70_002


@asynchronous
async def test_periodic_saves_continue_after_a_failure(orderwire_broker, name, tmp_path, caplog):
    file = tmp_path / "folder/file"
    async with (
        members(orderwire_broker) as (a, _),
        Replica(a, topic_of(name), Words(), snapshot=file, snapshot_s=0.01) as replica,
    ):
        file.parent.touch()
        await replica.submit(Add("x"))
        await until(lambda: f"cannot save {file}" in caplog.text)
        file.parent.unlink()
        await until(file.exists)


def test_a_power_cut_leaves_the_former_snapshot_or_the_new_one(tmp_path):
    folder = tmp_path / "disk/folder"
    file, images = SnapshotFile(folder / "file", "words", Words), []
    with volatile_disk(folder.parent) as disk:
        file.write(b"former")
        disk.before_sync = lambda: images.extend(disk.possible_images(folder))
        file.write(b"new")
        assert {image["file"] for image in images} == {b"former", b"new"}
        assert disk.synced_image(folder) == {"file": b"new"}


def test_a_snapshot_of_version_1_loads_and_is_written_alike():
    progress, state = SnapshotFile(FIXTURE, "words", Words).read()
    assert state == Words(["first", "Δ"])
    assert progress.repeats.sessions == {"0123456789abcdef": (2, 2)}
    assert encode_snapshot(progress, state) == FIXTURE.read_bytes()


@pytest.mark.parametrize(
    ("change", "topic", "kind", "why"),
    [
        (lambda data: b"", "words", Words, "is corrupt"),
        (lambda data: data[:-1], "words", Words, "checksum is wrong"),
        (lambda data: data.replace(b"first", b"frost"), "words", Words, "checksum is wrong"),
        (lambda data: data.replace(b"snapshot 1", b"snapshot 2"), "words", Words, "has version 2"),
        (bytes, "other", Words, "belongs to the topic 'words'"),
        (bytes, "words", Add, "does not fit Add"),
    ],
)
def test_an_unusable_snapshot_is_refused(change, topic, kind, why, tmp_path):
    (tmp_path / "file").write_bytes(change(FIXTURE.read_bytes()))
    with pytest.raises(PersistenceError, match=f"{tmp_path}/file .*{why}.*or delete it"):
        SnapshotFile(tmp_path / "file", topic, kind).read()


@asynchronous
async def test_invalid_arguments_are_refused(name):
    class Plain:
        def apply(self, command): ...

    class Waiting:
        async def apply(self, command): ...

    valid = {"participant": Participant("a"), "topic": topic_of(name), "state": Words()}
    for change, why in [
        ({"participant": "a"}, "needs an orderwire.Participant"),
        ({"topic": Topic(name, ORDER)}, "durability=Persistent"),
        ({"topic": Topic(name, Fifo(), durability=Persistent())}, "needs a Topic"),
        ({"state": Words}, "must be an object"),
        ({"state": Waiting()}, "not async"),
        ({"state": Plain(), "snapshot": "file"}, "must be a dataclass"),
        ({"snapshot_s": 0}, "snapshot_s=0"),
        ({"skip": True}, "skip=True"),
    ]:
        with pytest.raises(LocalProtocolError, match=why):
            Replica(**valid | change)
    with pytest.raises(ClosedError, match="is not open"):
        await Replica(**valid).submit(Add("x"))
