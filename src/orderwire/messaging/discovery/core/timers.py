"""Named timers in a heap with lazy deletion."""

from collections.abc import Hashable, Iterator
from heapq import heapify, heappop, heappush

from orderwire.base import Instant
from orderwire.messaging.discovery.core.lateness import Lateness

SLACK = 1_024
"""The heap is rebuilt when its stale entries outnumber the active timers by more than this."""


class Timers:
    """At most one deadline per name. A heap entry is stale unless it agrees with `_due`."""

    def __init__(self) -> None:
        self._due: dict[Hashable, Instant] = {}
        self._heap: list[tuple[Instant, int, Hashable]] = []
        self._count = 0
        self.lateness = Lateness()

    def set(self, name: Hashable, due: Instant) -> None:
        """Start a timer, replacing its earlier deadline."""
        if self._due.get(name) == due:
            return
        self._due[name] = due
        self._count += 1
        heappush(self._heap, (due, self._count, name))
        if len(self._heap) > SLACK + 2 * len(self._due):
            self._heap = [each for each in self._heap if self._due.get(each[2]) == each[0]]
            heapify(self._heap)

    def cancel(self, name: Hashable) -> None:
        """Stop a timer if it is running."""
        self._due.pop(name, None)

    def is_set(self, name: Hashable) -> bool:
        """Whether a timer is running."""
        return name in self._due

    def clear(self) -> None:
        """Stop all timers."""
        self._due.clear()
        self._heap.clear()

    def next(self) -> Instant | None:
        """Return the earliest deadline, or None."""
        heap = self._heap
        while heap and self._due.get(heap[0][2]) != heap[0][0]:
            heappop(heap)
        return heap[0][0] if heap else None

    def pop_due(self, now: Instant) -> Iterator[Hashable]:
        """Yield expired timers in deadline order, removing each first so that it can be reset."""
        if (due := self.next()) is not None:
            self.lateness.woke(due, now)
        while (due := self.next()) is not None and due <= now:
            _, _, name = heappop(self._heap)
            del self._due[name]
            yield name
