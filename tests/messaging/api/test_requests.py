"""Request/reply."""

import asyncio
import sys
import threading
import time
from dataclasses import dataclass

import pytest
from discovered import domain, in_a_loop, until
from every_order import group, learn
from loopback import free_members
from polling import DEADLINE_S
from snippets import ROOT, snippets
from virtual_members import virtually

from orderwire import (
    ClosedError,
    Fifo,
    HandlerError,
    LocalProtocolError,
    NoRespondersError,
    Participant,
    RequestError,
    Sample,
    Service,
    Topic,
    TransientLocal,
    sync,
)
from orderwire.messaging.services import exchange

pytestmark = pytest.mark.network


@dataclass
class Number:
    value: int


INVERT = Service("invert", request=Number, reply=Number)


def _invert(request: Sample) -> Number:
    return Number(100 // request.data.value)


@in_a_loop
async def test_typed_requests_and_handler_errors() -> None:
    async with group() as (_, ana, ben):
        responder = ben.responder(INVERT, _invert)
        await ana.wait_responders(INVERT, 1, DEADLINE_S)
        with pytest.raises(HandlerError, match="at ben failed with ZeroDivisionError") as raised:
            await ana.request(INVERT, Number(0))
        assert (raised.value.responder, raised.value.error_type) == ("ben", "ZeroDivisionError")
        with pytest.raises(HandlerError, match="missing required field"):
            await ana.request("invert", b"{}")
        with pytest.raises(LocalProtocolError, match="must be bytes, got str"):
            await ana.request("invert", "text")
        for caller in (ana, ben):
            reply = await caller.request(INVERT, Number(4))
            assert (reply.data, reply.source) == (Number(25), "ben")
        assert (responder.handled, responder.failed) == (2, 2)
        responder.close()
        for _ in range(2):  # before and after ana learns of it
            with pytest.raises(NoRespondersError, match="no responders for 'invert'"):
                await ana.request(INVERT, Number(1), timeout_s=None)


@in_a_loop
async def test_concurrent_requests_get_their_own_replies_and_leave_nothing_behind() -> None:
    async with group() as (_, ana, ben):
        together = asyncio.Barrier(100)

        async def echo(request: Sample) -> bytes:
            await together.wait()
            return request.topic.encode() + request.headers["h"]

        ben.responder("echo/*", echo)
        await learn(ana, ben)
        replies = await asyncio.gather(
            *(
                ana.request(f"echo/{n}", headers={"h": "!"}, timeout_s=DEADLINE_S)
                for n in range(1_100)
            )
        )
        assert [each.data for each in replies] == [b"echo/%d!" % n for n in range(1_100)]
        await until(lambda: not ben._exchange._accepted)
        with pytest.raises(TimeoutError, match="no reply to 'echo/alone' from ben"):
            await ana.request("echo/alone", timeout_s=0.01)
        assert not ana._exchange.caller.pending


@in_a_loop
async def test_several_responders_share_requests_or_all_reply() -> None:
    async with group("fifo", "carl") as (_, ana, ben, carl):
        first = ben.responder("s", lambda _: b"b")
        carl.responder("s", lambda _: b"c", in_thread=True)
        await ana.wait_responders("s", 2, DEADLINE_S)
        assert [(await ana.request("s")).data for _ in range(4)] == [b"b", b"c"] * 2
        first.close()
        assert (await ana.request("s")).data == b"c"
        await learn(ana, ben)
        ana.responder("s", lambda _: "not bytes")
        failure, reply = await ana.request_all("s")
        assert (type(failure), reply.data) == (HandlerError, b"c")


@pytest.mark.parametrize(("closes", "error"), [(0, ClosedError), (1, RequestError)])
@in_a_loop
async def test_overload_and_closing_end_a_request(
    closes: int, error: type[Exception], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(exchange, "ACCEPTED_BYTES_MAX", 1)
    async with group() as (_, ana, ben):
        started = asyncio.Event()

        async def hang(_: Sample) -> None:
            started.set()
            await asyncio.Event().wait()

        ben.responder("s", hang)
        await ana.wait_responders("s", 1, DEADLINE_S)
        waiting = asyncio.create_task(ana.request("s", b"x", timeout_s=None))
        await started.wait()
        with pytest.raises(NoRespondersError, match="overloaded"):
            await ana.request("s")
        await (ana, ben)[closes].close(linger_s=0)
        with pytest.raises(error):
            await waiting


@pytest.mark.parametrize("kind", ["plain", "thread", "coroutine"])
def test_a_request_that_expired_while_its_responder_was_stalled_is_not_started(kind: str) -> None:
    members, ran, stalled, resume = (
        free_members("ana", "ben"),
        [],
        threading.Event(),
        threading.Event(),
    )

    def plain(request: Sample) -> None:
        ran.append(request.data)

    async def coroutine(request: Sample) -> None:
        plain(request)

    with (
        sync.Participant("ana", members=members) as ana,
        sync.Participant("ben", members=members) as ben,
    ):
        ben.responder(
            "move", coroutine if kind == "coroutine" else plain, in_thread=kind == "thread"
        )
        ana.wait_responders("move", 1, DEADLINE_S)
        ben._owner.post(lambda: (stalled.set(), resume.wait()))
        stalled.wait()
        try:
            with pytest.raises(TimeoutError):
                ana.request("move", bytes(100_000), timeout_s=0.05)  # sent over the stream
            with pytest.raises(TimeoutError):
                ana.request("move", b"late", timeout_s=0.05)
            time.sleep(0.05)  # more than the clocks can differ
        finally:
            resume.set()
        ana.request("move", b"in time", timeout_s=DEADLINE_S)
        ana.flush(DEADLINE_S)
    assert ran == [b"in time"]


def test_a_request_that_expired_while_its_own_participant_was_stalled_is_not_sent() -> None:
    members, ran, stalled = free_members("ana", "ben"), [], threading.Event()
    with (
        sync.Participant("ana", members=members) as ana,
        sync.Participant("ben", members=members) as ben,
    ):
        ben.responder("move", lambda request: ran.append(request.data))
        ana.wait_responders("move", 1, DEADLINE_S)
        ana.request("move", b"first", timeout_s=DEADLINE_S)
        ana._owner.post(lambda: (stalled.set(), time.sleep(1)))
        stalled.wait()
        with pytest.raises(TimeoutError):
            ana.request("move", b"late", timeout_s=0.2)
        ana.request("move", b"last", timeout_s=DEADLINE_S)
    assert ran == [b"first", b"last"]


@virtually
async def test_a_request_that_expired_in_transit_or_in_the_queue_is_not_started() -> None:
    class Delay:
        ns = 0

        def fate(self, to: int, data: bytes) -> tuple[int]:
            return (self.ns,)

    members, delay, ran, release = free_members("ana", "ben"), Delay(), [], asyncio.Event()

    async def move(request: Sample) -> None:
        ran.append(request.data)
        await release.wait()

    async with (
        Participant("ana", members=members, impairment=delay) as ana,
        Participant("ben", members=members) as ben,
    ):
        responder = ben.responder("move", move, concurrency=1)
        await ana.wait_responders("move", 1, DEADLINE_S)
        delay.ns = 500_000_000
        with pytest.raises(TimeoutError):
            await ana.request("move", b"in transit", timeout_s=0.3)
        await until(lambda: ran or responder.expired)
        assert ran == []
        delay.ns = 0
        first = asyncio.create_task(ana.request("move", b"first", timeout_s=DEADLINE_S))
        await until(lambda: ran)
        with pytest.raises(TimeoutError):
            await ana.request("move", b"queued", timeout_s=0.05)
        await asyncio.sleep(0.05)  # more than the clocks can differ
        release.set()
        await first
        await until(lambda: not ben._exchange._accepted)
        assert ran == [b"first"]


@in_a_loop
async def test_responders_that_answer_are_preferred(monkeypatch: pytest.MonkeyPatch) -> None:
    async with group("fifo", "carl") as (_, ana, ben, carl):
        healthy, offset = asyncio.Event(), 0.0

        async def stuck(_: Sample) -> None:
            await healthy.wait()

        async def sources(count: int) -> list[str]:
            return [(await ana.request("s", timeout_s=DEADLINE_S)).source for _ in range(count)]

        ben.responder("s", stuck)
        carl.responder("s", lambda _: None)
        await ana.wait_responders("s", 2, DEADLINE_S)
        waiting = asyncio.create_task(ana.request("s", timeout_s=None))
        await until(lambda: ben._exchange._accepted)
        assert await sources(4) == ["carl"] * 4  # ben has a request outstanding
        healthy.set()
        await waiting
        healthy.clear()
        monkeypatch.setattr(ana._exchange.caller, "time", lambda: time.monotonic() - offset)
        offset = 120  # moves the time of avoidance into the past
        with pytest.raises(TimeoutError, match="from ben"):
            await ana.request("s", timeout_s=0.05)
        assert await sources(4) == ["carl"] * 4
        healthy.set()
        offset = 0
        assert await sources(4) == ["ben", "carl"] * 2


@pytest.mark.parametrize("in_thread", [False, True])
def test_requests_and_plain_handlers_need_no_task(in_thread: bool) -> None:
    members, tasks = free_members("ana", "ben"), []

    def factory(loop, coroutine, **options):
        tasks.append(coroutine)
        return asyncio.Task(coroutine, loop=loop, **options)

    with (
        sync.Participant("ana", members=members) as ana,
        sync.Participant("ben", members=members) as ben,
    ):
        ben.responder("echo", lambda request: request.data, in_thread=in_thread)
        ana.wait_responders("echo", 1, DEADLINE_S)
        ana.request("echo")
        for each in (ana, ben):
            each._owner.loop.set_task_factory(factory)
        for number in range(50):
            assert ana.request("echo", b"%d" % number).data == b"%d" % number
            assert [each.data for each in ana.request_all("echo", b"all")] == [b"all"]
        assert tasks == []


@pytest.mark.parametrize("end", ["replies", "disconnection"])
def test_work_grows_linearly_with_pending_requests(end: str) -> None:
    """The requests overflow the send buffer, and then wait for the handler."""

    async def work(count: int) -> int:
        counted, release = 0, asyncio.Event()

        def profile(frame, event, _) -> None:
            nonlocal counted
            counted += event == "call" and "/services/" in frame.f_code.co_filename

        async def hold(_: Sample) -> None:
            await release.wait()

        async with group() as (_, ana, ben):
            ben.responder("s", hold, concurrency=4)
            await ana.wait_responders("s", 1, DEADLINE_S)
            sys.setprofile(profile)
            try:
                requests = [ana.request("s", bytes(30_000), timeout_s=None) for _ in range(count)]
                outcomes = asyncio.gather(*requests, return_exceptions=True)
                await until(lambda: ben._exchange._accepted == count)
                if end == "replies":
                    release.set()
                else:
                    await ben.close(linger_s=0)
                kinds = set(map(type, await outcomes))
            finally:
                sys.setprofile(None)
        assert kinds == {Sample if end == "replies" else RequestError}
        return counted

    assert asyncio.run(work(600)) < 11 * asyncio.run(work(60))


def test_the_blocking_api_has_requests_keys_and_histories() -> None:
    members = free_members("ana", "ben")
    topic = Topic("asked", Fifo(), type=Number, durability=TransientLocal())
    with (
        sync.Participant("ana", members=members) as ana,
        sync.Participant("ben", members=members) as ben,
    ):
        writer = ben.writer(topic)

        def invert(request: Sample) -> Number:
            writer.write(request.data, key=request.source)
            return _invert(request)

        ben.responder(INVERT, invert)
        ana.wait_responders(INVERT, 1, DEADLINE_S)
        assert isinstance(ana.request_all(INVERT, Number(0))[0], HandlerError)
        assert ana.request(INVERT, Number(5)).data == Number(20)
        sample = ana.reader(topic).take(DEADLINE_S)
        assert (sample.data, sample.key, sample.replayed) == (Number(5), b"ana", True)


@in_a_loop
async def test_requests_connect_discovered_participants_that_share_no_topic() -> None:
    async with (
        domain("d") as address,
        Participant("ana", domain="d", bootstrap=address) as ana,
        Participant("ben", domain="d", bootstrap=address) as ben,
    ):
        ben.responder(INVERT, _invert)
        await ana.wait_responders(INVERT, 1, DEADLINE_S)
        assert (await ana.request(INVERT, Number(2))).data == Number(50)


@pytest.mark.parametrize("feature", ["TransientLocal", "responder", "deadline_ms"])
def test_the_guide_prints_what_it_shows(feature: str, capsys: pytest.CaptureFixture[str]) -> None:
    guide = (ROOT / "docs/guides/python.md").read_text(encoding="utf-8")
    example = next(each for each in snippets(guide) if feature in each.code)
    exec(example.code, {})
    assert capsys.readouterr().out == example.output
