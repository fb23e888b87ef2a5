"""Divides among the topics the memory for samples that wait for Orderwire.

A keep-last DDS writer does not wait for its readers, so the bridge keeps reading while Orderwire
applies backpressure. The caller drops a sample that does not fit its topic's share, and counts it
as `overflow`. A camera therefore loses its own new samples, and not those of other topics.
"""

from collections import Counter, deque

BACKLOG_BYTES_MAX = 256 << 20
_SAMPLE_BYTES = 512
"""Charged per sample, so that the limit also bounds the memory of many small ones."""


class BacklogShares:
    """Tracks each topic's share of the backlog's memory.

    A topic may hold as many bytes as are still free, so a busy one leaves space for the others.

    One busy topic gets half of the limit, and two get a third each.
    """

    def __init__(self) -> None:
        self._waiting: deque[tuple[str, int]] = deque()
        """The topic and charged size of each waiting sample, oldest first."""
        self._bytes: Counter[str] = Counter()
        """The sum of those sizes per topic."""
        self._free = BACKLOG_BYTES_MAX
        """Always the limit minus the sum of `_bytes`."""

    def keep_last(self, count: int) -> None:
        """Free the space of all but the last `count` samples."""
        while len(self._waiting) > count:
            topic, size = self._waiting.popleft()
            self._bytes[topic] -= size
            if not self._bytes[topic]:
                del self._bytes[topic]
            self._free += size

    def fits(self, topic: str, size: int) -> bool:
        """Return whether a sample is within its topic's share."""
        return self._bytes[topic] + size + _SAMPLE_BYTES <= self._free

    def add(self, topic: str, size: int) -> None:
        """Account for a sample."""
        size += _SAMPLE_BYTES
        self._waiting.append((topic, size))
        self._bytes[topic] += size
        self._free -= size
