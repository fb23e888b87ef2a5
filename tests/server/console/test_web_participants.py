"""What the console learns from real participants, and that they do not notice it."""

import asyncio
import time
from contextlib import AsyncExitStack, asynccontextmanager

import pytest
from certificates import Authority
from discovered import domain, in_a_loop, until
from loopback import free_members
from polling import DEADLINE_S

from orderwire import DeltaCausal, Fifo, Participant, Topic, Trace, TransientLocal, Unordered
from orderwire.audit.batch.audit import audit
from orderwire.messaging import reporting
from orderwire.messaging.discovery.domain_settings import DomainSettings
from orderwire.messaging.discovery.sockets.local import has_local_members
from orderwire.net.clock import GroupClock
from orderwire.net.identity import Identity
from orderwire.pipeline.analysis.audit.source import find_source
from orderwire.server.console import polling
from orderwire.server.console.participants import Participants

pytestmark = pytest.mark.network


@asynccontextmanager
async def watching(members=(), **settings):
    source = Participants(
        DomainSettings(domain="default", observer=True, **settings), dict(members)
    )
    try:
        yield source
    finally:
        await source.disconnect()


async def polled(source, holds):
    async with asyncio.timeout(DEADLINE_S):
        while not holds(snapshot := await source.poll()):
            await asyncio.sleep(0.02)
    return snapshot


def by_name(snapshot, table="participants"):
    return {row["participant"]: row for row in snapshot.tables[table]}


@in_a_loop
async def test_each_mismatch_has_its_reason():
    async with Participant("ana") as ana, Participant("ben") as ben, watching() as source:
        ana.writer(Topic("a/lifetime", DeltaCausal(lifetime_ms=250)))
        ben.reader(Topic("a/lifetime", DeltaCausal(lifetime_ms=100)))
        ana.writer(Topic("a/durability", Fifo()))
        ben.reader(Topic("a/durability", Fifo(), durability=TransientLocal()))
        ana.writer(Topic("b/order", Unordered()))
        ben.reader("b/*", order=Fifo())
        for order in (Fifo(), Unordered()):  # one pattern in two orders is no mismatch
            ana.writer(Topic(f"c/{order.algorithm}", order))
            ben.reader("c/*", order=order)
        ana.reader("b/order", order=Fifo(), own=False)
        ben.reader("unwritten", order=Fifo())
        snapshot = await polled(source, lambda s: s.summary["participants"] == 2)
    assert {(r["topic"], r["reader"]): r["reason"] for r in snapshot.tables["mismatches"]} == {
        ("a/durability", "ben"): (
            "The writer offers durability Volatile; the reader requests TransientLocal."
        ),
        ("a/lifetime", "ben"): (
            "Both use DeltaCausal, but lifetime_ms is 250 at the writer and 100 at the reader."
        ),
        ("b/order", "ben"): "The writer offers Unordered; the reader requests Fifo.",
    }
    healthy = {r["topic"]: r["writers"] for r in snapshot.tables["topics"] if not r["problem"]}
    assert healthy == {"c/fifo": ["ana"], "c/unordered": ["ana"], "unwritten": []}


@in_a_loop
async def test_figures_are_the_participants_own_and_sampling_ends(monkeypatch):
    topic, members = Topic("t", Fifo()), free_members("ana", "ben", "absent")
    ahead = GroupClock(origin_ns=GroupClock().origin_ns + 5_000_000_000)
    ahead.wall_ns = lambda: time.time_ns() + 5_000_000_000
    async with (
        Participant("ana", members=members) as ana,
        Participant("ben", members=members, clock=ahead) as ben,
        watching(members) as source,
    ):
        reader, writer = ben.reader(topic, queue_samples_max=30), ana.writer(topic)
        await writer.wait_matched(timeout_s=DEADLINE_S)
        assert "put" not in vars(reader)
        began = time.monotonic()
        await polled(source, lambda s: by_name(s)["ben"]["offset_ms"] is not None)
        writer.write_many([b"12345"] * 20)
        for _ in range(80):
            writer.write(b"12345")
        await until(lambda: reader.counters.delivered == 100)
        monkeypatch.setattr(reporting, "SAMPLING_S", 0.01)
        snapshot = await source.poll()
        elapsed = time.monotonic() - began
        await until(lambda: not {"put", "put_run"} & vars(reader).keys())
    people, endpoints = by_name(snapshot), by_name(snapshot, "endpoints")
    assert (endpoints["ana"]["samples"], endpoints["ben"]["samples"]) == (100, 100)
    assert (endpoints["ben"]["queued"], people["ben"]["drops"]) == (30, {"dropped": 70})
    assert people["ana"]["written"] >= 100 / elapsed
    assert people["ana"]["bytes"] == pytest.approx(5 * people["ana"]["written"])
    assert people["ben"]["drop_rate"] == pytest.approx(0.7 * people["ben"]["delivered"])
    assert 0 <= people["ben"]["p50_ms"] <= people["ben"]["p99_ms"] < 1_000 * elapsed
    assert people["ben"]["offset_ms"] == pytest.approx(5_000, abs=1_000)
    assert "not running" in people["absent"]["error"]


@pytest.mark.parametrize("interest_only", [False, True])
@in_a_loop
async def test_the_console_is_no_member_reader_or_traced_peer(tmp_path, interest_only):
    topic, met = Topic("t", Fifo()), []
    async with domain("default") as server, AsyncExitStack() as stack:
        options = {"bootstrap": server, "interest_only": interest_only}
        source = await stack.enter_async_context(watching(bootstrap=server))
        assert (await source.poll()).summary["participants"] == 0
        options["trace"] = Trace(run="run", path=tmp_path)
        ana = Participant("ana", on_member=lambda *change: met.append(change), **options)
        async with ana, Participant("ben", **options) as ben:
            writer, reader = ana.writer(topic), ben.reader(topic)
            await writer.wait_matched(timeout_s=DEADLINE_S)
            await polled(source, lambda s: len(s.tables["endpoints"]) == 2)
            assert (writer.write(b"x").members, writer.matched) == (1, 1)
            await reader.read(DEADLINE_S)
            assert (sorted(ana.members), met) == (["ana", "ben"], [("ben", True)])
            assert ana.counters.malformed == ana.discovery_counters.malformed == 0
    report, violations = audit(find_source(str(tmp_path)))
    assert violations.num_rows == 0
    assert [run.incomplete for run in report.runs] == [[], []]


@in_a_loop
async def test_participants_are_found_through_a_seed():
    seed = free_members("ana")["ana"]
    async with Participant("ana", seeds=[seed], listen=seed), watching(seeds=(seed,)) as source:
        await polled(source, lambda s: s.summary["participants"] == 1)
        async with Participant("ben", seeds=[seed]):
            snapshot = await polled(source, lambda s: s.summary["participants"] == 2)
    assert snapshot.summary["unreachable"] == 0


@in_a_loop
async def test_a_message_that_no_reader_wants_is_no_drop():
    topic, members = Topic("t", Fifo()), free_members("ana", "ben")
    async with (
        Participant("ana", members=members) as ana,
        Participant("ben", members=members) as ben,
        watching(members) as source,
    ):
        reader, writer = ben.reader(topic), ana.writer(topic)
        await writer.wait_matched(timeout_s=DEADLINE_S)
        reader.close()
        writer.write(b"x")
        await until(lambda: ben.counters.unclaimed == 1)
        assert by_name(await source.poll())["ben"]["drops"] == {}


@in_a_loop
async def test_a_reader_of_any_order_is_listed_once_and_keeps_its_deadline():
    async with Participant("ana") as ana, watching() as source:
        writers = [ana.writer(Topic(f"t/{each.algorithm}", each)) for each in (Fifo(), Unordered())]
        reader, timed = ana.reader("t/*"), ana.reader("u", order=Fifo(), deadline_ms=60_000)
        put = timed.put
        await polled(source, lambda s: s.summary["participants"] == 1)
        for writer in writers:
            writer.write(b"x")
            await reader.read(DEADLINE_S)
        (row,) = (
            each for each in (await source.poll()).tables["endpoints"] if each["topic"] == "t/*"
        )
        assert (row["order"], row["samples"], row["p50_ms"] is not None) == ("any order", 2, True)
        ana._reporter.stop_sampling()
        assert timed.put is put


@in_a_loop
async def test_an_empty_local_domain_stays_free_for_a_deployment():
    async with watching() as source:
        await source.poll()
        assert not has_local_members("default")
        async with Participant("ana"):
            await polled(source, lambda s: s.summary["participants"] == 1)
        await polled(source, lambda _: not has_local_members("default"))


@in_a_loop
async def test_statistics_need_a_certificate_and_follow_its_permissions(tmp_path):
    ca, members = Authority(tmp_path, "ours"), free_members("ana")
    own = ca.credentials("ana", Identity("ana", subscribe=("open/*",)))

    async def seen(credentials, name="ana"):
        async with watching({name: members["ana"]}, credentials=credentials) as source:
            return await source.poll()

    async with Participant("ana", members=members, credentials=own) as ana:
        ana.reader("**", order=Fifo())
        for name in ("open/a", "secret"):
            ana.writer(Topic(name, Fifo())).write(b"x")
        for stranger in (None, Authority(tmp_path, "theirs").credentials("eve")):
            snapshot = await seen(stranger)
            assert (snapshot.summary["unreachable"], snapshot.tables["endpoints"]) == (1, [])
        limited = await seen(ca.credentials("c", Identity("c", (), ("open/*",))))
        samples = {row["topic"]: row["samples"] for row in limited.tables["endpoints"]}
        assert samples == {"open/a": 1, "secret": None, "**": None}
        (mismatch,) = limited.tables["mismatches"]
        assert (mismatch["topic"], "certificate" in mismatch["reason"]) == ("secret", True)
        full = ca.credentials("d")
        assert [row["samples"] for row in (await seen(full)).tables["endpoints"]] == [1, 1, 1]
        assert by_name(await seen(full, "ben"))["ben"]["error"] == "its certificate is for 'ana'"


@in_a_loop
async def test_browsers_share_one_poller_that_recovers_and_stops_when_idle(monkeypatch):
    calls = []

    class Source:
        async def poll(self):
            calls.append("poll")
            if len(calls) == 1:
                raise OSError("down")
            return polling.PollResult({}, {})

        async def disconnect(self):
            calls.append("disconnect")

    monkeypatch.setattr(polling, "POLL_S", 0.5)
    monkeypatch.setattr(polling, "IDLE_S", 0.4)
    poller = polling.Poller(Source())
    errors = await asyncio.gather(*(poller.latest() for _ in range(9)), return_exceptions=True)
    assert set(map(str, errors)) == {"down"}
    await until(lambda: calls == ["poll", "disconnect"])
    assert await poller.latest() == polling.PollResult({}, {})
    await poller.close()
