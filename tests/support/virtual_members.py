"""Participants and bootstrap servers on real sockets, whose clocks follow a `VirtualLoop`.

A stall of the machine expires no lifetime, lease or timeout, and sleeps take no real time. The
test must not depend on another thread or process, because virtual time does not wait for them.
"""

import asyncio
import functools
from unittest.mock import patch

from polling import DEADLINE_S
from virtual_loop import VirtualLoop

from orderwire.net.clock import GroupClock

_WALL_ORIGIN_NS = 17 * 10**17


class _Loop(VirtualLoop):
    def run_in_executor(self, executor, func, *args):
        """Call the function at once, so that no time passes meanwhile."""
        future = self.create_future()
        try:
            future.set_result(func(*args))
        except Exception as error:
            future.set_exception(error)
        return future


def run_virtually(work):
    """Run `work()` in virtual time, and return its result."""

    def now_ns():
        return loop.now_ns

    def clock(**_):
        return GroupClock(monotonic_ns=now_ns, wall_ns=lambda: _WALL_ORIGIN_NS + now_ns())

    async def main():
        async with asyncio.timeout(DEADLINE_S):
            return await work()

    with (
        patch("orderwire.messaging.participant.GroupClock", clock),
        patch("orderwire.messaging.discovery.discovering.monotonic_now", now_ns),
        patch("orderwire.messaging.discovery.sockets.host.monotonic_now", now_ns),
        patch("orderwire.messaging.discovery.sockets.bootstrap_service.monotonic_now", now_ns),
        patch("discovered.monotonic_now", now_ns),
        asyncio.Runner(loop_factory=_Loop) as runner,
    ):
        loop = runner.get_loop()
        return runner.run(main())


def virtually(test):
    """Let a coroutine be a test in virtual time."""

    @functools.wraps(test)
    def run(**fixtures):
        run_virtually(functools.partial(test, **fixtures))

    return run
