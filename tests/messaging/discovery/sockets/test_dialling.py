"""How an address is called: in parallel, again after a while, so many at a time."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
from protocol_harness.discovery_net import in_virtual_time, until

from orderwire.messaging.discovery.sockets.dialling import DialSession, DiscoveryDialler


class Link:
    """A caller that notes what becomes of it."""

    def __init__(self, address: str) -> None:
        self.address = address
        self.session = DialSession()
        self.has_candidates = False
        self.failures: list[str] = []
        self.failed_at = -1.0

    def attempt_failed(self, why: str) -> None:
        self.failures.append(why)

    def give_up(self, why: str) -> None:
        self.session.end()
        self.failed_at = asyncio.get_running_loop().time()


def dialler(
    connect: Callable[[str, Callable[[], None]], Awaitable[None]], **changes: Any
) -> DiscoveryDialler:
    values: dict[str, Any] = {
        "connect_s": 3.0,
        "attempt_s": 0.1,
        "attempts_max": 3,
        "half_open_max": 8,
        "waiting_max": 64,
    }
    return DiscoveryDialler(connect, **values | changes)


async def hang(address: str, established: Callable[[], None]) -> None:
    await asyncio.Event().wait()


class Calls:
    """Notes when which address is called; nobody answers."""

    def __init__(self) -> None:
        self.at: list[tuple[str, float]] = []

    async def __call__(self, address: str, established: Callable[[], None]) -> None:
        self.at.append((address, round(asyncio.get_running_loop().time(), 6)))
        await hang(address, established)


def test_further_attempts_start_in_parallel_with_the_first() -> None:
    async def work() -> None:
        calls, link = Calls(), Link("a")
        made = dialler(calls)
        made.dial(link, link.session)
        await until(lambda: link.failed_at >= 0)
        assert calls.at == [("a", 0), ("a", 0.1), ("a", pytest.approx(0.3, abs=1e-3))]
        assert link.failed_at == pytest.approx(3.0, abs=0.3)
        await until(lambda: made.half_open == 0)

    in_virtual_time(work)


def test_a_slow_peer_that_accepted_is_not_redialled_and_gets_more_time() -> None:
    async def work() -> None:
        calls, link = Calls(), Link("a")

        async def accept(address: str, established: Callable[[], None]) -> None:
            established()
            await calls(address, established)

        made = dialler(accept)
        made.dial(link, link.session)
        await asyncio.sleep(10)
        assert len(calls.at) == 1
        assert link.failed_at == -1
        await made.close()

    in_virtual_time(work)


def test_black_holes_are_dialled_in_parallel() -> None:
    async def work() -> None:
        links = [Link(f"{number}") for number in range(5)]
        made = dialler(hang)
        for link in links:
            made.dial(link, link.session)
        await until(lambda: all(link.failed_at >= 0 for link in links))
        assert max(link.failed_at for link in links) < 3.5
        await made.close()

    in_virtual_time(work)


def test_a_refusal_is_reported_and_no_further_attempt_is_made_once_the_session_ends() -> None:
    async def work() -> None:
        calls = 0

        async def refuse(address: str, established: Callable[[], None]) -> None:
            nonlocal calls
            calls += 1
            raise ConnectionRefusedError("no")

        link = Link("a")
        made = dialler(refuse)
        made.dial(link, link.session)
        await until(lambda: link.failures == ["no"])
        assert not link.session.busy
        link.session.end()
        await asyncio.sleep(5)
        assert (calls, link.failed_at) == (1, -1)

    in_virtual_time(work)


def test_concurrent_attempts_are_limited_and_first_attempts_have_priority() -> None:
    async def work() -> None:
        calls = Calls()
        made = dialler(calls, half_open_max=2)
        links = [Link(name) for name in "abc"]
        for link in links:
            made.dial(link, link.session)
        await asyncio.sleep(1)
        assert [name for name, _ in calls.at] == ["a", "b"]
        links[0].session.end()
        await until(lambda: len(calls.at) == 3)
        assert calls.at[2][0] == "c"
        await made.close()
        assert made.half_open == 0

    in_virtual_time(work)


def test_a_session_that_ended_in_the_queue_is_not_dialled() -> None:
    async def work() -> None:
        calls = Calls()
        made = dialler(calls, half_open_max=1)
        first, second = Link("a"), Link("b")
        made.dial(first, first.session)
        made.dial(second, second.session)
        await asyncio.sleep(0)
        second.session.end()
        first.session.end()
        await asyncio.sleep(1)
        assert [name for name, _ in calls.at] == ["a"]

    in_virtual_time(work)


def test_an_incoming_connection_delays_dialling_its_peer() -> None:
    async def work() -> None:
        calls, link = Calls(), Link("a")
        link.has_candidates = True
        made = dialler(calls)
        made.dial(link, link.session)
        assert link.session.busy
        await asyncio.sleep(0.05)
        assert not calls.at
        await asyncio.sleep(0.06)
        assert len(calls.at) == 1
        await made.close()

    in_virtual_time(work)


def test_a_session_that_ends_leaves_the_queue() -> None:
    """Or a domain whose addresses come and go would leave them all behind."""

    async def work() -> None:
        made = dialler(hang, half_open_max=1)
        first, other = Link("a"), Link("b")
        made.dial(first, first.session)
        for _ in range(1_000):
            passing = Link("gone")
            made.dial(passing, passing.session)
            passing.session.end()
        made.dial(other, other.session)
        assert made.waiting == 1
        await made.close()

    in_virtual_time(work)


def test_an_attempt_fails_at_once_if_the_queue_is_full() -> None:
    async def work() -> None:
        made = dialler(hang, half_open_max=1, waiting_max=2)
        links = [Link(name) for name in "abcd"]
        for link in links:
            made.dial(link, link.session)
        assert made.waiting == 2
        await until(lambda: links[3].failed_at >= 0)
        assert links[3].failed_at == 0
        await until(lambda: links[2].failed_at >= 0)  # Those that wait have their turn.
        assert links[2].failed_at == pytest.approx(9, abs=1)
        await made.close()

    in_virtual_time(work)
