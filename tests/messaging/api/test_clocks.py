"""Participants whose clocks are offset, drift, step or stop."""

import asyncio
import re
import time
from contextlib import AsyncExitStack

import pytest
from loopback import free_members
from polling import DEADLINE_S, Poller
from simulated_network import Link, simulate

from orderwire import DeltaCausal, Fifo, Participant, Published, Topic, Trace, Unordered
from orderwire.audit.batch.audit import audit
from orderwire.audit.batch.source import open_source
from orderwire.audit.verdict import Verdict
from orderwire.net.clock import GroupClock
from orderwire.net.impairment import Impairment

pytestmark = pytest.mark.network

SECOND = 10**9
HOUR = 3_600 * SECOND
TO_1970 = -time.time_ns()
LASTING = [Fifo(), Unordered(), Published(algorithm="kshemkalyani-singhal")]
EXPIRING = [DeltaCausal(lifetime_ms=600_000), Fifo(lifetime_ms=600_000)]


def skewed(offset_ns):
    return GroupClock(wall_ns=lambda: time.time_ns() + offset_ns)


def run(test):
    asyncio.run(asyncio.wait_for(test(), DEADLINE_S))


until = Poller().until


class Member:
    """Reads one topic per order, from before its first connection."""

    def __init__(self, participant, orders=(*LASTING, *EXPIRING)):
        self.participant = participant
        self.topics = [Topic(f"t{at}", order=order) for at, order in enumerate(orders)]
        self.readers = [participant.reader(topic, own=False) for topic in self.topics]

    async def reaches(self, *others):
        for at, topic in enumerate(self.topics):
            writer = self.participant.writer(topic)
            await writer.wait_matched(len(others))
            for data in (b"1", b"2", b"3"):
                writer.write(data)
            for other in others:
                samples = [await other.readers[at].read(timeout_s=DEADLINE_S) for _ in range(3)]
                assert [sample.data for sample in samples] == [b"1", b"2", b"3"]
                assert all(0 <= sample.delay_ms < DEADLINE_S * 1_000 for sample in samples)


def assert_valid(folder):
    report, violations = audit(open_source(folder))
    assert report.verdict is Verdict.VALID, violations.to_pylist()


@pytest.mark.parametrize(
    "offsets",
    [(5 * SECOND, 0, -HOUR), (0, HOUR, 9 * HOUR), (TO_1970, 0, TO_1970), (0, TO_1970, HOUR)],
    ids=["writer-ahead", "readers-ahead", "writer-at-1970", "reader-at-1970"],
)
def test_offset_clocks_deliver_from_the_first_message(offsets, tmp_path):
    members = free_members("ana", "ben", "cat")
    trace = Trace(run="r", path=tmp_path)

    async def test():
        async with AsyncExitStack() as stack:

            async def join(name, offset_ns):
                options = {"clock": skewed(offset_ns), "trace": trace, "restarted": False}
                participant = Participant(name, members=members, **options)
                return Member(await stack.enter_async_context(participant))

            ana, ben = await join("ana", offsets[0]), await join("ben", offsets[1])
            await ana.reaches(ben)
            before_ns = ana.participant.now_ns()
            cat = await join("cat", offsets[2])
            await cat.reaches(ana, ben)
            await ana.reaches(ben, cat)
            assert ana.participant.now_ns() - before_ns < 60 * SECOND, "the joiner moved the group"

    run(test)
    assert_valid(tmp_path)


def test_both_sides_measure_and_log_the_offset(caplog):
    members = free_members("ana", "ben")

    async def test():
        async with (
            Participant("ana", members=members) as ana,
            Participant("ben", members=members, clock=skewed(3 * SECOND // 10)) as ben,
        ):
            for pattern in (r"ben is 0\.[23]\d\d s ahead", r"ana is 0\.[23]\d\d s behind"):
                await until(lambda pattern=pattern: re.search(pattern, caplog.text))
            await until(lambda: abs(ana.clocks["ben"].offset_ns / SECOND - 0.3) < 0.02)
            await until(lambda: abs(ben.clocks["ana"].offset_ns / SECOND + 0.3) < 0.02)
            await until(lambda: ben.clocks["ana"].skew_ns < SECOND // 50)

    run(test)


def test_both_sides_report_a_bound_that_is_too_wide_for_the_lifetime(caplog):
    members = free_members("ana", "ben")
    topic = Topic("t", order=Fifo(lifetime_ms=0.002))

    async def test():
        async with (
            Participant("ana", members=members) as ana,
            Participant("ben", members=members, clock=skewed(HOUR)) as ben,
        ):
            ana.writer(topic)
            ben.reader(topic)
            for name in members:
                pattern = rf"clock of {name} is 3[56]\d\d\.\d+ s .* raise lifetime_ms"
                await until(lambda pattern=pattern: re.search(pattern, caplog.text))

    run(test)


@pytest.mark.parametrize("reads_first", [True, False])
def test_a_member_resumes_after_a_suspend(reads_first, tmp_path):
    members = free_members("ana", "ben")
    slept_ns = 0

    def wall_ns():
        return time.time_ns() + slept_ns

    async def test():
        nonlocal slept_ns
        awake = GroupClock(wall_ns=wall_ns, monotonic_ns=lambda: time.monotonic_ns() + slept_ns)
        options = {"members": members, "trace": Trace(run="r", path=tmp_path)}
        async with (
            Participant("ana", clock=awake, **options) as first,
            Participant("ben", clock=GroupClock(wall_ns=wall_ns), **options) as second,
        ):
            ana, ben = Member(first), Member(second)
            await ana.reaches(ben)
            await first.flush()
            slept_ns = HOUR
            if reads_first:
                await ana.reaches(ben)
            await until(lambda: first.now_ns() - second.now_ns() < SECOND)
            await ben.reaches(ana)

    run(test)
    assert_valid(tmp_path)


def test_a_member_restarts_after_its_clock_stepped_back(tmp_path, monkeypatch):
    options = {"members": free_members("ana", "ben"), "trace": Trace(run="r", path=tmp_path)}
    real_ns = time.time_ns

    async def test():
        async with Participant("ben", **options) as steady:
            ben = Member(steady, LASTING)
            for back_ns in (0, HOUR):
                monkeypatch.setattr(time, "time_ns", lambda back_ns=back_ns: real_ns() - back_ns)
                async with Participant("ana", clock=skewed(0), **options) as restarting:
                    ana = Member(restarting, LASTING)
                    await ana.reaches(ben)
                    await ben.reaches(ana)
                await until(lambda: not steady.connected)

    run(test)
    assert_valid(tmp_path)


def test_lost_messages_are_retransmitted_between_offset_clocks():
    members = free_members("ana", "ben")
    lossy = Impairment(loss_ratio=0.3, seed=1)

    async def test():
        async with (
            Participant("ana", members=members, impairment=lossy) as ana,
            Participant("ben", members=members, clock=skewed(HOUR)) as ben,
        ):
            topic = Topic("t", order=EXPIRING[0])
            reader, writer = ben.reader(topic), ana.writer(topic)
            await writer.wait_matched()
            while ana.counters.retransmitted < 3:
                written = writer.write(b"m")
                assert (await reader.read(timeout_s=DEADLINE_S)).number == written.number

    run(test)


@pytest.mark.parametrize("algorithm", ["kshemkalyani-singhal", "bounded-jang", "yavatkar-mcp"])
def test_causal_order_without_a_lifetime_continues_after_an_outage(algorithm, caplog):
    topic = Topic("t", order=Published(algorithm=algorithm))
    links = {"ana": Link(), "ben": Link()}

    async def scenario(ana, ben):
        reader, writer = ben.reader(topic), ana.writer(topic)
        await writer.wait_matched()
        await asyncio.sleep(1)
        links["ben"].down = True
        writer.write(b"lost")
        await asyncio.sleep(20)
        links["ben"].down = False
        await writer.wait_matched()
        writer.write(b"after")
        return (await reader.read(timeout_s=3)).data

    assert simulate(scenario, links) == b"after"
    assert "messages from ana were lost" in caplog.text


def test_a_jump_of_the_group_time_expires_only_messages_with_a_lifetime():
    links = {"ana": Link(), "ben": Link()}

    async def scenario(ana, ben):
        reading = Member(ben, [Fifo(), LASTING[2], EXPIRING[0]])
        writers = [ana.writer(topic) for topic in reading.topics]
        await asyncio.sleep(1)
        links["ana"].loss = 1  # no retransmission request gets through
        for loss, data in ((1, b"delayed"), (0, b"held")):
            links["ben"].loss = loss
            for writer in writers:
                writer.write(data)
            await asyncio.sleep(0.01)
        assert ben.counters.delivered == 0
        ben._clocks.catch_up(ben.now_ns() + HOUR)
        assert ben.counters.delivered == 1
        await asyncio.sleep(0.01)
        links["ana"].loss = 0
        for reader in reading.readers[:2]:
            assert [(await reader.read(timeout_s=5)).data for _ in "12"] == [b"delayed", b"held"]
        assert abs(ana.now_ns() - ben.now_ns()) < SECOND // 100

    simulate(scenario, links)


def test_a_trusted_clock_refuses_an_established_time_that_is_a_year_ahead(caplog):
    async def test():
        members, topic = free_members("ana", "ben"), Topic("t", order=EXPIRING[0])
        ahead = skewed(365 * 24 * HOUR)
        async with Participant("ben", members=members, clock=ahead, restarted=False) as ben:
            ben.reader(topic)
            writer = ben.writer(topic)
            writer.write(b"establishes its time")
            async with Participant("ana", members=members) as ana:
                reader = ana.reader(topic)
                await until(lambda: caplog.text.count("365.0 days ahead") == 2)
                for each in (writer.wait_matched(2, 0), reader.wait_matched(1, 0)):
                    with pytest.raises(TimeoutError, match="days ahead"):
                        await each
                assert abs(ana.now_ns() - time.time_ns()) < HOUR

    run(test)
