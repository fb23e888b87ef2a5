"""Finds the numbers of records in Arrow batches. Python sees one record per stream and batch."""

from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from orderwire.base import NS_PER_MS
from orderwire.pipeline.sequences.arrivals import (
    FIRST_OFFSET,
    LAST_OFFSET,
    SERIES,
    SPANS_AT_ONCE,
    Arrivals,
    Parcel,
    groups,
    union,
)
from orderwire.pipeline.sequences.spans import (
    NO_OFFSET,
    NO_TIME,
    Series,
    Span,
    spread_summaries,
    stream_series,
)
from orderwire.pipeline.sequences.texts import TextArray
from orderwire.records.bridged import PUBLISHER_DIGITS, number_headers
from orderwire.records.enrolled import is_own, owner_of
from orderwire.records.names import split_key
from orderwire.records.records import (
    HEADER,
    PREFIX_HEADER,
    SpreadHeader,
    decode_header,
    encode_header,
)

COLUMNS = ("topic", "partition", "offset", "timestamp_ms", "key", "headers")
"""The columns of `raw_messages` that are needed."""
_STREAM_AT = len("[1,")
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
        """Return the numbers of all records that were added."""
        if parts := [part for part in self._parts if part.size]:
            self._parcels.append(Parcel.of(parts[0] if len(parts) == 1 else union(parts)))
        self._parts = []
        self._size = 0
        return self._parcels


def sample_numbers(records: pa.RecordBatch) -> Iterator[tuple[int, np.ndarray, np.ndarray]]:
    """Yield a stream's id, some of its rows and their sequence numbers, for all numbered rows."""
    for series, rows, numbers, _ in numbered(records):
        if series.kind == "stream":
            yield series.stream, rows, numbers


class NumberedRecords(NamedTuple):
    """The records of a batch that belong to one stream, or to one partition's plain records."""

    series: Series
    rows: np.ndarray
    numbers: np.ndarray
    times_ms: np.ndarray


def numbered(records: pa.RecordBatch) -> Iterator[NumberedRecords]:
    """Yield every record once. A stream has an item for each of its partitions."""
    if len(records):
        yield from _Batch(records).numbered()


class _Sorted:
    """Some rows of a batch, grouped by keys and cut wherever their numbers jump."""

    def __init__(self, rows: np.ndarray, numbers: np.ndarray, *keys: np.ndarray) -> None:
        keys = tuple(key for key in keys if (key != key[0]).any())
        order = np.lexsort((numbers, *keys))
        self.rows = rows[order]
        self.numbers = numbers[order]
        differs = np.zeros(len(rows) - 1, bool)
        for key in keys:
            differs |= np.diff(key[order]) != 0
        self.group_starts, self.group_ends = groups(differs)
        self.starts, self.ends = groups(differs | (np.diff(self.numbers) > 1))
        self.group_of_span = np.searchsorted(self.group_ends, self.starts)

    def fields(self, times_ms: np.ndarray, offsets: np.ndarray) -> np.ndarray:
        """Return `Arrivals.fields` with a series per group, given two columns of the batch."""
        first = self.rows[self.starts]
        last = self.rows[self.ends]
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
    """Finds the numbers in one record batch, which must not be empty."""

    def __init__(self, records: pa.RecordBatch) -> None:
        self._records = records
        self._offsets = records["offset"].to_numpy()
        self._partitions = records["partition"].to_numpy()
        self._topics, self._topic_codes = _distinct(records["topic"])
        self._streams: list[Series] = []
        self._stream_of_row = np.full(len(records), -1)
        """An index into `_streams`, or -1 for a plain record."""
        self._stamp_at = np.zeros(len(records), np.int64)
        """Where each record's header should have its time."""

    def arrivals(self) -> list[Arrivals]:
        """Return the spans of its streams, bridged publishers and plain records."""
        found = []
        headers = self._records["headers"]
        bounds = headers.offsets.to_numpy()
        if bounds[0] < bounds[-1]:
            self._names, self._values = map(
                TextArray, headers.values[bounds[0] : bounds[-1]].flatten()
            )
            self._header_rows = np.repeat(np.arange(len(headers)), np.diff(bounds))
            self._own_headers = self._find(HEADER)
            found = self._of_streams()
            for name in number_headers():
                found += self._of_publishers(name)
        return found + self._of_plain_records()

    def numbered(self) -> Iterator[NumberedRecords]:
        """Yield every record of the batch once; see the function `numbered`."""
        found = self.arrivals()
        for index, series in enumerate(self._streams):
            rows = np.flatnonzero(self._stream_of_row == index)
            times_ms = self._stamps(rows) // NS_PER_MS  # before the next call resets `_stamp_at`
            yield NumberedRecords(series, rows, self._stream_numbers(rows)[1], times_ms)
        for series in (each for part in found for each in part.series if each.kind == "offsets"):
            is_own_log = self._topic_codes == self._topics.index(series.kafka_topic)
            is_own_log &= self._partitions == series.partition
            rows = np.flatnonzero(is_own_log & (self._stream_of_row < 0))
            yield NumberedRecords(series, rows, self._offsets[rows], self._timestamps_ms()[rows])

    def _find(self, name: str) -> np.ndarray:
        """Return for each record the index of a header in `_values`, or -1."""
        indexes = np.full(len(self._records), -1)
        found = self._names.find(name.encode())
        indexes[self._header_rows[found]] = found
        return indexes

    def _of_streams(self) -> list[Arrivals]:
        if not len(rows := np.flatnonzero(self._own_headers >= 0)):
            return []
        streams, sequences = self._stream_numbers(rows)
        found = _Sorted(rows, sequences, streams, self._partitions[rows], self._topic_codes[rows])
        stream_of_group, is_spread, summaries = self._identify(found)
        fields = found.fields(self._stamps_ms(found), self._offsets)
        for field in (FIRST_OFFSET, LAST_OFFSET):
            fields[field][is_spread[found.group_of_span]] = NO_OFFSET
        fields[SERIES] = stream_of_group[found.group_of_span]
        if len(self._streams) < len(stream_of_group):
            fields = fields[:, fields[SERIES] >= 0]
        return [Arrivals(self._streams, fields), summaries]

    def _stream_numbers(self, rows: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Return a code for the stream, and the sequence number, of headers like `[1,7342,15,`."""
        values = self._values
        headers = self._own_headers[rows]
        starts = values.starts[headers] + _STREAM_AT
        width = int(values.next_commas(starts[:1])[0] - starts[0])
        ids = values.at(starts, width + 1).tobytes()
        is_one_stream = ids == ids[: width + 1] * len(rows)
        middles = starts + width if is_one_stream else values.next_commas(starts)
        self._stamp_at[rows] = ends = values.next_commas(middles + 1)
        try:
            streams = np.zeros_like(rows) if is_one_stream else values.integers(starts, middles)
            return streams, values.integers(middles + 1, ends)
        except ValueError:
            return self._decoded(rows, "stream"), self._decoded(rows, "sequence")

    def _identify(self, found: _Sorted) -> tuple[np.ndarray, np.ndarray, Arrivals]:
        """Decode each group's last header. Return its stream, whether it is spread, and how."""
        rows = found.rows[found.group_ends]
        examples = zip(
            self._values.values(self._own_headers[rows]),
            self._values.values(self._find(PREFIX_HEADER)[rows]),
            self._topic_codes[rows].tolist(),
            self._partitions[rows].tolist(),
            strict=True,
        )
        indexes = np.full(len(rows), -1)
        is_spread = np.zeros(len(rows), bool)
        names_bytes = np.zeros(len(rows), np.int64)
        summaries: dict[Series, list[Span]] = {}
        for group, (value, prefix, topic, partition) in enumerate(examples):
            header = decode_header(value)
            if header is None or not header.belongs(self._topics[topic], partition):
                continue
            indexes[group] = len(self._streams)
            self._streams.append(stream_series(header, prefix))
            names_bytes[group] = len(
                encode_header((header.topic, header.kafka_topic, header.source))
            )
            if isinstance(header, SpreadHeader):
                is_spread[group] = True
                first = int(found.numbers[found.group_starts[group]])
                for series, span in spread_summaries(header, partition, first):
                    summaries.setdefault(series, []).append(span)
        sizes = found.group_ends - found.group_starts + 1
        self._stream_of_row[found.rows] = np.repeat(indexes, sizes)
        self._stamp_at[found.rows] += np.repeat(names_bytes, sizes)
        return indexes, is_spread, Arrivals.of(summaries)

    def _stamps_ms(self, found: _Sorted) -> np.ndarray:
        """Return a column with the record times of the rows at which a span starts or ends."""
        times = np.zeros(len(self._records), np.int64)
        times[found.rows[found.starts]] = times[found.rows[found.ends]] = 1
        rows = np.flatnonzero(times)
        times[rows] = self._stamps(rows) // NS_PER_MS
        return times

    def _stamps(self, rows: np.ndarray) -> np.ndarray:
        values = self._values
        starts = self._stamp_at[rows]
        if values.at(starts - 2, 2).tobytes() == b'",' * len(rows):
            with suppress(ValueError):
                return values.integers(starts, values.next_commas(starts))
        return self._decoded(rows, "stamp")

    def _decoded(self, rows: np.ndarray, field: str) -> np.ndarray:
        """Return a field of headers in any spelling, with 0 for the malformed ones."""
        headers = self._values.values(self._own_headers[rows])
        return np.array([getattr(decode_header(each), field, 0) for each in headers])

    def _of_publishers(self, header_name: str) -> list[Arrivals]:
        values = self._values
        headers = self._find(header_name)
        if not len(rows := np.flatnonzero((headers >= 0) & (self._stream_of_row >= 0))):
            return []
        starts = values.starts[headers[rows]]
        try:
            numbers = values.integers(starts + PUBLISHER_DIGITS + 1, values.ends[headers[rows]])
        except ValueError:  # an application's header of the same name
            return []
        guids = values.at(starts, PUBLISHER_DIGITS).view(np.int64).reshape(len(rows), -1).T
        found = _Sorted(rows, numbers, *guids, self._stream_of_row[rows])
        rows = found.rows[found.group_ends]
        series = []
        for index, value, key in zip(
            self._stream_of_row[rows].tolist(),
            values.values(headers[rows]),
            self._records["key"].take(rows).to_pylist(),
            strict=True,
        ):
            stream = self._streams[index]
            guid = value[:PUBLISHER_DIGITS].decode(errors="replace")
            topic = (split_key(key)[0] if "*" in stream.topic else "") or stream.topic
            if (owner := owner_of(stream.kafka_topic)) and not is_own(owner, topic):
                topic = f"{owner}/**"
            series.append(
                Series(
                    "publisher",
                    stream.kafka_topic,
                    topic=topic,
                    source=stream.source,
                    publisher=guid,
                )
            )
        return [Arrivals(series, found.fields(self._stamps_ms(found), self._offsets))]

    def _of_plain_records(self) -> list[Arrivals]:
        if not len(rows := np.flatnonzero(self._stream_of_row < 0)):
            return []
        found = _Sorted(rows, self._offsets[rows], self._partitions[rows], self._topic_codes[rows])
        rows = found.rows[found.group_ends]
        names = zip(self._topic_codes[rows].tolist(), self._partitions[rows].tolist(), strict=True)
        series = [Series("offsets", self._topics[topic], partition) for topic, partition in names]
        return [Arrivals(series, found.fields(self._timestamps_ms(), self._offsets))]

    def _timestamps_ms(self) -> np.ndarray:
        times = self._records["timestamp_ms"]
        if times.null_count:
            times = times.fill_null(NO_TIME)
        return np.asarray(times).clip(NO_TIME, _TIME_MS_MAX)


def _distinct(values: pa.Array) -> tuple[list[str], np.ndarray]:
    """Return the distinct values, and the index of each value among them."""
    if values[1:].equals(values[:-1]):
        return [values[0].as_py()], np.zeros(len(values), np.int8)
    encoded = values.dictionary_encode()
    return encoded.dictionary.to_pylist(), encoded.indices.to_numpy()
