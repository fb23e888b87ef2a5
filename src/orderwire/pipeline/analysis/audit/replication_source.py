"""Reads replication histories from files, a folder or a topic. Needs no Spark."""

from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

import pyarrow as pa
import pyarrow.compute as pc

from orderwire.audit.replicated.history import history_files, read_history_file
from orderwire.base.tabular.locations import S3Path
from orderwire.pipeline.analysis.named_source import Named, NamedTopic, named_source
from orderwire.pipeline.log.client import ReadLimits, read_all
from orderwire.pipeline.log.kafka_client import KafkaClient
from orderwire.pipeline.log.offsets import Watermarks
from orderwire.trace.errors import TraceError
from orderwire.trace.replication_schema import history_schema, is_history, read_history_record


def is_history_source(source: str | Named) -> bool:
    """Whether a source holds replication histories. Raises TraceError or PipelineError."""
    match named_source(source):
        case Path() | S3Path() as path:
            return bool(history_files(path))
        case NamedTopic() as named:
            return _first_is_history(named)
        case _:
            return False


def _first_is_history(named: NamedTopic) -> bool:
    """Return whether the first record found in a topic is a replication history."""
    with closing(KafkaClient(named.client)) as client:
        bounds = client.bounds(client.partitions([named.topic]))
        firsts = {at: Watermarks(low, low + 1) for at, (low, high) in bounds.items() if low < high}
        for _, message in read_all(client, firsts, ReadLimits()):
            return _is_record(message.value())
    return False


def _is_record(value: bytes | None) -> bool:
    try:
        with pa.ipc.open_stream(pa.py_buffer(value or b"")) as reader:
            return is_history(reader.schema)
    except (pa.ArrowInvalid, OSError):
        return False


def _read_topic(named: NamedTopic) -> pa.Table:
    """All rows of a topic, in memory, without Spark.  Raises TraceError, PipelineError."""
    tables = []
    with closing(KafkaClient(named.client)) as client:
        bounds = client.bounds(client.partitions([named.topic]))
        for _, message in read_all(client, bounds, ReadLimits()):
            value = pa.py_buffer(message.value() or b"")
            tables.append(read_history_record(value, f"{named.topic}@{message.offset()}"))
    if not tables:
        raise TraceError(f"topic {named} is empty")
    return pa.concat_tables(tables)


def read_histories(source: str | Named, clients: str | Named | None = None) -> pa.Table:
    """Read all rows of a source into memory. Raises TraceError or PipelineError.

    With `clients`, add the clients' history. The source's rows are then limited to the topics in
    that history, and take its run id.
    """
    table = _read(source)
    if clients is None:
        return table
    own = _read(clients)
    told = pc.unique(own.column("topic"))
    table = table.filter(pc.is_in(table.column("topic"), told))
    run_id = one_run(pc.unique(own.column("run_id")).to_pylist(), clients)
    field = history_schema().field("run_id")
    table = table.set_column(0, field, pa.array([run_id] * table.num_rows, field.type))
    return pa.concat_tables([table, own])


def one_run(runs: Sequence[str], source: str | Named) -> str:
    """Return the run id for the brokers' rows. Raises TraceError unless there is exactly one."""
    if len(runs) != 1:
        raise TraceError(
            f"{source} holds histories of {len(runs)} runs; expected only the run of the"
            " brokers' history"
        )
    return runs[0]


def _read(source: str | Named) -> pa.Table:
    match named_source(source):
        case NamedTopic() as named:
            return _read_topic(named)
        case Path() | S3Path() as path:
            return pa.concat_tables([read_history_file(file) for file in history_files(path)])
        case lake:
            raise TraceError(f"{lake.root} is a lake: it holds no replication history")
