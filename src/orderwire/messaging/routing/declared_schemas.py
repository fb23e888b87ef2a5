"""Schemas in topic declarations, and messages that arrive before their declaration.

A writer declares its topics on the control stream, so a datagram can overtake the declaration that
has its schema. The receiver then holds back that burst and all later ones of the ordering domain.
After `WAIT_S` or half the lifetime, it delivers the samples without their schema.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping

from msgspec.structs import replace

from orderwire.base import NS_PER_S
from orderwire.messaging.causal.core.pdu import Delivered
from orderwire.messaging.control import STATE_TOPICS_MAX, Declare, encode
from orderwire.messaging.topics import SCHEMA_BYTES_MAX
from orderwire.records.schemas import Schema

WAIT_S = 2.0
WAITING_MAX = 4_096
"""Limits of the wait for a declaration, in seconds and bursts. Then samples lack their schema."""
_RETRY_S = 0.001


class SharedSchemas:
    """Sends each schema once: later declarations give the number of a topic that has it."""

    def __init__(self) -> None:
        self._numbers: dict[Schema | int, dict[int, None]] = {}

    def add(self, declared: Declare) -> Declare:
        """Return the declaration to send."""
        if declared.schema is None:
            return declared
        numbers = self._numbers.setdefault(declared.schema, {})
        earlier = next(reversed(numbers), None)
        numbers[declared.number] = None
        return declared if earlier is None else replace(declared, schema=earlier)

    def remove(self, number: int, schema: Schema | None) -> None:
        """Forget a withdrawn topic."""
        if schema is not None:
            del self._numbers[schema][number]
            if not self._numbers[schema]:
                del self._numbers[schema]


def state_parts(topics: Iterable[Declare]) -> Iterator[tuple[Declare, ...]]:
    """Split all declarations into at least one part that fits a control message."""
    part: list[Declare] = []
    size = 0
    for declared in map(SharedSchemas().add, topics):
        size += (own := len(encode(declared)))
        if part and (len(part) == STATE_TOPICS_MAX or size > SCHEMA_BYTES_MAX):
            yield tuple(part)
            part, size = [], own
        part.append(declared)
    yield tuple(part)


def resolved(declared: Declare, earlier: Mapping[int, Declare]) -> Declare:
    """Reverse `SharedSchemas.add`."""
    if not isinstance(declared.schema, int):
        return declared
    other = earlier.get(declared.schema)
    return replace(declared, schema=None if other is None else other.schema)


class UndeclaredError(Exception):
    """A message's topic has a schema, and its declaration is still in flight."""


class Postponed:
    """Holds a domain's bursts back, in order, from the first one that awaits a declaration."""

    def __init__(self, deliver: Callable[[Delivered], None], lifetime_ns: int | None) -> None:
        """`deliver` raises `UndeclaredError` while `patient` is true."""
        self.bursts: deque[Delivered] = deque()
        self.patient = True
        self._deliver = deliver
        self._wait_s = min(WAIT_S, lifetime_ns / NS_PER_S / 2) if lifetime_ns else WAIT_S
        self._until = 0.0
        self._timer: asyncio.TimerHandle | None = None
        self._loop = asyncio.get_running_loop()

    def add(self, burst: Delivered) -> None:
        """Queue a burst."""
        if not self.bursts:
            self._until = self._loop.time() + self._wait_s
            self._timer = self._loop.call_later(_RETRY_S, self.retry)
        self.bursts.append(burst)
        if len(self.bursts) >= WAITING_MAX:
            self.retry(wait=False)

    def retry(self, *, wait: bool = True) -> None:
        """Deliver the bursts up to the first one that must still wait."""
        if self._timer is not None:
            self._timer.cancel()
        self.patient = wait and self._loop.time() < self._until
        while self.bursts:
            burst = self.bursts.popleft()
            try:
                self._deliver(burst)
            except UndeclaredError:
                self.bursts.appendleft(burst)
                self._timer = self._loop.call_later(_RETRY_S, self.retry)
                break
        self.patient = True
