"""One writer of a pattern puts many topics into one Kafka topic."""

import asyncio
import tracemalloc
from itertools import count

import pytest
from broker_harness.persistent_topics import administer, asynchronous, consume, produce
from confluent_kafka.admin import NewTopic
from loopback import free_members
from polling import DEADLINE_S

from orderwire import (
    DeltaCausal,
    Fifo,
    LocalProtocolError,
    Participant,
    Persistent,
    Position,
    SelectiveTotal,
    Topic,
    TransientLocal,
    sync,
)
from orderwire.messaging.persistent import by_name
from orderwire.records.records import HEADER, decode_header
from orderwire.server.broker import BrokerProcess

NUMBERS = count()


@pytest.fixture(scope="module")
def brokers(tmp_path_factory):
    with BrokerProcess.start(tmp_path_factory.mktemp("shared") / "log", tied=True) as broker:
        yield broker.address


@pytest.fixture
def site():
    return f"site{next(NUMBERS)}"


def devices(site, order=None, **options):
    durability = Persistent(kafka_topic=f"all-{site}", **options)
    return Topic(f"{site}/**", order or Fifo(), durability=durability)


def member(name, brokers, members=None, **options):
    return Participant(name, brokers=brokers, members=members or free_members(name), **options)


async def read(reader, number):
    samples = [await reader.read(DEADLINE_S) for _ in range(number)]
    return [(each.topic, each.key, each.data) for each in samples]


@pytest.mark.parametrize(("partitions", "spooled"), [(None, False), (3, True)])
@asynchronous
async def test_readers_of_the_log_see_the_names(brokers, site, tmp_path, partitions, spooled):
    written = [
        (
            f"{site}/dev{n % 7}/{'temp' if n % 2 else 'flow'}",
            b"a b" if n % 5 == 0 else None,
            b"%d" % n,
        )
        for n in range(70)
    ]
    topic, one = devices(site, partitions=partitions), f"{site}/dev3/temp"
    async with member("ana", brokers, spool=tmp_path if spooled else None) as ana:
        writer = ana.writer(topic)
        for name, key, data in written:
            writer.write(data, key=name.encode() + (b" " + key if key else b""))
        await writer.flush(DEADLINE_S)
        for subject, wanted in [
            (topic, lambda name: True),
            (f"{site}/*/temp", lambda name: name.endswith("temp")),
            (one, one.__eq__),
            (Topic(one, Fifo(), durability=Persistent()), one.__eq__),
            (Topic(one, Fifo(), durability=topic.durability), one.__eq__),
        ]:
            reader = ana.reader(subject, start="earliest")
            expected = [each for each in written if wanted(each[0])]
            assert await read(reader, len(expected)) == expected
            await reader.wait_replayed(DEADLINE_S)
            assert (reader.pending, reader.counters.lost) == (0, 0)
            reader.close()


@pytest.mark.parametrize("explicit", [False, True])
@asynchronous
async def test_a_position_continues_among_other_topics(brokers, site, explicit):
    topic, name = devices(site), f"{site}/a"
    subject = Topic(name, Fifo(), durability=topic.durability) if explicit else name
    async with member("ana", brokers) as ana:
        writer = ana.writer(topic)
        for number in range(8):
            writer.write(b"%d" % number, key=f"{site}/{'ab'[number % 2]}")
        await writer.flush(DEADLINE_S)
        for expected in b"0", b"2", b"4":
            reader = ana.reader(subject, start=Position(site))
            assert (await reader.read(DEADLINE_S)).data == expected
            await reader.commit(DEADLINE_S)
            assert reader.counters.lost == 0
            reader.close()


@asynchronous
async def test_live_readers_get_only_their_topics_in_order(brokers, site, monkeypatch):
    monkeypatch.setattr(by_name, "DECLARED_MAX", 4)
    members = free_members("ana", "ben")
    async with member("ana", brokers, members) as ana, member("ben", brokers, members) as ben:
        readers = [
            ben.reader(f"{site}/*/temp"),
            ben.reader(f"{site}/3/temp", order=Fifo(), durability=TransientLocal()),
            ben.reader(f"{site}/3/flow", order=Fifo(), start="latest"),
        ]
        writer = ana.writer(devices(site))
        await writer.wait_matched(3, DEADLINE_S)
        names = [f"{site}/{n % 20}/{kind}" for n in range(60) for kind in ("temp", "flow")]
        written = [(name, None, b"%d" % n) for n, name in enumerate(names)]
        for name, _, data in written:
            writer.write(data, key=name)
        assert await writer.flush(DEADLINE_S) == {}
        assert len(ana._matching.outlets()) == 1 + 4
        for reader in readers:
            expected = [each for each in written if reader.pattern.matches(each[0])]
            assert await read(reader, len(expected)) == expected
        writer.close()
        assert not ana._matching.outlets()


@asynchronous
async def test_a_reply_to_a_live_sample_names_it_as_its_cause(brokers, site):
    order, members = DeltaCausal(lifetime_ms=60_000), free_members("ana", "ben")
    options = {"members": members, "restarted": False}
    async with member("ana", brokers, **options) as ana, member("ben", brokers, **options) as ben:
        alarms = ben.reader(f"{site}/7/alarm", order=order)
        writer = ana.writer(devices(site, order))
        await writer.wait_matched(1, DEADLINE_S)
        writer.write(b"other", key=f"{site}/6/alarm")
        writer.write(b"hot", key=f"{site}/7/alarm")
        assert (await alarms.read(DEADLINE_S)).data == b"hot"
        ben.writer(Topic(f"{site}/stop", order, durability=Persistent())).write(b"stop")
        await asyncio.gather(ben.flush(DEADLINE_S), ana.flush(DEADLINE_S))
        replay = await read(ana.reader(f"{site}/**", start="earliest"), 3)
    assert [data for _, _, data in replay] == [b"other", b"hot", b"stop"]
    [record] = consume(brokers, f"{site}.stop")
    [cause] = decode_header(dict(record.headers())[HEADER]).causes
    assert (cause.sequence, cause.topic) == (2, f"{site}/** in all-{site}")


def test_memory_and_metadata_do_not_grow_with_the_topics(brokers, site):
    with sync.Participant("ana", brokers=brokers, members=free_members("ana")) as ana:
        writer = ana.writer(devices(site))

        def write(numbers):
            for number in numbers:
                writer.write(b"1", key=f"{site}/{number}")
            writer.flush(DEADLINE_S)
            return tracemalloc.get_traced_memory()[0]

        tracemalloc.start()
        try:
            before = write(range(500))
            assert write(range(500, 5_500)) - before < 5_000 * 40
        finally:
            tracemalloc.stop()
    records = consume(brokers, f"all-{site}")
    assert [each.key().decode() for each in records] == [f"{site}/{n}" for n in range(5_500)]
    assert max(len(dict(each.headers())[HEADER]) for each in records) < 128


@asynchronous
async def test_stored_records_of_this_format_and_plain_ones_are_read_by_key(brokers):
    header = b'[1,7,%d,"old/** in kept","kept","ana",1790000000000000000,[],"",0,-1,0]'
    keys = b"old/a", b"old/b valve", b"old/a", b"\xff", None
    records = [{"key": key, "value": b"%d" % at} for at, key in enumerate(keys)]
    for at in range(2):
        records[at]["headers"] = {HEADER: header % (at + 1)}
    administer(brokers, "create_topics", NewTopic("kept", 1, 1))
    produce(brokers, "kept", records)
    async with member("ana", brokers) as ana:
        topic = Topic("old/**", Fifo(), durability=Persistent(kafka_topic="kept"))
        reader = ana.reader(topic, start="earliest")
        expected = [("old/a", None, b"0"), ("old/b", b"valve", b"1"), ("old/a", None, b"2")]
        assert await read(reader, 3) == expected


@asynchronous
async def test_a_write_needs_one_matching_name(brokers, site):
    async with member("ana", brokers) as ana:
        writer = ana.writer(devices(site))
        for key in None, "other/a", f"{site}/*", f"{site}//a", b"\xff", f"{site}/{'a' * 255}":
            with pytest.raises(LocalProtocolError, match="needs the sample's topic as key="):
                writer.write(b"", key=key)
        with pytest.raises(LocalProtocolError, match="several topics"):
            writer.write_many([b"", b""], keys=[f"{site}/a", f"{site}/b"])
        writer.write_many([b"1", b"2"], keys=[f"{site}/a x", f"{site}/a y"])
        await writer.flush(DEADLINE_S)
        with pytest.raises(LocalProtocolError, match="characters together"):
            ana.writer(devices("a" * 130))
    assert [each.value() for each in consume(brokers, f"all-{site}")] == [b"1", b"2"]
    with pytest.raises(LocalProtocolError, match="has a wildcard"):
        Topic("a/*", Fifo(), durability=Persistent())
    with pytest.raises(LocalProtocolError, match="SelectiveTotal"):
        devices(site, SelectiveTotal())
