"""Recordings of the samples a participant received, for inspection or timed replay.

A recording is an Arrow IPC file with one row per sample, in delivery order. The schema's metadata
holds the order QoS of the rows that specify none.
"""

from collections.abc import Sequence
from pathlib import Path

import msgspec
import pyarrow as pa

from orderwire.base import OrderwireError, parsed
from orderwire.base.paths import local_path
from orderwire.messaging.qos import DeltaCausal, Fifo, Order, Published, SelectiveTotal, Unordered
from orderwire.messaging.samples import Sample
from orderwire.net.fork import close_on_fork
from orderwire.trace.errors import TraceError
from orderwire.trace.reader import read_ipc
from orderwire.trace.sinks import Closing

RECORDING_VERSION = b"3"
_READABLE_VERSIONS = (b"1", b"2", RECORDING_VERSION)
"""Version 2 added `lifetime_ns`, and version 3 the columns after it."""
BATCH_SAMPLES = 1_024
BATCH_BYTES = 4 << 20
"""A batch is written when it reaches either limit."""

_VERSION_KEY = b"orderwire.recording.version"
_ORDER_KEY = b"orderwire.recording.order"
decode_order = msgspec.json.Decoder(
    Unordered | Fifo | DeltaCausal | Published | SelectiveTotal
).decode
_FIELDS = [
    pa.field("topic", pa.string(), nullable=False),
    pa.field("source", pa.string(), nullable=False),
    pa.field("number", pa.int64(), nullable=False),
    pa.field("stamp_ns", pa.int64(), nullable=False),
    pa.field("arrived_ns", pa.int64(), nullable=False),
    pa.field("delivered_ns", pa.int64(), nullable=False),
    pa.field("data", pa.large_binary(), nullable=False),
    pa.field("lifetime_ns", pa.int64()),
    pa.field("key", pa.binary()),
    pa.field("headers", pa.map_(pa.string(), pa.binary())),
    pa.field("replayed", pa.bool_()),
    pa.field("order", pa.string()),
]


class RecordingError(OrderwireError):
    """The file is not a readable recording."""


def recording_path(location: Path | str) -> Path:
    """Validate the name of a recording. Raises RecordingError or UnsupportedLocationError."""
    path = local_path(location)
    if path.suffix != ".arrow":
        raise RecordingError(f"a recording is an Arrow file: end {str(location)!r} with .arrow")
    return path


class RecordingWriter(Closing):
    """Write samples whose data are bytes. Complete batches survive a crash."""

    def __init__(self, path: Path | str, order: Order, *, overwrite: bool = True) -> None:
        """Create the file. With `overwrite=False`, an existing one raises FileExistsError."""
        self.path = recording_path(path)
        self.samples = 0
        self.data_bytes = 0
        self._rows: list[Sample] = []
        self._orders: list[bytes | None] = []
        self._bytes = 0
        self._failure: OSError | None = None
        metadata = {_VERSION_KEY: RECORDING_VERSION, _ORDER_KEY: msgspec.json.encode(order)}
        self._schema = pa.schema(_FIELDS, metadata=metadata)
        self._file = self.path.open("wb" if overwrite else "xb")
        close_on_fork(self._file)
        options = pa.ipc.IpcWriteOptions(compression="lz4")
        self._writer = pa.ipc.new_file(self._file, self._schema, options=options)

    def add(self, sample: Sample, order: Order | None = None) -> None:
        """Buffer a sample, with its order if that may differ from the recording's."""
        self._orders.append(None if order is None else msgspec.json.encode(order))
        self._rows.append(sample)
        self.samples += 1
        self.data_bytes += len(sample.data)
        self._bytes += len(sample.data)
        if len(self._rows) >= BATCH_SAMPLES or self._bytes >= BATCH_BYTES:
            self.flush()

    def flush(self) -> None:
        """Write the buffered samples. After a failed write, every call raises its OSError."""
        rows, self._rows, self._bytes = self._rows, [], 0
        orders, self._orders = self._orders, []
        if self._failure is not None:
            raise self._failure
        if rows:
            columns: list[Sequence[object]] = [
                [row.topic for row in rows],
                [row.source for row in rows],
                [row.number for row in rows],
                [row.stamp for row in rows],
                [row.arrived for row in rows],
                [row.delivered for row in rows],
                [row.data for row in rows],
                [row.lifetime_ns for row in rows],
                [row.key for row in rows],
                [list(row.headers.items()) for row in rows],
                [row.replayed for row in rows],
                orders,
            ]
            arrays = [
                pa.array(column, field.type) for column, field in zip(columns, _FIELDS, strict=True)
            ]
            try:
                self._writer.write_batch(pa.record_batch(arrays, schema=self._schema))
                self._file.flush()
            except OSError as error:
                self._failure = error
                raise

    def close(self) -> None:
        """Write the buffered samples and the footer."""
        if not self._file.closed:
            with self._file:
                self.flush()
                self._writer.close()


class Recording:
    """A loaded recording: its order, and a table with one row per sample."""

    def __init__(self, path: Path | str) -> None:
        """Raises RecordingError and OSError."""
        try:
            self.table = read_ipc(local_path(path), _check)
        except TraceError as error:
            raise RecordingError(str(error)) from None
        for field in _FIELDS:
            if field.nullable and field.name not in self.table.schema.names:
                none = pa.nulls(self.table.num_rows, field.type)
                self.table = self.table.append_column(field.name, none)
        self.orders: dict[str | None, Order] = {
            text: parsed(
                decode_order,
                text or self.table.schema.metadata[_ORDER_KEY],
                f"{path} has no valid order QoS",
                RecordingError,
            )
            for text in self.table["order"].unique().to_pylist() or [None]
        }
        """The order for each value of the column `order`."""
        self.order = next(iter(self.orders.values()))
        """The order of the first sample."""


def _check(schema: pa.Schema, origin: str) -> None:
    metadata = schema.metadata or {}
    version = metadata.get(_VERSION_KEY)
    if version not in _READABLE_VERSIONS or _ORDER_KEY not in metadata:
        raise RecordingError(
            f"{origin} is not a recording of version"
            f" {' or '.join(known.decode() for known in _READABLE_VERSIONS)}:"
            f" {'it has no version' if version is None else f'version {version.decode()}'}"
        )
