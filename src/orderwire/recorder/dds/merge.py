"""Merges samples by source timestamp, within a bounded delay.

DDS orders only the samples of one writer, but readers and the log need one order across topics. The
merge never drops a sample and never waits for a silent writer. A delayed sample or a wrong clock
therefore affects only the order, and `late` counts those cases.
"""

import heapq
from collections import deque
from typing import Generic, TypeVar

_T = TypeVar("_T")

HELD_SAMPLES_MAX = 65_536
HELD_BYTES_MAX = 128 << 20


class DelayMerge(Generic[_T]):
    """Releases a sample when it has waited `delay_s`, together with all that have an earlier time.

    A sample is therefore late only if one with a later timestamp arrived more than `delay_s`
    before it, or if the limits forced an early release. Timestamps are never compared with the
    local clock.
    """

    def __init__(self, delay_s: float) -> None:
        self.late = 0
        """Samples released after one with a later timestamp."""
        self._delay_s = delay_s
        self._ordered: deque[tuple[float, int, int, _T]] = deque()
        """Due time, timestamp, size and item of the samples that arrived in timestamp order."""
        self._overtaken: list[tuple[int, int, int, _T]] = []
        """A heap of the others. Each is earlier than the last of `_ordered`."""
        self._count = self._bytes = 0
        """A counter that breaks ties in the heap by arrival, and the size of all held samples."""
        self._released = -1
        """The highest timestamp released so far."""

    def add(self, timestamp: int, size: int, item: _T, now_s: float) -> None:
        """Hold a sample. Equal timestamps keep their order of arrival."""
        self._bytes += size
        ordered = self._ordered
        if not ordered or timestamp >= ordered[-1][1]:
            ordered.append((now_s + self._delay_s, timestamp, size, item))
        else:
            self._count += 1
            heapq.heappush(self._overtaken, (timestamp, self._count, size, item))

    @property
    def due_s(self) -> float | None:
        """When `release` next has something to return."""
        return self._ordered[0][0] if self._ordered else None

    def release(self, now_s: float) -> list[_T]:
        """Return the samples that are due, in order."""
        ordered, overtaken, items = self._ordered, self._overtaken, []
        while ordered and (
            ordered[0][0] <= now_s
            or len(ordered) + len(overtaken) > HELD_SAMPLES_MAX
            or self._bytes > HELD_BYTES_MAX
        ):
            if overtaken and overtaken[0][0] < ordered[0][1]:
                timestamp, _, size, item = heapq.heappop(overtaken)
            else:
                _, timestamp, size, item = ordered.popleft()
            self._bytes -= size
            items.append(item)
            if timestamp < self._released:
                self.late += 1
            else:
                self._released = timestamp
        return items
