"""A position resumes exactly, however many writers there are and however long it was idle."""

import asyncio
import json
from contextlib import closing
from pathlib import Path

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
from click.testing import CliRunner
from confluent_kafka import Consumer, KafkaError, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import (
    AclBinding,
    AclOperation,
    AclPermissionType,
    AdminClient,
    NewTopic,
    ResourcePatternType,
    ResourceType,
)
from discovered import until
from polling import DEADLINE_S

from orderwire import Participant, PersistenceError, Position
from orderwire.cli.main import main
from orderwire.kafka.clients.connection import UnsupportedMechanismError
from orderwire.messaging.persistent import positions
from orderwire.records import marks
from orderwire.records.records import HEADER, SpreadHeader, StreamSpread, encode_header
from orderwire.server.broker import BrokerProcess

FIRST = 2**62
"""Stream ids are as long as real ones."""


def spread(name, stream, sequence, partition):
    """A record of a writer that alternates between two partitions."""
    place = StreamSpread((sequence + 1) // 2, sequence - 1, 2, 0)
    header = SpreadHeader(2, stream, sequence, name, name, f"w{stream}", sequence, spread=place)
    record = logged(name, stream, sequence)
    return record | {"headers": {HEADER: encode_header(header)}, "partition": partition}


def committed(brokers, group, name):
    with closing(Consumer({"bootstrap.servers": brokers, "group.id": group})) as consumer:
        return consumer.committed([TopicPartition(name, 0)], DEADLINE_S)[0]


def position_command(brokers, *words):
    return CliRunner().invoke(main, ["position", *words, "--bootstrap", brokers, "--json"])


async def run_reader(brokers, name, count):
    """Take and commit samples in a new participant."""
    async with Participant("ben", brokers=brokers) as ben:
        reader = ben.reader(persistent(name, cause_timeout_ms=600_000), start=Position(name))
        taken = await data(reader, count)
        await reader.commit(DEADLINE_S)
        assert reader.counters.lost == 0
        return taken


async def read_past_a_waiting_record(brokers, name, writers):
    """The first record waits for its cause, so all later ones are consumed beyond the offset."""
    others = [logged(name, FIRST + each, 1) for each in range(writers)]
    produce(brokers, name, [logged(name, 1, 1, (2, 1)), *others])
    assert await run_reader(brokers, name, writers) == [each["value"] for each in others]


@pytest.mark.parametrize("writers", [250, 2_000])
@asynchronous
async def test_no_sample_is_repeated_with_many_writers(brokers, name, writers):
    await read_past_a_waiting_record(brokers, name, writers)
    produce(brokers, name, [logged(name, 3, 1)])
    assert await run_reader(brokers, name, 1) == [b"3.1"]
    produce(brokers, name, [logged(name, 2, 1)])
    assert await run_reader(brokers, name, 2) == [b"2.1", b"1.1"]

    # All of them now precede the offset, so the position shrinks and its pages can expire.
    assert committed(brokers, name, name).metadata.startswith("orderwire2 ")
    assert not committed(brokers, f"{name}.marks-b0", name).metadata
    produce(brokers, name, [logged(name, FIRST, 2)])
    assert await run_reader(brokers, name, 1) == [b"%d.2" % FIRST]


@pytest.mark.parametrize("writers", [600, 2_000])
@asynchronous
async def test_no_sample_is_repeated_with_many_writers_in_partitions(
    orderwire_broker, name, writers
):
    administer(orderwire_broker, "create_topics", NewTopic(name, 2, 1))
    records = [
        spread(name, FIRST + each, sequence, (each + sequence) % 2)
        for sequence in range(1, 5)
        for each in range(writers)
    ]
    produce(orderwire_broker, name, records)
    taken = []
    for count in (writers + 7, writers, 2 * writers - 7):
        taken += await run_reader(orderwire_broker, name, count)
    assert sorted(taken) == sorted(each["value"] for each in records)


@asynchronous
async def test_a_year_of_restarted_writers_does_not_enlarge_a_position(orderwire_broker, name):
    records = [logged(name, FIRST + each, 1) for each in range(3_650)]
    produce(orderwire_broker, name, records)
    await run_reader(orderwire_broker, name, len(records))
    produce(orderwire_broker, name, [logged(name, 1, 1)])
    assert await run_reader(orderwire_broker, name, 1) == [b"1.1"]
    assert marks.decode_marks(committed(orderwire_broker, name, name).metadata)[1][1] == 1
    assert committed(orderwire_broker, f"{name}.marks-a0", name).offset < 0


@asynchronous
async def test_a_position_without_its_pages_fails_until_it_is_deleted(orderwire_broker, name):
    await read_past_a_waiting_record(orderwire_broker, name, 250)
    listed = json.loads(position_command(orderwire_broker, "list").stdout)["positions"]
    assert [each for each in listed if name in each["position"]] == [
        {"position": name, "topic": name, "partition": 0, "offset": 0}
    ]
    administer(orderwire_broker, "delete_consumer_groups", f"{name}.marks-a0")
    with pytest.raises(PersistenceError, match="is incomplete"):
        await run_reader(orderwire_broker, name, 1)

    assert json.loads(position_command(orderwire_broker, "delete", name).stdout) == {
        "deleted": name
    }
    assert committed(orderwire_broker, f"{name}.marks-a1", name).offset < 0
    assert "has no position" in position_command(orderwire_broker, "delete", name).stderr
    assert await run_reader(orderwire_broker, name, 1) == [b"%d.1" % FIRST]


@asynchronous
async def test_an_idle_reader_renews_its_position(brokers, name, monkeypatch):
    await read_past_a_waiting_record(brokers, name, 250)
    monkeypatch.setattr(positions, "RENEW_S", 0.05)
    async with Participant("ben", brokers=brokers) as ben:
        reader = ben.reader(persistent(name, cause_timeout_ms=600_000), start=Position(name))
        produce(brokers, name, [logged(name, 3, 1)])
        assert await data(reader, 1) == [b"3.1"]
        for group in (f"{name}.marks-a0", name):  # as when they expire
            administer(brokers, "delete_consumer_groups", group)
            while (await asyncio.to_thread(committed, brokers, group, name)).offset < 0:
                await asyncio.sleep(0.05)
    assert await run_reader(brokers, name, 1) == [b"3.1"], "a renewal commits nothing new"


@asynchronous
async def test_a_start_at_old_records_without_a_commit_is_reported(orderwire_broker, name, caplog):
    administer(orderwire_broker, "create_topics", NewTopic(name, 1, config={"retention.ms": "-1"}))
    produce(orderwire_broker, name, [{"value": each, "timestamp": 1_000} for each in numbers(2)])
    assert await run_reader(orderwire_broker, name, 1) == [b"0"]
    await until(lambda: "it was deleted or has expired" in caplog.text)
    caplog.clear()
    assert await run_reader(orderwire_broker, name, 1) == [b"1"]
    assert "expired" not in caplog.text


def test_the_stored_formats_are_read_and_written_unchanged():
    stored = json.loads((Path(__file__).parents[2] / "records/position-3.json").read_bytes())
    reference = marks.Pages.decode(stored["reference"])
    assert reference.groups("billing") == list(stored["pages"])
    text = reference.join(list(stored["pages"].values()))
    assert marks.Pages.split(text, None) == (reference, list(stored["pages"].values()))
    plain, found = marks.decode_marks(text)
    needed = marks.decode_needed(text)
    assert (plain, len(found), found[7]) == (16, 221, 2)
    assert needed == ({7}, set(range(FIRST, FIRST + 220)))
    assert marks.encode_marks(plain, found, *marks.decode_log(text), needed) == text
    assert marks.decode_needed("orderwire1 10 7:2 5:3") == ((), {5, 7})


@pytest.mark.parametrize("partitions", [1, 3])
@asynchronous
async def test_live_samples_of_many_writers_are_not_repeated(orderwire_broker, name, partitions):
    """Each topic is a stream in one Kafka topic. The reader commits before the log has them."""
    options = {"kafka_topic": name, "partitions": partitions}
    start = {"order": FIFO, "start": Position(name)}
    async with Participant("ana", brokers=orderwire_broker) as ana:
        writers = [ana.writer(persistent(f"{name}/{each}", **options)) for each in range(250)]
        for writer in writers:
            writer.write(b"first")
        await ana.flush(DEADLINE_S)
        reader = ana.reader(f"{name}/*", **start)
        await data(reader, len(writers))
        await reader.wait_replayed(DEADLINE_S)
        for writer, payload in zip(writers * 2, numbers(500), strict=True):
            writer.write(payload, key=payload)
        taken = await data(reader, 400)
        await reader.commit(DEADLINE_S)
        reader.close()
        taken += await data(ana.reader(f"{name}/*", **start), 100)
    assert sorted(taken) == sorted(numbers(500))


@asynchronous
async def test_a_position_that_may_not_write_pages_commits_with_a_warning(tmp_path, caplog):
    options = ["--authorize", "--super-user=User:root"]
    users = tmp_path / "users"
    users.touch(0o600)
    users.write_text("root=secret-word\nguest=secret-word\n")
    options += [f"--users={users}", "--sasl=SCRAM-SHA-256"]

    def login(user):
        config = {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "SCRAM-SHA-256"}
        return config | {"sasl.username": user, "sasl.password": "secret-word"}

    with BrokerProcess.start(tmp_path / "data", *options) as broker:
        root = {"bootstrap.servers": broker.address, **login("root")}
        admin, producer = AdminClient(root), Producer(root)
        for kind in (ResourceType.TOPIC, ResourceType.GROUP):
            subject = kind, "t", ResourcePatternType.LITERAL, "User:guest", "*"
            rule = AclBinding(*subject, AclOperation.READ, AclPermissionType.ALLOW)
            admin.create_acls([rule])[rule].result(DEADLINE_S)
        producer.produce("t", **logged("t", 1, 1, (2, 1)))
        for each in range(250):
            producer.produce("t", **logged("t", FIRST + each, 1))
        assert producer.flush(DEADLINE_S) == 0
        async with Participant("ben", brokers=broker.address, broker_config=login("guest")) as ben:
            reader = ben.reader(persistent("t", cause_timeout_ms=600_000), start=Position("t"))
            await data(reader, 250)
            await reader.commit(DEADLINE_S)
        del admin, producer
    assert "allow Read on the groups with the prefix 't.marks-'" in caplog.text


@asynchronous
async def test_pages_work_with_a_login_that_only_librdkafka_has(
    orderwire_broker, name, monkeypatch
):
    def refuse(*_):
        raise UnsupportedMechanismError("they cannot be requested with SASL GSSAPI")

    monkeypatch.setattr("orderwire.kafka.clients.groups.KafkaConnection", refuse)
    await read_past_a_waiting_record(orderwire_broker, name, 260)
    assert committed(orderwire_broker, name, name).metadata.startswith("orderwire3 ")
    produce(orderwire_broker, name, [logged(name, 3, 1)])
    assert await run_reader(orderwire_broker, name, 1) == [b"3.1"]


@asynchronous
async def test_a_login_that_fails_during_a_restart_is_retried(orderwire_broker, name, monkeypatch):
    async def fail_once(store, keys):
        monkeypatch.undo()
        reader._tail._report(error := KafkaError(KafkaError._AUTHENTICATION))
        raise KafkaException(error)

    produce(orderwire_broker, name, [logged(name, 1, 1)])
    async with Participant("ben", brokers=orderwire_broker) as ben:
        reader = ben.reader(persistent(name), start=Position(name))
        await data(reader, 1)
        monkeypatch.setattr(positions.PositionStore, "_committed", fail_once)
        await reader.commit(DEADLINE_S)
    assert committed(orderwire_broker, name, name).offset == 1
