"""Readers with `Overflow.HOLD` in the orders without a relay, on virtual time."""

import asyncio

import pytest
from simulated_network import Link, simulate

from orderwire import (
    BufferFullError,
    DeltaCausal,
    Fifo,
    LocalProtocolError,
    Overflow,
    Published,
    Topic,
    TransientLocal,
    Unordered,
)
from orderwire.messaging.transport import backlog, channel
from orderwire.messaging.writer import write_with_backpressure

TOPIC = Topic("t", Fifo())
CAUSAL = Published(algorithm="kshemkalyani-singhal")
HOLD = {"overflow": Overflow.HOLD, "queue_samples_max": 10}


@pytest.fixture(autouse=True)
def small_send_buffers(monkeypatch):
    monkeypatch.setattr(channel, "FULL_BYTES", 128 << 10)
    monkeypatch.setattr(channel, "WAITING_BYTES_MAX", 256 << 10)


def links(*names, **faults):
    return {name: Link(**faults) for name in names}


async def flood(writer, count, size=1_000, pause_s=0.0):
    for number in range(count):
        data = number.to_bytes(4).ljust(size)
        await write_with_backpressure(writer, lambda data=data: writer.write(data), None)
        if pause_s:
            await asyncio.sleep(pause_s)
    return await writer.flush()


async def start(source, topic, count, *, readers=1, **options):
    writer = source.writer(topic)
    await writer.wait_matched(readers)
    return asyncio.create_task(flood(writer, count, **options))


async def read(reader, count):
    """Read slowly, and return the numbers of each source."""
    numbers = {}
    for _ in range(count):
        sample = await reader.read(30)
        assert not sample.dropped_before
        numbers.setdefault(sample.source, []).append(int.from_bytes(sample.data[:4]))
        await asyncio.sleep(0.002)
    return numbers


@pytest.mark.parametrize(
    ("order", "count", "size", "faults"),
    [
        pytest.param(Fifo(), 400, 1_000, {}, id="small"),
        pytest.param(Unordered(), 400, 1_000, {"loss": 0.1, "jitter_ms": 2}, id="lossy"),
        pytest.param(CAUSAL, 400, 1_000, {"mtu": 0}, id="tcp"),
        pytest.param(Fifo(), 60, 20_000, {"loss": 0.05}, id="segmented"),
        pytest.param(Unordered(), 40, 200_000, {}, id="large"),
        pytest.param(CAUSAL, 40, 200_000, {}, id="large-causal"),
    ],
)
def test_a_reader_that_pauses_receives_everything_from_several_writers(
    order, count, size, faults, caplog
):
    topic = Topic("t", order)

    async def scenario(ana, ben, cem):
        reader = ben.reader(topic, **HOLD)
        floods = [await start(each, topic, count, size=size) for each in (ana, cem)]
        await asyncio.sleep(15)
        assert not any(each.done() for each in floods)
        assert 10 <= reader.pending < 150
        numbers = await read(reader, 2 * count)
        for each in numbers.values():
            assert (sorted(each) if order == Unordered() else each) == list(range(count))
        assert await asyncio.gather(*floods) == [{}, {}]

    simulate(scenario, links("ana", "ben", "cem", **faults))
    assert "unresponsive" not in caplog.text


@pytest.mark.parametrize("durability", [None, TransientLocal()], ids=["volatile", "durable"])
def test_a_pattern_holds_the_writers_without_a_lifetime(durability, caplog):
    async def scenario(ana, ben):
        reader = ben.reader("*", durability=durability, **HOLD)
        await ana.writer(Topic("timed", DeltaCausal(lifetime_ms=100))).wait_matched()
        task = await start(ana, Topic("t", Fifo(), durability=TransientLocal()), 600)
        await asyncio.sleep(20)
        assert not task.done()
        assert await read(reader, 600) == {"ana": list(range(600))}
        assert await task == {}

    simulate(scenario, links("ana", "ben"), restarted=False)
    assert caplog.text.count("cannot hold") == 1


def test_an_order_with_a_lifetime_is_refused():
    async def scenario(ana):
        with pytest.raises(LocalProtocolError, match="HOLD requires an order without a lifetime"):
            ana.reader("t", order=Fifo(lifetime_ms=100), **HOLD)

    simulate(scenario, links("ana"))


@pytest.mark.parametrize("where", ["ana", "ben"], ids=["own", "remote"])
@pytest.mark.parametrize("policy", ["auto", "block", "drop"])
def test_only_the_drop_policy_skips_a_holding_reader_and_both_sides_count_it(policy, where):
    topic = Topic("t", Fifo(), slow_member=policy)

    async def scenario(ana, ben, cem):
        reader = (ana if where == "ana" else ben).reader(topic, **HOLD)
        cem.reader(topic)
        task = await start(ana, topic, 600, readers=2, pause_s=0.012)
        await asyncio.sleep(11)
        assert reader.pending < 20
        samples = []
        while not task.done() or reader.pending:
            samples.extend(iter(reader.read_nowait, None))
            await asyncio.sleep(0.05)
        skipped = 600 - len(samples)
        assert (skipped > 0) == (policy == "drop")
        assert await task == ({where: skipped} if skipped else {})
        ana.writer(topic).write(b"last")
        samples.append(await reader.read(5))
        assert sum(sample.dropped_before for sample in samples) == skipped

    simulate(scenario, links("ana", "ben", "cem"))


@pytest.mark.parametrize("own", [True, False])
def test_closing_the_reader_releases_the_writer(own):
    async def scenario(ana, ben):
        member = ana if own else ben
        reader, other = member.reader(TOPIC, **HOLD), member.reader(TOPIC)
        task = await start(ana, TOPIC, 600, readers=2)
        await asyncio.sleep(5)
        assert not task.done()
        reader.close()
        assert await asyncio.wait_for(task, 0.2) == {}
        assert await read(other, 600) == {"ana": list(range(600))}

    simulate(scenario, links("ana", "ben"))


def test_a_holding_member_that_dies_is_detected_and_the_loss_is_reported():
    network = links("ana", "ben")

    async def scenario(ana, ben):
        reader = ben.reader(TOPIC, **HOLD)
        task = await start(ana, TOPIC, 600)
        await asyncio.sleep(30)
        network["ben"].down, acknowledged = True, reader.pending
        assert await asyncio.wait_for(task, 12) == {"ben": 600 - acknowledged}

    simulate(scenario, network)


@pytest.mark.parametrize("has_space", [True, False])
def test_both_sides_count_what_a_held_writer_abandons_when_it_closes(has_space, monkeypatch):
    if not has_space:
        monkeypatch.setattr(backlog, "EXCESS_BYTES_MAX", 0)

    async def scenario(ana, ben):
        reader = ben.reader(TOPIC, **HOLD)
        writer = ana.writer(TOPIC)
        await writer.wait_matched()
        await asyncio.sleep(1)
        for _ in range(150):
            writer.write(bytes(1_000))
        await ana.close()
        await asyncio.sleep(5)
        assert (reader.pending > 40) == has_space
        assert 0 < ben.counters.lost == 150 - reader.pending
        assert ana.counters.unsent + ana.counters.unconfirmed >= ben.counters.lost

    simulate(scenario, links("ana", "ben"))


def test_requests_other_domains_and_other_members_are_not_held():
    async def scenario(ana, ben, cem):
        ben.reader(TOPIC, **HOLD)
        task = await start(ana, TOPIC, 600)
        await asyncio.sleep(5)
        for source, topic in ((ana, Topic("u", Fifo(domain="other"))), (cem, Topic("v", Fifo()))):
            reader = ben.reader(topic)
            assert await asyncio.wait_for(await start(source, topic, 300), 1) == {}
            assert reader.pending == 300
        for client, server in ((ana, ben), (ben, ana)):
            server.responder(server.name, lambda _: b"reply")
            await client.wait_responders(server.name, timeout_s=1)
            await client.request(server.name, timeout_s=1)
        assert not task.done()
        task.cancel()

    simulate(scenario, links("ana", "ben", "cem"))


def test_a_causal_successor_waits_for_a_held_predecessor_however_long():
    questions, answers = Topic("question", CAUSAL), Topic("answer", CAUSAL)

    async def scenario(ana, ben, cem):
        reader, heard = ben.reader(questions, **HOLD), []
        ben.reader(answers, callback=lambda _: heard.append(reader.counters.delivered))
        seen, writer = cem.reader(questions), cem.writer(answers)
        await writer.wait_matched()
        network["ben"].loss = 1
        task = await start(ana, questions, 50, readers=2, pause_s=0.002)
        await read(seen, 50)
        writer.write(b"answer")
        network["ben"].loss = 0
        await asyncio.sleep(130)
        assert await read(reader, 50) == {"ana": list(range(50))}
        assert await task == {}
        await writer.flush()
        assert heard == [50]

    network = links("ana", "ben", "cem")
    simulate(scenario, network)


def test_a_fifo_gap_is_repaired_after_a_pause_however_long():
    network = links("ana", "ben")

    async def scenario(ana, ben):
        reader, writer = ben.reader(TOPIC, **HOLD), ana.writer(TOPIC)
        await writer.wait_matched()
        await asyncio.sleep(1)
        for number, delay_ms in enumerate([0.2] * 9 + [100, 200, 0.2]):
            network["ben"].delay_ms = delay_ms
            network["ana"].loss = number >= 9  # so that nothing is sent again
            writer.write(number.to_bytes(4))
            await asyncio.sleep(0.002)
        await asyncio.sleep(0.3)
        network["ana"].loss = 0
        assert reader.pending == 10  # 9 has filled the queue, and 11 waits for 10
        await asyncio.sleep(130)
        assert await read(reader, 12) == {"ana": list(range(12))}

    simulate(scenario, network)


def test_members_that_flood_each_other_finish():
    async def scenario(*members):
        async def consume(_):
            await asyncio.sleep(0.01)

        readers = [each.reader(TOPIC, callback=consume, **HOLD) for each in members]
        floods = [await start(each, TOPIC, 500, readers=2) for each in members]
        assert await asyncio.gather(*floods) == [{}, {}]
        for reader in readers:
            await reader.drain()
            assert reader.counters.handed_over == 1_000

    simulate(scenario, links("ana", "ben"))


def test_members_that_wait_for_each_other_without_reading_get_an_error():
    async def scenario(*members):
        for each in members:
            each.reader(TOPIC, own=False, **HOLD)
        floods = [await start(each, TOPIC, 600) for each in members]
        done, waiting = await asyncio.wait(floods, timeout=70, return_when="FIRST_COMPLETED")
        assert done
        for task in done:
            with pytest.raises(BufferFullError, match="deadlock"):
                task.result()
        for task in waiting:
            task.cancel()

    simulate(scenario, links("ana", "ben"))


async def disconnect(link, one, other, outage_s):
    """Break the stream at once, as a lost address does, and keep the link down."""
    link.down = True
    one._endpoint.connections.cut(other.id)
    other._endpoint.connections.cut(one.id)
    await asyncio.sleep(outage_s)
    link.down = False


@pytest.mark.parametrize(
    ("order", "count", "size", "loss", "outage_s"),
    [
        pytest.param(Fifo(), 600, 1_000, 0, 0, id="cut"),
        pytest.param(Fifo(), 600, 1_000, 0.1, 8, id="lossy"),
        pytest.param(Unordered(), 80, 20_000, 0.05, 8, id="segmented"),
        pytest.param(CAUSAL, 40, 200_000, 0, 8, id="large"),
    ],
)
def test_nothing_is_lost_in_a_reconnection(order, count, size, loss, outage_s):
    topic, network = Topic("t", order), links("ana", "ben", loss=loss)

    async def scenario(ana, ben):
        reader = ben.reader(topic, **HOLD)
        task = await start(ana, topic, count, size=size)
        await asyncio.sleep(1)
        reading = asyncio.create_task(read(reader, count))
        await disconnect(network["ben"], ana, ben, outage_s)
        assert await task == {}
        numbers = (await reading)["ana"]
        assert (sorted(numbers) if order == Unordered() else numbers) == list(range(count))

    simulate(scenario, network)


@pytest.mark.parametrize("topic", ["t", "created/meanwhile"])
def test_first_writes_during_an_outage_reach_a_holding_reader(topic):
    network = links("ana", "ben")

    async def scenario(ana, ben):
        reader = ben.reader(topic, order=Fifo(), **HOLD)
        ben.reader(TOPIC)
        await ana.writer(TOPIC).wait_matched()
        outage = asyncio.create_task(disconnect(network["ben"], ana, ben, 5))
        await asyncio.sleep(1)
        writer = ana.writer(Topic(topic, Fifo()))
        assert writer.matched == 0
        assert await flood(writer, 5) == {}
        assert await read(reader, 5) == {"ana": list(range(5))}
        await outage

    simulate(scenario, network)


def test_a_disconnected_holding_member_is_awaited_only_for_the_timeout():
    network = links("ana", "ben")

    async def scenario(ana, ben):
        reader = ben.reader(TOPIC, **HOLD)
        task = await start(ana, TOPIC, 600)
        await asyncio.sleep(3)
        acknowledged = reader.pending
        outage = asyncio.create_task(disconnect(network["ben"], ana, ben, 15))
        await asyncio.sleep(9)
        assert not task.done()
        assert await asyncio.wait_for(task, 2) == {"ben": 600 - acknowledged}
        await outage
        writer = ana.writer(TOPIC)
        await writer.wait_matched()
        writer.write(b"last")
        samples = [await reader.read(5)]
        while samples[-1].data != b"last":
            samples.append(await reader.read(5))
        assert len(samples) + sum(each.dropped_before for each in samples) == 601

    simulate(scenario, network)


def test_closing_waits_for_a_disconnected_holding_member_only_while_it_lingers(caplog):
    network = links("ana", "ben")

    async def scenario(ana, ben):
        ben.reader(TOPIC, **HOLD)
        writer = ana.writer(TOPIC)
        await writer.wait_matched()
        outage = asyncio.create_task(disconnect(network["ben"], ana, ben, 8))
        await asyncio.sleep(1)
        writer.write(b"queued")
        await asyncio.wait_for(ana.close(linger_s=2), 3)
        assert ana.counters.unsent == 1
        await outage

    simulate(scenario, network)
    assert "closing with unacknowledged messages" in caplog.text
