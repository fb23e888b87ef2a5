"""Following volatile topics: what the console shows, and that the writers do not depend on it."""

import asyncio
from contextlib import asynccontextmanager

import pytest
from certificates import Authority
from discovered import domain, in_a_loop, until
from google.protobuf.api_pb2 import Method
from loopback import free_members
from polling import DEADLINE_S

from orderwire import (
    DeltaCausal,
    Fifo,
    LocalProtocolError,
    Participant,
    Topic,
    TransientLocal,
    sync,
)
from orderwire.messaging.discovery.domain_settings import DomainSettings
from orderwire.messaging.flow import tap
from orderwire.net.identity import Identity
from orderwire.server.console import following
from orderwire.server.console.following import FollowRequest, MessagePoller

pytestmark = pytest.mark.network


@pytest.fixture(autouse=True)
def _quick_polls(monkeypatch):
    monkeypatch.setattr(following, "POLL_S", 0.02)
    monkeypatch.setattr(tap, "CLOSE_S", DEADLINE_S)


class Browser:
    def __init__(self, follower, topic, granted=("**",), **filters):
        self.follower, self.granted, self.query = follower, granted, {"topic": topic, **filters}
        self.rows = []

    async def read(self, holds=lambda _: True):
        async with asyncio.timeout(DEADLINE_S):
            while True:
                found = await self.follower.read(FollowRequest(**self.query), self.granted)
                self.query["cursor"] = found["cursor"]
                self.rows += found["rows"]
                if holds(found):
                    return found
                await asyncio.sleep(0.01)

    async def values(self, count):
        await self.read(lambda _: len(self.rows) >= count)
        return [(row["decoded"] or row["value"])["text"] for row in self.rows]


@asynccontextmanager
async def follower(members=(), **settings):
    opened = MessagePoller(
        DomainSettings(domain="default", observer=True, **settings), dict(members)
    )
    try:
        yield opened
    finally:
        await opened.close()


@in_a_loop
async def test_every_kind_of_write_is_shown_once_without_a_reader():
    encoded = []

    def encode(text):
        encoded.append(text)
        return text.encode()

    async with Participant("ana") as ana, follower() as console:
        plain = ana.writer(Topic("a/plain", Fifo(), encode=encode, decode=bytes.decode))
        kept = ana.writer(
            Topic("a/kept", DeltaCausal(lifetime_ms=250), durability=TransientLocal())
        )
        typed = ana.writer(Topic("a/typed", Fifo(), type=Method))
        other = ana.writer(Topic("b", Fifo()))
        await (browser := Browser(console, "a/*")).read(lambda _: plain._tap)
        other.write(b"other")
        plain.write("one", key="k", headers={"unit": "bar"})
        plain.write_many(["two", "three"], keys=["k", "k2"])
        kept.write(b"four")
        typed.write(Method(name="five"))
        *texts, decoded = await browser.values(5)
        assert (texts, '\n  "name": "five",' in decoded) == (["one", "two", "three", "four"], True)
        first = browser.rows[0]
        assert (first["writer"], first["topic"], first["headers"][0][0]) == (
            "ana",
            "a/plain",
            "unit",
        )
        assert await Browser(console, "a/*", key="k").values(2) == ["one", "two"]
        assert await Browser(console, "a/*", q="FIVE").values(1) == [decoded]
        assert (encoded, plain.matched, list(ana.members)) == (texts[:3], 0, ["ana"])
        assert other._tap is None


@pytest.mark.parametrize("interest_only", [False, True])
@in_a_loop
async def test_a_short_lived_writer_is_shown(interest_only):
    async with domain("default") as server:
        options = {"bootstrap": server, "interest_only": interest_only}

        def publish():
            with sync.Participant("brief", **options) as brief:
                brief.writer(Topic("t", Fifo())).write(b"hello")

        async with follower(**options) as console:
            await (browser := Browser(console, "t")).read()
            await asyncio.to_thread(publish)
            assert await browser.values(1) == ["hello"]


@in_a_loop
async def test_a_flood_is_sampled_in_bounded_memory_and_copying_ends(monkeypatch):
    monkeypatch.setattr(following, "BUFFER_BYTES_MAX", 100_000)
    async with Participant("ana") as ana:
        writer = ana.writer(Topic("t", Fifo()))
        async with follower() as console:
            await (browser := Browser(console, "t")).read(lambda _: writer._tap)
            for number in range(tap.BUDGET_SAMPLES):
                writer.write(b"%d" % number)
            assert writer._tap is None  # further writes cost what they do without a console
            writer.write_many([b"x"] * 10_000)
            await browser.read(lambda found: found["written"] == 10_000 + tap.BUDGET_SAMPLES)
            assert len(browser.rows) == following.PAGE_MESSAGES
            monkeypatch.setattr(tap, "EXPIRY_S", 0.5)
            writer.write(b"y" * (8 << 20))
            await browser.read(lambda found: found["written"] > 10_000 + tap.BUDGET_SAMPLES)
            assert browser.rows[-1]["value"]["size"] == 8 << 20
            assert sum(each.size for each in console._feeds["t"].messages) <= 100_000
        await until(lambda: writer._tap is None)


@in_a_loop
async def test_samples_need_the_certificate_and_the_users_grant(tmp_path):
    ca, members = Authority(tmp_path, "ours"), free_members("ana")
    limited = ca.credentials("c", Identity("c", (), ("open/*",)))
    async with Participant("ana", members=members, credentials=ca.credentials("ana")) as ana:
        writers = [ana.writer(Topic(name, Fifo())) for name in ("secret", "open/a", "open/b")]
        async with (
            follower(members, credentials=ca.credentials("all")) as unlimited,
            follower(members, credentials=limited) as console,
            follower(members) as stranger,
        ):
            everything, browser = Browser(unlimited, "**"), Browser(console, "**")
            await browser.read()
            await everything.read(lambda _: writers[0]._tap)
            for writer in writers:
                writer.write(writer.topic.name.encode())
            assert len(await everything.values(3)) == 3
            assert await browser.values(2) == ["open/a", "open/b"]
            assert await Browser(unlimited, "**", granted=("*/b",)).values(1) == ["open/b"]
            assert (await Browser(stranger, "**").read(lambda r: r["failures"]))["rows"] == []
            with pytest.raises(LocalProtocolError, match="--follow"):
                await Browser(unlimited, "secret", granted=("open/*",)).read()
