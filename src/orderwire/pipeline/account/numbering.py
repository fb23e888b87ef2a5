"""Finds the numbers of records in Arrow batches. Python sees one record per stream and batch."""

from functools import cached_property

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.kernel import NS_PER_MS
from orderwire.persistence.names import split_key
from orderwire.persistence.records import (
    DDS_SAMPLE_HEADER,
    HEADER,
    PREFIX_HEADER,
    SpreadHeader,
    decode_header,
)
from orderwire.pipeline.account.arrivals import (
    FIRST_OFFSET,
    LAST_OFFSET,
    SERIES,
    SPANS_AT_ONCE,
    Arrivals,
    Parcel,
    groups,
    union,
)
from orderwire.pipeline.account.spans import (
    NO_OFFSET,
    NO_TIME,
    Series,
    Span,
    spread_summaries,
    stream_series,
)

COLUMNS = ("topic", "partition", "offset", "timestamp_ms", "key", "headers")
"""The columns of `raw_messages` that are needed."""
_NUMBERS_BYTES = 44
"""A header has its version, stream and sequence number within this many bytes."""
_STAMP_ITEM = 6
_GUID_DIGITS = 32
_TIME_MS_MAX = 2**63 // NS_PER_MS - 1


class Collector:
    """The numbers of all records that a task reads."""

    def __init__(self) -> None:
        self._parcels: list[Parcel] = []
        self._parts: list[Arrivals] = []
        self._size = 0

    def add(self, records: pa.RecordBatch) -> None:
        """Add records with `COLUMNS`."""
        for part in _Batch(records).arrivals() if len(records) else ():
            self._parts.append(part)
            self._size += part.size
        if self._size > SPANS_AT_ONCE:
            self.parcels()

    def parcels(self) -> list[Parcel]:
        """Return everything that was added."""
        if (arrivals := union(self._parts)).size:
            self._parcels.append(Parcel.of(arrivals))
        self._parts, self._size = [], 0
        return self._parcels


class _Sorted:
    """Some rows of a batch, grouped by keys and cut wherever their numbers jump."""

    def __init__(self, rows: np.ndarray, numbers: np.ndarray, *keys: np.ndarray) -> None:
        order = np.lexsort((numbers, *keys))
        self.rows, self.numbers = rows[order], numbers[order]
        differs = np.zeros(len(rows) - 1, bool)
        for key in keys:
            differs |= np.diff(key[order]) != 0
        self.group_starts, self.group_ends = groups(differs)
        self.starts, self.ends = groups(differs | (np.diff(self.numbers) > 1))
        self.group_of_span = np.searchsorted(self.group_ends, self.starts)

    def fields(self, times_ms: np.ndarray, offsets: np.ndarray) -> np.ndarray:
        """Return `Arrivals.fields` with a series per group, given two columns of the batch."""
        first, last = self.rows[self.starts], self.rows[self.ends]
        return np.array(
            [
                self.group_of_span,
                self.numbers[self.starts],
                self.numbers[self.ends],
                times_ms[first],
                times_ms[last],
                offsets[first],
                offsets[last],
                self.ends - self.starts + 1,
            ]
        )


class _Batch:
    """At least one record."""

    def __init__(self, records: pa.RecordBatch) -> None:
        self._records = records
        self._offsets = records["offset"].to_numpy()
        self._partitions = records["partition"].to_numpy()
        self._topic_codes = _codes(records["topic"])
        self._names, self._values = records["headers"].flatten().flatten()
        self._own_headers = self._find(HEADER)
        self._streams: list[Series] = []
        self._stream_of_row = np.full(len(records), -1)
        """An index into `_streams`, or -1 for a plain record."""

    def arrivals(self) -> list[Arrivals]:
        """Return the spans of its streams, DDS writers and plain records."""
        streams = self._of_streams()
        return streams + (self._of_publishers() if streams else []) + self._of_plain_records()

    @cached_property
    def _header_rows(self) -> np.ndarray:
        return np.asarray(pc.list_parent_indices(self._records["headers"]))

    def _find(self, name: str) -> np.ndarray:
        """Return for each record the index of a header in `_values`, or -1."""
        indexes = np.full(len(self._records), -1)
        if len(self._names):
            is_wanted = pc.equal(self._names, pa.scalar(name, pa.string()))
            found = pc.indices_nonzero(pc.and_(is_wanted, self._values.is_valid())).to_numpy()
            indexes[self._header_rows[found]] = found
        return indexes

    def _of_streams(self) -> list[Arrivals]:
        if not len(rows := np.flatnonzero(self._own_headers >= 0)):
            return []
        streams, sequences = _stream_numbers(self._values.take(self._own_headers[rows]))
        found = _Sorted(rows, sequences, streams, self._partitions[rows], self._topic_codes[rows])
        stream_of_group, is_spread, summaries = self._identify(found)
        sizes = found.group_ends - found.group_starts + 1
        self._stream_of_row[found.rows] = np.repeat(stream_of_group, sizes)
        fields = found.fields(self._stamps_ms(found), self._offsets)
        for field in (FIRST_OFFSET, LAST_OFFSET):
            fields[field][is_spread[found.group_of_span]] = NO_OFFSET
        fields[SERIES] = stream_of_group[found.group_of_span]
        if len(self._streams) < len(stream_of_group):
            fields = fields[:, fields[SERIES] >= 0]
        return [Arrivals(self._streams, fields), summaries]

    def _identify(self, found: _Sorted) -> tuple[np.ndarray, np.ndarray, Arrivals]:
        """Decode each group's last header. Return its stream, whether it is spread, and how."""
        rows = found.rows[found.group_ends]
        prefixes = self._find(PREFIX_HEADER)[rows]
        examples = zip(
            self._values.take(self._own_headers[rows]).to_pylist(),
            self._values.take(pa.array(prefixes, mask=prefixes < 0)).to_pylist(),
            self._records["topic"].take(rows).to_pylist(),
            self._partitions[rows].tolist(),
            strict=True,
        )
        indexes, is_spread = np.full(len(rows), -1), np.zeros(len(rows), bool)
        summaries: dict[Series, list[Span]] = {}
        for group, (value, prefix, kafka_topic, partition) in enumerate(examples):
            header = decode_header(value)
            if header is None or not header.belongs(kafka_topic, partition):
                continue
            indexes[group] = len(self._streams)
            self._streams.append(stream_series(header, prefix))
            if isinstance(header, SpreadHeader):
                is_spread[group] = True
                first = int(found.numbers[found.group_starts[group]])
                for series, span in spread_summaries(header, partition, first):
                    summaries.setdefault(series, []).append(span)
        return indexes, is_spread, Arrivals.of(summaries)

    def _stamps_ms(self, found: _Sorted) -> np.ndarray:
        """Return a column with the record times of the rows at which a span starts or ends."""
        is_end = np.zeros(len(self._records), bool)
        is_end[found.rows[found.starts]] = is_end[found.rows[found.ends]] = True
        times = np.empty(len(self._records), np.int64)
        times[is_end] = _stamps(self._values.take(self._own_headers[is_end])) // NS_PER_MS
        return times

    def _of_publishers(self) -> list[Arrivals]:
        headers = self._find(DDS_SAMPLE_HEADER)
        if not len(rows := np.flatnonzero((headers >= 0) & (self._stream_of_row >= 0))):
            return []
        values = self._values.take(headers[rows])
        try:
            numbers = _integers(pc.binary_slice(values, _GUID_DIGITS + 1, 2 * _GUID_DIGITS))
        except pa.ArrowInvalid:  # an application's header of the same name
            return []
        writers = _codes(pc.binary_slice(values, 0, _GUID_DIGITS))
        found = _Sorted(rows, numbers, writers, self._stream_of_row[rows])
        rows, series = found.rows[found.group_ends], []
        for index, value, key in zip(
            self._stream_of_row[rows].tolist(),
            self._values.take(headers[rows]).to_pylist(),
            self._records["key"].take(rows).to_pylist(),
            strict=True,
        ):
            stream, guid = self._streams[index], value[:_GUID_DIGITS].decode(errors="replace")
            topic = (split_key(key)[0] if "*" in stream.topic else "") or stream.topic
            series.append(Series("publisher", stream.kafka_topic, 0, 0, topic, stream.source, guid))
        return [Arrivals(series, found.fields(self._stamps_ms(found), self._offsets))]

    def _of_plain_records(self) -> list[Arrivals]:
        if not len(rows := np.flatnonzero(self._stream_of_row < 0)):
            return []
        found = _Sorted(rows, self._offsets[rows], self._partitions[rows], self._topic_codes[rows])
        rows = found.rows[found.group_ends]
        topics = self._records["topic"].take(rows).to_pylist()
        series = [
            Series("offsets", topic, partition)
            for topic, partition in zip(topics, self._partitions[rows].tolist(), strict=True)
        ]
        times = self._records["timestamp_ms"]
        if times.null_count:
            times = times.fill_null(NO_TIME)
        times = times.to_numpy().clip(NO_TIME, _TIME_MS_MAX)
        return [Arrivals(series, found.fields(times, self._offsets))]


def _codes(values: pa.Array) -> np.ndarray:
    """Return integers that are equal where the values are."""
    if values[1:].equals(values[:-1]):
        return np.zeros(len(values), np.int8)
    return np.asarray(values.dictionary_encode().indices)


def _integers(digits: pa.Array) -> np.ndarray:
    return np.asarray(digits.view(pa.string()).cast(pa.int64()))


def _items(headers: pa.Array, *indexes: int) -> list[pa.Array]:
    """Return the text between commas, at ascending indexes. Raises ArrowInvalid."""
    items = pc.split_pattern(headers, ",", max_splits=indexes[-1] + 1)
    starts = items.offsets.to_numpy()
    if np.diff(starts).min() <= indexes[-1]:
        raise pa.ArrowInvalid("too few items")
    return [items.values.take(starts[:-1] + index) for index in indexes]


def _stream_numbers(headers: pa.Array) -> tuple[np.ndarray, np.ndarray]:
    """Return a code for each header's stream, and its sequence number."""
    try:
        streams, sequences = _items(pc.binary_slice(headers, 0, _NUMBERS_BYTES), 1, 2)
        return _codes(streams), _integers(sequences)
    except pa.ArrowInvalid:
        return _decoded(headers, "stream"), _decoded(headers, "sequence")


def _stamps(headers: pa.Array) -> np.ndarray:
    try:
        sources, stamps = _items(headers, _STAMP_ITEM - 1, _STAMP_ITEM)
        if not pc.ends_with(sources, '"').false_count:  # otherwise a name has a comma
            return _integers(stamps)
    except pa.ArrowInvalid:
        pass
    return _decoded(headers, "stamp")


def _decoded(headers: pa.Array, field: str) -> np.ndarray:
    """Return a field of headers in any spelling, with 0 for the malformed ones."""
    return np.array([getattr(decode_header(each), field, 0) for each in headers.to_pylist()])
