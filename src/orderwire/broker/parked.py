"""Requests that wait for records, other clients, a worker thread or a deadline."""

import heapq
from collections import deque
from collections.abc import Callable, Mapping
from typing import Protocol

import msgspec

from orderwire.base import NS_PER_MS, Instant
from orderwire.broker.partitions import Parked
from orderwire.broker.replies import Outcome, Reply, Request

_STALE_DEADLINES_MAX = 1_024
"""Stale deadlines are purged when the heap exceeds twice the parked requests by this many."""
_STEP_NS = 2 * NS_PER_MS
"""The shortest interval between the steps of long requests."""


class Stepped(Parked, Protocol):
    """A request whose work is too long for one event-loop iteration."""

    def step(self, now: Instant) -> Reply | None:
        """Do a bounded part of it, and return the reply after the last."""
        ...


class ParkedRequests:
    """Every request that is not answered yet, by its token."""

    def __init__(self) -> None:
        self._parked: dict[int, Request | Parked] = {}
        self._deadlines: list[tuple[Instant, int]] = []
        self._woken: dict[int, Parked] = {}
        self._ready: list[tuple[int, Reply]] = []
        self._stepped: deque[Stepped] = deque()
        self._step_at = Instant(1)

    def __contains__(self, token: int) -> bool:
        """Whether a request still waits."""
        return token in self._parked

    def park(self, parked: Parked, deadline: Instant) -> None:
        """Keep a request until it can be answered, at most until its deadline."""
        self._parked[parked.token] = parked
        heapq.heappush(self._deadlines, (deadline, parked.token))
        if len(self._deadlines) > _STALE_DEADLINES_MAX + 2 * len(self._parked):
            self._deadlines = [each for each in self._deadlines if each[1] in self._parked]
            heapq.heapify(self._deadlines)

    def finish(self, parked: Parked, done: Reply) -> None:
        """Answer a request that was parked; later calls for it do nothing."""
        if self._parked.pop(parked.token, None) is not None:
            parked.leave()
            self._ready.append((parked.token, done))

    def look_again(self, waiting: Mapping[int, Parked]) -> None:
        """Make the next `ready` call retry these requests."""
        self._woken.update(waiting)

    def forget(self, token: int) -> None:
        """Drop a request whose connection is gone."""
        parked = self._parked.pop(token, None)
        if parked is not None and not isinstance(parked, Request):
            parked.leave()

    # Without a deadline.

    def run_in_steps(self, stepped: Stepped) -> None:
        """Keep a long request. Such requests take one step at a time, round-robin."""
        self._parked[stepped.token] = stepped
        self._stepped.append(stepped)

    def expect(self, request: Request) -> None:
        """Keep a request until it is answered, or its handler parks it with a deadline."""
        self._parked[request.token] = msgspec.structs.replace(request, body=None)

    def answer(self, token: int, done: Reply) -> None:
        """Answer a request, if it still waits."""
        if self._parked.pop(token, None) is not None:
            self._ready.append((token, done))

    def resume(self, token: int, handler: Callable[[], Reply | Outcome]) -> None:
        """Continue to serve an expected request, unless its connection has closed."""
        if token in self._parked and isinstance(outcome := handler(), Reply):
            self.answer(token, outcome)

    # For the runtime.

    @property
    def has_ready(self) -> bool:
        """Whether `ready` may return something."""
        return bool(self._ready or self._woken)

    def ready(self) -> list[tuple[int, Reply]]:
        """Return replies that have become possible, and forget their requests."""
        while self._woken:
            woken, self._woken = self._woken, {}
            for token, parked in woken.items():
                if self._parked.get(token) is parked:
                    done = parked.attempt(at_deadline=False)
                    if done is not None:
                        self.finish(parked, done)
        ready, self._ready = self._ready, []
        return ready

    def next_deadline(self) -> Instant | None:
        """When `wake` is next due."""
        due = self._deadlines[0][0] if self._deadlines else None
        if self._stepped and (due is None or self._step_at < due):
            return self._step_at
        return due

    def _step(self, now: Instant) -> None:
        self._step_at = Instant(now + _STEP_NS)
        stepped = self._stepped.popleft()
        if self._parked.get(stepped.token) is not stepped:
            return
        if (done := stepped.step(now)) is None:
            self._stepped.append(stepped)
        else:
            self.finish(stepped, done)

    def wake(self, now: Instant) -> None:
        """Do one step of a long request, and complete the requests whose deadline has passed."""
        if self._stepped and self._step_at <= now:
            self._step(now)
        while self._deadlines and self._deadlines[0][0] <= now:
            _, token = heapq.heappop(self._deadlines)
            parked = self._parked.get(token)
            if parked is not None and not isinstance(parked, Request):
                done = parked.attempt(at_deadline=True)
                assert done is not None, "at its deadline a request is answered with what there is"
                self.finish(parked, done)
