"""Reads ranges of offsets from Kafka partitions, without a consumer group.

librdkafka returns records and events in one queue: the end of a partition, an error of one
partition, or an error of the whole client. A range's last offset may have no record, because of
compaction or a transaction marker. A `RangeScan` hides this, and returns only records:

    with closing(KafkaReader(settings)) as reader:
        with reader.scan({("pose", 0): range(100, 200)}, stalled_s=10) as scan:
            for record in scan:
                ...

The only other reader of the log is that of persistent topics, which retries indefinitely.
"""

import asyncio
import math
import time
from bisect import bisect_left
from collections.abc import Callable, Iterator, Mapping
from operator import methodcaller
from typing import Any, Self, TypeAlias

from orderwire.base.extras import optional_imports

Key: TypeAlias = tuple[str, int]
"""A Kafka topic and a partition's number."""

BEGINNING = -2
"""As the start of a range: the partition's first retained offset."""
NO_END = 2**63 - 1
"""As the stop of a range. If the log is replaced, such a range returns the new records too."""
WHOLE = range(BEGINNING, NO_END)

RECEIVE_BYTES_MAX = 3 * (128 << 20)
"""librdkafka may need three times a zstd batch's size. This admits all that our broker accepts."""
PARTITION_FETCH_BYTES = 128 << 10
"""It is small, because librdkafka decompresses a whole response. A larger batch arrives whole."""
RECEIVE_PROPERTY = "receive.message.max.bytes"
_RESPONSE_FRAMING_BYTES = 512

POLL_RECORDS = 1_000
_POLL_S = 0.1
_LOOP_POLL_S = 0.005
_DEFAULTS = {
    "group.id": "orderwire",  # required, but never joined
    "isolation.level": "read_committed",  # a group's voters abort what they have not delivered
    "fetch.wait.max.ms": 5,  # applies only at the end of a log, where a range ends too
    "fetch.queue.backoff.ms": 10,  # by default, a full queue pauses fetching for a second
    "log_level": 0,  # librdkafka would print its errors on stderr
}
_FIXED = {
    "enable.auto.commit": False,
    "enable.auto.offset.store": False,
    "enable.partition.eof": True,
    "allow.auto.create.topics": False,
}
_BAD_BATCH = ("INVALID_MSG", "_BAD_COMPRESSION")
_OFFSET = methodcaller("offset")


class KafkaReader:
    """A consumer that joins no group and commits nothing. It runs one scan at a time."""

    def __init__(self, settings: Mapping[str, Any], *, is_strict: bool = False) -> None:
        """Connect with these librdkafka properties. Raises KafkaException if they are invalid.

        An offset that is not in the log is an error if the reader `is_strict`. Otherwise the
        partition is read from its beginning.
        """
        reset = {"auto.offset.reset": "error" if is_strict else "earliest"}
        self.consumer = _kafka().Consumer(
            with_read_limits({**_DEFAULTS, **settings, **_FIXED, **reset})
        )
        """For requests of metadata and offsets. Only a `RangeScan` assigns partitions to it."""
        self._scan: RangeScan | None = None
        """The scan that the consumer's assignment belongs to."""

    def scan(
        self,
        ranges: Mapping[Key, range],
        *,
        waits: bool = False,
        stalled_s: float = math.inf,
        on_error: Callable[[Any], object] | None = None,
    ) -> "RangeScan":
        """Start to fetch these ranges.

        Args:
            ranges: The offsets to read in each partition.
            waits: Whether a range that extends beyond its partition's end waits for more records.
                Otherwise it is finished there.
            stalled_s: The scan raises TimeoutError after this long without progress.
            on_error: Receives each error event, after the records that precede it. It may raise,
                call `RangeScan.finish`, or leave the retry to librdkafka. By default, the scan
                raises KafkaException.
        """
        self._scan = RangeScan(self, ranges, waits, stalled_s, on_error or raise_error)
        return self._scan

    def close(self) -> None:
        """Close the connections. It blocks."""
        self._scan = None
        self.consumer.close()


class RangeScan:
    """One pass over some ranges. Each partition's records are in order.

    Leave it as a context manager if the reader stays open, or the consumer continues to fetch.
    """

    def __init__(
        self,
        reader: KafkaReader,
        ranges: Mapping[Key, range],
        waits: bool,
        stalled_s: float,
        on_error: Callable[[Any], object],
    ) -> None:
        self.positions = {key: offsets.start for key, offsets in ranges.items() if offsets}
        """The next offset of each unfinished range. The scan has ended when this is empty."""
        self.log_ends: dict[Key, int] = {}
        """Where each partition ended when the scan last reached its end."""
        self.latest: dict[Key, Any] = {}
        """Each partition's last record among those that the last `poll` has returned."""
        self._reader = reader
        self._consumer = reader.consumer
        self._stops = {key: ranges[key].stop for key in self.positions}
        self._waits = waits
        self._stalled_s = stalled_s
        self._on_error = on_error
        self._held: list[Any] = []
        """An error event and what follows it, while the caller has the records before it."""
        self._idle_since: float | None = None
        """When the polls without progress began. The caller's time between records is no stall."""
        self._assigned: set[Key] = set()
        self._assign()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._reader._scan is self:  # an abandoned generator may end after the next has begun
            self._consumer.unassign()

    def __iter__(self) -> Iterator[Any]:
        """Yield the records until all ranges are finished. It blocks."""
        while self.positions:
            yield from self.poll()

    def poll(self, count_max: int = POLL_RECORDS, wait_s: float = _POLL_S) -> list[Any]:
        """Return the records that have arrived, or else wait for one. The list may be empty."""
        if self._idle_since is None:
            self._idle_since = time.monotonic()
        messages = self._held or self._consumer.consume(count_max, 0.0)
        self._held, self.latest = [], {}
        if not messages and wait_s and (first := self._consumer.poll(wait_s)) is not None:
            messages = [first]
        records = messages if self._accept_all(messages) else self._select(messages)
        if records:
            self._idle_since = None
        elif self._idle_since and time.monotonic() - self._idle_since > self._stalled_s:
            raise TimeoutError(f"no records have arrived for {self._stalled_s:g} s")
        return records

    async def poll_async(self, count_max: int = POLL_RECORDS) -> list[Any]:
        """Like `poll`, but the event loop runs meanwhile."""
        records = self.poll(count_max, 0.0)
        await asyncio.sleep(0 if records else _LOOP_POLL_S)
        return records

    def finish(self, key: Key) -> None:
        """End a range early. Later polls return none of its records."""
        if self.positions.pop(key, None) is not None:
            self._idle_since = None

    def seek(self, key: Key, offset: int) -> None:
        """Fetch an unfinished range from this offset, also after an error has stopped it."""
        self._advance(key, offset)
        self._held = []
        self._assign()

    def _assign(self) -> None:
        partition = _kafka().TopicPartition
        self._consumer.assign([partition(*key, offset) for key, offset in self.positions.items()])
        self._assigned = set(self.positions)

    def _advance(self, key: Key, position: int) -> None:
        if position >= self._stops[key]:
            self.finish(key)
        else:
            self.positions[key] = position

    def _accept_all(self, messages: list[Any]) -> bool:
        """Accept records of a scan's only range, and cut off those after it. False if in doubt.

        This is the ingest's hot path, so it runs no Python code per record.
        """
        if not messages or len(self._stops) > 1 or not self.positions:
            return False
        ((key, position),) = self.positions.items()
        first, stop = messages[0], self._stops[key]
        if any(map(type(first).error, messages)) or not position <= first.offset() < stop:
            return False
        if (first.topic(), first.partition()) != key:
            return False
        self._advance(key, messages[-1].offset() + 1)
        del messages[bisect_left(messages, stop, key=_OFFSET) :]
        self.latest[key] = messages[-1]
        return True

    def _select(self, messages: list[Any]) -> list[Any]:
        """Return the records that belong to the ranges, up to the first error after a record."""
        positions, stops, latest = self.positions, self._stops, self.latest
        records: list[Any] = []
        passed = set()
        for index, message in enumerate(messages):
            key = message.topic(), message.partition()
            if (error := message.error()) is None:
                if (position := positions.get(key)) is None:
                    passed.add(key)
                    continue
                offset, stop = message.offset(), stops[key]
                if offset < position and stop != NO_END:  # from an earlier assignment
                    continue
                if offset < stop:
                    records.append(message)
                    latest[key] = message
                    positions[key] = offset + 1
                if offset + 1 >= stop:
                    self.finish(key)
            elif (name := error.name()) == "_PARTITION_EOF":
                self._on_log_end(key, message.offset())
            elif key in stops and key not in positions:
                passed.add(key)
            elif name in _BAD_BATCH and key in stops and message.offset() >= stops[key]:
                self.finish(key)
            elif name == "GROUP_AUTHORIZATION_FAILED":
                continue  # the group is never used
            elif records:
                self._held = messages[index:]
                break
            else:
                self._on_error(message)
        if positions and (passed := passed & self._assigned):  # or their backlog would be fetched
            self._consumer.incremental_unassign([_kafka().TopicPartition(*key) for key in passed])
            self._assigned -= passed
        return records

    def _on_log_end(self, key: Key, offset: int) -> None:
        if key not in self.positions:
            return
        self.log_ends[key] = offset
        if not self._waits:
            self.finish(key)
        elif offset > self.positions[key]:
            self._advance(key, offset)


def raise_error(event: Any) -> None:
    """Raise an error event as KafkaException."""
    raise _kafka().KafkaException(event.error())


def key_of(message: Any) -> Key:
    """Return the partition of a record or an event. An error of the whole client has no topic."""
    return message.topic(), message.partition()


def with_read_limits(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return a consumer's properties with the limits on responses, unless they set their own."""
    limit = RECEIVE_BYTES_MAX
    for name in ("fetch.max.bytes", "message.max.bytes"):  # librdkafka refuses a limit below these
        if (size := str(settings.get(name, ""))).isdecimal():
            limit = max(limit, int(size) + _RESPONSE_FRAMING_BYTES)
    return {RECEIVE_PROPERTY: limit, "max.partition.fetch.bytes": PARTITION_FETCH_BYTES, **settings}


def _kafka() -> Any:
    with optional_imports():
        import confluent_kafka
    return confluent_kafka
