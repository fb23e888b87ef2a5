"""The thread that turns a broker's own history into rows and publishes them."""

import contextlib
import logging
import queue
import threading
from collections import Counter, deque
from collections.abc import Callable, Mapping
from itertools import groupby
from typing import Protocol

import pyarrow as pa
from confluent_kafka import KafkaError, KafkaException
from confluent_kafka.admin import AdminClient, NewTopic  # type: ignore[attr-defined]

from orderwire.broker.server.history_spool import Advanced, HistoryRow
from orderwire.trace.errors import TraceError
from orderwire.trace.kafka_batches import batches_of
from orderwire.trace.publish import TopicSink
from orderwire.trace.replication_events import CommitEvent, Event
from orderwire.trace.replication_rows import noted_batches

_LOG = logging.getLogger(__name__)
_POLL_S = 0.02
_RETRY_S = 0.5
_WAIT_S = 600.0
"""Delivery timeout of rows. It is long, because a cluster may lack a majority for a while."""
FAILURES_MAX = 3
"""Pending rows are dropped after this many consecutive sink failures."""

Job = tuple[HistoryRow, bytes]
"""A row and, for an `Advanced` event, its batches from the log."""
Lost = Callable[[Mapping[tuple[str, int], int]], None]
"""Called in the publisher's thread with the number of lost rows by partition."""


class RowSink(Protocol):
    """As `TopicSink`: acknowledgements come in the order of writes."""

    sent: int
    acknowledged: int

    def write(self, batch: pa.RecordBatch) -> None:
        """Send rows.  Raises TraceError."""
        ...

    def poll(self) -> None:
        """Collect acknowledgements. Raises TraceError."""
        ...

    def close(self) -> None:
        """Wait for all acknowledgements.  Raises TraceError."""
        ...


def event_of(row: HistoryRow, data: bytes) -> Event:
    """Convert a row to the event that the audit checks."""
    told = row.event
    if not isinstance(told, Advanced):
        return told
    batches = tuple(
        batch for _, _, batch, _ in batches_of(data) if told.start <= batch.last < told.end
    )
    return CommitEvent(told.broker, told.life, told.start, told.end, batches)


def topic_sink(servers: str, topic: str, client: Mapping[str, str]) -> TopicSink:
    """Create the topic if it is missing, and return a sink for it. Raises KafkaException."""
    settings: dict[str, str | int | float | bool]
    settings = {"bootstrap.servers": servers, "log_level": 0, **client}
    # One partition: then acknowledgements come in the order of the rows.
    new = NewTopic(topic, 1, config={"orderwire.mode": "active-standby", "retention.ms": "-1"})
    admin = AdminClient(settings)  # must stay referenced until the response arrives
    try:
        admin.create_topics([new])[topic].result(10)
    except KafkaException as error:
        if error.args[0].code() != KafkaError.TOPIC_ALREADY_EXISTS:
            raise
    timeout = {"message.timeout.ms": int(_WAIT_S * 1_000), "reconnect.backoff.max.ms": 500}
    return TopicSink(servers, topic, timeout_s=_WAIT_S, producer_settings={**timeout, **client})


class HistoryPublisher(threading.Thread):
    """Publishes rows in order. `done` counts those that are acknowledged or lost."""

    def __init__(self, run_id: str, make_sink: Callable[[], RowSink], lost: Lost) -> None:
        super().__init__(name="orderwire-history", daemon=True)
        self.done = 0
        self._run_id = run_id
        self._make_sink = make_sink
        self._lost = lost
        self._queue: queue.SimpleQueue[list[Job] | None] = queue.SimpleQueue()
        self._stopping = threading.Event()
        self._in_flight: deque[tuple[int, list[Job]]] = deque()
        """Unacknowledged groups of rows, each with the value of `sink.sent` after its write."""

    def put(self, jobs: list[Job]) -> None:
        """Queue rows."""
        self._queue.put(jobs)

    def stop(self) -> None:
        """End the thread without publishing the remaining rows."""
        self._stopping.set()
        self._queue.put(None)

    def run(self) -> None:
        """Publish queued rows until `stop`."""
        sink: RowSink | None = None
        pending: list[Job] = []
        failures = 0
        while not self._stopping.is_set():
            with contextlib.suppress(queue.Empty):
                timeout = _POLL_S if self._in_flight or pending else None
                pending += self._queue.get(timeout=timeout) or []
            if self._stopping.is_set():
                return
            try:
                if sink is None:
                    sink = self._make_sink()
                self._publish(sink, pending)
                pending = []
                if self._count_acknowledged(sink):
                    failures = 0
            except KafkaException as error:
                _LOG.info("history: %s", error)
                self._stopping.wait(_RETRY_S)
            except TraceError as error:
                _LOG.warning("history: %s", error)
                sink = None
                failures += 1
                # Some of these may be in the topic already; readers skip duplicates.
                pending = [job for _, jobs in self._in_flight for job in jobs] + pending
                self._in_flight.clear()
                if failures >= FAILURES_MAX:
                    self.done += len(pending)
                    self._lost(Counter((row.topic, row.partition) for row, _ in pending))
                    pending, failures = [], 0

    def _publish(self, sink: RowSink, jobs: list[Job]) -> None:
        for (writer, topic, partition), of in groupby(
            sorted(jobs, key=_sequence_key), key=_sequence_key
        ):
            noted = ((row.position, row.time_ns, event_of(row, data)) for row, data in of)
            for batch in noted_batches(self._run_id, topic, partition, writer, noted):
                sink.write(batch)
        if jobs:
            self._in_flight.append((sink.sent, jobs))

    def _count_acknowledged(self, sink: RowSink) -> bool:
        """Add the acknowledged rows to `done`; return whether there were any."""
        sink.poll()
        before = self.done
        while self._in_flight and self._in_flight[0][0] <= sink.acknowledged:
            self.done += len(self._in_flight.popleft()[1])
        return self.done > before


def _sequence_key(job: Job) -> tuple[str, str, int]:
    row = job[0]
    return row.writer, row.topic, row.partition
