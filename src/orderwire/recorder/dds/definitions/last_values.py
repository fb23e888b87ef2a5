"""Remembers the latched samples that have passed as bytes, to deliver them again with a definition.

A live reader gets a sample's definition from its Orderwire writer, which cannot change it. Without
a second delivery, a value that is published once would never be decodable there.
"""

from collections import defaultdict, deque
from itertools import count
from typing import NamedTuple

from orderwire.recorder.dds.channels import history_depth
from orderwire.recorder.dds.source import DdsSource

BYTES_MAX = 32 << 20
_SAMPLE_BYTES = 1_024
"""Charged per sample, so that the limit also bounds the memory of many small ones."""


class LatchedValue(NamedTuple):
    """A sample with its place in the order of arrival."""

    number: int
    data: bytes
    key: bytes
    headers: dict[str, bytes]


class PendingValues:
    """The history of each latched writer whose definition may still arrive."""

    def __init__(self) -> None:
        self._values: dict[DdsSource, dict[bytes, deque[LatchedValue]]] = {}
        """By writer and key, oldest first."""
        self._bytes: dict[DdsSource, int] = defaultdict(int)
        self._total_bytes = 0
        self._numbers = count()

    def open(self, source: DdsSource) -> None:
        """Begin a writer's history."""
        self._values[source] = defaultdict(deque)

    def add(
        self, source: DdsSource, data: bytes, key: bytes, headers: dict[str, bytes]
    ) -> list[DdsSource]:
        """Add a sample to an open history. Return the writers whose histories were too large."""
        if source not in self._values:
            return []
        values = self._values[source][key]
        values.append(LatchedValue(next(self._numbers), data, key, headers))
        added = len(data) + _SAMPLE_BYTES
        if len(values) > history_depth(source.endpoint):
            added -= len(values.popleft().data) + _SAMPLE_BYTES
        self._bytes[source] += added
        self._total_bytes += added
        ended = []
        while self._total_bytes > BYTES_MAX:
            ended.append(max(self._bytes, key=self._bytes.__getitem__))
            self.take(ended[-1])
        return ended

    def take(self, source: DdsSource) -> list[LatchedValue]:
        """End a writer's history, and return it."""
        self._total_bytes -= self._bytes.pop(source, 0)
        return sorted(each for own in self._values.pop(source, {}).values() for each in own)
