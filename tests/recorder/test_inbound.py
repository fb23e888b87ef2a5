"""What every bridge does with messages and topics that the log refuses."""

import asyncio

import pytest
from broker_harness.persistent_topics import administer, asynchronous, consume
from confluent_kafka import KafkaError
from confluent_kafka.admin import NewTopic
from loopback import free_members

from orderwire import Fifo, Participant, Persistent, Volatile
from orderwire.recorder.inbound import Inbound
from orderwire.recorder.refusals import HELD_MESSAGES_MAX, TopicRefusal
from orderwire.recorder.report import Report
from orderwire.server.broker import BrokerProcess
from orderwire.spool.failures import Failure


@pytest.fixture(scope="module")
def brokers(tmp_path_factory):
    with BrokerProcess.start(tmp_path_factory.mktemp("inbound") / "log", tied=True) as broker:
        yield broker.address


def member(brokers):
    return Participant("ana", brokers=brokers, members=free_members("ana"))


def values(brokers, name):
    return [record.value() for record in consume(brokers, name)]


@asynchronous
async def test_a_bad_message_costs_no_other_and_counts_once(brokers):
    small = NewTopic("small", 1, 1, config={"max.message.bytes": "10000"})
    administer(brokers, "create_topics", small)
    async with member(brokers) as ana:
        inbound = Inbound(ana, Fifo(), Persistent(), report := Report())
        channel = inbound.channel("small", Volatile())
        inbound.write(channel, b"1")
        inbound.write(channel, bytes(20_000))  # before the writer knows the limit
        inbound.write(channel, b"2")
        inbound.write(channel, b"large header", headers={"a": bytes(20_000)})
        inbound.write(channel, b"invalid header", headers={"\0": b""})
        inbound.write(channel, b"3")
        await inbound.flush()
    assert values(brokers, "small") == [b"1", b"2", b"3"]
    assert report.dropped == {("in", "too_large"): 2, ("in", "invalid"): 1}
    assert report.events["in", "forwarded"] == 4


@asynchronous
async def test_a_refused_topic_is_dropped_and_retried_without_the_adapter_flushing(brokers):
    administer(brokers, "create_topics", NewTopic("hall_status", 1, 1))
    async with member(brokers) as ana:
        inbound = Inbound(ana, Fifo(), Persistent(), report := Report())
        refused, healthy = (inbound.channel(f"hall/{n}", Volatile()) for n in ("status", "temp"))
        flushing = asyncio.create_task(inbound.keep_flushing())
        written = 0

        async def write_until(done):
            nonlocal written
            while not done():
                assert not flushing.done()
                for channel in refused, healthy:
                    inbound.write(channel, b"%d" % written)
                written += 1
                await asyncio.sleep(0.05)

        await write_until(lambda: report.dropped)
        await asyncio.to_thread(administer, brokers, "delete_topics", "hall_status")
        await write_until(lambda: refused.refusal is None)
        await inbound.flush()
        flushing.cancel()
    everything = [b"%d" % n for n in range(written)]
    assert values(brokers, "hall.temp") == everything
    assert values(brokers, "hall.status") == everything[report.dropped["in", "not_logged"] :]


@asynchronous
async def test_closing_a_channel_loses_no_waiting_message_and_leaves_no_writer(brokers):
    async with member(brokers) as ana:
        inbound = Inbound(ana, Fifo(), Persistent(), report := Report())
        channel, payloads = inbound.channel("closed", Volatile()), [b"1", bytes(700_000), b"2"]
        for payload in payloads:
            inbound.write(channel, payload)
        assert inbound.backlog
        inbound.close(channel)
        await inbound.flush()
        assert (inbound.topics, inbound.unstored) == (0, 0)
    assert values(brokers, "closed") == payloads
    assert not report.dropped


@asynchronous
async def test_a_warning_precedes_thousands_of_kafka_topics(brokers, monkeypatch, caplog):
    monkeypatch.setattr("orderwire.recorder.inbound.KAFKA_TOPICS_WARNING", 3)
    async with member(brokers) as ana:
        inbound = Inbound(ana, Fifo(), Persistent(), Report())
        for n in range(3):
            assert "Kafka topic" not in caplog.text
            inbound.write(inbound.channel(f"device/{n}", Volatile()), b"")
        assert "has matched 3 topics, and each becomes a Kafka topic" in caplog.text
        await inbound.flush()


@pytest.mark.parametrize(
    ("code", "alone", "beside_others"),
    [
        (KafkaError.TOPIC_EXCEPTION, True, True),
        (KafkaError.TOPIC_AUTHORIZATION_FAILED, False, True),
        (KafkaError.CLUSTER_AUTHORIZATION_FAILED, False, True),
        (KafkaError._AUTHENTICATION, False, False),
    ],
)
def test_a_refusal_that_may_affect_every_topic_drops_nothing(code, alone, beside_others):
    failure = Failure.of(KafkaError(code, "any wording")).in_context("cannot write the schema")
    error = failure.kind(failure.text)
    refusal = TopicRefusal()
    refusal.fail(error, [(b"", None, None)] * HELD_MESSAGES_MAX)
    assert not refusal.delays_others(True)
    refusal.fail(error, [])
    assert (refusal.delays_others(False), refusal.delays_others(True)) == (alone, beside_others)
