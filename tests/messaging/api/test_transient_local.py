"""Late readers of `TransientLocal` topics."""

import asyncio
from typing import Any

import pytest
from discovered import in_a_loop, until
from every_order import every_order, group, learn, take, without_control_messages
from polling import DEADLINE_S

from orderwire import (
    Fifo,
    Topic,
    TransientLocal,
)
from orderwire.messaging.subscriber.commands import adopt_writers
from orderwire.messaging.transient import history

pytestmark = pytest.mark.network


@pytest.fixture(autouse=True)
def _patient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("orderwire.messaging.transient.reader.MERGE_S", 5.0)


def _topic(name: str, order: Any, depth: int = 1) -> Topic:
    return Topic(name, order, durability=TransientLocal(depth))


@every_order
@in_a_loop
async def test_late_readers_get_the_last_samples_per_key_in_write_order(kind: str) -> None:
    async with group(kind) as (order, ana, ben):
        early = ben.reader("t/*", order=order)
        await learn(ana, ben)
        writers = [ana.writer(_topic(f"t/{name}", order, 2)) for name in "ab"]
        for index in range(20):
            writers[index % 2].write(b"%d" % index, key=str(index % 4), headers={"h": "v"})
        await take(early, 20)
        readers = []
        for each in (ben, ben, ana):
            readers.append(each.reader("t/*", order=order, durability=TransientLocal()))
            assert [(int(s.data), s.replayed, s.headers) for s in await take(readers[-1], 8)] == [
                (index, True, {"h": b"v"}) for index in range(12, 20)
            ]
        readers.append(ben.reader("t/*", order=order))
        writers[0].write(b"live")
        for reader in readers:
            sample = await reader.read(DEADLINE_S)
            assert (sample.data, sample.replayed) == (b"live", False)


@in_a_loop
async def test_a_late_reader_gets_the_history_before_its_member_has_confirmed_the_topic() -> None:
    async with group("fifo") as (order, ana, ben):
        early = ben.reader("t", order=order)
        await learn(ana, ben)
        with without_control_messages(ben):
            ana.writer(_topic("t", order)).write_many([b"old", b"last"])
            await take(early, 2)  # the samples have overtaken the declaration
            late = ben.reader("t", order=order, durability=TransientLocal())
            await until(lambda: len(ana.matching.subscribers("t")) == 2)
        sample = await late.read(DEADLINE_S)
        assert (sample.data, sample.replayed) == (b"last", True)


@every_order
@in_a_loop
async def test_readers_that_join_during_writes_see_no_gap_or_duplicate(kind: str) -> None:
    async with group(kind) as (order, ana, ben):
        topic = _topic("t", order, 1_000)
        writer, readers = ana.writer(topic), [ben.reader(topic)]
        await writer.wait_matched(1, DEADLINE_S)
        for index in range(200):
            if index % 37 == 1:
                readers += [ana.reader(topic), ben.reader(topic)]
            writer.write(b"%d" % index)
            if index % 3 == 0:
                await asyncio.sleep(0)
        for reader in readers:
            samples = await take(reader, 200)
            numbers = [int(each.data) for each in samples]
            assert (sorted(numbers) if kind == "unordered" else numbers) == list(range(200))
            assert samples == sorted(samples, key=lambda each: not each.replayed)


@every_order
@in_a_loop
async def test_an_early_reader_gets_every_sample_live(kind: str) -> None:
    async with group(kind) as (order, ana, ben):
        reader = ben.reader(_topic("t", order))
        await learn(ana, ben)
        ana.writer(_topic("t", order)).write_many([b"0", b"1", b"2"])
        assert [(s.data, s.replayed) for s in await take(reader, 3)] == [
            (b"0", False),
            (b"1", False),
            (b"2", False),
        ]


@in_a_loop
async def test_a_large_history_outlasts_lifetimes_and_a_broken_connection() -> None:
    async with group() as (_, ana, ben):
        topic = _topic("t", Fifo(lifetime_ms=1))
        writer = ana.writer(topic)
        for key in range(6):
            writer.write(bytes(900_000), key=str(key))
        reader = ben.reader(topic)
        await writer.wait_matched(1, DEADLINE_S)
        ana._endpoint.connections._streams[ben.id].abort()
        assert [int(each.key or b"") for each in await take(reader, 6)] == list(range(6))

        ana._endpoint.connections._streams[ben.id].abort()
        while writer.matched:
            await asyncio.sleep(0)
        writer.write(b"missed", key="3")
        assert (await reader.read(DEADLINE_S)).data == b"missed"


@in_a_loop
async def test_a_full_history_evicts_its_oldest_samples(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(history, "HISTORY_BYTES_MAX", 35_000)
    async with group() as (order, ana, _):
        writer = ana.writer(_topic("t", order))
        writer.write_many([bytes(10_000)] * 5, keys=list("abcde"))
        assert [each.key for each in await take(ana.reader(writer.topic), 3)] == [b"c", b"d", b"e"]
        assert writer.evicted == 2
        assert "history of 't' is full" in caplog.text


@pytest.mark.parametrize("kind", ["fifo", "total"])
@in_a_loop
async def test_a_volatile_writer_does_not_match_and_both_sides_report_why(kind: str) -> None:
    async with group(kind) as (order, ana, ben):
        durable, plain = ben.reader(_topic("t", order)), ben.reader("t", order=order)
        writer = ana.writer(Topic("t", order))
        await writer.wait_matched(1, DEADLINE_S)
        writer.write(b"x")
        await plain.read(DEADLINE_S)
        assert (durable.pending, durable.matched) == (0, 0)
        assert durable.incompatible == [
            "ana writes 't' with durability Volatile, but this reader requests TransientLocal"
        ]
        with pytest.raises(TimeoutError, match="ben requests durability TransientLocal"):
            await writer.wait_matched(2, 0.01)


@in_a_loop
async def test_histories_are_replayed_in_the_agreed_order() -> None:
    async with group("total") as (order, ana, ben):
        topic = _topic("t", order, 100)
        live, writers = ben.reader(topic), [ana.writer(topic), ben.writer(topic)]
        other = ana.reader(topic)
        for writer in writers:
            await writer.wait_matched(2, DEADLINE_S)
        for index in range(40):
            writers[index % 2].write(b"%d" % index)
        agreed = [each.data for each in await take(live, 40)]
        await take(other, 40)
        assert [each.data for each in await take(ben.reader(topic), 40)] == agreed


@in_a_loop
async def test_a_live_cause_precedes_its_replayed_effect() -> None:
    async with group("causal") as (order, ana, ben):
        cause, effect = ana.writer(_topic("t/a", order)), ben.writer(_topic("t/b", order))
        causes = ben.reader("t/a", order=order)
        await cause.wait_matched(1, DEADLINE_S)
        serve, effect._outlet.on_change = effect._outlet.on_change, None  # a slow control stream
        late = ana.reader("t/*", order=order, durability=TransientLocal())
        cause.write(b"cause")
        await causes.read(DEADLINE_S)
        effect.write(b"effect")
        await effect.wait_matched(1, DEADLINE_S)
        serve()
        assert [each.data for each in await take(late, 2)] == [b"cause", b"effect"]


@in_a_loop
async def test_a_running_sub_gets_every_sample_of_a_new_writer() -> None:
    async with group() as (order, ana, ben):
        received: asyncio.Queue[bytes] = asyncio.Queue()
        adopt_writers(ben, ["t"], lambda sample, _: received.put_nowait(sample.data))
        await learn(ana, ben)
        ana.writer(_topic("t", order)).write_many([b"0", b"1", b"2"])
        for expected in (b"0", b"1", b"2"):
            assert await asyncio.wait_for(received.get(), DEADLINE_S) == expected
