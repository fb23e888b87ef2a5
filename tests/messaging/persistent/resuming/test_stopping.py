"""A total-order reader, or one with a position, never passes a sample without being told to."""

import asyncio
import sys
from contextlib import AsyncExitStack, asynccontextmanager

import pytest
from broker_harness.persistent_topics import (
    FIFO,
    administer,
    asynchronous,
    data,
    logged,
    numbers,
    persistent,
    produce,
)
from confluent_kafka import TopicPartition
from discovered import until
from loopback import free_members
from polling import DEADLINE_S

import orderwire
from orderwire import (
    MembershipLostError,
    Participant,
    Persistent,
    Position,
    SelectiveTotal,
    Topic,
    sync,
)
from orderwire.messaging.total.sockets.relay import ChannelRelay

each_callback = pytest.mark.parametrize("kind", ["plain", "async", "thread"])


@asynccontextmanager
async def total_group(**options):
    members = free_members("ana", "ben")
    async with AsyncExitStack() as stack:
        relay = await ChannelRelay.open(("127.0.0.1", 0))
        stack.push_async_callback(relay.close)
        order = SelectiveTotal(relay=f"127.0.0.1:{relay.address[1]}")
        ana, ben = [
            await stack.enter_async_context(Participant(each, members=members, **options))
            for each in members
        ]
        ana.reader(Topic("joined", order))
        await ben.writer(Topic("joined", order)).wait_matched(1, DEADLINE_S)
        yield order, ana, ben


class Application:
    """Its callback fails on 0."""

    def __init__(self, participant, topic, kind="plain", *, skips=False, **options):
        self.applied, self.errors, self._skips = [], [], skips
        handlers = {"callback": self._apply, "on_error": self._on_error}
        if kind == "async":
            handlers = {name: awaiting(each) for name, each in handlers.items()}
        self.reader = participant.reader(topic, in_thread=kind == "thread", **handlers, **options)

    def _apply(self, sample):
        if sample.data == 0:
            raise ZeroDivisionError
        self.applied.append(sample.data)

    def _on_error(self, error, sample):
        self.errors.append((type(error), sample.data))
        if self._skips:
            self.reader.skip()


def awaiting(function):
    async def call(*arguments):
        await asyncio.sleep(0)
        function(*arguments)

    return call


@each_callback
@asynchronous
async def test_a_total_order_callback_stops_until_it_skips(kind, caplog):
    async with total_group() as (order, ana, ben):
        topic = Topic("orders", order, decode=int)
        stops, skips = Application(ben, topic, kind), Application(ben, topic, kind, skips=True)
        writer = ana.writer(Topic("orders", order))
        await writer.wait_matched(2, DEADLINE_S)
        writer.write_many([b"1", b"cancel", b"2", b"0", b"3"])
        await until(lambda: skips.applied == [1, 2, 3])
        assert skips.errors == [(ValueError, b"cancel"), (ZeroDivisionError, 0)]
        for count in (1, 2):
            with pytest.raises(orderwire.ReaderStoppedError, match=r"reader\.skip"):
                await stops.reader.drain()
            assert (stops.applied, stops.errors) == (skips.applied[:count], skips.errors[:count])
            stops.reader.close()
            await stops.reader.stopped()
            stops.reader.skip()
        await stops.reader.drain()
        assert stops.applied == [1, 2, 3]
        assert sum("has stopped" in each for each in caplog.messages) == 2


@asynchronous
async def test_a_stopped_reader_does_not_block_its_group():
    async with total_group() as (order, ana, ben):
        stops = Application(ben, Topic("orders", order, decode=int), queue_samples_max=3)
        healthy, writer = ben.reader(Topic("orders", order)), ana.writer(Topic("orders", order))
        await writer.wait_matched(2, DEADLINE_S)
        for each in numbers(20):
            writer.write(each)
            assert await data(healthy, 1) == [each]
        assert stops.applied == []
        await until(lambda: len(stops.errors) == 2)
        assert stops.errors[1][0] is orderwire.ReaderStoppedError


@each_callback
@pytest.mark.parametrize("follows", [False, True])
@asynchronous
async def test_on_error_reports_a_lost_membership_after_the_last_sample(kind, follows):
    async with total_group() as (order, _, ben):
        service = Application(ben, "orders", kind, order=None if follows else order)
        writer, witness = ben.writer(Topic("orders", order)), ben.reader("orders", order=order)
        await writer.wait_matched(2, DEADLINE_S)
        writer.write(b"last")
        await witness.read(DEADLINE_S)
        for reader in list(witness._domain.readers):
            reader.lose("excluded")
            reader.lose("excluded again")
        await service.reader.drain()
        assert (service.applied, service.errors) == ([b"last"], [(MembershipLostError, b"")])
        with pytest.raises(MembershipLostError):
            witness.read_nowait()


@each_callback
@pytest.mark.parametrize("bad", [b"0", b"cancel"])
@asynchronous
async def test_a_position_stays_before_the_sample_that_failed(orderwire_broker, name, kind, bad):
    async with Participant("ana", brokers=orderwire_broker) as ana:
        topic = Topic(name, FIFO, durability=Persistent(), decode=int)
        old = Application(ana, topic, kind, start=Position(name))
        ana.writer(persistent(name)).write_many([b"1", bad, b"2"])
        await until(lambda: old.errors or len(old.applied) == 2)
        await old.reader.commit(DEADLINE_S)
        assert old.applied == [1]
        old.reader.close()
        assert await data(ana.reader(persistent(name), start=Position(name)), 2) == [bad, b"2"]


def test_blocking_reads_raise_until_the_sample_is_skipped(orderwire_broker, name):
    produce(orderwire_broker, name, [{"value": each} for each in (b"1", b"cancel", b"2")])
    with sync.Participant("ana", brokers=orderwire_broker) as ana:
        reader = ana.reader(name, decode=int, start=Position(name))
        assert reader.take(DEADLINE_S).data == 1
        for read in (reader.take, reader.read_nowait, reader.__next__):
            with pytest.raises(orderwire.OrderwireError, match="decoder raised") as stop:
                read()
            assert stop.value.sample.data == b"cancel"
        reader.skip()
        reader.commit(DEADLINE_S)
        assert reader.take(DEADLINE_S).dropped_before == 1
        reader.close()
        assert ana.reader(name, start=Position(name)).take(DEADLINE_S).data == b"2"


@pytest.mark.parametrize("effect", [(1, 3), (2, 1, (1, 2))], ids=["gap", "cause"])
@asynchronous
async def test_a_replay_stops_at_a_hole(orderwire_broker, name, effect):
    produce(orderwire_broker, name, [logged(name, 1, 1), later := logged(name, *effect)])
    async with total_group(brokers=orderwire_broker) as (order, ana, _):
        topic = persistent(name, order, cause_timeout_ms=1)
        service = Application(ana, topic, start="earliest")
        reader = ana.reader(topic, start=Position(name))
        assert await data(reader, 1) == [b"1.1"]
        with pytest.raises(orderwire.PersistenceError, match="the log lacks"):
            await reader.read(DEADLINE_S)
        await reader.commit(DEADLINE_S)
        reader.close()
        reader = ana.reader(topic, start=Position(name))
        with pytest.raises(orderwire.MissingSamplesError):
            await anext(reader)
        reader.skip()
        sample = await reader.read(DEADLINE_S)
        assert (sample.data, reader.counters.lost) == (later["value"], 1)
        await until(lambda: service.errors)
        assert service.applied == [b"1.1"]
        assert service.errors == [(orderwire.MissingSamplesError, b"")]
        produce(orderwire_broker, name, [logged(name, 3, 1, (1, 2), effect[:2])])
        assert await data(ana.reader(topic, start=sample.token), 1) == [b"3.1"]


@pytest.mark.parametrize("has_commit", [False, True])
@asynchronous
async def test_deleted_records_are_reported(orderwire_broker, name, has_commit, caplog):
    brokers = orderwire_broker
    produce(brokers, name, [logged(name, 1, 1), logged(name, 2, 1), logged(name, 1, 2, (2, 1))])
    async with total_group(brokers=brokers) as (order, ana, _):
        topic = persistent(name, order, cause_timeout_ms=1)
        if has_commit:
            reader = ana.reader(topic, start=Position(name))
            await reader.read(DEADLINE_S)
            await reader.commit(DEADLINE_S)
            reader.close()
        administer(brokers, "delete_records", TopicPartition(name, 0, 2))
        assert await data(ana.reader(persistent(name), start="earliest"), 1) == [b"1.2"]
        assert "before offset 2 were deleted" in caplog.text
        for start in ("earliest", Position(name), Position(name)):
            reader = ana.reader(topic, start=start)
            with pytest.raises(orderwire.MissingSamplesError, match="were deleted"):
                await reader.read(DEADLINE_S)
            await reader.wait_replayed(DEADLINE_S)
            if start != "earliest":
                await reader.commit(DEADLINE_S)
            reader.skip()
            sample = await reader.read(DEADLINE_S)
            assert sample.data == b"1.2"
            reader.close()
        produce(brokers, name, [logged(name, 1, 3, (2, 1))])
        assert await data(ana.reader(topic, start=sample.token), 1) == [b"1.3"]


WORKER = """
import sys
from orderwire import Position, sync
with sync.Participant("worker", brokers=sys.argv[1]) as worker:
    reader = worker.reader(sys.argv[2], start=Position(sys.argv[2]))
    reader.wait_replayed()
    reader.commit()
"""


@asynchronous
async def test_two_users_of_a_position_get_a_warning(orderwire_broker, name, caplog):
    produce(orderwire_broker, name, [{"value": each} for each in numbers(3)])
    async with Participant("ana", brokers=orderwire_broker) as ana:
        for restarts in (True, False):
            reader = ana.reader(name, start=Position(name))
            await reader.read(DEADLINE_S)
            await reader.commit(DEADLINE_S)
            await reader.commit(DEADLINE_S)
            if restarts:
                reader.close()
        assert "is shared" not in caplog.text
        command = sys.executable, "-c", WORKER, orderwire_broker, name
        assert await (await asyncio.create_subprocess_exec(*command)).wait() == 0
        await reader.commit(DEADLINE_S)
        assert "is shared: another reader or an operator" in caplog.text
        await ana.reader(name, start=Position(name)).read(DEADLINE_S)
        assert "is shared: another reader in this process" in caplog.text
