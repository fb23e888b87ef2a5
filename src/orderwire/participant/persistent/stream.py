"""One participant's writes to one persistent topic, from `write` until the log has them."""

import asyncio
import secrets
import time
from collections import deque
from collections.abc import Callable
from itertools import islice
from typing import Any

from orderwire.kernel import NS_PER_MS, Instant, PersistenceError
from orderwire.participant.durability import Persistent
from orderwire.participant.envelopes import Envelope
from orderwire.persistence.names import kafka_name
from orderwire.persistence.records import (
    HEADER,
    PARTITION,
    SCHEMA_HEADER,
    SCHEMA_RECORDS,
    Cause,
    RecordHeader,
    encode_header,
)
from orderwire.trace.log_progress import LogProgress, record_checksum

RECORD_BYTES_MAX = 1_048_576
STEP_RECORDS_MAX = 1_024
"""Records of one stream per event-loop iteration."""
IDLE_S = 10.0
"""After this long without an acknowledgement, a stream has only one record in flight.

A broker that has no state for a producer accepts any sequence number. It could then refuse one
batch and append the next.
"""

_Record = tuple[bytes, bytes | None, int, list[tuple[str, bytes]]]
"""Value, key, timestamp in milliseconds and headers."""


class Stream:
    """Writers of the same topic share a stream. The log always holds a prefix of it."""

    def __init__(
        self, topic: str, durability: Persistent, source: str, schema: bytes | None
    ) -> None:
        self.id = secrets.randbelow(2**63 - 1) + 1
        self.topic = topic
        self.durability = durability
        self.kafka_topic = durability.kafka_topic or kafka_name(topic)
        self.header = RecordHeader(1, self.id, 0, topic, self.kafka_topic, source, 0)
        """Reused for every record."""
        self.record_bytes_max = RECORD_BYTES_MAX
        self.compacted = False
        self.prepared = asyncio.Event()
        self.producer: Any = None
        self.written = self.acknowledged = 0
        self.stamp = Instant(0)
        self.ending: tuple[int, str] | None = None
        """The last sample that can be appended, and why the next one cannot."""
        self.errors: list[Any] = []
        """The `KafkaError` of each record that the current producer has not appended."""
        self.failure = ""
        self.failure_raised = False
        self.doubtful = 0
        """After a failure: unacknowledged samples that may be in the log."""
        self.sizes: deque[int] = deque()
        """One per sample that occupies the buffer."""
        self.pending: deque[tuple[Envelope, int, tuple[Cause, ...], int, int]] = deque()
        """Samples to encode, each with timestamp, causes, message number and place."""
        self.schema = schema
        self.time_limit_ns: Callable[[], int | None] = lambda: None
        """Caps record timestamps, which govern retention and seeks by time."""
        self._records: list[_Record] = []
        """Kept until they are acknowledged, so that another producer can take over."""
        self._released = self._produced = 0
        self._idle_at = self._schema_due = 0.0
        self._checksum = 0
        self._traced = (0, 0, 0)

    @property
    def in_flight(self) -> int:
        """Records whose delivery report is outstanding."""
        return self._produced - self.acknowledged - len(self.errors)

    def end_after(self, sequence: int, reason: str) -> None:
        """Append the samples up to this one, and then fail."""
        if self.ending is None or sequence < self.ending[0]:
            self.ending = sequence, reason

    def set_limits(self, record_bytes_max: int, compacted: bool) -> None:
        """Apply the Kafka topic's settings, also to the samples written before they were known."""
        self.record_bytes_max, self.compacted = record_bytes_max, compacted
        for before, size in enumerate(self.sizes):
            if size > record_bytes_max:
                self.end_after(
                    before,
                    f"a record of {size} bytes with its headers is too large, at most "
                    f"{record_bytes_max} (max.message.bytes)",
                )
                break

    def attach(self, producer: Any) -> None:
        """Continue on this producer with the first unacknowledged record."""
        self.producer, self._produced, self._idle_at = producer, self.acknowledged, 0.0
        self.errors.clear()

    def produce(self) -> bool:
        """Pass records to the producer; return whether more can be passed at once."""
        count = STEP_RECORDS_MAX if time.monotonic() < self._idle_at else 1 - self.in_flight
        last = min(self._produced + count, self.ending[0] if self.ending else self.written)
        if last > self.header.sequence and self.pending:
            self._encode(min(last - self.header.sequence, len(self.pending)))
        produce, report, log = self.producer.client.produce, self._report, self.kafka_topic
        before = produced = self._produced
        try:
            records = self._records[before - self._released : max(0, last - self._released)]
            for value, key, timestamp, headers in records:
                produce(log, value, key, PARTITION, report, None, timestamp, headers)
                produced += 1
        except BufferError:
            pass
        finally:
            self._produced = produced
        return produced - before == STEP_RECORDS_MAX

    def _encode(self, count: int) -> None:
        header, pending = self.header, self.pending
        if self.compacted:
            for before, (envelope, *_) in enumerate(islice(pending, count)):
                if envelope.key is None:
                    self.end_after(header.sequence + before, "a compacted topic requires key=")
                    count = before
                    break
        now, limit_ns = time.monotonic(), self.time_limit_ns()
        for _ in range(count):
            envelope, header.stamp, header.causes, header.number, header.place = pending.popleft()
            header.sequence += 1
            headers = [(HEADER, encode_header(header))]
            if self.schema and (now >= self._schema_due or header.sequence % SCHEMA_RECORDS == 1):
                self._schema_due = now + 1
                headers.append((SCHEMA_HEADER, self.schema))
            if envelope.headers:
                headers += envelope.headers.items()
            stamp = min(header.stamp, limit_ns) if limit_ns else header.stamp
            self._records.append((envelope.data, envelope.key, stamp // NS_PER_MS, headers))
            if header.run:
                self._checksum += record_checksum(envelope.key, envelope.data, headers)

    def _report(self, error: Any, _: Any) -> None:
        if error is None:
            self.acknowledged += 1
        else:
            self.errors.append(error)

    def release(self) -> tuple[int, int]:
        """Free the acknowledged samples, or all after a failure; return their number and size."""
        count = len(self.sizes) if self.failure else self.acknowledged - self._released
        if not count:
            return 0, 0
        self._released += count
        self._idle_at = time.monotonic() + IDLE_S
        del self._records[:count]
        popleft = self.sizes.popleft
        return count, sum([popleft() for _ in range(count)])

    def progress(self, unclaimed: int) -> LogProgress | None:
        """Return the counts for the trace, if they have changed since the last call."""
        counts = self.written, self.header.sequence, self.acknowledged
        if counts == self._traced:
            return None
        self._traced = counts
        return LogProgress(1, self.id, self.kafka_topic, *counts, self._checksum, unclaimed)

    def check(self) -> None:
        """Raise `PersistenceError` if an append has failed."""
        if self.failure:
            self.failure_raised = True
            count = self.written - self.acknowledged
            logged = f"the first {self.doubtful} of them may be" if self.doubtful else "none is"
            error = PersistenceError(
                f"cannot append {self.topic!r} to Kafka topic {self.kafka_topic!r}: "
                f"{self.failure}; the last {count} samples are unacknowledged, and {logged} in "
                "the log. Fix the cause and create a new writer"
            )
            error.unacknowledged = count
            raise error
