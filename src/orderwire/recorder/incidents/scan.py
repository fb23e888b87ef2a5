"""Finds the records of a window, and reads little else.

Record times do not increase with offsets: a spool uploads old samples after other writers' new
ones. The brokers' time index therefore only gives a first range of each partition. That range
grows until the sequence numbers show that no record of the window lies outside it.
"""

from collections.abc import Iterable, Sequence
from contextlib import closing
from itertools import groupby

import msgspec
from msgspec.structs import force_setattr

from orderwire.base import NS_PER_MS, NS_PER_S, Instant
from orderwire.messaging.persistent.decoding import entries_of
from orderwire.messaging.samples import Sample
from orderwire.pipeline.account.window import AccountWindow
from orderwire.pipeline.log import anchors
from orderwire.pipeline.log.kafka_client import KafkaClient, Polled
from orderwire.pipeline.log.offsets import Bounds, OffsetRange, TopicPartition
from orderwire.recorder.incidents.latched import LatchedSearch
from orderwire.recorder.incidents.reading import header_of, offsets_at
from orderwire.recorder.incidents.span import SpanEdges, TimeSpan
from orderwire.recorder.incidents.stage import Stage
from orderwire.recorder.incidents.topics import IncidentTopics
from orderwire.records.bridged import is_latched, latched_writer
from orderwire.records.entries import Entry, MergeLimits
from orderwire.records.merge import ENTRY_BYTES, Merge
from orderwire.records.records import SCHEMA_HEADER, RecordHeader
from orderwire.records.schema_topic import LogSchemas
from orderwire.records.status.records import StreamStatus

MARGIN_NS = NS_PER_S
"""Records this close to the window pass on their causes, as the writers' clocks may differ."""
FIRST_STEP = 16
"""Records by which a range first grows. Each further step is four times the previous one."""
SHORT_RECORDS = 100_000
SHORT_BYTES = 64 << 20
"""A remainder of the log within both limits is always read."""
_PLAIN = -1
"""The stream of plain records, until the stage gives each partition its own."""


class _Range(msgspec.Struct):
    """The offsets of a partition that have been read, within its watermarks."""

    low: int
    start: int
    end: int
    high: int
    records: int = 0
    size: int = 0
    oldest: tuple[int, int] | None = None
    """Offset and time of the first record in the range."""
    passed: tuple[int, int] | None = None
    """Time and offset of the latest record after the window, since the last staged record."""


class _Schemas:
    def __init__(self, log: LogSchemas, span: TimeSpan) -> None:
        self._log = log
        self._span = span
        self.lacking: set[str] = set()
        """The topics with a sample whose schema was not found."""

    def attach(self, sample: Sample, header: bytes) -> None:
        if self._span.has(sample.stamp) or self._is_earlier_value(sample):
            headers = sample.headers.items()
            force_setattr(sample, "schema", self._log.of([(SCHEMA_HEADER, header), *headers]))
            if sample.schema is None:
                self.lacking.add(sample.topic)

    def _is_earlier_value(self, sample: Sample) -> bool:
        return sample.stamp < self._span.start_ns and is_latched(sample.key, sample.headers)


class IncidentScan:
    """Passes the window's records to a stage, and all sequence numbers to an account."""

    def __init__(
        self,
        client: KafkaClient,
        schemas: LogSchemas,
        selection: IncidentTopics,
        span: TimeSpan,
        stage: Stage,
        latched: LatchedSearch,
    ) -> None:
        self.account = AccountWindow()
        self.samples = 0
        self.without_status: set[str] = set()
        """Kafka topics with records that no status announces."""
        self._client = client
        self._schemas = _Schemas(schemas, span)
        self._matches = selection.matches
        self._names = selection.kafka_topics()
        self._span = span
        self._near = span.widened(MARGIN_NS)
        self._stage = stage
        self._latched = latched
        self._from_rings: set[int] = set()
        """The streams that upload windows of kept topics."""
        self._edges: dict[str, dict[int, SpanEdges]] = {log: {} for log in self._names}
        """By Kafka topic and stream id."""
        self._ranges: dict[TopicPartition, _Range] = {}
        self._fresh_merge = Merge(lambda cause: True, MergeLimits())

    def run(self, bounds: Bounds, announced: Iterable[StreamStatus], *, everything: bool) -> None:
        """Read what is needed, or `everything`. The status must be older than the watermarks."""
        for status in announced:
            if status.kafka_topic in self._edges and self._matches(status.topic):
                self._edges[status.kafka_topic][status.id] = SpanEdges(self._span, status)
                if status.is_window:
                    self._from_rings.add(status.id)
        if everything:
            for where, (low, high) in bounds.items():
                self._ranges[where] = _Range(low, low, high, high)
        elif bounds:
            starts = offsets_at(self._client, self._near.start_ns, bounds)
            ends = offsets_at(self._client, self._near.end_ns, bounds)
            for where, (low, high) in bounds.items():
                # One more record on each side usually shows the edges, and the oldest time.
                start, end = max(low, starts[where] - 1), min(high, ends[where] + 1)
                self._ranges[where] = _Range(low, start, end, high)
        self._read([OffsetRange(*where, it.start, it.end) for where, it in self._ranges.items()])
        step = FIRST_STEP
        while self._read(self._later(step)) | self._read(self._earlier(step)):
            step *= 4
        floors = {where: each.start for where, each in self._ranges.items()}
        for record in self._latched.records(bounds, floors):
            self._add_latched(record)

    @property
    def unread(self) -> int:
        """The offsets after the ranges that were read."""
        return sum(each.high - each.end for each in self._ranges.values())

    @property
    def without_schema(self) -> set[str]:
        """The topics whose samples refer to a schema that the log did not return."""
        return self._schemas.lacking

    def expired(self) -> dict[str, int]:
        """Return the time up to which each Kafka topic may have deleted records of the window."""
        found: dict[str, int] = {}
        for (log, _), each in self._ranges.items():
            oldest_ns = self._span.end_ns if each.oldest is None else each.oldest[1]
            is_cut = 0 < each.low == each.start and oldest_ns >= self._span.start_ns
            if is_cut and not self._has_all_starts(log):
                found[log] = max(found.get(log, 0), min(oldest_ns, self._span.end_ns))
        return found

    def compacted(self) -> list[str]:
        """Return the Kafka topics in which compaction has removed some of the offsets read."""
        sparse = {log for (log, _), it in self._ranges.items() if it.records < it.end - it.start}
        policies = self._client.compacted(sparse) if sparse else {}
        return sorted(log for log, is_compacted in policies.items() if is_compacted)

    def corrupt(self) -> list[str]:
        """Return the Kafka topics whose lost offsets may have held unannounced records."""
        ranges = {
            where: each
            for where, each in self._ranges.items()
            if where.topic in self.without_status or not self._edges[where.topic]
        }
        # A range may begin at a marker. The loss can then lie between it and the record before.
        floors = {where: each.low for where, each in ranges.items()}
        firsts = {where: min(each.start + 1, each.end) for where, each in ranges.items()}
        before = anchors.find(self._client.last_records, floors, firsts)
        wanted = [
            OffsetRange(*where, before[where].offset if where in before else each.low, each.end)
            for where, each in ranges.items()
        ]
        return sorted({lost.topic for lost in self._client.lost_offsets(wanted)})

    def _has_all_starts(self, log: str) -> bool:
        """Whether status records from before the window show that none of it was deleted."""
        streams = self._edges[log].values()
        if log in self.without_status or any(each.needs_earlier for each in streams):
            return False
        return any(each.status and each.status.first_ns < self._span.start_ns for each in streams)

    def _later(self, step: int) -> list[OffsetRange]:
        """Extend the ranges that may end too early, and return the additions."""
        logs = {log for log, it in self._edges.items() if any(e.needs_later for e in it.values())}
        is_short = self._is_remainder_short()
        added = []
        for where, each in self._ranges.items():
            start = each.end
            if is_short or where.topic in self.without_status or not self._edges[where.topic]:
                each.end = each.high
            elif where.topic in logs:
                each.end = min(each.high, each.end + step)
            added.append(OffsetRange(*where, start, each.end))
        return added

    def _earlier(self, step: int) -> list[OffsetRange]:
        """Extend the ranges that may start too late, and return the additions."""
        growing = {where.topic for where, each in self._ranges.items() if each.end < each.high}
        logs = {
            log
            for log, streams in self._edges.items()
            for each in streams.values()
            if each.needs_earlier and not (each.is_expected_later and log in growing)
        }
        added = []
        for where, each in self._ranges.items():
            if where.topic in logs:
                end, each.start = each.start, max(each.low, each.start - step)
                added.append(OffsetRange(*where, each.start, end))
        return added

    def _is_remainder_short(self) -> bool:
        size = sum((it.high - it.end) * it.size / (it.records or 1) for it in self._ranges.values())
        return self.unread <= SHORT_RECORDS and size <= SHORT_BYTES

    def _read(self, ranges: Sequence[OffsetRange]) -> bool:
        """Read the ranges; return `False` if all are empty."""
        if not (wanted := [each for each in ranges if each.start < each.end]):
            return False
        with closing(self._client.read_many(wanted)) as batches:
            for batch in batches:
                for where, records in groupby(batch, lambda it: (it.topic(), it.partition())):
                    self._add(TopicPartition(*where), list(records))
        return True

    def _add(self, where: TopicPartition, records: Sequence[Polled]) -> None:
        read = self._ranges[where]
        read.records += len(records)
        read.size += sum(map(len, records))
        near, latched_offsets = [], set()
        for record in records:
            header = header_of(record)
            offset, time_ns = record.offset(), self._account_for(where, record, header)
            if header is not None and self._latched.observe(record, header):
                latched_offsets.add(offset)
            if read.oldest is None or offset < read.oldest[0]:
                read.oldest = offset, time_ns
            if time_ns >= self._near.end_ns:
                if read.passed is None or time_ns > read.passed[0]:
                    read.passed = time_ns, offset
            elif time_ns >= self._near.start_ns:
                near.append(record)
                if read.passed is not None:
                    self._stage.add(where, _placeholder(*read.passed))
                    read.passed = None
            elif offset in latched_offsets:
                self._add_latched(record)
        for entry in self._decode(where.topic, near):
            if entry.offset in latched_offsets:
                self._stage_latched(entry)
            if entry.sample is not None and not self._span.has(entry.sample.stamp):
                entry.sample = None
            self.samples += entry.sample is not None
            if entry.stream in self._from_rings:
                self._stage.add_by_time(entry)
            else:
                self._stage.add(where, entry)

    def _add_latched(self, record: Polled) -> None:
        for entry in self._decode(record.topic(), [record]):
            self._stage_latched(entry)

    def _stage_latched(self, entry: Entry) -> None:
        if (sample := entry.sample) is None:
            return
        writer = latched_writer(sample.topic, sample.key, sample.headers)
        if writer is None:
            return
        if (holder := self._latched.holder(entry.stream, writer, sample.stamp)) is not None:
            self._stage.add_latched(entry, holder)

    def _decode(self, log: str, records: Sequence[Polled]) -> list[Entry]:
        """Decode records of one partition. That consumes their headers."""
        merge, name = self._fresh_merge, self._names[log]
        return entries_of(records, merge, self._matches, _PLAIN, name, Instant(0), self._schemas)

    def _account_for(
        self, where: TopicPartition, record: Polled, header: RecordHeader | None
    ) -> int:
        """Count a record's sequence number, and return its record time."""
        if header is None:
            self.without_status.add(where.topic)
            return record.timestamp()[1] * NS_PER_MS
        if self._matches(header.topic):
            streams = self._edges[where.topic]
            if header.stream not in streams:
                streams[header.stream] = SpanEdges(self._span)
                self.without_status.add(where.topic)
            streams[header.stream].add(header)
            self.account.add(header)
        return header.stamp


def _placeholder(time_ns: int, offset: int) -> Entry:
    """Represent the records before a late upload, whose times decide when a replay reaches it."""
    return Entry(_PLAIN, offset + 1, "", "", time_ns, (), ENTRY_BYTES, offset, None)
