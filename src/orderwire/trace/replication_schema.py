"""Histories of replicated partitions as an Arrow table, with a version of its own.

A row is an event of one partition, or a part of one: an event's batches and messages are lists, and
a long list spans several rows with the same position. `audit.replicated.history` defines which
event fills which columns.

    1   the events of `audit.replicated.invariants`
    2   + writer, time_ns: several writers per partition, each with its own positions
    3   + log, key, transaction: the events of `audit.replicated.visibility`
"""

import pyarrow as pa

from orderwire.trace.errors import TraceError, TraceVersionError
from orderwire.trace.schema import spark_ddl

HISTORY_VERSION = "3"
"""The history schema version that this release writes."""
READABLE_HISTORIES = ("1", "2", HISTORY_VERSION)
_SINCE = {"writer": 2, "time_ns": 2, "log": 3, "key": 3, "transaction": 3}
HISTORY_KEY = b"orderwire.replication.version"
PARTITION_COLUMNS = ("run_id", "topic", "partition")
"""The key of a partition's history. Each writer's rows are sorted by position, then part."""
LISTS: dict[str, pa.DataType] = {
    "messages": pa.string(),
    "offsets": pa.int64(),
    "firsts": pa.int64(),
    "lasts": pa.int64(),
    "epochs": pa.int32(),
    "digests": pa.int64(),
    "seals": pa.bool_(),
    "counts": pa.int32(),
    "members": pa.int32(),
    "replicas": pa.int32(),
}
"""Columns that hold lists; `counts` has the number of messages of each batch."""

_SCHEMA = pa.schema(
    [
        pa.field("run_id", pa.string(), nullable=False),
        pa.field("topic", pa.string(), nullable=False),
        pa.field("partition", pa.int32(), nullable=False),
        pa.field("position", pa.int64(), nullable=False),
        pa.field("part", pa.int32(), nullable=False),
        pa.field("kind", pa.string(), nullable=False),
        pa.field("who", pa.string()),
        pa.field("broker", pa.int32()),
        pa.field("life", pa.int64()),
        pa.field("acks", pa.int32()),
        pa.field("epoch", pa.int32()),
        pa.field("known_epoch", pa.int32()),
        pa.field("start", pa.int64()),
        pa.field("end", pa.int64()),
        pa.field("high_watermark", pa.int64()),
        pa.field("flag", pa.bool_()),
        pa.field("writer", pa.string()),
        pa.field("time_ns", pa.int64()),
        *(pa.field(name, pa.list_(kind)) for name, kind in LISTS.items()),
        pa.field("log", pa.string()),
        pa.field("key", pa.string()),
        pa.field("transaction", pa.string()),
    ],
    metadata={HISTORY_KEY: HISTORY_VERSION.encode()},
)


def history_schema() -> pa.Schema:
    """Return the Arrow schema, with its version in the metadata."""
    return _SCHEMA


def is_history(schema: pa.Schema) -> bool:
    """Whether a file or record with this schema claims to be such a history."""
    return HISTORY_KEY in (schema.metadata or {})


def check_history(schema: pa.Schema, origin: str) -> None:
    """Check that a schema is a supported history schema.

    Raises TraceVersionError on an unknown version and TraceError on other columns.
    """
    declared = (schema.metadata or {}).get(HISTORY_KEY)
    if declared is None:
        raise TraceError(
            f"{origin} is not a replication history: its metadata lacks {HISTORY_KEY.decode()!r}"
        )
    version = declared.decode(errors="replace")
    if version not in READABLE_HISTORIES:
        raise TraceVersionError(
            f"{origin} is a replication history of version {version!r}; this release reads "
            f"{', '.join(READABLE_HISTORIES)}"
        )
    for field in _SCHEMA:
        if int(version) < _SINCE.get(field.name, 1):
            continue
        at = schema.get_field_index(field.name)
        if at < 0 or schema.field(at).type != field.type:
            raise TraceError(f"{origin}: column {field.name!r} is missing or not {field.type}")


def as_current(table: pa.Table) -> pa.Table:
    """The rows of a checked history of any version, as this release writes them."""
    columns = [
        table.column(field.name)
        if field.name in table.schema.names
        else pa.nulls(table.num_rows, field.type)
        for field in _SCHEMA
    ]
    return pa.Table.from_arrays(columns, schema=_SCHEMA)


def read_history_record(value: pa.Buffer, origin: str) -> pa.Table:
    """The rows in one record of a topic.  Raises TraceError, TraceVersionError."""
    try:
        with pa.ipc.open_stream(value) as reader:
            check_history(reader.schema, origin)
            return as_current(reader.read_all())
    except pa.ArrowInvalid as error:
        raise TraceError(f"{origin} is not an Arrow stream: {error}") from None


def history_ddl() -> str:
    """Return the same columns as a Spark schema."""
    return spark_ddl(_SCHEMA)
