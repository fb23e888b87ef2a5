"""Takes records from a consumer, and finds out which of the offsets that it skips are lost.

Transactions, compaction and repaired corruption all leave gaps between offsets. Only the brokers
can distinguish them, so the records after a gap wait for their response. If that request fails, the
fetcher drops the waiting records of those partitions and marks them to be fetched again.

This code runs on the participant's event loop, so it cannot use the pipeline's blocking client.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Mapping
from typing import Any

from orderwire.records.entries import ReadState
from orderwire.records.lost_offsets import RepairPendingError, find_lost_offsets
from orderwire.spool.upload.brokers import REQUEST_S, Brokers, kafka
from orderwire.spool.upload.worker import Worker

FETCH_RECORDS = 512
"""The garbage collector tracks the client's messages, and runs once 700 such objects are new."""
TOTAL_FETCH_RECORDS = 128
"""In a total order, records have many causes, and a stalled event loop gets its member excluded."""
BATCHES_MAX = 32
"""Prefetched batches that share one request, so that a compacted log costs few round trips."""
BATCHES_BYTES_MAX = 16 << 20

Key = tuple[str, int]
"""Kafka topic and partition number."""
Batch = dict[Key, list[Any]]


class Fetcher:
    """Returns a consumer's messages once their gaps are explained."""

    def __init__(
        self,
        brokers: Brokers,
        consumer: Any,
        partitions: Mapping[Key, ReadState],
        report: Callable[[Any], None],
        batch_records: int = FETCH_RECORDS,
    ) -> None:
        """Wrap a consumer. `report` gets the `KafkaError` of a failed request."""
        self._brokers = brokers
        self._consumer = consumer
        self._partitions = partitions
        self._report = report
        self._batch_records = batch_records
        self._gap_max = 0
        self.is_consecutive = False
        """Whether `are_consecutive` is known to hold for the batch that was last taken."""
        self._batches: deque[Batch] = deque()
        """Messages that wait for the search, oldest first. `take` returns them before new ones."""
        self._searched: list[Key] = []
        """The partitions that the last search covers."""
        self._search: asyncio.Future[list[tuple[Key, range]]] | None = None
        """The request for lost offsets. `take` returns no message until it has ended."""
        self._lost: list[tuple[Key, range]] = []
        """The result of the last search that succeeded."""
        self._worker: Worker | None = None
        self._client: Any = None
        """A second consumer: on the first one's connection, a request would wait for a fetch."""

    def take(self, *, others: bool, expects_markers: bool = False) -> Batch:
        """Return up to `batch_records` messages. It never blocks.

        `others`: whether the consumer has also been assigned partitions that are not merged.
        If it `expects_markers`, a gap of one offset counts as the end of a transaction. The causes
        of later records must then reveal a lost one.
        """
        self._gap_max = int(expects_markers)
        self.is_consecutive = False
        if self._search is not None:
            if not self._search.done():
                return {}
            search = self._search
            self._search = None
            self._accept(search)
        if self._batches:
            return self._batches.popleft()
        messages = self._consumer.consume(self._batch_records, 0)
        if messages and len(self._partitions) == 1 and not others:
            ((key, partition),) = self._partitions.items()
            if are_consecutive(messages, partition.fetched):
                self.is_consecutive = True
                return {key: messages}
        batch = _by_partition(messages)
        if not self._ranges_with_gaps(batch):
            return batch
        self._hold(batch)
        return {}

    def lost_between(self, key: Key, start: int, end: int) -> list[range]:
        """Return the lost parts of a gap in the batch that was last taken."""
        return [
            range(max(start, lost.start), min(end, lost.stop))
            for where, lost in self._lost
            if where == key and lost.start < end and start < lost.stop
        ]

    def discard(self, key: Key) -> None:
        """Drop the waiting messages of a partition, which will be fetched again."""
        for batch in self._batches:
            batch.pop(key, None)

    def find_lost(self, wanted: Mapping[Key, range]) -> "asyncio.Future[list[tuple[Key, range]]]":
        """Request the lost parts of these ranges. Raises KafkaException and RepairPendingError."""
        if self._worker is None:
            settings = {"group.id": "orderwire", "enable.auto.commit": False}
            self._client = self._brokers.client(kafka().Consumer, settings, {"error_cb": _ignore})
            self._worker = Worker()
        return self._worker.call(find_lost_offsets, self._offsets_for_times, wanted)

    async def close(self) -> None:
        """Release the second consumer after any request in progress."""
        if self._search is not None:
            self._search.cancel()
        if self._worker is not None:
            closing = self._worker.call(self._client.close)
            self._worker.close()
            await closing

    def _hold(self, batch: Batch) -> None:
        """Hold this batch and the prefetched ones, and start one search for their lost offsets."""
        joined: Batch = {}
        size = 0
        while batch:
            self._batches.append(batch)
            for key, messages in batch.items():
                joined.setdefault(key, []).extend(messages)
                size += sum(map(len, messages))
            if len(self._batches) == BATCHES_MAX or size >= BATCHES_BYTES_MAX:
                break
            batch = _by_partition(self._consumer.consume(self._batch_records, 0))
        wanted = self._ranges_with_gaps(joined)
        self._searched = list(wanted)
        self._search = self.find_lost(wanted)

    def _accept(self, search: "asyncio.Future[list[tuple[Key, range]]]") -> None:
        try:
            self._lost = search.result()
        except (kafka().KafkaException, RepairPendingError) as error:
            # Waiting for an unavailable partition here would also block the others.
            for key in self._searched:
                self.discard(key)
                self._partitions[key].rewound = True
            if not isinstance(error, RepairPendingError):
                self._report(error.args[0])

    def _ranges_with_gaps(self, batch: Batch) -> dict[Key, range]:
        ranges = {}
        for key, messages in batch.items():
            partition = self._partitions.get(key)
            if partition and (span := _span_of_gaps(messages, partition.fetched, self._gap_max)):
                ranges[key] = span
        return ranges

    def _offsets_for_times(self, times: dict[Key, int]) -> dict[Key, int]:
        self._client.consume(FETCH_RECORDS, 0)  # frees its queued errors
        asked = [kafka().TopicPartition(*key, time) for key, time in times.items()]
        found = by_key(self._client.offsets_for_times(asked, REQUEST_S))
        return {key: each.offset for key, each in found.items()}


def by_key(found: list[Any]) -> dict[Key, Any]:
    """Index the `TopicPartition`s of a response. Raises KafkaException if one has an error."""
    for each in found:
        if each.error is not None:
            raise kafka().KafkaException(each.error)
    return {(each.topic, each.partition): each for each in found}


def are_consecutive(messages: list[Any], start: int) -> bool:
    """Whether the messages are the records from offset `start` on, without errors or gaps."""
    first = messages[0]
    last = messages[-1]
    return (
        first.offset() == start
        and last.offset() == start + len(messages) - 1
        and not any(map(type(first).error, messages))
    )


def _span_of_gaps(messages: list[Any], start: int, gap_max: int) -> range:
    """Return the offsets from `start` to the end of the last gap above `gap_max`, if any."""
    expected = end = start
    if not are_consecutive(messages, start):
        for message in messages:
            error = message.error()
            if error is None or error.name() == "_PARTITION_EOF":
                offset = message.offset()
                if offset > expected + gap_max:
                    end = offset
                expected = max(expected, offset + 1 if error is None else offset)
    return range(start, end)


def _ignore(error: object) -> None:
    """Ignore an error of the second consumer.

    The first consumer reports connection errors, and does so when they occur.
    """


def _by_partition(messages: list[Any]) -> Batch:
    if not messages:
        return {}
    kind = type(messages[0])
    logs = list(map(kind.topic, messages))
    numbers = list(map(kind.partition, messages))
    if logs.count(logs[0]) == numbers.count(numbers[0]) == len(messages):
        return {(logs[0], numbers[0]): messages}
    runs: Batch = {}
    for log, number, message in zip(logs, numbers, messages, strict=True):
        runs.setdefault((log, number), []).append(message)
    return runs
