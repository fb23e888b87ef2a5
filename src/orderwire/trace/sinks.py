"""Where batches of a trace go: an Arrow IPC file, a Parquet file, or memory.

A sink takes batches in order from one thread. A batch may still be buffered when `write` returns,
and is readable once `close` has returned.
"""

from types import TracebackType
from typing import Protocol, Self

import pyarrow as pa

from orderwire.base.tabular.locations import (
    Location,
    locate,
    open_output,
)
from orderwire.trace.errors import TraceError
from orderwire.trace.schema import arrow_schema, sort_trace

ROW_GROUP_EVENTS = 131_072
"""Rows of one Parquet row group: small enough to sort in memory, large enough to compress well."""

IPC_COMPRESSION = "lz4"
"""lz4 costs a batch a third of what zstd costs; a trace is written while protocols run."""
PARQUET_COMPRESSION = "zstd"

FILE_BUFFER_BYTES = 1 << 18
"""An Arrow file's write buffer. It is flushed after each batch, which takes one or two writes."""


class Sink(Protocol):
    """A destination for trace batches. Tracers in the same thread may share one."""

    def write(self, batch: pa.RecordBatch) -> None:
        """Accept the next batch.

        Args:
            batch: A batch of trace events.

        Raises:
            TraceError: The sink is closed, or an earlier batch was lost.
            OSError: Writing failed.
        """
        ...

    def close(self) -> None:
        """Finish writing all batches, and raise if any was lost. Closing twice has no effect."""
        ...


class Closing:
    """A context manager that calls `close` on exit."""

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

    def close(self) -> None:
        """Close. Closing twice has no effect."""
        raise NotImplementedError


class MemorySink(Closing):
    """A sink that keeps batches in memory, in the list `batches`."""

    def __init__(self) -> None:
        self.batches: list[pa.RecordBatch] = []

    def write(self, batch: pa.RecordBatch) -> None:
        """Store a batch.

        Args:
            batch: A batch of trace events.
        """
        self.batches.append(batch)

    def close(self) -> None:
        """Do nothing; the batches remain available."""

    def table(self) -> pa.Table:
        """Return all events so far, sorted by run, process and position."""
        return sort_trace(pa.Table.from_batches(self.batches, arrow_schema()))


class IpcFileSink(Closing):
    """A sink that writes each batch to an Arrow IPC file immediately.

    If the process is killed, `read_trace` can still read the complete batches.

    Args:
        path: The file to create or overwrite.
    """

    def __init__(self, path: Location | str) -> None:
        self.path = locate(path)
        # A native Arrow file: a Python one would take the GIL for each of a hundred buffers.
        self._file = pa.BufferedOutputStream(open_output(self.path), FILE_BUFFER_BYTES)
        options = pa.ipc.IpcWriteOptions(compression=IPC_COMPRESSION, use_threads=False)
        self._writer = pa.ipc.new_file(self._file, arrow_schema(), options=options)
        self._open = True

    def write(self, batch: pa.RecordBatch) -> None:
        """Append a batch to the file.

        Args:
            batch: A batch of trace events.

        Raises:
            TraceError: The sink is closed.
        """
        _refuse_closed(self._open, self.path)
        self._writer.write_batch(batch)
        self._file.flush()

    def close(self) -> None:
        """Write the footer and close the file."""
        if self._open:
            self._open = False
            self._writer.close()
            self._file.close()


class ParquetFileSink(Closing):
    """A sink that writes a Parquet file, which is readable only after `close`.

    Each row group is sorted by run, process and position.

    Args:
        path: The file to create or overwrite.
        row_group_events: Events per row group. They are buffered until the group is full.
    """

    def __init__(self, path: Location | str, *, row_group_events: int = ROW_GROUP_EVENTS) -> None:
        assert row_group_events > 0
        import pyarrow.parquet as pq  # not before it is needed: it is slow to import

        self.path = locate(path)
        self._row_group_events = row_group_events
        self._waiting: list[pa.RecordBatch] = []
        self._waiting_events = 0
        self._file = open_output(self.path)
        self._writer = pq.ParquetWriter(
            self._file, arrow_schema(), compression=PARQUET_COMPRESSION, store_schema=True
        )
        self._open = True

    def write(self, batch: pa.RecordBatch) -> None:
        """Buffer a batch and write any full row groups.

        Args:
            batch: A batch of trace events.

        Raises:
            TraceError: The sink is closed.
        """
        _refuse_closed(self._open, self.path)
        self._waiting.append(batch)
        self._waiting_events += batch.num_rows
        while self._waiting_events >= self._row_group_events:
            self._write_group()

    def close(self) -> None:
        """Write the buffered events and the footer, and close the file."""
        if self._open:
            self._open = False
            while self._waiting_events:
                self._write_group()
            self._writer.close()
            self._file.close()

    def _write_group(self) -> None:
        table = pa.Table.from_batches(self._waiting, arrow_schema())
        group = table.slice(0, self._row_group_events)
        rest = table.slice(group.num_rows)
        self._writer.write_table(sort_trace(group), row_group_size=self._row_group_events)
        self._waiting = rest.to_batches()
        self._waiting_events = rest.num_rows


def open_sink(path: Location | str) -> IpcFileSink | ParquetFileSink:
    """Open a file sink, choosing the format by suffix.

    Args:
        path: An `.arrow` or `.parquet` file to create or overwrite.

    Returns:
        An `IpcFileSink` or a `ParquetFileSink`.

    Raises:
        TraceError: The suffix is not supported.
    """
    suffix = locate(path).suffix
    if suffix == ".arrow":
        return IpcFileSink(path)
    if suffix == ".parquet":
        return ParquetFileSink(path)
    raise TraceError(f"cannot infer the trace format from {str(path)!r}: use .arrow or .parquet")


def _refuse_closed(is_open: bool, path: Location) -> None:
    if not is_open:
        raise TraceError(f"the trace file {path} is already closed")
