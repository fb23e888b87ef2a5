"""A reader that starts at a sample's token delivers exactly the samples after that one."""

import json
import pickle
from datetime import UTC, datetime
from pathlib import Path

import msgspec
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
    take,
)
from confluent_kafka import TopicPartition
from confluent_kafka.admin import NewTopic
from polling import DEADLINE_S

from orderwire import LocalProtocolError, Participant, PersistenceError, Position
from orderwire.records.tokens import decode_token

FIXTURE = json.loads(Path(__file__).with_name("token-1.json").read_text())


async def replay(brokers, subject, start, **options):
    async with Participant("successor", brokers=brokers) as successor:
        reader = successor.reader(subject, start=start, **options)
        await reader.wait_replayed(DEADLINE_S)
        assert reader.counters.lost == 0
        return await take(reader, reader.pending)


def payloads(samples):
    return [each.data for each in samples]


@pytest.mark.parametrize(
    ("start", "partitions"), [("latest", None), ("earliest", 3), ("time", 3), ("position", None)]
)
@asynchronous
async def test_tokens_of_live_samples(orderwire_broker, name, start, partitions):
    start = {"time": datetime.now(UTC), "position": Position(name)}.get(start, start)
    async with Participant("ana", brokers=orderwire_broker) as ana:
        writers = [ana.writer(persistent(f"{name}/{n}", partitions=partitions)) for n in "ab"]
        if start == "latest":
            writers[1].write(b"before the start")
        reader = ana.reader(f"{name}/*", order=FIFO, start=start)
        narrow = ana.reader(writers[0].topic)
        for at in range(0, 40, 4):
            writers[0].write_many(numbers(at, at + 3), keys=numbers(3))
            writers[1].write(b"%d" % (at + 3))
        tokens = [each.token for each in await take(reader, 40)]
        assert decode_token((await narrow.read(DEADLINE_S)).token, f"{name}/a")
        await ana.flush(DEADLINE_S)
    rest = await replay(orderwire_broker, f"{name}/*", tokens[1], order=FIFO)
    assert payloads(rest) == numbers(2, 40)
    assert payloads(await replay(orderwire_broker, f"{name}/*", rest[17].token)) == numbers(20, 40)
    assert await replay(orderwire_broker, f"{name}/*", tokens[-1]) == []


@asynchronous
async def test_a_token_stays_small_and_near_its_sample(orderwire_broker, name):
    records = [logged(name, 2**62 + each, 1) for each in range(8_000)]
    records += [logged(name, 1, each) for each in range(1, 3_000)]
    records += [{"value": b"plain"}, logged(name, 2**62, 2), {"value": b"last"}]
    produce(orderwire_broker, name, records)
    samples = await replay(orderwire_broker, persistent(name), "earliest")
    assert len(samples[-1].token) < 5_000
    for at in (7_000, 10_000, len(records) - 3):
        token = decode_token(samples[at].token, name)
        assert token.partitions[0].offset > at - 2_048
        assert len(token.marks) <= 2_048 + 256
        rest = await replay(orderwire_broker, persistent(name), samples[at].token)
        assert payloads(rest) == payloads(samples[at + 1 :])


@asynchronous
async def test_a_token_includes_the_position_from_which_its_reader_began(orderwire_broker, name):
    topic = persistent(name, cause_timeout_ms=600_000)
    produce(orderwire_broker, name, [logged(name, 1, 1, (2, 1)), logged(name, 3, 1)])
    async with Participant("ana", brokers=orderwire_broker) as ana:
        reader = ana.reader(topic, start=Position(name))
        assert await data(reader, 1) == [b"3.1"]
        await reader.commit(DEADLINE_S)
    produce(orderwire_broker, name, [logged(name, 2, 1)])
    first, _ = await replay(orderwire_broker, topic, Position(name))
    assert payloads(await replay(orderwire_broker, topic, first.token)) == [b"1.1"]


@asynchronous
async def test_a_token_fails_exactly_when_a_later_sample_is_gone(orderwire_broker, name):
    brokers, topic = orderwire_broker, persistent(name)
    administer(brokers, "create_topics", NewTopic(name, 1, 1))
    async with Participant("ana", brokers=brokers) as ana:
        reader = ana.reader(topic)
        await reader.wait_replayed(DEADLINE_S)
        ana.writer(topic).write_many(numbers(10))
        tokens = [each.token for each in await take(reader, 10)]
    administer(brokers, "delete_records", TopicPartition(name, 0, 5))
    assert payloads(await replay(brokers, topic, tokens[4])) == numbers(5, 10)
    with pytest.raises(PersistenceError, match="before offset 5 were deleted"):
        await replay(brokers, topic, tokens[3])
    administer(brokers, "delete_topics", name)
    with pytest.raises(PersistenceError, match="was deleted"):
        await replay(brokers, topic, tokens[9])
    produce(brokers, name, [{"value": each} for each in numbers(20)])
    with pytest.raises(PersistenceError, match="was recreated"):
        await replay(brokers, topic, tokens[9])


@asynchronous
async def test_a_deleted_effect_is_not_mistaken_for_its_consumed_cause(orderwire_broker, name):
    produce(orderwire_broker, name, [logged(name, 1, 1, (2, 1)), logged(name, 2, 1)])
    cause, _ = await replay(orderwire_broker, persistent(name), "earliest")
    administer(orderwire_broker, "delete_records", TopicPartition(name, 0, 1))
    with pytest.raises(PersistenceError, match="were deleted"):
        await replay(orderwire_broker, persistent(name), cause.token)


@asynchronous
async def test_a_stored_token_of_version_1(orderwire_broker):
    name = FIXTURE["topic"]
    produce(orderwire_broker, name, [logged(name, *each) for each in FIXTURE["records"]])
    rest = await replay(orderwire_broker, persistent(name), FIXTURE["token"] + "\r\n")
    assert [each.data.decode() for each in rest] == FIXTURE["rest"]
    copy = pickle.loads(pickle.dumps(rest[0]))
    assert (copy, copy.token) == (rest[0], rest[0].token)
    assert json.loads(msgspec.json.encode(rest[0]))["topic"] == name


@asynchronous
async def test_invalid_tokens(orderwire_broker):
    token, topic = FIXTURE["token"], persistent(FIXTURE["topic"])
    async with Participant("ana", brokers=orderwire_broker) as ana:
        with pytest.raises(LocalProtocolError, match="is from a reader of 'orders'"):
            ana.reader(persistent("quotes"), start=token)
        with pytest.raises(LocalProtocolError, match="unknown version"):
            ana.reader(topic, start=token.replace("ow1", "ow2"))
        cut = [token[:end] for end in range(len(token))]
        for bad in (*cut, token.lower(), token + "é", token.encode(), json.dumps(token)):
            with pytest.raises(LocalProtocolError, match=r"sample\.token"):
                ana.reader(topic, start=bad)
