"""Asynchronous calls with timeouts, whose results are delivered from the broker's timer.

A result therefore never arrives in the middle of the code that produced it.
"""

import heapq
from collections import deque
from collections.abc import Callable
from itertools import count
from typing import TypeAlias

from orderwire.base import NS_PER_S, Instant
from orderwire.broker.log import Refused
from orderwire.broker.metadata.cluster import Told
from orderwire.kafka.error_codes import ErrorCode

CALL_TIMEOUT_NS = 5 * NS_PER_S
_TIMED_OUT = Refused(ErrorCode.REQUEST_TIMED_OUT, "the request timed out")

Then: TypeAlias = Callable[[int | Refused, Instant], None]


class Calls:
    """The calls in flight."""

    def __init__(self) -> None:
        self._numbers = count()
        self._waiting: dict[int, Then] = {}
        self._deadlines: list[tuple[Instant, int]] = []
        self._results: deque[tuple[int, int | Refused]] = deque()

    def expect(self, then: Then, now: Instant, timeout_ns: int = CALL_TIMEOUT_NS) -> Told:
        """Return the function that takes a result. `then` gets the first one, or a timeout."""
        number = next(self._numbers)
        self._waiting[number] = then
        heapq.heappush(self._deadlines, (Instant(now + timeout_ns), number))
        return lambda result: self._results.append((number, result))

    def next_deadline(self) -> Instant | None:
        """When `wake` is next due."""
        if self._results:
            return Instant(1)
        return self._deadlines[0][0] if self._deadlines else None

    def wake(self, now: Instant) -> None:
        """Deliver results and timeouts."""
        deadlines = self._deadlines
        while deadlines and (deadlines[0][0] <= now or deadlines[0][1] not in self._waiting):
            self._results.append((heapq.heappop(deadlines)[1], _TIMED_OUT))
        while self._results:
            number, result = self._results.popleft()
            then = self._waiting.pop(number, None)
            if then is not None:
                then(result, now)
