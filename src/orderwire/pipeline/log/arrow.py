"""Converts records to Arrow record batches with the source's columns.

A binary column is built from one joined buffer and an array of offsets, which is about five times
cheaper than passing the values to Arrow one by one.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import cached_property, partial
from typing import Any

import numpy as np
import pyarrow as pa

from orderwire.pipeline.errors import OptionError
from orderwire.pipeline.log.client import TIMESTAMP_NONE, KafkaMessage
from orderwire.pipeline.log.order_columns import ORDER, order_columns
from orderwire.pipeline.spark.sizes import BATCH_BYTES

HEADERS_TYPE = pa.list_(
    pa.field(
        "element",
        pa.struct([pa.field("key", pa.string()), pa.field("value", pa.binary())]),
    )
)
COLUMNS: dict[str, pa.DataType] = {
    "key": pa.binary(),
    "value": pa.binary(),
    "topic": pa.string(),
    "partition": pa.int32(),
    "offset": pa.int64(),
    "timestamp": pa.timestamp("us", tz="UTC"),
    "timestampType": pa.int32(),
    "headers": HEADERS_TYPE,
}
"""The columns of Spark's Kafka connector, in its order."""

_SELECTABLE = COLUMNS | {"timestampMs": pa.int64()} | {field.name: field.type for field in ORDER}
"""A user schema may also name the timestamp exactly as the producer sent it, and `ORDER`."""
_TIMESTAMP_MS_MAX = ((1 << 63) - 1) // 1_000
"""Spark keeps microseconds in 64 bits; `timestamp` is null for values beyond that."""

RAW_RECORD = pa.schema(
    [
        ("topic", pa.string()),
        ("partition", pa.int32()),
        ("offset", pa.int64()),
        ("timestamp_ms", pa.int64()),
        ("timestamp_type", pa.int32()),
        ("key", pa.binary()),
        ("value", pa.binary()),
        ("headers", HEADERS_TYPE),
    ]
)
"""The columns in which a table stores a record without decoding it."""
_SOURCE_NAMES = {"timestamp_ms": "timestampMs", "timestamp_type": "timestampType"}
UNREADABLE_HEADERS = "orderwire.unreadable-headers"
"""Replaces the headers of a record that violates the protocol with a name that is not UTF-8."""

BINARY_BYTES_MAX = (1 << 31) - 1
"""The limit of Arrow's 32-bit offsets. A larger batch is split in two."""


def check_columns(schema: pa.Schema, *, headers: bool) -> None:
    """Raise OptionError if the source cannot provide this schema.

    Any subset of the columns is allowed, in any order. Only those columns are built.
    """
    known = [name for name in _SELECTABLE if headers or name != "headers"]
    if not schema.names:
        raise OptionError(f"the schema has no column; choose from {', '.join(known)}")
    for field in schema:
        if field.name == "headers" and not headers:
            raise OptionError("column 'headers' needs the option includeHeaders=true")
        if field.name not in known:
            raise OptionError(f"unknown column {field.name!r}; known: {', '.join(known)}")
        if field.type != _SELECTABLE[field.name]:
            raise OptionError(
                f"column {field.name!r} has type {_SELECTABLE[field.name]}, not {field.type}"
            )


def record_batches(
    topic: str, partition: int, messages: Sequence[KafkaMessage], schema: pa.Schema
) -> list[pa.RecordBatch]:
    """Build the columns of `schema` from one partition's records, which are in offset order.

    The result is a single batch if Arrow's 32-bit offsets allow it.
    """
    assert messages, f"no message of {topic}/{partition}"
    return _batches(_Chunk(topic, partition, messages), schema)


def mixed_batches(messages: Sequence[KafkaMessage], schema: pa.Schema) -> list[pa.RecordBatch]:
    """Like `record_batches`, for records of any partitions, with `topic()` and `partition()`."""
    return _batches(_Chunk(topic=None, partition=None, messages=messages), schema)


def _batches(chunk: "_Chunk", schema: pa.Schema) -> list[pa.RecordBatch]:
    try:
        columns = [_BUILD[_SOURCE_NAMES.get(name, name)](chunk) for name in schema.names]
    except _TooLongError:
        half = len(chunk) // 2
        assert half, f"one record of more than {BINARY_BYTES_MAX} bytes"
        first = _Chunk(chunk.topic, chunk.partition, chunk.messages[:half])
        second = _Chunk(chunk.topic, chunk.partition, chunk.messages[half:])
        return _batches(first, schema) + _batches(second, schema)
    return [pa.RecordBatch.from_arrays(columns, schema=schema)]


def sliced(rows: Any, bytes_max: int = BATCH_BYTES) -> Iterator[Any]:
    """Cut a record batch or table into slices of at most this size, or of one row."""
    if len(rows) < 2 or rows.nbytes <= bytes_max:
        yield rows
    else:
        yield from sliced(rows.slice(0, len(rows) // 2), bytes_max)
        yield from sliced(rows.slice(len(rows) // 2), bytes_max)


def binary_array(values: Sequence[bytes | None]) -> pa.Array:
    """A binary column of these values."""
    count = len(values)
    validity = None
    try:
        data = b"".join(values)  # type: ignore[arg-type]
        lengths = np.fromiter(map(len, values), np.int64, count)  # type: ignore[arg-type]
    except TypeError:  # there are nulls
        data = b"".join(v for v in values if v is not None)
        lengths = np.fromiter((0 if v is None else len(v) for v in values), np.int64, count)
        there = np.fromiter((v is not None for v in values), np.bool_, count)
        validity = pa.py_buffer(np.packbits(there, bitorder="little"))
    if len(data) > BINARY_BYTES_MAX:
        raise _TooLongError
    offsets = np.zeros(count + 1, np.int32)
    np.cumsum(lengths, out=offsets[1:])
    return pa.Array.from_buffers(
        pa.binary(), count, [validity, pa.py_buffer(offsets), pa.py_buffer(data)]
    )


class _TooLongError(Exception):
    """The values do not fit in one Arrow array."""


_STAMP = np.dtype([("kind", np.int32), ("ms", np.int64)])


class _Chunk:
    """Records, with intermediate results that columns share. No topic means mixed partitions."""

    def __init__(
        self, topic: str | None, partition: int | None, messages: Sequence[KafkaMessage]
    ) -> None:
        self.topic = topic
        self.partition = partition
        self.messages = messages

    def __len__(self) -> int:
        return len(self.messages)

    def all(self, accessor: str) -> list[Any]:
        """Call one accessor on every message, without a Python-level loop."""
        return list(map(getattr(type(self.messages[0]), accessor), self.messages))

    @cached_property
    def stamps(self) -> tuple[np.ndarray, np.ndarray]:
        """The timestamps' types and their values in milliseconds."""
        told = np.fromiter(self.all("timestamp"), _STAMP, len(self))
        return told["kind"], told["ms"]

    @cached_property
    def headers(self) -> pa.Array:
        """The column `headers`."""
        return _headers(self)

    @cached_property
    def order(self) -> dict[str, pa.Array]:
        """The `ORDER` columns."""
        return order_columns(_topic(self), _partition(self), self.headers)


def _key(chunk: _Chunk) -> pa.Array:
    return binary_array(chunk.all("key"))


def _value(chunk: _Chunk) -> pa.Array:
    return binary_array(chunk.all("value"))


def _topic(chunk: _Chunk) -> pa.Array:
    if chunk.topic is None:
        return pa.array(chunk.all("topic"), pa.string())
    return pa.repeat(pa.scalar(chunk.topic, pa.string()), len(chunk))


def _partition(chunk: _Chunk) -> pa.Array:
    if chunk.topic is None:
        return pa.array(chunk.all("partition"), pa.int32())
    return pa.repeat(pa.scalar(chunk.partition, pa.int32()), len(chunk))


def _offset(chunk: _Chunk) -> pa.Array:
    first = chunk.messages[0].offset()
    last = chunk.messages[-1].offset()
    if chunk.topic and last - first + 1 == len(chunk):  # ascending, so there are no gaps
        return pa.array(np.arange(first, last + 1, dtype=np.int64))
    return pa.array(np.fromiter(chunk.all("offset"), np.int64, len(chunk)))


def _timestamp(chunk: _Chunk) -> pa.Array:
    kinds, times = chunk.stamps
    null = (kinds == TIMESTAMP_NONE) | (times > _TIMESTAMP_MS_MAX) | (times < -_TIMESTAMP_MS_MAX)
    return pa.array(times * 1_000, mask=null).cast(COLUMNS["timestamp"])


def _timestamp_ms(chunk: _Chunk) -> pa.Array:
    kinds, times = chunk.stamps
    return pa.array(times.copy(), mask=kinds == TIMESTAMP_NONE)


def _timestamp_type(chunk: _Chunk) -> pa.Array:
    return pa.array(chunk.stamps[0] - np.int32(1))


def _headers(chunk: _Chunk) -> pa.Array:
    rows: list[Any] = []
    remaining = map(type(chunk.messages[0]).headers, chunk.messages)
    while len(rows) < len(chunk):
        try:
            rows.extend(remaining)
        except (SystemError, UnicodeDecodeError) as error:
            # Never call that message again: confluent-kafka has cached a corrupt list.
            rows.append([(UNREADABLE_HEADERS, str(error.__cause__ or error))])
    if not any(rows):
        return pa.nulls(len(rows), HEADERS_TYPE)
    return pa.array([headers or None for headers in rows], HEADERS_TYPE)


def _order(name: str, chunk: _Chunk) -> pa.Array:
    return chunk.order[name]


_BUILD: dict[str, Callable[[_Chunk], pa.Array]] = {
    "key": _key,
    "value": _value,
    "topic": _topic,
    "partition": _partition,
    "offset": _offset,
    "timestamp": _timestamp,
    "timestampType": _timestamp_type,
    "headers": lambda chunk: chunk.headers,
    "timestampMs": _timestamp_ms,
    **{name: partial(_order, name) for name in ORDER.names},
}
assert list(_BUILD) == list(_SELECTABLE)
