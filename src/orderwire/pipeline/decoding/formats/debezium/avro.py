"""Avro that a converter of Kafka Connect wrote: its Connect schema, and its plain values."""

import io
import json
from collections.abc import Callable
from functools import partial
from typing import Any

import fastavro

from orderwire.pipeline.decoding.formats.debezium.values import DECIMAL, PRECISION, ConnectField
from orderwire.pipeline.decoding.kinds import DEPTH_MAX
from orderwire.pipeline.decoding.values import UndecodableError

_TYPES = {"int": "int32", "long": "int64", "enum": "string", "fixed": "bytes", "record": "struct"}
_NAMES = {
    "decimal": DECIMAL,
    "date": "io.debezium.time.Date",
    "time-millis": "io.debezium.time.Time",
    "time-micros": "io.debezium.time.MicroTime",
    "timestamp-millis": "io.debezium.time.Timestamp",
    "timestamp-micros": "io.debezium.time.MicroTimestamp",
}
"""For Avro's logical types without a `connect.name`."""
_REASON_MAX = 200


def connect_schema(definition: bytes) -> tuple[ConnectField, Callable[[bytes], Any]]:
    """Return the schema and a function that parses a payload. Both raise UndecodableError."""
    named: dict[str, Any] = {}
    try:
        parts = json.loads(definition, object_hook=_plain)
        *_, root = (fastavro.parse_schema(each, named) for each in parts)
        return _field(root, named, "", 0), partial(_parse, root)
    except Exception as error:  # the library has no common base class
        raise UndecodableError(
            f"the Avro schema is not one of Kafka Connect: {error!r}"[:_REASON_MAX]
        ) from None


def _plain(part: dict[str, Any]) -> dict[str, Any]:
    """Keep fastavro from converting logical types, and from checking defaults."""
    return {"logical" if k == "logicalType" else k: v for k, v in part.items() if k != "default"}


def _field(schema: Any, named: dict[str, Any], name: str, depth: int) -> ConnectField:
    """Refuse types that are recursive or have no bytes, which a payload could repeat endlessly."""
    if isinstance(schema, list):
        (schema,) = (each for each in schema if each != "null")
    if isinstance(schema, str):
        schema = named.get(schema) or {"type": schema}
    empty = schema["type"] == "null" or schema.get("fields") == [] or schema.get("size") == 0
    if empty or depth > DEPTH_MAX:
        raise ValueError(f"field {name} is empty or nested too deeply")
    parameters = schema.get("connect.parameters")
    if not parameters and schema.get("logical") == "decimal":
        parameters = {"scale": schema.get("scale", 0), PRECISION: schema["precision"]}
    items, values = (
        _field(schema[part], named, name, depth + 1) if part in schema else None
        for part in ("items", "values")
    )
    return ConnectField(
        schema.get("connect.type") or _TYPES.get(schema["type"], schema["type"]),
        schema.get("connect.name") or _NAMES.get(schema.get("logical"), schema.get("name")),
        name,
        parameters or {},
        [_field(each["type"], named, each["name"], depth + 1) for each in schema.get("fields", ())],
        items,
        values,
    )


def _parse(schema: Any, payload: bytes) -> Any:
    content = io.BytesIO(payload)
    try:
        record = fastavro.schemaless_reader(content, schema, None)
    except Exception as error:  # the library raises many kinds for corrupt input
        why = f"{type(error).__name__}: {error}"[:_REASON_MAX]
    else:
        if content.tell() == len(payload):
            return record
        why = "it is too long"
    raise UndecodableError(f"the payload does not match its schema ({why})")
