"""Opens outgoing connections, with staggered retries and a limit on concurrent attempts."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Protocol

_STALL_RATIO = 0.25
"""A timer that is late by more than this fraction of its delay shows that our process stalled."""
_EXTENSIONS_MAX = 3
"""How many times such a stall may restart the connect timeout."""


class DialSession:
    """One link's attempts to connect, until it succeeds or times out."""

    def __init__(self) -> None:
        self.attempts: dict[asyncio.Task[None], None] = {}
        """Attempts in flight."""
        self.begun = 0
        """Number of attempts started."""
        self.established: set[asyncio.Task[None]] = set()
        """The attempts that have completed TCP's handshake. No further one starts after that."""
        self.ended = False
        self.timers: list[asyncio.TimerHandle] = []
        self.queue: dict[DialSession, DialledLink] = {}
        """The dialler's queue, if the session was put there."""

    @property
    def busy(self) -> bool:
        """Whether an attempt is in flight, or the first has yet to start."""
        return not self.begun or bool(self.attempts)

    def end(self) -> None:
        """Cancel the attempts and timers, and leave the queue.

        A TLS handshake runs to its end, or the peer would report a certificate problem.
        """
        self.ended = True
        self.queue.pop(self, None)
        for timer in self.timers:
            timer.cancel()
        for task in self.attempts.keys() - self.established:
            task.cancel()
        self.attempts.clear()


class DialledLink(Protocol):
    """The part of a link that the dialler uses."""

    address: str

    @property
    def has_candidates(self) -> bool:
        """Whether the link has open connections that are not chosen yet."""
        ...

    def attempt_failed(self, why: str) -> None:
        """Handle the failure of one attempt."""
        ...

    def give_up(self, why: str) -> None:
        """Stop connecting, after a timeout or because the queue is full."""
        ...


class DiscoveryDialler:
    """Runs the sessions of all links in parallel, so that one slow address delays no other.

    `connect(address, established)` opens one connection, and calls `established` after the TCP
    handshake. It raises OSError on failure.
    """

    def __init__(
        self,
        connect: Callable[[str, Callable[[], None]], Awaitable[None]],
        *,
        connect_s: float,
        attempt_s: float,
        attempts_max: int,
        half_open_max: int,
        waiting_max: int,
    ) -> None:
        self._connect = connect
        self._connect_s = connect_s
        self._attempt_s = attempt_s
        self._attempts_max = attempts_max
        self._half_open_max = half_open_max
        self._waiting_max = waiting_max
        self._loop = asyncio.get_running_loop()
        self._tasks: set[asyncio.Task[None]] = set()
        self._queue: dict[DialSession, DialledLink] = {}
        """Sessions that wait because of `half_open_max`, oldest first."""

    @property
    def half_open(self) -> int:
        """Number of attempts in flight."""
        return len(self._tasks)

    @property
    def waiting(self) -> int:
        """Number of queued sessions."""
        return len(self._queue)

    def dial(self, link: DialledLink, session: DialSession) -> None:
        """Start a session, or queue it at the limit. The link fails if the queue is full too."""
        if len(self._tasks) < self._half_open_max:
            self._begin(link, session)
        elif len(self._queue) < self._waiting_max:
            self._queue[session] = link
            session.queue = self._queue
        else:
            self._loop.call_soon(self._refuse, link, session)

    def _refuse(self, link: DialledLink, session: DialSession) -> None:
        if not (session.ended or link.has_candidates):
            link.give_up(f"connection queue full: {self._waiting_max} other addresses are waiting")

    def _begin(self, link: DialledLink, session: DialSession) -> None:
        self._arm_timeout(link, session, _EXTENSIONS_MAX)
        if link.has_candidates:  # The peer connected first; dial only as a fallback.
            self._attempt_in(self._attempt_s, link, session)
        else:
            self._attempt(link, session)

    def _arm_timeout(self, link: DialledLink, session: DialSession, extensions: int) -> None:
        due = self._loop.time() + self._connect_s
        session.timers.append(
            self._loop.call_at(due, self._on_timeout, link, session, due, extensions)
        )

    def _on_timeout(
        self, link: DialledLink, session: DialSession, due: float, extensions: int
    ) -> None:
        """Time out, unless our process stalled: a response may then be waiting to be read."""
        if extensions and self._loop.time() - due > self._connect_s * _STALL_RATIO:
            self._arm_timeout(link, session, extensions - 1)
        else:
            self._loop.call_soon(self._time_out, link, session)

    def _time_out(self, link: DialledLink, session: DialSession) -> None:
        """Fail the link unless TCP has connected; the handshake has a timeout of its own."""
        if not (session.ended or session.established or link.has_candidates):
            link.give_up(f"connection timed out after {self._connect_s:g} s")

    def _attempt_in(self, wait_s: float, link: DialledLink, session: DialSession) -> None:
        due = self._loop.time() + wait_s
        session.timers.append(
            self._loop.call_at(due, self._on_retry_timer, link, session, due, wait_s)
        )

    def _on_retry_timer(
        self, link: DialledLink, session: DialSession, due: float, wait_s: float
    ) -> None:
        """Retry after the event loop's pending callbacks, which may include the response."""
        if self._loop.time() - due > wait_s * _STALL_RATIO:
            self._attempt_in(wait_s, link, session)  # Our process stalled.
        else:
            self._loop.call_soon(self._attempt, link, session)

    def _attempt(self, link: DialledLink, session: DialSession) -> None:
        if session.ended or session.established:
            return
        if session.begun and len(self._tasks) >= self._half_open_max:
            return  # Leave the capacity to other sessions' first attempts.
        session.begun += 1
        task = self._loop.create_task(self._try(link, session))
        session.attempts[task] = None
        self._tasks.add(task)
        task.add_done_callback(self._done)

    async def _try(self, link: DialledLink, session: DialSession) -> None:
        why = ""
        if session.begun < self._attempts_max:
            self._attempt_in(self._attempt_s * 2 ** (session.begun - 1), link, session)
        task = asyncio.current_task()
        assert task is not None
        try:
            await self._connect(link.address, partial(session.established.add, task))
        except OSError as error:
            why = str(error) or type(error).__name__
        if task in session.attempts:
            del session.attempts[task]
            link.attempt_failed(why or "the connection closed immediately")

    def _done(self, task: "asyncio.Task[None]") -> None:
        self._tasks.discard(task)
        if not task.cancelled() and task.exception() is not None:
            self._loop.call_exception_handler(
                {"message": "connecting failed", "exception": task.exception()}
            )
        while self._queue and len(self._tasks) < self._half_open_max:
            session = next(iter(self._queue))
            self._begin(self._queue.pop(session), session)

    async def close(self) -> None:
        """Cancel all attempts."""
        self._queue.clear()
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
