"""Finds the samples that reached the log although their upload saw no acknowledgement.

A new producer cannot continue an old one's sequence numbers, so the broker would append them again.
Readers skip such duplicates, but tables and plain Kafka consumers would not.

Orderwire's broker does the search itself, and sends only the result. Other brokers send every
record, so the search ends where the log has clearly passed the time of the last upload.
"""

import logging
import time
from collections import Counter
from collections.abc import Mapping
from typing import Any, NamedTuple

from orderwire.kafka.clients.reader import NO_END, KafkaReader
from orderwire.records.records import GROUP_HEADER, HEADER, RecordHeader, decode_header
from orderwire.spool.upload.brokers import REQUEST_S, Brokers, kafka
from orderwire.spool.upload.worker import Worker, worker_for

_LOG = logging.getLogger(__name__)

STREAMS_MAX = 1_000
"""Streams per search, whose ids must fit into a rack id."""
LATER_BYTES = 256 << 10
"""This much of consecutive records from after the last upload ends the search in a partition."""
_FETCH_BYTES = 128 << 10
_RECORD_BYTES = 100
_RECORDS = 256


class TopicSearch(NamedTuple):
    """Where a Kafka topic may have unacknowledged records of some streams."""

    kafka_topic: str
    streams: frozenset[int]
    offsets: Mapping[int, int]
    ends: Mapping[int, int]
    """By partition, where to start and where to stop."""
    until_ms: int | None
    """The time by which those records had arrived, if it is known."""
    quiet_s: float
    """After finding a record, wait this long for more: another process may be uploading them."""
    claimant: str
    """If set, Orderwire's broker delays other claimants' searches for the same streams."""


async def last_logged(brokers: Brokers, search: TopicSearch) -> dict[int, dict[int, int]]:
    """Return each stream's last sequence number by partition. Raises `KafkaException`."""
    query = f"orderwire-streams:{search.claimant}:{','.join(map(str, search.streams))}"
    reader = brokers.client(
        KafkaReader,
        {
            "fetch.wait.max.ms": 50,
            "max.partition.fetch.bytes": _FETCH_BYTES,
            "queued.min.messages": 1,
        },
        {
            "client.rack": query,
            "isolation.level": "read_uncommitted",  # another client's transaction would hide some
        },
    )
    async with worker_for(reader) as worker:
        return await _Searcher(reader, worker, search).run()


class _Searcher:
    def __init__(self, reader: KafkaReader, worker: Worker, search: TopicSearch) -> None:
        self._reader = reader
        self._worker = worker
        self._search = search
        self._found: dict[int, dict[int, int]] = {stream: {} for stream in search.streams}
        """Stream → partition → the highest sequence number found there."""
        self._unfinished = set(search.offsets)
        """The partitions whose end has not been reached."""
        self._until_ms = search.until_ms
        self._later_bytes: Counter[int] = Counter()
        """By partition, the size of the latest consecutive records from after `until_ms`."""
        self._quiet_at = 0.0
        """The search lasts at least until this time; see `TopicSearch.quiet_s`."""

    async def run(self) -> dict[int, dict[int, int]]:
        topic, offsets = self._search.kafka_topic, self._search.offsets
        ranges = {(topic, partition): range(start, NO_END) for partition, start in offsets.items()}
        scan = self._reader.scan(ranges, waits=True)
        while self._unfinished or time.monotonic() < self._quiet_at:
            for record in await scan.poll_async(_RECORDS):
                self._include(record)
            self._unfinished -= {partition for _, partition in scan.log_ends}
            for partition, size in list(self._later_bytes.items()):
                if size >= LATER_BYTES:
                    await self._end_by_time(partition)
        return self._found

    def _include(self, message: Any) -> None:
        partition = message.partition()
        if message.offset() + 1 >= self._search.ends[partition]:
            self._unfinished.discard(partition)
        header = header_of(message)
        if header is not None and (last := self._found.get(header.stream)) is not None:
            last[partition] = max(header.sequence, last.get(partition, 0))
            if message.offset() > self._search.offsets[partition]:
                self._quiet_at = time.monotonic() + self._search.quiet_s
        elif self._until_ms is not None and message.timestamp()[1] > self._until_ms:
            self._later_bytes[partition] += len(message) + _RECORD_BYTES
            return
        del self._later_bytes[partition]

    async def _end_by_time(self, partition: int) -> None:
        """End the search in a partition whose records are now later than the last upload.

        The search continues if such late times also occur before its start.
        """
        del self._later_bytes[partition]
        if self._until_ms is None:
            return
        consumer = self._reader.consumer
        wanted = [kafka().TopicPartition(self._search.kafka_topic, partition, self._until_ms + 1)]
        consumer.pause(wanted)
        (first,) = await self._worker.call(consumer.offsets_for_times, wanted, 15 * REQUEST_S)
        if first.offset >= self._search.offsets[partition]:
            self._unfinished.discard(partition)
            return
        _LOG.warning(
            "the clocks of the writers of Kafka topic %r disagree, so all its new records are read "
            "to find which spooled samples it already has",
            self._search.kafka_topic,
        )
        self._until_ms = None
        consumer.resume(wanted)


def group_of(message: Any) -> bytes:
    """Return the id of the group whose voters have appended a record, or nothing."""
    try:
        return dict(message.headers() or ()).get(GROUP_HEADER) or b""
    except (UnicodeDecodeError, SystemError):
        return b""


def header_of(message: Any) -> RecordHeader | None:
    """Return a record's header, or `None` for a plain record."""
    try:
        pairs = message.headers()
    except (UnicodeDecodeError, SystemError):  # another client's header name is not UTF-8
        return None
    return decode_header(pairs[0][1]) if pairs and pairs[0][0] == HEADER else None
