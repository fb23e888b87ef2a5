"""The columns of a table that the page offers, each with the SQL that refers to it.

A request only chooses among these, so none of its text reaches a query. Devices choose the names
of fields, and these are quoted.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

import pyarrow as pa

from orderwire.base import LocalProtocolError
from orderwire.pipeline.log.arrow import HEADERS_TYPE
from orderwire.pipeline.storage.reader.spelling import literal, quoted
from orderwire.records.bridged import REPLAYED, SUPERSEDED, replay_headers
from orderwire.server.console.numbers import path_of

_TOPIC_COLUMNS = ("_topic_name", "_topic")
_DEVICE_COLUMNS = (*_TOPIC_COLUMNS, "_robot", "_publisher", "_source")
_METADATA_NUMBERS = frozenset(
    [
        "_partition",
        "_offset",
        "_timestamp_ms",
        "_stream",
        "_sequence",
        "_stamp_ns",
        "_tombstone",
        "_log_time_ns",
        "_publisher_sequence",
        "__publisher_sequence",
    ]
)
_METADATA_TEXTS = frozenset(("_stream_topic", "_type_name", "_schema_id", "_key_json"))
_RECORD_TIMES = {"_timestamp_ms": "{}::BIGINT * 1000", "_log_time_ns": "{} // 1000"}
"""The integer columns with a record's time, and how to convert each into microseconds."""


class Time(NamedTuple):
    """A column that holds the time of a row."""

    name: str
    kind: pa.DataType

    @property
    def sql(self) -> str:
        """The SQL for the column itself."""
        return _sql((self.name,))

    @property
    def micros(self) -> str:
        """The SQL for the column's value in microseconds since 1970."""
        if pa.types.is_timestamp(self.kind):
            return f"epoch_us({self.sql})"
        return _RECORD_TIMES[self.name].format(self.sql)

    def literal(self, time_us: int, *, before: bool = False) -> str:
        """Return the column's first value from a time on, or its last one before that time."""
        if pa.types.is_timestamp(self.kind):
            return f"make_timestamp({time_us - before:d})"
        first = -(-time_us // 1_000) if self.name.endswith("_ms") else time_us * 1_000
        return f"{min(first - before, 2**63 - 1):d}"


def time_columns(schema: pa.Schema) -> list[Time]:
    """Return the column with a row's time, followed by one for rows that are older than it."""
    stamps = [each.name for each in schema if pa.types.is_timestamp(each.type)]
    integers = {each.name for each in schema if pa.types.is_integer(each.type)}
    # `__time` is the metadata column in a table that has a field named `_time`.
    own = [name for name in ("__time", "_time") if name in stamps][:1]
    names = own + [name for name in _RECORD_TIMES if name in integers][:1] or stamps[:1]
    return [Time(name, schema.field(name).type) for name in names]


def live_conditions(schema: pa.Schema) -> list[str]:
    """Return the conditions that leave out replayed values, which are older than their records."""
    if "_headers" not in schema.names or schema.field("_headers").type != HEADERS_TYPE:
        return []
    headers = [
        f"{{key: {literal(name)}, value: {literal(mark)}}}"
        for name in replay_headers()
        for mark in (REPLAYED, SUPERSEDED)
    ]
    return [f'list_contains(t."_headers", {header}) IS NOT TRUE' for header in headers]


def numeric_columns(schema: pa.Schema) -> dict[str, str]:
    """Return the SQL of each number or boolean, by its path."""
    kinds = pa.types.is_integer, pa.types.is_floating, pa.types.is_decimal, pa.types.is_boolean
    return {
        path_of(steps): _sql(steps)
        for steps, kind in _leaves(schema)
        if steps[0] not in _METADATA_NUMBERS and any(is_kind(kind) for is_kind in kinds)
    }


def column_types(schema: pa.Schema) -> dict[str, pa.DataType]:
    """Return the type of each column, by its path."""
    return {path_of(steps): kind for steps, kind in _leaves(schema)}


def device_columns(schema: pa.Schema) -> dict[str, str]:
    """Return the SQL of each column that may name a device, as text. The default comes first."""
    found = {
        path_of(steps): _sql(steps) if _is_text(kind) else f"CAST({_sql(steps)} AS VARCHAR)"
        for steps, kind in _leaves(schema)
        if _is_text(kind) or pa.types.is_integer(kind)
        if steps[0] not in _METADATA_NUMBERS and steps[0] not in _METADATA_TEXTS
    }
    return {name: found[name] for name in _DEVICE_COLUMNS if name in found} | found


def chosen(offered: Mapping[str, str], name: str | None, table: str, kind: str) -> str:
    """Return the SQL of a column that a request names. Raises LocalProtocolError."""
    if name is None or name not in offered:
        raise LocalProtocolError(f"table {table} has no {kind} {name!r}; choose another")
    return offered[name]


def is_topic_column(name: str | None) -> bool:
    """Return whether a column's values are the names of topics."""
    return name in _TOPIC_COLUMNS


def _is_text(kind: pa.DataType) -> bool:
    return kind in (pa.string(), pa.large_string(), pa.string_view())


def _leaves(
    fields: Iterable[pa.Field], parents: tuple[str, ...] = ()
) -> Iterator[tuple[tuple[str, ...], pa.DataType]]:
    for field in fields:
        if pa.types.is_struct(field.type):
            yield from _leaves(field.type, (*parents, field.name))
        else:
            yield (*parents, field.name), field.type


def _sql(steps: tuple[str, ...]) -> str:
    return f"t.{quoted(steps[0])}" + "".join(f"[{literal(step)}]" for step in steps[1:])
