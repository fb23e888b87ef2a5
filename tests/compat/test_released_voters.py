"""A group with voters continues from its log after a takeover. See `capture_plant.py`.

In the log of 0.7.0, the writer appended the samples 0 to 2, and another member took over 3 to 7.
Brokers keep fences only in memory, so it is the log that stops the dead writer's repetitions.
"""

import asyncio

import pytest
from bridge_harness.released_robots import start_broker
from broker_harness.persistent_topics import consume, data, numbers, persistent, take
from polling import DEADLINE_S
from released import expected, releases_with, unpack
from service_harness.total_log import SOLE_VOTER, values
from service_harness.voter_groups import people

pytestmark = pytest.mark.network
LEDGER = persistent("ledger", SOLE_VOTER, retention_ms=-1)


@pytest.mark.parametrize("release", releases_with("voters"))
def test_readers_continue_after_their_tokens(release, tmp_path):
    tokens = expected("voters", release)["tokens"]
    assert [token.partition(".")[0] for token in tokens] == ["ow1"] * 10

    async def resume(brokers):
        async with people(brokers=brokers) as group:
            voter = await group.start("a")
            whole = voter.reader(LEDGER, start="earliest")
            replayed = [(each.source, each.data) for each in await take(whole, 10)]
            assert replayed == [*zip(["client"] * 8 + ["a"] * 2, numbers(10), strict=True)]
            resumed = [voter.reader(LEDGER, start=token) for token in tokens]
            for reader in resumed:
                await reader.wait_replayed(DEADLINE_S)
            voter.writer(LEDGER).write(b"10")
            for number, reader in enumerate(resumed):
                assert await data(reader, 10 - number) == numbers(number + 1, 11)
            await voter.flush(DEADLINE_S)

    with start_broker(unpack("voters", tmp_path, release) / "broker") as broker:
        asyncio.run(resume(broker.address))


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
