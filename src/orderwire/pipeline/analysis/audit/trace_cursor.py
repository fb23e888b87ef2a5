"""Reads a growing trace topic in bounded batches, from a position that can be stored."""

import heapq
from collections.abc import Iterator
from contextlib import closing
from typing import NamedTuple

import msgspec
import pyarrow as pa
from msgspec.structs import replace

from orderwire.pipeline.analysis.audit.topic_trace import events_of
from orderwire.pipeline.errors import DataLossError, TopicChangedError, UnknownTopicError
from orderwire.pipeline.log import anchors
from orderwire.pipeline.log.anchors import Anchor
from orderwire.pipeline.log.client import (
    KafkaMessage,
    ReadLimits,
    TopicClient,
    answered_bounds,
)
from orderwire.pipeline.log.offsets import Bounds, OffsetRange, TopicPartition
from orderwire.trace.errors import TraceError, TraceRecordError
from orderwire.trace.schema import arrow_schema

FORMAT_VERSION = 1
BATCH_EVENTS_MAX = 200_000
BATCH_RECORDS_MAX = 5_000
_CHUNK = ReadLimits(chunk_messages=1_000, chunk_bytes=1 << 20, stuck_ms=30_000)
"""What is buffered per partition."""
_START_AGAIN = "use a new checkpoint folder to audit what the topic holds now"


class TraceCursor(msgspec.Struct, frozen=True, kw_only=True):
    """A position in a topic, and the counts up to it."""

    version: int = FORMAT_VERSION
    topic: str
    topic_id: str | None = None
    expect: str | None = None
    """The algorithm whose guarantees the states were checked against, if not the runs' own."""
    offsets: dict[int, int] = {}
    last: dict[int, Anchor] = {}
    records: int = 0
    bad_records: int = 0
    deleted_records: int = 0
    """Offsets that were already deleted when the audit first read the topic."""


class TraceBatch(NamedTuple):
    """The events between two cursors."""

    events: pa.Table
    cursor: TraceCursor
    unread: int
    """Offsets after the cursor."""
    errors: list[str]
    """Why records were skipped."""


def read_batch(client: TopicClient, cursor: TraceCursor, *, skip_bad: bool) -> TraceBatch:
    """Read the next records. Raises PipelineError, or TraceError for a record that is no trace.

    Partitions are merged by timestamp. Otherwise a backlog would put some members far ahead of
    others, whose events would then be too late to check.
    """
    names = client.partitions([cursor.topic])
    if not names:
        raise UnknownTopicError(f"the broker has no topic {cursor.topic!r}; create it first")
    bounds = answered_bounds(client, names)
    if not cursor.offsets:
        lows = {name.partition: marks.low for name, marks in bounds.items()}
        cursor = replace(cursor, offsets=lows, deleted_records=sum(lows.values()))
    offsets = {name.partition: 0 for name in names} | cursor.offsets
    cursor = _checked(client, replace(cursor, offsets=dict(offsets)), bounds)

    def records(name: TopicPartition) -> Iterator[tuple[TopicPartition, KafkaMessage]]:
        while (start := offsets[name.partition]) < (end := bounds[name].high):
            chunks = client.read(OffsetRange(*name, start, end), _CHUNK)
            with closing(chunks):  # type: ignore[type-var]
                chunk = next(chunks, ())
            if not chunk:  # only transaction markers are left
                offsets[name.partition] = end
            for message in chunk:
                yield name, message

    tables = [arrow_schema().empty_table()]
    errors = []
    last = {}
    events = count = 0
    for name, message in heapq.merge(*map(records, names), key=lambda r: r[1].timestamp()[1]):
        offsets[name.partition] = message.offset() + 1
        last[name.partition] = message
        count += 1
        try:
            tables.append(events_of(message, name))
            events += tables[-1].num_rows
        except TraceError as error:
            if not skip_bad:
                raise TraceRecordError(str(error)) from error
            errors.append(str(error))
        if events >= BATCH_EVENTS_MAX or count >= BATCH_RECORDS_MAX:
            break
    cursor = replace(
        cursor,
        offsets=offsets,
        last=cursor.last | {number: _anchor(message) for number, message in last.items()},
        records=cursor.records + count,
        bad_records=cursor.bad_records + len(errors),
    )
    unread = sum(marks.high - offsets[name.partition] for name, marks in bounds.items())
    return TraceBatch(pa.concat_tables(tables).combine_chunks(), cursor, unread, errors)


def _anchor(message: KafkaMessage) -> Anchor:
    digest = anchors.digest(message.timestamp()[1], message.key(), message.value())
    return Anchor(message.offset(), epoch=None, sha256=digest)


def _checked(client: TopicClient, cursor: TraceCursor, bounds: Bounds) -> TraceCursor:
    """Return the cursor with its topic's id. Raises DataLossError if it cannot be continued."""
    topic_id = client.topic_ids([cursor.topic]).get(cursor.topic, cursor.topic_id)
    if cursor.topic_id not in (None, topic_id):
        raise TopicChangedError(
            f"topic {cursor.topic} was recreated, or this is another cluster: its id is "
            f"{topic_id}, not {cursor.topic_id}; {_START_AGAIN}"
        )
    ends = {TopicPartition(cursor.topic, number): end for number, end in cursor.offsets.items()}
    moved = {name: end for name, end in ends.items() if name in bounds and end != bounds[name].high}
    for name, end in moved.items():
        if end < (low := bounds[name].low):
            raise DataLossError(
                f"{low - end:,} record(s) of {name} were deleted before they were audited (offsets "
                f"{end} to {low - 1}); increase the topic's retention, and {_START_AGAIN}"
            )
    known = {TopicPartition(cursor.topic, number): last for number, last in cursor.last.items()}
    changed = anchors.changes(client.last_records, known, moved, bounds)
    changed |= {name: "is missing" for name in ends if name not in bounds}
    changed |= {
        name: f"ends at offset {bounds[name].high}, before {end}"
        for name, end in moved.items()
        if bounds[name].high < end
    }
    for name, why in changed.items():
        raise TopicChangedError(f"{name} {why}: its log was truncated or replaced; {_START_AGAIN}")
    return replace(cursor, topic_id=topic_id)
