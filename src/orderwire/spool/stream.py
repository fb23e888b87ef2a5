"""One participant's writes to one persistent topic, from `write` until the log has them."""

import asyncio
import secrets
import time
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from itertools import islice, repeat, starmap
from typing import Any, Final

from msgspec.structs import asdict

from orderwire.base import NS_PER_MS, Instant
from orderwire.records.decompression import COMPRESSED_PAYLOAD_BYTES_MAX
from orderwire.records.durability import Persistent
from orderwire.records.enrolled import check_writer
from orderwire.records.names import kafka_name
from orderwire.records.records import (
    HEADER,
    PARTITION,
    SCHEMA_HEADER,
    Cause,
    RecordHeader,
    SpreadHeader,
    constant_parts,
    encode_header,
    with_correction,
)
from orderwire.records.routing import Route, Router
from orderwire.records.samples import Kept
from orderwire.records.schema_topic import reference
from orderwire.records.schemas import Schema
from orderwire.spool.failures import Failure
from orderwire.spool.record import NumberedSample, SampleRecord
from orderwire.spool.timeline import Timeline, TimelineState
from orderwire.spool.upload.brokers import kafka
from orderwire.spool.upload.timestamps import UNADJUSTED, Timestamps
from orderwire.trace.log_progress import LogProgress, record_checksum

STEP_RECORDS_MAX = 1_024
"""Records of one stream per event-loop iteration."""
IDLE_S = 10.0
"""After this long without an acknowledgement, a stream has one record in flight per partition.

A broker that has no state for a producer accepts any sequence number. It could then refuse one
batch and append the next.
"""

_RECORD_BYTES = 100
"""About the size of a record without its value."""
_OVERTAKES = Failure(
    "it is compacted, and a sample follows one of another writer, which may be logged later. "
    "Compaction would then keep the older value. Set cleanup.policy=delete, or let the log's order "
    "decide with Fifo() or Persistent(record_causes=False)"
)
_NS_PER_MS = NS_PER_MS
_HEADER_VERSION: Final = 1
_PROGRESS_VERSION: Final = 1
_SET_PER_RECORD = 0
"""A placeholder for the sequence number and the timestamp in the header that records share."""
_NO_ON_DELIVERY = None
"""For the client's `on_delivery`, which is an alias of the preceding parameter."""


def _record_of(kept: NumberedSample | SampleRecord, causes: tuple[Cause, ...]) -> SampleRecord:
    if isinstance(
        kept, SampleRecord
    ):  # a spool's upload shares it with the stream that was written
        return kept
    record = SampleRecord.__new__(SampleRecord)
    record.hold(kept.envelope)
    record.sequence = kept.sequence
    record.number = kept.number
    record.stamp = kept.stamp
    record.place = kept.place
    record.rank = kept.rank
    record.causes = causes
    return record


class Buffer:
    """Counts a participant's unacknowledged samples."""

    def __init__(self, samples_max: int, bytes_max: int, on_active: Callable[[], None]) -> None:
        self.samples = self._bytes = 0
        self.full = False
        self.active: dict[Stream, None] = {}
        """Streams that have such samples."""
        self._samples_max = samples_max
        self._bytes_max = bytes_max
        self._on_active = on_active

    @property
    def size(self) -> int:
        """The total bytes of the unacknowledged samples."""
        return self._bytes

    def change(self, samples: int, size: int) -> None:
        """Add samples, or remove them if the numbers are negative."""
        self.samples += samples
        self._bytes += size
        self.full = self.samples >= self._samples_max or self._bytes >= self._bytes_max


class Stream:
    """The numbered samples that a participant has written to one topic, until they are logged.

    Writers of the same topic share a stream. Each partition holds a prefix of its share.

    The appender leads a stream through these states:

    1. *Preparing:* `producer` is `None` while the Kafka topic is created and its settings are read.
       If that topic is deleted, the stream returns to this state.
    2. *Producing*, after `attach`. A stopped producer is replaced once nothing is in flight.
    3. *Ending* (`ending`): the samples before one that cannot be appended are still produced.
    4. *Failed* (`failure`), which is final, and can follow any state. Its samples are released.

    Each sample is counted in `written`, `ordered`, `produced`, `acknowledged` and `_released`, in
    that order.
    """

    def __init__(
        self,
        topic: str,
        durability: Persistent,
        source: str,
        schema: Schema | None,
        buffer: Buffer,
    ) -> None:
        """Create a stream with a new random id."""
        check_writer(topic, durability.kafka_topic)
        self.buffer = buffer
        self.id = secrets.randbelow(2**63 - 1) + 1
        self.topic = topic
        self.durability = durability
        self.kafka_topic = durability.kafka_topic or kafka_name(topic)
        self.header = RecordHeader(
            _HEADER_VERSION,
            self.id,
            _SET_PER_RECORD,
            topic,
            self.kafka_topic,
            source,
            _SET_PER_RECORD,
        )
        """The fields that all records share."""
        self.record_bytes_max = durability.record_bytes_max
        self.compacted = False
        self.is_background = False
        """Whether its upload gets only the part of the link that other streams leave."""
        self.compression_ratio = 1.0
        """The share of a large record that is expected to remain after compression."""
        self.estimated_at = -1
        """The value of `produced` at that estimate."""
        self.may_overtake: Callable[[Cause], bool] = lambda cause: False
        """Whether a record could reach this Kafka topic before that cause does."""
        self.needs_authorisation = False
        """Whether it fails before it is `prepared`, unless the login may write the Kafka topic."""
        self.prepared = asyncio.Event()
        """Set once the stream has had a producer, or has failed."""
        self.on_logged_elsewhere: Callable[[], None] = lambda: None
        self.producer: Any = None
        self.written = 0
        """The number of samples that have been reserved."""
        self.ordered = 0
        """Those that are queued. With total order, a sample is queued at its delivery."""
        self.acknowledged = 0
        """The samples up to this one are in the log, or in the spool for a `Backlog.source`."""
        self.stamp = Instant(0)
        """The timestamp of the last written sample, or 0."""
        self.ending: tuple[int, Failure] | None = None
        """The last sample that can be appended, and why the next one cannot."""
        self.errors: list[Any] = []
        """The `KafkaError` of each record that the current producer has not appended."""
        self.offsets: dict[int, int] | None = None
        """If set, it is given the offset of each partition's last acknowledged record."""
        self.failure: Failure | None = None
        self.failure_raised = False
        """Whether the application has been given that failure, or need not be."""
        self.doubtful = 0
        """After a failure: unacknowledged samples that may be in the log."""
        self.sizes: deque[int] = deque()
        """One per sample that occupies the buffer."""
        self.schema = schema
        self.schema_header = reference(schema) if schema else b""
        self.timeline = Timeline(TimelineState())
        self.timestamps: Timestamps | None = None
        """Set once the settings of the Kafka topic are known."""
        self._records: list[SampleRecord] = []
        """Kept until they are acknowledged, so that another producer can take over."""
        self.router = Router(kafka().murmur2, self.id) if durability.partitions else None
        self._routes: list[Route] = []
        """Those of the first `_records`, if it has a `router`."""
        self._routed_in_flight = 0
        self._partitions_idle_at: dict[int, float] = {}
        """`_idle_at` by partition. It is negative while the first record is in flight."""
        self._released = 0
        """The samples up to this one have left the buffer, so `_records` begins with the next."""
        self.produced = 0
        """The last sample that the present producer has been given. `attach` moves it back."""
        self._encoded = 0
        """The last sample that any producer has been given."""
        self._idle_at = 0.0
        """Until this `time.monotonic()`, the broker is assumed to know the producer."""
        self._checksum = 0
        """If it is traced: the sum of `record_checksum` over the samples up to `_encoded`."""
        self._traced = (0, 0, 0)
        """The counts that `progress` has last returned."""
        self.outbox: list[tuple[int, int, int, int, Stream, SampleRecord]] | None = None
        """If set, `produce` adds its records here, and an `Interleaver` emits them. An item has
        three numbers that sort it by the time of its write, and the `count` for `emit`."""
        self._on_report = self._report
        self._is_traced = False
        self._start = self._names = self._trace = ""
        self._wide: SpreadHeader | None = None
        self._causes: tuple[Cause, ...] = ()
        self._causes_json = "[]"
        """These parts of the last header are reused for the next."""

    @property
    def in_flight(self) -> int:
        """Records whose delivery report is outstanding."""
        if self.router is not None:
            return self._routed_in_flight
        return self.produced - self.acknowledged - len(self.errors)

    @property
    def may_be_logged(self) -> int:
        """The number of unacknowledged samples, up to the last one that may be in the log."""
        if self.router is None:
            return self.in_flight
        logged = [at for at, route in enumerate(self._routes, self._released + 1) if route.logged]
        return max(self.produced if self.in_flight else 0, self.acknowledged, *logged) - (
            self.acknowledged
        )

    def reserve(self, size: int) -> None:
        """Account for a written sample until the log acknowledges it."""
        if not self.sizes:
            self.buffer.active[self] = None
            self.buffer._on_active()
        self.written += 1
        self.sizes.append(size)
        self.buffer.change(1, size)

    def add(self, kept: Kept, causes: tuple[Cause, ...]) -> None:
        """Queue the next reserved sample for the log."""
        self.append(_record_of(kept, causes))

    def append(self, record: SampleRecord) -> None:
        """Like `add`, for a sample that is already a `SampleRecord`."""
        self.ordered += 1
        self._records.append(record)

    def logged_elsewhere(self, count: int) -> None:
        """Free the next reserved samples, which another process has logged. None is queued."""
        assert not self._records
        if not self.failure:
            self.ordered += count
            self.acknowledged += count
            self.release()
            self.on_logged_elsewhere()

    def unreleased(
        self, after: int, count: int
    ) -> tuple[list[NumberedSample], list[tuple[Cause, ...]], list[int]]:
        """Return the queued samples that follow a sequence number, with causes and sizes."""
        start = after - self._released
        end = min(start + count, len(self._records))
        sizes = list(islice(self.sizes, start, end))
        samples: list[Any] = []
        causes = []
        for record in self._records[start:end]:
            samples.append(record.kept() if record.envelope is None else record)
            causes.append(record.causes)
        return samples, causes, sizes

    def extend(
        self,
        samples: Sequence[NumberedSample],
        causes: list[tuple[Cause, ...]],
        sizes: list[int],
        routes: list[Route],
    ) -> None:
        """Reserve and queue samples that another stream has numbered and, if spread, routed."""
        if samples:
            self.buffer.active[self] = None
            self.buffer._on_active()
            self.written = self.ordered = self.written + len(samples)
            for kept, its_causes in zip(samples, causes, strict=True):
                self._records.append(_record_of(kept, its_causes))
            self._routes += routes
            self.sizes.extend(sizes)
            self.buffer.change(len(sizes), sum(sizes))

    def largest_payload(self) -> bytes:
        """Return the largest payload among the oldest queued samples."""
        largest = b""
        for record in self._records[:STEP_RECORDS_MAX]:
            if len(record.data) > len(largest):
                largest = record.data
        return largest

    def end_after(self, sequence: int, reason: Failure) -> None:
        """Make the stream fail with `reason` once the samples up to `sequence` are appended."""
        if self.ending is None or sequence < self.ending[0]:
            self.ending = sequence, reason

    def set_limits(self, record_bytes_max: int, compacted: bool) -> None:
        """Apply the Kafka topic's settings, also to the samples written before they were known."""
        self.record_bytes_max = record_bytes_max
        self.compacted = compacted
        for before, size in enumerate(self.sizes, self._released):
            if size > record_bytes_max:
                self.end_after(
                    before,
                    Failure(
                        f"a record of {size} bytes with its headers is too large, at most "
                        f"{record_bytes_max} (max.message.bytes)"
                    ),
                )
                break

    def attach(self, producer: Any) -> None:
        """Continue on this producer with the first unacknowledged record."""
        self.producer = producer
        self.produced = self.acknowledged
        self._idle_at = 0.0
        self.errors.clear()
        self._partitions_idle_at.clear()

    def produce(self, count_max: int) -> bool:
        """Pass records to the producer; return whether more can be passed at once."""
        now = time.monotonic()
        before = self.produced
        if self.router is None and not self.is_gapless(now):
            count_max = min(count_max, 1 - self.in_flight)
        last = min(before + count_max, self.ordered)
        if self.ending is not None:
            last = min(last, self.ending[0])
        if last <= before:
            return False
        record = self._records[0]
        self.timeline.forget_before(record.sequence)
        record = self._records[before - self._released]
        correction_ns, corrected_through = self.timeline.correction(record.sequence)
        timestamps = self.timestamps
        stamp = record.stamp + correction_ns
        adjustment = UNADJUSTED if timestamps is None else timestamps.adjustment(stamp)
        if adjustment is None:
            return False
        offset_ms, earliest_ms, latest_ms = adjustment
        self._prepare_emitting()
        outbox = self.outbox
        route = None
        stamp = record.stamp
        rank = 0
        for sequence in range(before + 1, last + 1):
            record = self._records[sequence - self._released - 1]
            if record.sequence > corrected_through:
                return True
            if self.compression_ratio < 1 and len(record.data) > COMPRESSED_PAYLOAD_BYTES_MAX:
                break  # it gets another producer once this one has no records in flight
            if sequence > self._encoded or not self._is_traced:  # else the trace has its checksum
                record.correction_ns = correction_ns
            timestamp = (record.stamp + correction_ns) // _NS_PER_MS + offset_ms
            record.timestamp_ms = min(max(timestamp, earliest_ms), latest_ms)
            causes = record.causes
            if self.compacted and record.key is None:
                self.end_after(sequence - 1, Failure("a compacted topic requires key="))
                break
            if self.compacted and any(map(self.may_overtake, causes)):
                self.end_after(sequence - 1, _OVERTAKES)
                break
            if self.router is not None:
                route = self._route(sequence - self._released - 1, record)
                if route.logged:  # by the previous producer
                    self.produced = sequence
                    continue
                causes = route.causes
                if self._partitions_idle_at.get(route.partition, 0.0) < 0:
                    break
            if outbox is not None:
                # Sorting must keep the stream's order, even if its clock has stepped back.
                stamp = max(stamp, record.stamp)
                rank = max(rank, record.rank)
                outbox.append((stamp, rank, len(outbox), sequence, self, record))
            elif not self.emit(record, sequence, causes, route, now):
                break
            self.produced = sequence
        return self.produced - before == STEP_RECORDS_MAX

    def is_gapless(self, now: float) -> bool:
        """Return whether the broker knows the producer, so that it accepts no batch out of turn."""
        return now < self._idle_at

    def _prepare_emitting(self) -> None:
        self._is_traced = bool(self.header.run)
        self._start, self._names, self._trace = constant_parts(self.header)
        self._wide = None

    def emit(
        self,
        record: SampleRecord,
        count: int,
        causes: tuple[Cause, ...],
        route: Route | None,
        now: float,
    ) -> bool:
        """Give the producer record number `count`, which `produce` has selected.

        Returns False if the producer's queue is full. Raises KafkaException.
        """
        headers = [(HEADER, self._encode_header(record, causes, route))]
        if self.schema_header:
            headers.append((SCHEMA_HEADER, self.schema_header))
        if record.headers:
            headers += record.headers.items()
        if count > self._encoded:
            self._encoded = count
            if self._is_traced:
                self._checksum += record_checksum(record.key, record.data, headers)
        partition = PARTITION if route is None else route.partition
        report = self._on_report if route is None else partial(self._report_route, route)
        log = self.kafka_topic
        timestamp = record.timestamp_ms
        try:  # keyword arguments would double the cost
            self.producer.client.produce(
                log, record.data, record.key, partition, report, _NO_ON_DELIVERY, timestamp, headers
            )
        except BufferError:
            return False
        if route is not None:
            self._routed_in_flight += 1
            if self._partitions_idle_at.get(partition, 0.0) <= now:
                self._partitions_idle_at[partition] = -1.0
        return True

    def _encode_header(
        self, record: SampleRecord, causes: tuple[Cause, ...], route: Route | None
    ) -> bytes:
        stamp = record.stamp + record.correction_ns
        if route is not None and route.spread is not None:
            wide = self._wide = self._wide or self._spread_header(route)
            wide.sequence = record.sequence
            wide.stamp = stamp
            wide.number = record.number
            wide.causes = causes
            wide.place = record.place
            wide.spread = route.spread
            header = encode_header(wide)
        else:
            if causes is not self._causes:
                self._causes_json = encode_header(causes).decode()
                self._causes = causes
            header = (
                f"{self._start}{record.sequence}{self._names}{stamp},{self._causes_json}"
                f"{self._trace}{record.number},{record.place}]"
            ).encode()
        return with_correction(header, record.correction_ns) if record.correction_ns else header

    def _spread_header(self, route: Route) -> SpreadHeader:
        fields = {**asdict(self.header), "version": 2, "spread": route.spread}
        return SpreadHeader(**fields)

    def _route(self, at: int, record: SampleRecord) -> Route:
        if at == len(self._routes):
            assert self.router is not None
            size = len(record.data) + _RECORD_BYTES
            stamp = Instant(record.stamp)
            route = self.router.route(record.key, size, stamp, record.causes, self.acknowledged)
            self._routes.append(route)
        return self._routes[at]

    def _report_route(self, route: Route, error: Any, message: Any) -> None:
        self._routed_in_flight -= 1
        if error is None:
            route.logged = True
            self._partitions_idle_at[route.partition] = time.monotonic() + IDLE_S
            if self.offsets is not None and (offset := message.offset()) is not None:
                self.offsets[route.partition] = offset
        else:
            self.errors.append(error)

    def _report(self, error: Any, message: Any) -> None:
        if error is None:
            self.acknowledged += 1
            if self.offsets is not None and (offset := message.offset()) is not None:
                self.offsets[PARTITION] = offset
        else:
            self.errors.append(error)

    def release(self) -> None:
        """Free the acknowledged samples, or all after a failure."""
        for route in () if self.failure else self._routes:
            if not route.logged:
                break
            self.acknowledged += 1
        self.produced = max(self.produced, self.acknowledged)
        count = len(self.sizes) if self.failure else self.acknowledged - self._released
        if not count:
            return
        self._released += count
        self._idle_at = time.monotonic() + IDLE_S
        del self._records[:count], self._routes[:count]
        self.buffer.change(-count, -sum(starmap(self.sizes.popleft, repeat((), count))))
        if not self.sizes:
            del self.buffer.active[self]

    def progress(self, unclaimed: int) -> LogProgress | None:
        """Return the counts for the trace, if they have changed since the last call."""
        counts = self.written, self._encoded, self.acknowledged
        if counts == self._traced:
            return None
        self._traced = counts
        return LogProgress(
            _PROGRESS_VERSION, self.id, self.kafka_topic, *counts, self._checksum, unclaimed
        )

    def check(self) -> None:
        """Raise `PersistenceError` if an append has failed."""
        if self.failure:
            self.failure_raised = True
            count = self.written - self.acknowledged
            logged = f"the first {self.doubtful} of them may be" if self.doubtful else "none is"
            error = self.failure.kind(
                f"cannot append {self.topic!r} to Kafka topic {self.kafka_topic!r}: "
                f"{self.failure}; the last {count} samples are unacknowledged, and {logged} in "
                "the log. Fix the cause and create a new writer"
            )
            error.unacknowledged = count
            raise error
