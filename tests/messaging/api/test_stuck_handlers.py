"""A handler that never returns harms only its own service."""

import asyncio
import threading
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
from discovered import in_a_loop, until
from every_order import group
from loopback import free_members
from polling import DEADLINE_S, NEVER_S

from orderwire import NoRespondersError, Participant, Sample, sync
from orderwire.messaging.services import exchange
from orderwire.messaging.services.responder import Responder

pytestmark = pytest.mark.network

PAYLOAD = bytes(1_000)


@asynccontextmanager
async def stuck(
    ana: Participant, ben: Participant, kind: str
) -> AsyncIterator[tuple[Responder, list[bytes]]]:
    """Occupy the only handler of ben's service `stuck`. Yield it, and the requests that it got."""
    ran: list[bytes] = []
    released, thread_released = asyncio.Event(), threading.Event()

    async def coroutine(request: Sample) -> None:
        ran.append(request.data)
        await released.wait()

    def blocking(request: Sample) -> None:
        ran.append(request.data)
        thread_released.wait()

    handler = blocking if kind == "thread" else coroutine
    responder = ben.responder("stuck", handler, in_thread=kind == "thread", concurrency=1)
    await ana.wait_responders("stuck", 1, DEADLINE_S)
    first = asyncio.create_task(ana.request("stuck", PAYLOAD, timeout_s=None))
    try:
        await until(lambda: ran)
        yield responder, ran
    finally:
        released.set()
        thread_released.set()
        await first


@pytest.mark.parametrize("limit", ["ACCEPTED_MAX", "ACCEPTED_BYTES_MAX"])
@pytest.mark.parametrize("kind", ["coroutine", "thread"])
@in_a_loop
async def test_other_services_still_answer(
    kind: str, limit: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(exchange, limit, 1)
    async with group() as (_, ana, ben), stuck(ana, ben, kind):
        ben.responder("healthy", lambda request: request.data)
        await ana.wait_responders("healthy", 1, DEADLINE_S)
        with pytest.raises(NoRespondersError, match="overloaded"):
            await ana.request("stuck", timeout_s=DEADLINE_S)
        assert (await ana.request("healthy", PAYLOAD, timeout_s=DEADLINE_S)).data == PAYLOAD


@pytest.mark.parametrize("kind", ["coroutine", "thread"])
@in_a_loop
async def test_waiting_requests_are_freed_when_they_expire(
    kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(exchange, "ACCEPTED_BYTES_MAX", 2 * len(PAYLOAD) + 1)
    async with group() as (_, ana, ben):
        async with stuck(ana, ben, kind) as (responder, ran):
            patient = asyncio.create_task(ana.request("stuck", b"p", timeout_s=None))
            await until(lambda: responder._waiting)
            hurried = asyncio.create_task(ana.request("stuck", PAYLOAD, timeout_s=NEVER_S))
            await until(lambda: len(responder._waiting) == 2)
            with pytest.raises(NoRespondersError, match="overloaded"):
                await ana.request("stuck", timeout_s=DEADLINE_S)
            with monkeypatch.context() as later:
                later.setattr(responder, "_now", lambda: time.time_ns() + 7_200 * 10**9)
                await until(lambda: responder.expired == 2)  # its caller's clock allows a retry
            hurried.cancel()
            following = asyncio.create_task(ana.request("stuck", b"f", timeout_s=None))
            await until(lambda: len(responder._waiting) == 2)
        await asyncio.gather(patient, following)
        assert ran == [PAYLOAD, b"p", b"f"]


@in_a_loop
async def test_a_late_reply_does_not_go_to_the_next_holder_of_the_callers_id(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with group() as (_, ana, ben):
        started, released = asyncio.Event(), asyncio.Event()

        async def slow(_: Sample) -> bytes:
            started.set()
            await released.wait()
            return b"for ana only"

        responder = ben.responder("slow", slow)
        await ana.wait_responders("slow", 1, DEADLINE_S)
        waiting = asyncio.create_task(ana.request("slow", timeout_s=None))
        await started.wait()
        written = ben.counters.written
        with monkeypatch.context() as reassigned:
            reassigned.setattr(ben._exchange._domain, "members", ["carl", "ben"])
            released.set()
            await until(lambda: responder.handled)
        await ben.flush(DEADLINE_S)
        assert (ben.counters.written, waiting.cancel()) == (written, True)


def test_a_stuck_thread_of_the_blocking_api_leaves_other_services_alone(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(exchange, "ACCEPTED_MAX", 1)
    members, started, released = free_members("ana", "ben"), threading.Event(), threading.Event()

    def hang(_: Sample) -> None:
        started.set()
        released.wait()

    with (
        sync.Participant("ana", members=members) as ana,
        sync.Participant("ben", members=members) as ben,
    ):
        ben.responder("stuck", hang)
        ben.responder("healthy", lambda request: request.data)
        ana.wait_responders("stuck", 1, DEADLINE_S)
        ana.wait_responders("healthy", 1, DEADLINE_S)
        caller = threading.Thread(target=ana.request, args=["stuck"], kwargs={"timeout_s": None})
        caller.start()
        try:
            assert started.wait(DEADLINE_S)
            assert ana.request("healthy", PAYLOAD, timeout_s=DEADLINE_S).data == PAYLOAD
        finally:
            released.set()
            caller.join()
