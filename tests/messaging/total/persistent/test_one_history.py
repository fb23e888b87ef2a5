"""A total-order reader stops at any history that its group and the log do not share."""

import asyncio
from contextlib import asynccontextmanager
from random import Random

import pytest
from broker_harness.persistent_topics import (
    administer,
    asynchronous,
    consume,
    data,
    logged,
    persistent,
    produce,
    take,
)
from broker_harness.transactional import create
from broker_harness.voters_log import GROUP, log_reader
from confluent_kafka import TopicPartition
from discovered import until
from loopback import free_members
from msgspec.structs import replace
from polling import DEADLINE_S
from service_harness.voter_groups import ORDER, people

from orderwire import (
    ForeignRecordError,
    LocalProtocolError,
    MissingSamplesError,
    Participant,
    PersistenceError,
    Persistent,
    Position,
    ReaderStoppedError,
    Sample,
    Trace,
    UnknownOrderError,
)
from orderwire.audit.verdict import Verdict
from orderwire.base import NS_PER_S
from orderwire.messaging.persistent.fetching import Fetcher
from orderwire.messaging.total.durable import log_tail
from orderwire.messaging.total.durable.log_tail import TAIL_RECORDS, find_last_samples
from orderwire.pipeline.analysis.audit.logs import audit_log
from orderwire.records.one_history import MARKED
from orderwire.records.records import GROUP_HEADER
from orderwire.records.samples import FIXED, TAG
from orderwire.records.tokens import Mark, decode_token, encode_token
from orderwire.server.broker import BrokerProcess
from orderwire.spool.upload.brokers import Brokers

TEN_MINUTES_NS = 600 * NS_PER_S
QUICK = {"cause_timeout_ms": 100}


async def outcomes(reader, count):
    """Return the next payloads, and the class of each error at which the reader had to skip."""
    found = []
    while len(found) < count:
        try:
            found.append((await reader.read(DEADLINE_S)).data)
        except ReaderStoppedError as error:
            found.append(type(error))
            reader.skip()
    return found


def pattern_of(name, order):
    return {"subject": f"{name}/*", "order": order, "durability": Persistent(**QUICK)}


async def append_foreign(new_log, kind, brokers, name):
    if kind == "plain":
        produce(brokers, name, [{"value": b"foreign"}] * 2)
    elif kind == "other group":
        new_log(brokers, f"{name}-other", b"other").write(name, 99, 99)
    else:
        async with Participant("eve", members=free_members("eve"), brokers=brokers) as eve:
            writer = eve.writer(persistent(name))
            writer.write(b"foreign")
            writer.write(b"foreign")
            await writer.flush(DEADLINE_S)


# Foreign records.


@pytest.mark.parametrize("kind", ["plain", "fifo", "other group"])
@asynchronous
async def test_every_reader_stops_at_a_foreign_record_once(new_log, brokers, name, kind):
    log = new_log(brokers, create(brokers, name, 1))
    stops = [ForeignRecordError] * 2
    async with log_reader(brokers) as (order, read):
        topic = persistent(name, order)
        first = log.write(name, 1, 2)
        running = read(topic, start=Position(name))
        assert await data(running, 1) == first[:1]
        running._journal.end_page()
        first += log.write(name, 1)
        before = (await take(running, 2))[-1]
        assert before.data == first[-1]
        assert not before.headers
        await running.commit(DEADLINE_S)
        await append_foreign(new_log, kind, brokers, name)
        later = log.write(name, 2, 3)
        with pytest.raises(ForeignRecordError, match="has not ordered") as stopped:
            await running.read(DEADLINE_S)
        assert stopped.value.sample.data in (b"foreign", b"99.1")
        await running.commit(DEADLINE_S)
        running.close()

        assert await outcomes(read(topic, start="earliest"), 7) == first + stops + later
        assert await outcomes(read(topic, start=before.token), 4) == stops + later
        resumed = read(topic, start=Position(name))
        assert await outcomes(resumed, 2) == stops
        await resumed.commit(DEADLINE_S)
        after = await resumed.read(DEADLINE_S)
        resumed.close()
        assert await outcomes(read(topic, start=Position(name)), 2) == later
        assert await outcomes(read(topic, start=after.token), 1) == later[1:]


@asynchronous
async def test_a_start_after_all_marked_records_knows_that_there_were_some(
    new_log, orderwire_broker, name
):
    brokers = orderwire_broker
    log = new_log(brokers, create(brokers, name, 1))
    log.write(name, 1)
    async with log_reader(brokers) as (order, read):
        topic = persistent(name, order)
        reader = read(topic, start=Position(name))
        await reader.read(DEADLINE_S)
        reader._journal.end_page()
        log.write(name, 1)
        token = decode_token((await reader.read(DEADLINE_S)).token, name)
        await reader.commit(DEADLINE_S)
        reader.close()
        token = replace(  # as in a partition that has none of the later samples
            token,
            partitions=[replace(token.partitions[0], offset=3, epochs={})],
            marks={1: Mark(2, 0, is_logged=True)},
        )
        produce(brokers, name, [logged(name, 9, 1)])
        for start in Position(name), encode_token(token):
            assert await outcomes(read(topic, start=start), 1) == [ForeignRecordError]


@pytest.mark.parametrize("group", [GROUP, b""], ids=["voters", "zookeeper"])
@asynchronous
async def test_a_running_reader_stops_at_another_writer_before_any_mark(
    new_log, orderwire_broker, name, group
):
    brokers = orderwire_broker
    log = new_log(brokers, create(brokers, name, 1), b"")
    old = log.write(name, 1)
    async with log_reader(brokers, group) as (order, read):
        reader = read(persistent(name, order), start="earliest")
        await reader.wait_replayed(DEADLINE_S)
        if not group:
            old += log.write(name, 1)
        assert await data(reader, len(old)) == old
        await append_foreign(new_log, "fifo", brokers, name)
        assert await outcomes(reader, 1) == [ForeignRecordError if group else UnknownOrderError]
        await append_foreign(new_log, "plain", brokers, name)
        assert (await outcomes(reader, 3 if group else 4))[-2:] == [ForeignRecordError] * 2


@pytest.mark.parametrize("skew_ns", [-TEN_MINUTES_NS, TEN_MINUTES_NS])
@asynchronous
async def test_an_unmarked_log_replays_before_the_marked_records(
    new_log, orderwire_broker, name, skew_ns
):
    brokers = orderwire_broker
    old = new_log(brokers, create(brokers, name, 3), b"")
    expected = [old.write(name, 1 + at % 2, partition=at % 3)[0] for at in range(8)]
    new = new_log(brokers, name, after=old)
    expected += [
        new.write(name, 3 + at % 2, partition=at % 3, skew_ns=skew_ns)[0] for at in range(8)
    ]
    async with log_reader(brokers) as (order, read):
        topic = persistent(name, order)
        reader = read(topic, start=Position(name))
        await reader.wait_replayed(DEADLINE_S)
        samples = await take(reader, 4)
        await reader.commit(DEADLINE_S)  # the queue already has marked samples
        samples += await take(reader, 12)
        reader.close()
        assert [each.data for each in samples] == expected
        for start in Position(name), samples[3].token:
            assert await outcomes(read(topic, start=start), 12) == expected[4:]
        tokens = [decode_token(each.token, name) for each in samples]
        assert [MARKED in each.lost_causes for each in tokens] == [False] * 8 + [True] * 8
        for consumed in 8, 9:
            resumed = read(topic, start=samples[consumed - 1].token)
            assert await outcomes(resumed, 16 - consumed) == expected[consumed:]


# The order.


@pytest.mark.parametrize("seed", range(2))
@asynchronous
async def test_no_clock_decides_the_order_of_marked_records(new_log, brokers, name, seed):
    rng = Random(seed)
    for level in "ab":
        create(brokers, f"{name}.{level}", 3)
    log = new_log(brokers, name)
    expected = []
    for _ in range(25):
        streams = rng.choices(range(1, 7), k=rng.randint(1, 4))
        expected += log.append(
            *(
                log.record(
                    f"{name}/{'ab'[stream % 2]}",
                    stream,
                    partition=rng.randrange(3),
                    skew_ns=(stream % 3 - 1) * TEN_MINUTES_NS,
                )
                for stream in streams
            )
        )
    async with log_reader(brokers) as (order, read):
        reader = read(**pattern_of(name, order), start=Position(name))
        cut = rng.randrange(10, len(expected) - 10)
        samples = await take(reader, cut)
        await reader.commit(DEADLINE_S)
        samples += await take(reader, len(expected) - cut)
        reader.close()
        assert [each.data for each in samples] == expected
        for start in Position(name), samples[cut - 1].token:
            resumed = read(**pattern_of(name, order), start=start)
            assert await data(resumed, len(expected) - cut) == expected[cut:]


@pytest.mark.parametrize("skew_ns", [-TEN_MINUTES_NS, 0, TEN_MINUTES_NS])
@asynchronous
async def test_foundings_that_do_not_follow_each_other_stop_a_reader(
    new_log, orderwire_broker, name, skew_ns
):
    brokers = orderwire_broker
    for level, stream, skew in ("a", 1, 0), ("b", 2, skew_ns):
        create(brokers, f"{name}.{level}", 1)
        new_log(brokers, name).write(f"{name}/{level}", stream, skew_ns=skew)
    async with log_reader(brokers) as (order, read):
        first, stop, second = await outcomes(read(**pattern_of(name, order), start="earliest"), 3)
        assert ({first, second}, stop) == ({b"1.1", b"2.1"}, UnknownOrderError)


@asynchronous
async def test_a_late_record_and_a_cycle_stop_a_reader_before_the_sample(
    new_log, orderwire_broker, name
):
    brokers = orderwire_broker
    log = new_log(brokers, create(brokers, name, 1), b"")
    log.write(name, 1)
    new_log(brokers, name, b"").write(name, 2, skew_ns=-TEN_MINUTES_NS)
    cyclic = create(brokers, f"{name}-cycle", 1)
    produce(brokers, cyclic, [logged(cyclic, 3, 1, (4, 1)), logged(cyclic, 4, 1, (3, 1))])
    async with log_reader(brokers, b"") as (order, read):
        topic = persistent(name, order)
        reader = read(topic, start="earliest")
        token = (await reader.read(DEADLINE_S)).token
        for each in reader, read(topic, start=token):
            assert await outcomes(each, 2) == [UnknownOrderError, b"2.1"]
        reader = read(persistent(cyclic, order, **QUICK), start="earliest")
        assert await outcomes(reader, 3) == [UnknownOrderError, b"3.1", b"4.1"]


# A start that is ahead of the log.


async def consume_unlogged(reader, log, name):
    """Deliver a sample live, as a group does before its writer appends it; return its record."""
    await reader.wait_replayed(DEADLINE_S)
    record = log.record(name, 1)
    meta = FIXED.pack(TAG, 1, 2, 0)
    reader.put([Sample(name, record["value"], "w1", 1, log.now_ns, 0, 0, meta=meta)])
    return record, await reader.read(DEADLINE_S)


@pytest.mark.parametrize("start", ["token", "position"])
@pytest.mark.parametrize("is_logged_later", [False, True])
@asynchronous
async def test_a_start_ahead_of_the_log_is_refused(
    new_log, orderwire_broker, name, start, is_logged_later
):
    brokers = orderwire_broker
    old = new_log(brokers, create(brokers, name, 1), b"")
    old.write(name, 1)
    new = new_log(brokers, f"{name}-new", b"", after=old)
    async with log_reader(brokers, b"") as (order, read):
        topic = persistent(name, order, **QUICK)
        reader = read(topic, start=Position(name))
        await reader.read(DEADLINE_S)
        record, sample = await consume_unlogged(reader, old, name)
        await reader.commit(DEADLINE_S)
        reader.close()
        later = new.write(name, 2, 2)

        def resume(last):
            return read(topic, start=last.token if start == "token" else Position(name))

        reader = resume(sample)
        if is_logged_later:
            probes = asyncio.Queue()
            reader._merge.is_pending = lambda *sample: probes.put_nowait(sample) or True
            assert [await probes.get() for _ in range(5)] == [(1, 2)] * 5
            assert not reader.pending
            old.append(record)
        else:
            for _ in range(2):  # neither a commit nor a restart passes the error
                with pytest.raises(MissingSamplesError, match="ahead of the log"):
                    await reader.read(DEADLINE_S)
                if start == "position":
                    await reader.commit(DEADLINE_S)
                reader.close()
                reader = resume(sample)
            assert await outcomes(reader, 1) == [MissingSamplesError]
        sample = await reader.read(DEADLINE_S)
        assert sample.data == later[0]
        if start == "position":
            await reader.commit(DEADLINE_S)
        reader.close()
        assert await outcomes(resume(sample), 1) == later[1:]


# Transactions.


@asynchronous
async def test_markers_cost_no_search_and_aborted_records_are_not_read(
    new_log, brokers, name, monkeypatch
):
    searches = []
    find_lost = Fetcher.find_lost
    monkeypatch.setattr(Fetcher, "find_lost", lambda *it: searches.append(it) or find_lost(*it))
    log = new_log(brokers, create(brokers, name, 1))
    expected = log.write(name, 1, 2, 1)
    async with log_reader(brokers) as (order, read):
        topic = persistent(name, order)
        reader, latest = read(topic, start="earliest"), read(topic)
        assert await data(reader, 3) == expected
        await latest.wait_replayed(DEADLINE_S)
        for _ in range(5):
            expected = log.write(name, 2)
            assert await data(reader, 1) == await data(latest, 1) == expected
        assert not searches
        log.append(logged(name, 1, 3) | {"topic": name, "value": b"aborted"}, commits=False)
        expected = log.write(name, 1)
        assert await data(reader, 1) == await data(latest, 1) == expected
        assert reader.counters.lost == latest.counters.lost == 0


@asynchronous
async def test_markers_do_not_hide_a_missing_sample(new_log, brokers, name):
    log = new_log(brokers, create(brokers, name, 1))
    expected = log.write(name, 1, 1, 1)
    log.record(name, 1)
    expected += [MissingSamplesError, *log.write(name, 1)]
    async with log_reader(brokers) as (order, read):
        assert (
            await outcomes(read(persistent(name, order, **QUICK), start="earliest"), 5) == expected
        )


@asynchronous
async def test_a_token_outlasts_the_deletion_of_the_transactions_before_it(new_log, brokers, name):
    log = new_log(brokers, create(brokers, name, 1))
    expected = log.write(name, 1, 2, 1, 3, 2)
    async with log_reader(brokers) as (order, read):
        topic = persistent(name, order, **QUICK)
        samples = await take(read(topic, start="earliest"), 5)
        administer(brokers, "delete_records", TopicPartition(name, 0, 6))
        for consumed in 3, 4:
            resumed = read(topic, start=samples[consumed - 1].token)
            assert await data(resumed, 5 - consumed) == expected[consumed:]
        with pytest.raises(PersistenceError, match="before offset 6 were deleted"):
            await read(topic, start=samples[1].token).read(DEADLINE_S)


@asynchronous
async def test_an_application_cannot_write_the_mark(orderwire_broker, name):
    async with Participant("eve", members=free_members("eve"), brokers=orderwire_broker) as eve:
        with pytest.raises(LocalProtocolError, match="reserved"):
            eve.writer(persistent(name)).write(b"", headers={GROUP_HEADER: GROUP})


@asynchronous
async def test_a_running_group_passes_the_audit_and_stops_at_a_foreign_record(
    new_log, orderwire_broker, name, tmp_path
):
    brokers, topic = orderwire_broker, persistent(name, replace(ORDER, voters=("a",)))
    async with people("client", brokers=brokers, trace=Trace(run="run", path=tmp_path)) as group:
        voter, client = await group.start("a"), await group.start("client")
        reader, writer = voter.reader(topic, start="earliest"), client.writer(topic)
        for payload in b"1", b"2":
            writer.write(payload)
            await writer.flush(DEADLINE_S)
            (record,) = (await asyncio.to_thread(consume, brokers, name))[-1:]
            stale = {"topic": name, "value": b"aborted", "headers": record.headers()}
            await asyncio.to_thread(new_log(brokers, name).append, stale, commits=False)
        await append_foreign(new_log, "fifo", brokers, name)
        expected = [b"1", b"2", ForeignRecordError, ForeignRecordError]
        assert await outcomes(reader, 4) == expected
        assert await outcomes(client.reader(topic, start="earliest"), 4) == expected
    report = await asyncio.to_thread(audit_log, str(tmp_path), brokers)
    assert (report.verdict, report.records, report.untraced) == (Verdict.VALID, 2, 0), report


# The end of the log.


@asynccontextmanager
async def last_samples(address, name):
    """Yield a future of what a new founding would follow, as streams and sequence numbers."""
    found = asyncio.get_running_loop().create_future()
    searching = asyncio.create_task(
        find_last_samples(
            Brokers(address, {}),
            name.__eq__,
            lambda causes: found.set_result([each[:2] for each in causes]),
            group=GROUP,
        )
    )
    yield found
    await searching


@asynchronous
async def test_a_founding_follows_only_the_committed_samples_of_its_group(new_log, brokers, name):
    log = new_log(brokers, create(brokers, name, 1))
    log.write(name, 1, 2, 1)
    await append_foreign(new_log, "fifo", brokers, name)
    await append_foreign(new_log, "other group", brokers, name)
    log.append(*(log.record(name, 3) for _ in range(2 * TAIL_RECORDS)), commits=False)
    async with last_samples(brokers, name) as found:
        assert await found == [(2, 1), (1, 2)]


@asynchronous
async def test_a_founding_waits_for_the_log(tmp_path, name, monkeypatch, caplog):
    with BrokerProcess.start(tmp_path / "data") as broker:
        produce(broker.address, create(broker.address, name, 1), [logged(name, 1, 1)])
    monkeypatch.setattr(log_tail, "STALLED_S", 0.05)
    async with last_samples(broker.address, name) as found:
        await until(lambda: "wait for the end of the log" in caplog.text)
        assert not found.done()
        with BrokerProcess.start(tmp_path / "data", listen=broker.address):
            assert await found == [(1, 1)]
