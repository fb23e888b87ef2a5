"""The order in which records decide types. It is the same in every task that reads them."""

import zlib
from typing import NamedTuple

import numpy as np
import pyarrow as pa

Place = tuple[int, int, int]
"""A record's timestamp, a number for its topic and partition, and its offset."""


def is_earlier(place: Place, other: Place | None) -> bool:
    """Compare two records of one partition by offset, and others by timestamp."""
    if other is None:
        return False
    return place[2] < other[2] if place[1] == other[1] else place < other


def overrules(place: Place | None, other: Place | None) -> bool:
    """Return whether a record takes a decision over from another.

    With timestamps that go backwards, `is_earlier` has cycles. This order has none.
    """
    return place is not None and other is not None and place < other and is_earlier(place, other)


class Places(NamedTuple):
    """The places of many records."""

    times: np.ndarray
    logs: np.ndarray
    offsets: np.ndarray
    topic_keys: "pa.Array | None" = None
    """See the function of this name. Without them, all records count as one topic's."""

    @classmethod
    def of(cls, records: pa.RecordBatch, topic_keys: "pa.Array | None" = None) -> "Places":
        """Read batches that begin with the topic, partition, offset and timestamp."""
        topics = records.column(0).fill_null("").dictionary_encode()
        partitions, offsets, times = (c.fill_null(0).to_numpy() for c in records.columns[1:4])
        numbers = [zlib.crc32(name.encode()) << 31 for name in topics.dictionary.to_pylist()]
        logs = np.array(numbers, np.int64)[topics.indices.to_numpy()] + partitions
        return cls(times, logs, offsets, topic_keys)

    @classmethod
    def counted(cls, first: int, count: int) -> "Places":
        """Number records that have no other order."""
        zeros = np.zeros(count, np.int64)
        return cls(zeros, zeros, np.arange(first, first + count))

    def take(self, rows: np.ndarray | slice) -> "Places":
        """Select some records."""
        keys = self.topic_keys
        if keys is not None:
            keys = keys[rows] if isinstance(rows, slice) else keys.take(rows)
        return Places(self.times[rows], self.logs[rows], self.offsets[rows], keys)

    def each(self) -> list[Place]:
        """Return the place of every record."""
        columns = self.times, self.logs, self.offsets
        return list(zip(*(column.tolist() for column in columns), strict=True))

    def topics(self) -> list[bytes]:
        """Return the name of every record's topic."""
        if self.topic_keys is None:
            return [b""] * len(self.offsets)
        return [key.partition(b" ")[0] for key in self.topic_keys.to_pylist()]

    def earlier_than(self, other: Place) -> np.ndarray:
        """Apply `is_earlier` to every record."""
        time, log, offset = other
        by_time = (self.times < time) | ((self.times == time) & (self.logs < log))
        return np.where(self.logs == log, self.offsets < offset, by_time)
