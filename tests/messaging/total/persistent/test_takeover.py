"""The log gets what a total-order group has delivered, also if its writer fails."""

import asyncio

import pytest
from broker_harness.persistent_topics import asynchronous, data, numbers, persistent
from discovered import until
from loopback import free_members
from polling import DEADLINE_S
from service_harness.total_log import (
    crash,
    domain_of,
    exclude,
    members,
    resume_appending,
    service,
    settled,
    stop_appending,
    values,
)

from orderwire import MissingSamplesError, Participant, Persistent, SelectiveTotal, Trace
from orderwire.messaging.total.durable.appending import GAP_ATTEMPTS, Remainder, Takeover
from orderwire.messaging.total.durable.held import HeldMessage, HeldStream
from orderwire.messaging.total.durable.reports import StreamInfo
from orderwire.messaging.total.sockets.relay import ChannelRelay
from orderwire.pipeline.analysis.audit.logs import audit_log
from orderwire.records.routing import Router
from orderwire.records.samples import Envelope
from orderwire.server.broker import BrokerProcess

pytestmark = pytest.mark.network
DURABLE = "orderwire.messaging.total.durable"


async def deliver_unlogged(group, logged=5, total=20):
    group.writer.write_many(numbers(logged))
    await group.writer.flush(DEADLINE_S)
    stop_appending(group.client)
    for payload in numbers(logged, total):
        group.writer.write(payload, key=payload)
    for reader in group.readers:
        assert await data(reader, total) == numbers(total)


@pytest.mark.parametrize("partitions", [None, 3])
@asynchronous
async def test_survivors_append_once_what_a_dead_writer_has_not(
    brokers, name, zookeeper, partitions
):
    async with service(brokers, name, zookeeper, partitions=partitions) as group:
        await deliver_unlogged(group)
        await crash(group.client)
        late = (await group.start("late")).reader(group.topic, start="earliest")
        assert await data(late, 20) == numbers(20)
        await settled(group.a, group.b)
        assert sorted(await values(brokers, name, partitions or 1)) == sorted(numbers(20))
        await until(lambda: not domain_of(group.a).log.held.streams)


@pytest.mark.parametrize("partitions", [None, 3])
@asynchronous
async def test_a_request_that_arrives_after_the_takeover_is_refused(
    orderwire_broker, name, zookeeper, partitions, monkeypatch
):
    async with service(orderwire_broker, name, zookeeper, partitions=partitions) as group:
        await deliver_unlogged(group)
        stream, appender = group.writer._stream, group.client._persistent._appender
        await until(lambda: stream.ordered == 20)
        cut_off = domain_of(group.client)._group
        await cut_off._views.leave()  # the writer itself does not notice
        await settled(group.a, group.b)

        monkeypatch.setattr(appender, "_may_produce", lambda _: stream.producer is first)
        first = stream.producer
        resume_appending(group.client)
        await until(lambda: stream.producer is not first or stream.acknowledged == 20)
        monkeypatch.undo()
        await exclude(group.client)
        group.writer.write(b"20")
        await group.writer.flush(DEADLINE_S)
        assert sorted(await values(orderwire_broker, name, partitions or 1)) == sorted(numbers(21))


@asynchronous
async def test_the_next_holder_continues_when_the_first_dies_too(
    orderwire_broker, name, zookeeper, monkeypatch
):
    flush, interrupted = Takeover._flush, asyncio.Event()

    async def hang_after_the_first_batch(*arguments):
        await flush(*arguments)
        if not interrupted.is_set():
            interrupted.set()
            await asyncio.Event().wait()

    monkeypatch.setattr(Takeover, "_flush", hang_after_the_first_batch)
    monkeypatch.setattr(f"{DURABLE}.appending.STEP_RECORDS_MAX", 4)
    async with service(orderwire_broker, name, zookeeper) as group:
        await deliver_unlogged(group)
        (held,) = domain_of(group.a).log.held.active
        held.retry_at = float("inf")
        await crash(group.client)
        await interrupted.wait()
        held.retry_at = 0
        await crash(group.b)
        await settled(group.a)
        assert await values(orderwire_broker, name) == numbers(20)


@pytest.mark.parametrize("spool", [False, True])
@asynchronous
async def test_an_excluded_writer_repeats_nothing(
    orderwire_broker, name, zookeeper, spool, tmp_path
):
    async with service(
        orderwire_broker, name, zookeeper, client={"spool": tmp_path if spool else None}
    ) as group:
        await deliver_unlogged(group)
        await until(lambda: group.writer._stream.ordered == 20)
        await exclude(group.client)
        resume_appending(group.client)
        group.writer.write(b"20")
        await group.writer.flush(DEADLINE_S)
        await group.client.flush(DEADLINE_S)
        await settled(group.a, group.b, group.client)
        assert await values(orderwire_broker, name) == numbers(21)


@asynchronous
async def test_a_writer_that_wakes_up_checks_its_membership_before_it_appends(
    orderwire_broker, name, zookeeper
):
    async with service(orderwire_broker, name, zookeeper) as group:
        await deliver_unlogged(group)
        stream = group.writer._stream
        await until(lambda: stream.ordered == 20)
        domain_of(group.client).log.own.confirmed_ns -= group.order.session_ns
        resume_appending(group.client)
        group.client._persistent._appender._step()
        assert stream.produced == 5
        await group.writer.flush(DEADLINE_S)


@asynchronous
async def test_a_spool_skips_what_the_survivors_have_appended(
    orderwire_broker, name, zookeeper, tmp_path
):
    async with service(orderwire_broker, name, zookeeper, client={"spool": tmp_path}) as group:
        await deliver_unlogged(group)
        await group.client.flush_spool(DEADLINE_S)
        await crash(group.client)
        await settled(group.a, group.b)
        assert await values(orderwire_broker, name) == numbers(20)
        await (await group.start("client", spool=tmp_path)).flush(DEADLINE_S)
        assert await values(orderwire_broker, name) == numbers(20)


@asynchronous
async def test_a_closing_member_of_a_fixed_group_appends_first(orderwire_broker, name):
    relay = await ChannelRelay.open(("127.0.0.1", 0))
    topic = persistent(name, SelectiveTotal(relay=f"127.0.0.1:{relay.address[1]}"))
    options = {"members": free_members("ana", "ben"), "brokers": orderwire_broker}
    async with Participant("ana", **options) as ana, Participant("ben", **options) as ben:
        reader, writer = ana.reader(topic), ben.writer(topic)
        await writer.wait_matched(1, DEADLINE_S)
        stop_appending(ben)
        writer.write(b"delivered")
        await data(reader, 1)
        await crash(ben)
        await until(lambda: not ana.connected)
        await ana.close(linger_s=4)
    await relay.close()
    assert await values(orderwire_broker, name) == [b"delivered"]


@asynchronous
async def test_a_replay_fails_where_no_holder_had_space(
    orderwire_broker, name, zookeeper, monkeypatch, caplog
):
    monkeypatch.setattr(f"{DURABLE}.held.HELD_BYTES_MAX", 3 * 520)
    async with service(orderwire_broker, name, zookeeper, cause_timeout_ms=100) as group:
        await deliver_unlogged(group, logged=0)
        assert "keeps no copy" in caplog.text
        await crash(group.client)
        group.a.writer(group.topic).write(b"later")
        await group.a.flush(DEADLINE_S)
        await settled(group.a, group.b)
        late = (await group.start("late")).reader(group.topic, start="earliest")
        assert await data(late, 3) == numbers(3)
        with pytest.raises(MissingSamplesError, match="up to number 20"):
            await late.read(DEADLINE_S)


@asynchronous
async def test_a_holder_that_may_not_append_logs_an_error(tmp_path, caplog, name, zookeeper):
    users = tmp_path / "users"
    users.touch(0o600)
    users.write_text("root=secret-word\nguest=secret-word\n")
    options = (
        f"--users={users}",
        "--sasl=PLAIN",
        "--authorize",
        "--super-user=User:root",
        "--insecure",
    )

    def login(user):
        config = {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "PLAIN"}
        return config | {"sasl.username": user, "sasl.password": "secret-word"}

    with BrokerProcess.start(tmp_path / "data", *options) as broker:
        async with members(broker.address, name, zookeeper) as group:
            topic = persistent("t", group.order)
            a = await group.start("a", broker_config=login("guest"))
            b = await group.start("b", broker_config=login("root"))
            reader, writer = a.reader("t", order=group.order), b.writer(topic)
            await writer.wait_matched(1, DEADLINE_S)
            stop_appending(b)
            writer.write(b"delivered")
            await data(reader, 1)
            await crash(b)
            await until(lambda: "that 'b' has left unlogged" in caplog.text)
            assert "authorization failed" in caplog.text


@asynchronous
async def test_the_log_audit_accepts_takeovers_and_rejoins(
    orderwire_broker, name, zookeeper, tmp_path
):
    async with service(
        orderwire_broker, name, zookeeper, trace=Trace(run="test", path=tmp_path)
    ) as group:
        await deliver_unlogged(group)
        await until(lambda: group.writer._stream.ordered == 20)
        await exclude(group.client)
        resume_appending(group.client)
        for each in group.client, group.b, group.a:
            each.writer(group.topic).write(bytes(1_000))
            await each.flush(DEADLINE_S)
            await each.close()
    report = await asyncio.to_thread(audit_log, str(tmp_path), orderwire_broker)
    assert (report.verdict.value, report.records, report.unflushed) == ("VALID", 23, 0)


def test_a_holder_keeps_each_partition_in_the_order_of_the_stream():
    held = HeldStream(StreamInfo(1, "t", Persistent(), "", None, b"", False), None, False, 0)
    for sequences in range(1, 4), range(6, 7):
        held.messages.append(HeldMessage(sequences, [Envelope(b"")] * 3, 0, 0, (), 0))
    remainder, router = Remainder(held), Router(None, 0)
    remainder.found, remainder.highest, router.partitions = {1, 3}, {0: 3, 1: 1}, 2
    ((kept, causes),) = remainder.missing()
    assert (kept.sequence, remainder.route(router, kept, causes).partition) == (2, 1)
    held.stops_at_gap = GAP_ATTEMPTS
    assert [kept.sequence for kept, _ in remainder.missing()] == [2, 6]
