"""With voters, one fenced appender logs each sample before any reader sees it."""

import asyncio
from pathlib import Path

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
from confluent_kafka import TopicPartition
from confluent_kafka.admin import NewTopic
from msgspec.structs import replace
from polling import DEADLINE_S
from service_harness.total_log import exclude, members, service, values
from service_harness.voter_groups import ORDER, crash_voter, domain_of, node_of, people

from orderwire import (
    BufferFullError,
    MembershipLostError,
    MissingSamplesError,
    PersistenceError,
    Topic,
    Trace,
)
from orderwire.audit.batch.audit import audit
from orderwire.audit.batch.source import open_source
from orderwire.broker.replication.settings import Mode
from orderwire.messaging.total.core.voting.messages import Founding
from orderwire.messaging.total.hub.register import decode_register
from orderwire.messaging.total.hub.transactions import HubTransactions
from orderwire.pipeline.analysis.audit.logs import audit_log
from orderwire.records.records import decode_header
from orderwire.server.broker import BrokerProcess
from orderwire.spool.failures import AppendDeniedError
from orderwire_lab.chaos.cluster_process import ClusterProcess

pytestmark = pytest.mark.network


def appender_among(voters):
    state = domain_of(voters[0])._hub._sessions.state
    return next(it for it in voters if node_of(it).core.member == state.appender)


async def fill(writer, payload):
    """Write until the send buffer is full, and return the count."""
    count = 0
    while True:
        try:
            writer.write(payload)
        except BufferFullError:
            return count
        count += 1
        await asyncio.sleep(0.001)


def interrupt(monkeypatch, *, after_commit):
    """Let the next transaction with samples hang. Returns the event that it has."""
    commit, interrupted = HubTransactions.commit, asyncio.Event()

    async def hang_once(self, records, register):
        hangs = records and not interrupted.is_set()
        if after_commit or not hangs:
            await commit(self, records, register)
        if hangs:
            interrupted.set()
            await asyncio.Event().wait()

    monkeypatch.setattr(HubTransactions, "commit", hang_once)
    return interrupted


@pytest.mark.parametrize("partitions", [None, 3])
@pytest.mark.parametrize("after_commit", [False, True], ids=["uncommitted", "committed"])
@asynchronous
async def test_the_next_appender_logs_and_delivers_each_sample_once(
    brokers, name, partitions, after_commit, monkeypatch
):
    topic = persistent(name, replace(ORDER, group=name), partitions=partitions)
    async with people("client", "late", brokers=brokers) as group:
        voters, client = await group.voters(), await group.start("client")
        for each in voters:
            each.reader("unrelated", order=topic.order)
        readers = [client.reader(topic, start="earliest"), client.reader(name, order=topic.order)]
        writer = client.writer(topic)
        await writer.wait_matched(2, DEADLINE_S)
        writer.write_many(numbers(5), keys=numbers(5))
        await writer.flush(DEADLINE_S)
        interrupted = interrupt(monkeypatch, after_commit=after_commit)
        writer.write_many(numbers(5, 10), keys=numbers(5, 10))
        await interrupted.wait()
        assert readers[1].pending == 5
        await crash_voter(appender_among(voters))
        writer.write_many(numbers(10, 15), keys=numbers(10, 15))
        await writer.flush(DEADLINE_S)
        readers.append((await group.start("late")).reader(topic, start="earliest"))
        for reader in readers:
            assert await data(reader, 15) == numbers(15)
        assert sorted(await values(brokers, name, partitions or 1)) == sorted(numbers(15))


@asynchronous
async def test_a_later_founding_fences_the_earlier_one_through_the_log(brokers, name):
    """The two sets of voters never hear of each other."""
    async with service(brokers, name) as old:
        old.writer.write(b"0")
        await old.writer.flush(DEADLINE_S)
        async with service(brokers, name) as new:
            new.writer.write(b"1")
            await new.writer.flush(DEADLINE_S)
            assert node_of(new.a).founding.number == 2
            old.writer.write(b"fenced")
            with pytest.raises(MembershipLostError):
                await old.writer.flush(DEADLINE_S)
            with pytest.raises(MembershipLostError, match="founding 2"):
                await data(old.readers[0], 3)
            await old.close()
            new.writer.write(b"2")
            await new.writer.flush(DEADLINE_S)
            assert await data(new.readers[1], 3) == numbers(3)
            assert await values(brokers, name) == numbers(3)


@asynchronous
async def test_the_accepted_samples_of_a_dead_client_are_logged(
    orderwire_broker, name, monkeypatch
):
    commit, accepted, has_left = HubTransactions.commit, asyncio.Event(), asyncio.Event()

    async def commit_late(self, records, register):
        if records:
            accepted.set()
            await has_left.wait()
        await commit(self, records, register)

    async with service(orderwire_broker, name) as group:
        await group.writer.flush(DEADLINE_S)
        monkeypatch.setattr(HubTransactions, "commit", commit_late)
        group.writer.write_many(numbers(3))
        await accepted.wait()
        with pytest.raises(PersistenceError, match="3 samples are unacknowledged"):
            await group.client.close(linger_s=0)
        has_left.set()
        assert await data(group.readers[1], 3) == numbers(3)
        assert await values(orderwire_broker, name) == numbers(3)


@pytest.mark.parametrize("spool", [False, True])
@asynchronous
async def test_a_write_in_doubt_is_reported_and_later_ones_continue(
    orderwire_broker, name, spool, tmp_path
):
    options = {"spool": tmp_path if spool else None}
    async with service(orderwire_broker, name, client=options) as group:
        client, writer = group.client, group.writer
        await exclude(client)
        writer.write(b"0")
        await client.flush_spool(DEADLINE_S)
        writer.write(b"never sent")
        await exclude(client)
        for wait in writer.flush(), client.lost(), client.flush():
            with pytest.raises(MembershipLostError, match="was excluded"):
                await wait
        client.writer(group.topic).write(b"1")
        await client.flush(DEADLINE_S)
        assert await data(group.readers[0], 2) == numbers(2)
        assert await values(orderwire_broker, name) == numbers(2)


@asynchronous
async def test_only_the_writers_of_persistent_topics_wait_for_the_log(tmp_path, name):
    with BrokerProcess.start(tmp_path / "data") as broker:
        address = broker.address
        async with service(address, name) as group:
            group.writer.write(b"0")
            await group.writer.flush(DEADLINE_S)
            broker.stop()
            group.writer.write(b"1")
            quotes = Topic("quotes", group.order)
            reader, writer = group.a.reader(quotes), group.b.writer(quotes)
            await writer.wait_matched(1, DEADLINE_S)
            writer.write(b"passes")
            assert await data(reader, 1) == [b"passes"]
            assert await data(group.readers[1], 1) == [b"0"]
            assert not group.readers[1].pending
            behind = group.client.writer(quotes)
            await behind.wait_matched(1, DEADLINE_S)
            queued = await fill(behind, bytes(40_000))
            assert 100 < queued < 300
            with BrokerProcess.start(tmp_path / "data", f"--listen={address}"):
                await group.writer.flush(DEADLINE_S)
                assert await data(group.readers[1], 1) == [b"1"]
                await data(reader, queued)
                await group.close()


@asynchronous
async def test_a_refused_record_is_not_delivered_and_fails_only_its_writer(brokers, name):
    compacted = NewTopic(name, 1, 1, config={"cleanup.policy": "compact"})
    await asyncio.to_thread(administer, brokers, "create_topics", compacted)
    async with service(brokers, name) as group:
        live, other = group.b.reader(name, order=group.order), group.b.writer(group.topic)
        await group.writer.wait_matched(3, DEADLINE_S)
        await other.flush(DEADLINE_S)
        group.writer.write(b"0", key="a")
        group.writer.write(b"without a key")
        group.writer.write(b"after it", key="b")
        with pytest.raises(PersistenceError, match=r"requires key=.*last 2 samples.*none is"):
            await group.writer.flush(DEADLINE_S)
        other.write(b"1", key="c")
        await other.flush(DEADLINE_S)
        for reader in live, *group.readers:
            assert await data(reader, 2) == numbers(2)
        assert await values(brokers, name) == numbers(2)


@pytest.fixture
def active_active_cluster(tmp_path):
    with ClusterProcess.start(tmp_path, mode=Mode.ACTIVE_ACTIVE, session_ms=3_000) as cluster:
        yield cluster


@asynchronous
async def test_a_service_outlives_each_broker_of_a_cluster(active_active_cluster, name):
    cluster = active_active_cluster
    async with service(cluster.bootstrap, name) as group:
        for number, command in enumerate(numbers(3)):
            cluster.brokers[number].kill()
            group.writer.write(command)
            await group.writer.flush(DEADLINE_S)
            await asyncio.to_thread(cluster.restart, number)
        for reader in group.readers:
            assert await data(reader, 3) == numbers(3)
        assert await values(cluster.bootstrap, name) == numbers(3)

        other = group.client.writer(persistent(f"{name}-2", group.order, mode="active-active"))
        other.write(b"in no transaction")
        with pytest.raises(PersistenceError, match='mode="active-standby"'):
            await other.flush(DEADLINE_S)


@asynchronous
async def test_a_token_outlasts_the_deletion_of_every_record(brokers, name, monkeypatch):
    monkeypatch.setattr("orderwire.records.journal.PAGE_SAMPLES", 1)
    async with service(brokers, name, cause_timeout_ms=100) as group:
        for payload in numbers(3):
            group.writer.write(payload)
            await group.writer.flush(DEADLINE_S)
        stale, current = (each.token for each in (await take(group.readers[0], 3))[1:])
        await asyncio.to_thread(administer, brokers, "delete_records", TopicPartition(name, 0, -1))
    async with service(brokers, name, cause_timeout_ms=100) as group:
        readers = [group.b.reader(group.topic, start=each) for each in (stale, current)]
        for reader in readers:
            await reader.wait_replayed(DEADLINE_S)
        group.writer.write(b"3")
        assert await data(readers[1], 1) == [b"3"]
        with pytest.raises(MissingSamplesError):
            await data(readers[0], 1)


@asynchronous
async def test_a_token_of_the_first_page_outlasts_the_deletion_of_every_record(brokers, name):
    async with service(brokers, name, cause_timeout_ms=100) as group:
        group.writer.write(b"0")
        await group.writer.flush(DEADLINE_S)
        (first,) = await take(group.readers[0], 1)
        await asyncio.to_thread(administer, brokers, "delete_records", TopicPartition(name, 0, -1))
    async with service(brokers, name, cause_timeout_ms=100) as group:
        reader = group.b.reader(group.topic, start=first.token)
        await reader.wait_replayed(DEADLINE_S)
        group.writer.write(b"1")
        assert await data(reader, 1) == [b"1"]


@pytest.fixture
def secured_broker(tmp_path):
    users = tmp_path / "users"
    users.touch(0o600)
    users.write_text("root=secret-word\nguest=secret-word\n")
    options = "--sasl=PLAIN", "--authorize", "--super-user=User:root", "--insecure"
    with BrokerProcess.start(tmp_path / "data", f"--users={users}", *options) as broker:
        yield broker.address


def login(user):
    config = {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "PLAIN"}
    return {"broker_config": config | {"sasl.username": user, "sasl.password": "secret-word"}}


@pytest.mark.parametrize("kind", ["voters", "zookeeper"])
@asynchronous
async def test_a_command_that_its_writer_may_not_log_is_never_delivered(
    secured_broker, name, kind, request
):
    zookeeper = request.getfixturevalue(kind) if kind == "zookeeper" else None
    async with members(secured_broker, name, zookeeper) as group:
        topic = persistent(name, group.order)
        a = await group.start("a", **login("root"))
        guest = await group.start("client", **login("guest"))
        readers = [a.reader(topic, start="earliest"), a.reader(name, order=group.order)]
        allowed, notes = a.writer(topic), a.reader("notes", order=group.order)
        await allowed.flush(DEADLINE_S)
        for _ in "while joining", "as a member":
            writer, noting = guest.writer(topic), guest.writer(Topic("notes", group.order))
            writer.write(b"withdrawal" * 10_000)
            with pytest.raises(AppendDeniedError):
                await writer.flush(DEADLINE_S)
            await noting.wait_matched(1, DEADLINE_S)
            noting.write(b"later")
            assert await data(notes, 1) == [b"later"]
        allowed.write(b"deposit")
        await allowed.flush(DEADLINE_S)
        for reader in readers:
            assert await data(reader, 1) == [b"deposit"]


@asynchronous
async def test_voters_that_may_not_fence_name_the_permission(secured_broker, name):
    async with members(secured_broker, name) as group:
        (await group.start("a", **login("guest"))).reader("unrelated", order=group.order)
        writer = (await group.start("b", **login("root"))).writer(persistent(name, group.order))
        writer.write(b"")
        with pytest.raises(AppendDeniedError, match="Write on the transactional id"):
            await writer.flush(DEADLINE_S)


@asynchronous
async def test_voters_without_brokers_refuse_persistent_samples(orderwire_broker, name):
    topic = persistent(name, replace(ORDER, voters=("a",)))
    async with people() as group:
        (await group.start("a")).reader("unrelated", order=topic.order)
        writer = (await group.start("b", brokers=orderwire_broker)).writer(topic)
        writer.write(b"")
        with pytest.raises(PersistenceError, match="no voter of the group has brokers"):
            await writer.flush(DEADLINE_S)


@asynchronous
async def test_readers_stop_when_the_log_has_lost_what_they_have_applied(tmp_path, name):
    with BrokerProcess.start(tmp_path / "data") as broker:
        async with service(broker.address, name) as group:
            group.writer.write(b"0")
            await group.writer.flush(DEADLINE_S)
            domain = domain_of(group.a)
            own_topic = f"_orderwire_group_{domain.log_id.decode()}"
            await asyncio.to_thread(administer, broker.address, "delete_topics", own_topic)
            domain._hub._appending.stop()  # its successor finds no register
            group.writer.write(b"1")
            with pytest.raises(MembershipLostError, match="have lost samples"):
                await data(group.readers[1], 2)
            with pytest.raises(MembershipLostError, match="have lost samples"):
                await group.writer.flush(DEADLINE_S)


@asynchronous
async def test_the_trace_and_the_log_of_clients_pass_their_audits(orderwire_broker, name, tmp_path):
    async with service(orderwire_broker, name, trace=Trace(run="test", path=tmp_path)) as group:
        for each in group.client, group.b, group.a:
            writer = each.writer(group.topic)
            writer.write_many([bytes(1_000), bytes(100_000)])
            await each.flush(DEADLINE_S)
        for each in group.client, group.b, group.a:
            await each.close()
    report, violations = audit(open_source(tmp_path))
    (run,) = (each for each in report.runs if each.run_id == f"test/{name}")
    assert (run.verdict.value, violations.to_pylist()) == ("VALID", []), run.incomplete
    report = await asyncio.to_thread(audit_log, str(tmp_path), orderwire_broker)
    assert (report.verdict.value, report.records, report.unflushed) == ("VALID", 6, 0)
    records = await asyncio.to_thread(consume, orderwire_broker, name)
    sources = [decode_header(each.headers()[0][1]).source for each in records]
    assert sources == ["client", "client", "b", "b", "a", "a"]


def test_a_register_of_version_1_opens_and_decides_who_may_append():
    stored = (Path(__file__).parents[3] / "compat/group-register-1.json").read_bytes()
    register = decode_register(stored, "t")
    assert (register.founding, register.ticket, register.past[0].topic) == (2, 41, "book/commands")
    assert register.fences(Founding(1, 111, ()))
    assert register.outranks(Founding(2, 222, (111,)), (6, 9))
    assert not register.outranks(Founding(2, 222, (111,)), (7, 3))
    following = register.claimed(Founding(1, 444, (333,)), (1, 1), era=5)
    assert (following.founding, following.superseded, following.ticket) == (3, (111, 333, 222), 0)
    with pytest.raises(PersistenceError, match="upgrade this voter"):
        decode_register(stored.replace(b'"version":1', b'"version":2'), "t")
