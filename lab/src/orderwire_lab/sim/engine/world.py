"""The simulator's virtual time and totally ordered event queue."""

import gc
from collections.abc import Callable
from heapq import heappop, heappush
from itertools import count
from typing import Any, TypeAlias

from orderwire.base import Instant

FAULT = 0
"""The first priority among simultaneous events: crash, restart, partition and heal."""
EARLY_COMMAND = 1
"""Commands that run before simultaneous arrivals."""
ARRIVAL = 2
COMMAND = 3
TIMER = 4
"""Timers run last, so a message that arrives exactly at its deadline is not late."""

_END = 5

EVENTS_MAX = 100_000_000
"""Most events in one run; more indicate an endless loop."""

COLLECT_THRESHOLDS = (50_000, 20, 50)
"""GC thresholds during a run. They are high because the many heap entries form no cycles."""

Act: TypeAlias = Callable[[Any, Any], None]
Entry: TypeAlias = tuple[Any, int, int, Act, Any, Any]
"""A unique sort key (time in ns, priority, sequence), then a callback and its two arguments."""


class World:
    """Virtual time and the pending events.

    Events of one instant run by priority, then in the order in which they were scheduled.
    """

    __slots__ = ("_runs", "events", "heap", "now_ns", "sequence")

    def __init__(self) -> None:
        self.now_ns = Instant(0)
        """True time.  Processes see it through their clocks only."""
        self.heap: list[Entry] = []
        self.events = 0
        """How many events have happened, up to the end of the last `run`."""
        self._runs = 0
        self.sequence = count().__next__
        """Returns the next heap entry's sequence number. Each must be pushed exactly once."""

    def at(
        self, time_ns: int, priority: int, act: Act, first: Any = None, second: Any = None
    ) -> None:
        """Schedule `act(first, second)` for `time_ns`, which must not be in the past."""
        assert time_ns >= self.now_ns, f"{time_ns} ns has passed, it is {self.now_ns} ns"
        heappush(self.heap, (time_ns, priority, self.sequence(), act, first, second))

    def run(self, until_ns: int) -> None:
        """Run all events up to and including `until_ns`."""
        assert until_ns >= self.now_ns, f"{until_ns} ns has passed, it is {self.now_ns} ns"
        heap = self.heap
        pop = heappop
        self.at(until_ns, _END, _end)
        thresholds = gc.get_threshold()
        gc.set_threshold(*COLLECT_THRESHOLDS)
        try:
            while True:
                self.now_ns, _, _, act, first, second = pop(heap)
                act(first, second)
        except _EndOfRun:
            pass
        finally:
            gc.set_threshold(*thresholds)
        # Each sequence number belongs to an event, except two per `run` call: the end marker's and
        # the one taken here.
        self.events = self.sequence() - 2 * self._runs - 1 - len(heap)
        self._runs += 1
        assert self.events < EVENTS_MAX, f"more than {EVENTS_MAX} events: something feeds itself"

    def next_ns(self) -> int | None:
        """Return the time of the next event, or None if none is pending."""
        return self.heap[0][0] if self.heap else None


class _EndOfRun(Exception):
    """The heap has reached the end of `run`."""


def _end(_first: Any, _second: Any) -> None:
    raise _EndOfRun
