"""Record times under wrong and corrected wall clocks. Errors are simulated in this process."""

import asyncio
import time
from datetime import UTC, datetime

import pytest
from broker_harness.persistent_topics import (
    administer,
    asynchronous,
    consume,
    data,
    numbers,
    persistent,
    take,
)
from confluent_kafka.admin import NewTopic
from discovered import until
from loopback import free_members
from polling import DEADLINE_S

from orderwire import Fifo, Participant, Topic
from orderwire.messaging import participant as opening
from orderwire.net import clock
from orderwire.net.clock import GroupClock
from orderwire.records.records import HEADER, decode_header
from orderwire.server.broker import BrokerProcess
from orderwire.spool import watch

MS, HOUR = 10**6, 3_600 * 10**9
DAY = 24 * HOUR
ERRORS = {"1970": HOUR - time.time_ns(), "behind": -12 * DAY, "hours": 8 * HOUR, "year": 365 * DAY}


class Host:
    """A machine whose wall clock is off by `error_ns`."""

    def __init__(self):
        self.error_ns = self.boots = 0

    def participant(self, name="ana", **options):
        wrong = GroupClock(wall_ns=lambda: time.time_ns() + self.error_ns)
        return Participant(name, clock=wrong, **options)

    def reboot(self, error_ns):
        self.error_ns, self.boots = error_ns, self.boots + 1


@pytest.fixture
def host(monkeypatch):
    host = Host()
    monkeypatch.setattr(clock, "_boot_id", lambda: f"boot {host.boots}", raising=False)
    monkeypatch.setattr(watch, "PROBE_S", 0.1)
    monkeypatch.setattr(opening, "FIRST_ATTEMPT_S", 0.1)
    return host


@pytest.fixture
def offline(tmp_path):
    return {"brokers": free_members("log")["log"], "spool": tmp_path}


def write(writer, values):
    """Return the true times between which the samples were written, with a margin for rounding."""
    began = time.time_ns()
    for value in values:
        writer.write(value, key=value)
    return range(began - 3 * MS, time.time_ns() + 3 * MS)


def stamp_of(record):
    return decode_header(dict(record.headers())[HEADER]).stamp


def assert_times(records, count, span):
    assert len(records) == count
    for record in records:
        assert stamp_of(record) in span
        assert record.timestamp()[1] == stamp_of(record) // MS


def moment(time_ns):
    return datetime.fromtimestamp(time_ns / 1e9, UTC)


def create_like_kafka(brokers, name, request, **config):
    """Create a topic whose retention counts from timestamps."""
    if request.node.callspec.params["brokers"] == "orderwire_broker":
        config["orderwire.retention.from"] = "timestamp"
    administer(brokers, "create_topics", NewTopic(name, 1, 1, config=config))


@pytest.mark.parametrize("error", ["1970", "hours", "behind", "year"])
@asynchronous
async def test_records_follow_a_correction_during_a_run(orderwire_broker, name, host, error):
    host.error_ns, topic = ERRORS[error], persistent(name)
    async with host.participant(brokers=orderwire_broker) as ana:
        writer = ana.writer(topic)
        write(writer, numbers(3))
        await writer.flush(DEADLINE_S)
        host.error_ns = 0
        await asyncio.sleep(0.01)  # beyond the margin
        latest = ana.reader(topic)
        span = write(writer, numbers(3, 6))
        await writer.flush(DEADLINE_S)
        live = await take(latest, 3)
        assert [each.data for each in live] == numbers(3, 6)
        assert abs(ana.now_ns() - time.time_ns() - ERRORS[error]) < HOUR  # lifetimes do not jump
        assert_times(consume(orderwire_broker, name)[3:], 3, span)
        replayed = await take(ana.reader(topic, start=moment(span.start)), 3)
        assert [each.data for each in replayed if each.stamp in span] == numbers(3, 6)
        for sample in live[0], replayed[0]:
            assert ana._clocks.group_stamp(sample) - ERRORS[error] in span
        assert await data(ana.reader(topic, start="earliest"), 6) == numbers(6)


@pytest.mark.parametrize(
    ("spools", "partitions"),
    [(False, None), (True, None), (False, 3)],
)
@asynchronous
async def test_a_clock_that_stays_ahead_blocks_nothing(
    brokers, name, host, tmp_path, spools, partitions, caplog
):
    began_ms = time.time_ns() // MS
    async with host.participant(brokers=brokers, spool=tmp_path if spools else None) as ana:
        writer = ana.writer(persistent(name, partitions=partitions))
        write(writer, numbers(10))
        await writer.flush(DEADLINE_S)
        host.error_ns = ERRORS["year"]
        write(writer, numbers(10, 3_000))
        await writer.flush(DEADLINE_S)
    records = [each for at in range(partitions or 1) for each in consume(brokers, name, at)]
    values = [each.value() for each in records]
    assert (sorted(values, key=int) if partitions else values) == numbers(3_000)
    assert all(began_ms - 30_000 < each.timestamp()[1] <= time.time_ns() // MS for each in records)
    assert "ahead of the clock of brokers" in caplog.text


@pytest.mark.parametrize("error", ["1970", "year"])
@asynchronous
async def test_a_later_process_corrects_the_spool(orderwire_broker, name, host, offline, error):
    host.error_ns = ERRORS[error]
    async with host.participant(**offline) as ana:
        span = write(ana.writer(persistent(name)), numbers(5))
    host.error_ns = 0
    async with host.participant(**offline | {"brokers": orderwire_broker}) as ana:
        await ana.flush(DEADLINE_S)
    assert_times(consume(orderwire_broker, name), 5, span)


@pytest.mark.parametrize("next_error", ["behind", "1970"])
@asynchronous
async def test_a_correction_survives_a_reboot_with_a_wrong_clock(
    orderwire_broker, name, host, offline, next_error
):
    host.error_ns = ERRORS["1970"]
    async with host.participant(**offline) as ana:
        span = write(ana.writer(persistent(name)), numbers(5))
        await ana.flush_spool(DEADLINE_S)
        host.error_ns = 0
    host.reboot(ERRORS[next_error])
    async with host.participant(**offline | {"brokers": orderwire_broker}) as ana:
        await ana.flush(DEADLINE_S)
    assert_times(consume(orderwire_broker, name), 5, span)


@asynchronous
async def test_future_samples_of_an_earlier_boot_keep_their_intervals(brokers, name, host, offline):
    host.error_ns, topic = ERRORS["year"], persistent(name)
    async with host.participant(**offline) as ana:
        reader, writer = ana.reader(name, order=Fifo()), ana.writer(topic)
        stamps = []
        for value in numbers(3):
            span = write(writer, [value])
            stamps.append((await reader.read(DEADLINE_S)).stamp)
    host.reboot(0)
    async with host.participant(**offline | {"brokers": brokers}) as ana:
        later = write(ana.writer(topic), [b"3"])
        await ana.flush(DEADLINE_S)
    *old, new = consume(brokers, name)
    assert_times([new], 1, later)
    assert_times(old[-1:], 1, range(span.start, later.stop))
    assert len({stamp_of(each) - stamp for each, stamp in zip(old, stamps, strict=True)}) == 1


@asynchronous
async def test_a_jump_of_the_group_time_moves_no_record(orderwire_broker, name, host, offline):
    host.error_ns, members = ERRORS["1970"], free_members("ana", "ben")
    async with host.participant(members=members, **offline) as ana:
        writer = ana.writer(persistent(name))
        before = write(writer, numbers(3))
        async with Participant("ben", members=members) as ben:
            ben.writer(Topic("other", Fifo()))
            await until(lambda: ana.now_ns() > before.start)
        after = write(writer, numbers(3, 6))
    async with Participant("ana", **offline | {"brokers": orderwire_broker}) as ana:
        await ana.flush(DEADLINE_S)
    records = consume(orderwire_broker, name)
    assert_times(records[:3], 3, before)
    assert_times(records[3:], 3, range(after.start - 1_000 * MS, after.stop + 1_000 * MS))


@pytest.mark.parametrize("spools", [False, True])
@asynchronous
async def test_records_follow_a_correction_during_an_outage(name, host, tmp_path, spools):
    host.error_ns, spool = ERRORS["behind"], tmp_path / "spool" if spools else None
    with BrokerProcess.start(tmp_path / "log", tied=True) as broker:
        async with host.participant(brokers=broker.address, spool=spool) as ana:
            writer = ana.writer(persistent(name))
            write(writer, [b"first"])
            await writer.flush(DEADLINE_S)
            broker.kill()
            (producer,) = ana._persistent._appender._producers
            await until(lambda: producer.poll() or producer.disconnected.is_set())
            span = write(writer, numbers(5))
            with pytest.raises(TimeoutError):
                await writer.flush(0.1)
            host.error_ns = 0
            with BrokerProcess.start(tmp_path / "log", listen=broker.address, tied=True):
                await writer.flush(DEADLINE_S)
                assert_times(consume(broker.address, name)[1:], 5, span)


@pytest.mark.parametrize("error", ["behind", "1970"])
@asynchronous
async def test_a_clock_that_stays_behind_lets_nothing_expire(
    brokers, name, host, error, request, caplog
):
    create_like_kafka(brokers, name, request)
    host.error_ns = ERRORS[error]
    async with host.participant(brokers=brokers) as ana:
        span = write(ana.writer(persistent(name)), [b"x"])
        await ana.flush(DEADLINE_S)
    (record,) = consume(brokers, name)
    assert span.start - 30_000 * MS < record.timestamp()[1] * MS < span.stop
    assert "behind the clock of brokers" in caplog.text


@asynchronous
async def test_a_backlog_that_will_expire_is_reported(
    brokers, name, host, offline, request, caplog
):
    create_like_kafka(brokers, name, request)
    host.error_ns = ERRORS["behind"]
    async with host.participant(**offline) as ana:
        write(ana.writer(persistent(name)), numbers(5))
    host.reboot(0)
    async with host.participant(**offline | {"brokers": brokers}) as ana:
        await ana.flush(DEADLINE_S)
    assert caplog.text.count("will expire on arrival") == 1


@asynchronous
async def test_narrow_timestamp_limits_block_nothing(brokers, name, host):
    config = {f"message.timestamp.{side}.max.ms": "20000" for side in ("before", "after")}
    administer(brokers, "create_topics", NewTopic(name, 1, 1, config=config))
    async with host.participant(brokers=brokers) as ana:
        writer = ana.writer(persistent(name))
        for number, error_ns in enumerate([-50_000 * MS, 50_000 * MS, -DAY, 0]):
            host.error_ns = error_ns
            span = write(writer, [b"%d" % number])
            await writer.flush(DEADLINE_S)
    records = consume(brokers, name)
    assert [each.value() for each in records] == numbers(4)
    assert_times(records[-1:], 1, span)


@asynchronous
async def test_without_the_brokers_clock_refused_records_get_no_timestamp(
    brokers, name, host, monkeypatch
):
    monkeypatch.setattr("orderwire.spool.upload.log_clock.CLOCK_TOPIC", "not allowed")
    host.error_ns, topic = ERRORS["hours"], persistent(name)
    async with host.participant(brokers=brokers) as ana:
        write(ana.writer(topic), numbers(3))
        await ana.flush(DEADLINE_S)
        assert await data(ana.reader(topic, start="earliest"), 3) == numbers(3)
    assert [each.timestamp()[1] for each in consume(brokers, name)] == [-1] * 3
