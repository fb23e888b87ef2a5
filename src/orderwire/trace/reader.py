"""Reading and writing whole traces: a file, a folder of files, or the bytes of a topic record."""

from collections.abc import Callable, Iterable

import pyarrow as pa

from orderwire.base.tabular.locations import (
    Location,
    files_under,
    locate,
    open_input,
)
from orderwire.trace.errors import TraceError
from orderwire.trace.events import Event
from orderwire.trace.schema import (
    check_schema,
    sort_trace,
    table_from_events,
    up_to_date,
)
from orderwire.trace.sinks import IPC_COMPRESSION, open_sink

_IPC_MAGIC = b"ARROW1\0\0"
_STREAM_MAGIC = b"\xff\xff\xff\xff"
_PARQUET_MAGIC = b"PAR1"
TRACE_SUFFIXES = (".arrow", ".parquet")


def read_trace(path: Location | str) -> pa.Table:
    """Read a trace from a file or directory.

    If the writer of an Arrow IPC file was killed, its complete batches are read.

    Args:
        path: An Arrow IPC or Parquet file, or a directory to search recursively for `.arrow` and
            `.parquet` files. It may be a `file://` or `s3://` URL.

    Returns:
        The events in the current schema, sorted by run, process and position.

    Raises:
        TraceVersionError: The schema version is not supported.
        TraceError: A file is not a trace, or the directory has no trace files.
        OSError: A file cannot be read.
    """
    return sort_trace(pa.concat_tables([_read_file(file) for file in trace_files(path)]))


def trace_files(location: Location | str) -> list[Location]:
    """Return a file itself, or the trace files below a folder. Raises TraceError if it has none."""
    path = locate(location)
    if not path.is_dir():
        return [path]
    if files := [file for file in files_under(path) if file.suffix in TRACE_SUFFIXES]:
        return files
    raise TraceError(
        f"no trace in {path}: it has no file that ends in {' or '.join(TRACE_SUFFIXES)}"
    )


def write_trace(path: Location | str, trace: pa.Table | Iterable[Event]) -> None:
    """Sort a trace and write it to a file.

    Args:
        path: An `.arrow` or `.parquet` file. An existing file is overwritten.
        trace: A trace table or events.

    Raises:
        TraceError: The file suffix or the table's schema is not supported.
    """
    table = trace if isinstance(trace, pa.Table) else table_from_events(trace)
    ordered = sort_trace(up_to_date(table, "this table"))
    with open_sink(path) as sink:
        for batch in ordered.to_batches(max_chunksize=65_536):
            sink.write(batch)


def record_bytes(batch: pa.RecordBatch) -> bytes:
    """Encode a batch as the value of one Kafka record.

    Args:
        batch: A batch of trace events.

    Returns:
        An Arrow IPC stream that `read_record` decodes.
    """
    buffer = pa.BufferOutputStream()
    options = pa.ipc.IpcWriteOptions(compression=IPC_COMPRESSION, use_threads=False)
    with pa.ipc.new_stream(buffer, batch.schema, options=options) as writer:
        writer.write_batch(batch)
    value: bytes = buffer.getvalue().to_pybytes()
    return value


def read_record(value: bytes | memoryview, origin: str = "this record") -> pa.Table:
    """Decode the value of one Kafka record of a trace topic.

    Args:
        value: An Arrow IPC stream, as produced by `record_bytes`.
        origin: Description of the record for error messages.

    Returns:
        The events in the current schema, in their recorded order.

    Raises:
        TraceVersionError: The schema version is not supported.
        TraceError: The value is not a trace.
    """
    try:
        with pa.ipc.open_stream(pa.py_buffer(value)) as reader:
            check_schema(reader.schema, origin)
            return up_to_date(reader.read_all(), origin)
    except (pa.ArrowInvalid, OSError) as error:
        if bytes(memoryview(value)[:4]) == _STREAM_MAGIC:
            raise TraceError(f"{origin} is corrupt: {error}") from None
        raise TraceError(
            f"{origin} is not an Arrow IPC stream, so it holds no trace. To record one, create "
            "participants with trace=Trace(run=…, brokers=…), and use the topic orderwire.trace"
        ) from None


def _read_file(path: Location) -> pa.Table:
    with open_input(path) as file:
        magic = file.read(8)
    if magic[:4] == _PARQUET_MAGIC:
        import pyarrow.parquet as pq  # not before it is needed: it is slow to import

        try:
            table = pq.read_table(open_input(path), partitioning=None)
        except pa.ArrowInvalid as error:
            raise TraceError(
                f"{path} is a corrupt Parquet file: {error}. Parquet is unreadable if its writer "
                "is killed; trace to .arrow to keep partial traces"
            ) from None
    elif magic == _IPC_MAGIC:
        table = read_ipc(path, check_schema)
    else:
        raise TraceError(
            f"{path} is neither an Arrow IPC nor a Parquet file: it starts with {magic!r}"
        )
    return up_to_date(table, str(path))


def read_ipc(path: Location, check: Callable[[pa.Schema, str], None]) -> pa.Table:
    """Return the batches of an Arrow IPC file, also of one whose writer was killed.

    `check(schema, origin)` may refuse it.  Raises TraceError when it cannot be read at all.
    """
    try:
        reader = pa.ipc.open_file(open_input(path))
    except pa.ArrowInvalid:
        return _read_without_footer(path, check)
    check(reader.schema, str(path))
    return reader.read_all()


def _read_without_footer(path: Location, check: Callable[[pa.Schema, str], None]) -> pa.Table:
    """Read an IPC file without its footer: after the magic it is a stream."""
    content = pa.py_buffer(path.read_bytes())
    try:
        reader = pa.ipc.open_stream(content[len(_IPC_MAGIC) :])
    except (pa.ArrowInvalid, OSError) as error:
        raise TraceError(f"{path} is not a readable Arrow file: {error}") from None
    check(reader.schema, str(path))
    batches = []
    while True:
        try:
            batches.append(reader.read_next_batch())
        except StopIteration:
            break
        except (pa.ArrowInvalid, OSError):
            break  # the last batch was torn off; everything before it is whole
    return pa.Table.from_batches(batches, reader.schema)
