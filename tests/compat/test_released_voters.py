"""Total-order groups and replicated services continue from their data. See `capture_total.py`.

In the log of 0.7.0, the writer appended the samples 0 to 2, and another member took over 3 to 7.
In the ZooKeeper group of 0.8.0, the samples 0 to 7 were taken over after 8 and 9 were logged.
Brokers keep fences only in memory, so it is the log that stops the dead writer's repetitions.
"""

import asyncio
import zlib
from contextlib import ExitStack

import msgspec
import pytest
from bridge_harness.released_robots import start_broker
from broker_harness.persistent_topics import consume, data, numbers, persistent, take
from polling import DEADLINE_S
from release_harness import journal
from released import expected, releases_with, unpack
from service_harness.total_log import SOLE_VOTER, members, values
from service_harness.voter_groups import people
from view_cluster import QUICK

from orderwire import Position
from orderwire.base.file_identity import file_identity
from orderwire.net.zookeeper.server import managed_zookeeper

pytestmark = pytest.mark.network
LEDGER = persistent("ledger", SOLE_VOTER, retention_ms=-1)


@pytest.mark.parametrize(
    ("kind", "release"),
    [(kind, release) for kind in ("voters", "zookeeper") for release in releases_with(kind)],
)
def test_readers_continue_after_their_tokens_and_positions(kind, release, tmp_path):
    tokens = expected(kind, release)["tokens"]
    assert len(set(tokens)) == 10

    async def resume(brokers, zookeeper):
        async with members(brokers, "ledger", zookeeper) as group:
            ledger = persistent("ledger", group.order, retention_ms=-1)
            member = await group.start("a")
            starts = [*enumerate(tokens, 1)]
            if release != "0.7.0":  # which has no position
                starts.append((4, Position("auditor")))
            resumed = [(first, member.reader(ledger, start=start)) for first, start in starts]
            whole = member.reader(ledger, start="earliest")
            replayed = [(each.source, each.data) for each in await take(whole, 10)]
            assert replayed == [*zip(["client"] * 8 + ["a"] * 2, numbers(10), strict=True)]
            for _, reader in resumed:
                await reader.wait_replayed(DEADLINE_S)
            member.writer(ledger).write(b"10")
            for first, reader in resumed:
                assert await data(reader, 11 - first) == numbers(first, 11)
            await member.flush(DEADLINE_S)
            logged = await values(brokers, "ledger")
            taken_over_late = [*numbers(8, 10), *numbers(8), b"10"]
            assert logged == (taken_over_late if zookeeper else numbers(11))

    with ExitStack() as stack:
        zookeeper = None
        if kind == "zookeeper":
            zookeeper = stack.enter_context(managed_zookeeper(settings=QUICK)).address
        broker = stack.enter_context(start_broker(unpack(kind, tmp_path, release) / "broker"))
        asyncio.run(resume(broker.address, zookeeper))


def test_the_dead_writers_spool_repeats_nothing_that_was_taken_over(tmp_path):
    folder = unpack("voters", tmp_path, "0.7.0")
    assert any(folder.glob("spool/*.db"))

    async def restart(brokers):
        async with people("client", brokers=brokers) as group:
            reader = (await group.start("a")).reader(LEDGER, start="earliest")
            client = await group.start("client", spool=folder / "spool")
            await client.flush(DEADLINE_S)
            writer = client.writer(LEDGER)
            await writer.wait_matched(1, DEADLINE_S)
            writer.write(b"10")
            assert await data(reader, 11) == numbers(11)
            await client.flush(DEADLINE_S)
            return await values(brokers, "ledger")

    with start_broker(folder / "broker") as broker:
        assert [each.value() for each in consume(broker.address, "ledger")] == numbers(10)
        assert asyncio.run(restart(broker.address)) == numbers(11)


def make_original(path):
    """Record the unpacked lock file in a voter's file, because a copy has no votes."""
    content = path.read_bytes()
    magic_and_version, stored = content[:5], msgspec.msgpack.decode(content[9:])
    lock = file_identity(path.with_name(f"{path.name}.lock"))
    body = msgspec.msgpack.encode(stored | {"lock": lock})
    path.write_bytes(magic_and_version + zlib.crc32(body).to_bytes(4, "little") + body)


@pytest.mark.parametrize("release", releases_with("replicas"))
def test_two_of_three_voters_resume_and_replicas_start_from_their_snapshots(release, tmp_path):
    """Without their directories, the voters would wait for the third."""
    folder = unpack("replicas", tmp_path, release)
    for name in "ab":
        make_original(folder / f"{name}.votes/group.voter")
    journal.Journal.applied.clear()

    async def resume(brokers):
        async with people(brokers=brokers) as group:
            a, b = [await journal.start_voter(group, folder, name) for name in "ab"]
            b.writer(journal.ENTRIES)  # a voter joins with its first writer or reader
            async with journal.replica(a, folder, "a") as whole:
                assert await whole.submit(journal.Entry(10), DEADLINE_S) == sum(range(11))
            assert journal.Journal.applied == [10]
            async with journal.replica(b, folder, "b") as partial:
                assert await partial.submit(journal.Entry(11), DEADLINE_S) == sum(range(12))
                assert partial.state.numbers == [*range(12)]
            assert journal.Journal.applied == [10, *range(6, 12)]

    with start_broker(folder / "broker") as broker:
        asyncio.run(resume(broker.address))
