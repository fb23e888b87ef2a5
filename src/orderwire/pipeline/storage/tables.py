"""The schemas of the lake's built-in tables, shared by writers and readers.

Times are integer nanoseconds, because Spark's timestamps have only microsecond precision.
"""

from collections.abc import Mapping

import msgspec
import pyarrow as pa

from orderwire.pipeline.log.arrow import RAW_RECORD
from orderwire.trace.schema import arrow_schema
from orderwire.trace.violation_schema import VIOLATIONS

DEAD_SUFFIX = "_dead_letters"
"""Ends the name of a typed table's dead-letter table."""
DECLARED = "orderwire.declared"
"""A table property with the declared fields, as a `Kind` in JSON."""
SHIFTS = "orderwire.shifts"
"""A table property with the values of `--shifts`, separated by commas."""
UPSERT = "orderwire.upsert"
"""A table property that is `true` if the table has one row per key."""


class TableSettings(msgspec.Struct, frozen=True, kw_only=True):
    """One table of the lake."""

    schema: pa.Schema
    sorted_by: tuple[str, ...]
    """The sort order within a file, which lets readers skip row groups."""
    statistics: tuple[str, ...]
    """The columns whose minimum and maximum per file are kept in the table's log."""


def _plain(schema: pa.Schema) -> pa.Schema:
    """Make every column nullable and drop its metadata, as a Delta table reports its schema."""
    return pa.schema([pa.field(field.name, field.type) for field in schema])


TABLES: Mapping[str, TableSettings] = {
    "raw_messages": TableSettings(
        schema=RAW_RECORD,
        sorted_by=("topic", "partition", "offset"),
        statistics=("topic", "partition", "offset", "timestamp_ms"),
    ),
    "events": TableSettings(
        schema=_plain(arrow_schema()),
        sorted_by=("run_id", "time_ns", "process", "position"),
        statistics=("run_id", "time_ns", "process", "position"),
    ),
    "dests": TableSettings(
        schema=pa.schema(
            [
                ("run_id", pa.string()),
                ("source", pa.int32()),
                ("number", pa.int64()),
                ("destination", pa.int32()),
            ]
        ),
        sorted_by=("run_id", "source", "number", "destination"),
        statistics=("run_id", "source", "number"),
    ),
    "violations": TableSettings(
        schema=_plain(VIOLATIONS),
        sorted_by=("run_id", "time_ns", "process", "position"),
        statistics=("run_id", "time_ns", "process"),
    ),
    "metrics": TableSettings(
        schema=pa.schema(
            [
                ("run_id", pa.string()),
                ("member", pa.int32()),  # null: the whole run
                ("window_start_ns", pa.int64()),  # null: the whole time
                ("window_ns", pa.int64()),
                ("metric", pa.string()),
                ("unit", pa.string()),
                ("value", pa.float64()),
                ("samples", pa.int64()),
                ("sketch", pa.binary()),  # KLL sketch, where windows are to be merged
            ]
        ),
        sorted_by=("run_id", "metric", "member", "window_start_ns"),
        statistics=("run_id", "metric"),
    ),
    "runs": TableSettings(
        schema=pa.schema(
            [
                ("key", pa.string()),
                ("config", pa.string()),
                ("seed", pa.int64()),
                ("status", pa.string()),
                ("error", pa.string()),
                ("seconds", pa.float64()),
                ("attempt", pa.int32()),
                ("metrics", pa.string()),
            ]
        ),
        sorted_by=("key",),
        statistics=("key",),
    ),
    "copies_summary": TableSettings(
        schema=pa.schema(
            [
                ("run_id", pa.string()),
                ("source", pa.int32()),
                ("destination", pa.int32()),
                ("intended", pa.int64()),
                ("delivered", pa.int64()),
                ("discarded", pa.int64()),
                ("duplicates", pa.int64()),
                ("missing", pa.int64()),
            ]
        ),
        sorted_by=("run_id", "source", "destination"),
        statistics=("run_id",),
    ),
}


def is_undecoded(schema: pa.Schema) -> bool:
    """Return whether rows are whole records, as raw messages and dead letters are."""
    names = set(schema.names)
    has_record = "_topic" not in names and {"topic", "key", "value"} <= names
    return has_record and bool(schema.field("value").type == pa.binary())
