"""The reader of a writer's schema."""

from collections.abc import Sequence
from contextlib import suppress
from functools import lru_cache, partial, reduce
from operator import getitem
from typing import Literal

import msgspec
import pyarrow as pa

from orderwire.base.parsing import UNREADABLE
from orderwire.pipeline.decoding import kinds
from orderwire.pipeline.decoding.encodings import columns
from orderwire.pipeline.decoding.encodings.columns import Column, Nesting, PayloadReader, ValueRows
from orderwire.pipeline.decoding.kinds import VALUE
from orderwire.records.schemas import FieldType, Schema, SchemaError
from orderwire.records.schemas.fields import Fit

LIBRARIES = {
    "avro": ("fastavro",),
    "cdr": ("rosbags", "typing_extensions"),
    "protobuf": ("google.protobuf",),
    "ros1": ("rosbags", "typing_extensions"),
}
"""What executors need for each encoding."""
RAW = Schema("", "raw")
"""Its payloads become rows that have only `_raw`."""


def unnamed_schema(encoding: Literal["avro", "json", "protobuf"], definition: bytes) -> Schema:
    """Return the schema of a definition in its encoding's own language."""
    return Schema("", encoding, "jsonschema" if encoding == "json" else encoding, definition)


@lru_cache(1_024)
def reader_of(
    schema: Schema, indexes: Sequence[int] = (0,), *, framed: bool = False, fit: Fit = Fit.ESTIMATED
) -> PayloadReader:
    """Return the reader for a writer's schema. Raises SchemaError.

    Args:
        schema: The writer's schema.
        indexes: They select the message of a Protobuf schema that has no name.
        framed: The payloads come from one of Confluent's serializers.
        fit: Which spare bytes a CDR payload may have.
    """
    if schema == RAW:
        return PayloadReader(kinds.EMPTY, _keep_raw)
    if schema.encoding == "avro":
        from orderwire.pipeline.decoding.encodings import avro

        return avro.reader(schema.definition, framed=framed)
    if schema.encoding == "protobuf":
        from orderwire.pipeline.decoding.encodings import protobuf

        try:
            name = schema.name or protobuf.message_name(schema.definition, indexes)
            return protobuf.reader(name, schema.definition)
        except Exception as error:  # the library has no common base class
            raise SchemaError(
                f"invalid Protobuf schema {schema.name}".strip() + f": {error}"
            ) from None
    if schema.encoding in ("json", "npy"):
        return PayloadReader(kinds.of_json(schema), name=schema.name or _title(schema.definition))
    return _ros_reader(schema, fit)


def _ros_reader(schema: Schema, fit: Fit) -> PayloadReader:
    read_one = schema.reader()  # first, because it explains a missing library
    from orderwire.pipeline.decoding.encodings.cdr_bulk import CdrBulkReader

    column = columns.deepest(partial(_column, schema.field_type(), ()))
    if not column.kind.fields:
        column = columns.struct({VALUE: column})
    in_bulk = CdrBulkReader(schema, column, fit)

    def read(payloads: pa.Array, rows: ValueRows) -> pa.Array:
        if schema.encoding == "cdr" and (records := in_bulk.read(payloads, rows)) is not None:
            return records
        messages = []
        for at, payload in enumerate(payloads.to_pylist()):
            message, is_complete = read_one(payload, fit)
            messages.append(message)
            if not is_complete:
                rows.lose(at)
        return column.build(messages, rows)

    return PayloadReader(column.kind, read, name=schema.name, is_ros=True)


def _title(definition: bytes) -> str:
    """Return the title of a JSON Schema, or of the one that it only refers to."""
    with suppress(*UNREADABLE, LookupError, TypeError, AttributeError):
        node = root = msgspec.json.decode(definition)
        for _ in range(kinds.DEPTH_MAX):
            if isinstance(title := node.get("title"), str):
                return title
            node = reduce(getitem, node["$ref"].split("/")[1:], root)
    return ""


def _keep_raw(payloads: pa.Array, rows: ValueRows) -> pa.Array:
    rows.lose(slice(None))
    return pa.nulls(len(payloads), pa.struct([]))


def _column(described: FieldType, above: tuple[str, ...], nesting: Nesting) -> Column:
    def inner(part: FieldType) -> Column:
        return _column(part, (*above, " "), nesting)

    match described.kind:
        case "struct" if nesting.expands(columns.UNNAMED, above, len(described.fields)):
            return columns.record({name: inner(each) for name, each in described.fields})
        case "list" if described.item and nesting.expands(columns.UNNAMED, above, fields=1):
            return columns.array(inner(described.item))
        case "map" if described.item and nesting.expands(columns.UNNAMED, above, fields=1):
            return columns.mapping(columns.scalar("string"), inner(described.item))
        case "struct" | "list" | "map" | "json":
            return columns.as_json()
    return columns.scalar(described.kind)
