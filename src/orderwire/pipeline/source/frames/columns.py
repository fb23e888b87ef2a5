"""The columns of a typed DataFrame: the records' fields, followed by metadata."""

from collections import Counter
from collections.abc import Iterable

import pyarrow as pa
from msgspec.structs import replace
from pyspark.sql.types import ArrayType, DataType, MapType, StructField, StructType, VariantType

from orderwire.pipeline.decoding import assembly, kinds
from orderwire.pipeline.decoding.formats.debezium.marks import CHANGE, INEXACT
from orderwire.pipeline.decoding.kinds import Kind
from orderwire.pipeline.errors import OptionError
from orderwire.pipeline.source.options import DecodeOptions
from orderwire.pipeline.spark.compat import arrow_schema, spark_schema

RAW = kinds.METADATA.field("_raw")
ERROR = pa.field("_error", pa.string())
"""Why the record in `_raw` does not fit. A table has a dead letter or another column for it."""
ROW_NUMBERS = (pa.field("_row_index", pa.int32()), pa.field("_row_count", pa.int32()))
"""A row's position among those of its record, and their number. They reveal a missing reading."""


def metadata_columns(decode: DecodeOptions) -> pa.Schema:
    """Return the metadata columns. They depend only on the options, so a restart keeps them."""
    chosen = assembly.format_of(decode)
    last = [ERROR, *ROW_NUMBERS] if decode.row_numbers else [ERROR]
    if chosen.table_columns is not None:
        kept = [column for column in chosen.table_columns if column.name in kinds.METADATA.names]
        return pa.schema([*kept, RAW, *last])
    columns = [*kinds.METADATA]
    if decode.decode_keys or decode.key_schema_file or chosen.is_change_feed:
        columns += [kinds.KEY_JSON, kinds.KEY_IDENTITY]
    return pa.schema([*columns, *chosen.extra_columns, *kinds.NAME_COLUMNS, *last])


def all_columns(fields: str, decode: DecodeOptions) -> str:
    """Add the metadata columns to fields in DDL. Only Spark's JVM can parse the result."""
    metadata = as_ddl(spark_schema(metadata_columns(decode)))
    return f"{fields}\n, {metadata}" if fields else metadata


def fields_of(record: Kind) -> StructType:
    """Return the columns of a record's fields."""
    return spark_schema(pa.schema(kinds.arrow_fields(record)))


def as_ddl(fields: Iterable[StructField]) -> str:
    """Return text such as ``"`celsius` double"``."""
    return ", ".join(f"`{f.name.replace('`', '``')}` {_type_ddl(f.dataType)}" for f in fields)


def _type_ddl(data_type: DataType) -> str:
    """Return a type as DDL. Unlike `simpleString`, this quotes the names of nested fields."""
    match data_type:
        case StructType():
            return f"struct<{as_ddl(data_type)}>"
        case ArrayType():
            return f"array<{_type_ddl(data_type.elementType)}>"
        case MapType():
            return f"map<string, {_type_ddl(data_type.valueType)}>"
    return data_type.simpleString()


def declared_fields(schema: StructType, decode: DecodeOptions) -> StructType:
    """Return the columns that are not metadata. Raises OptionError for unusable columns."""
    metadata = metadata_columns(decode)
    fields = []
    for name, count in Counter(map(str.lower, schema.names)).items():
        if count > 1:
            raise OptionError(
                f"the schema has the column {name!r} twice; the option schema adds the metadata "
                "columns itself"
            )
    if decode.schema is not None and ERROR.name not in schema.names:
        raise OptionError("give either the option schema or .schema(), not both")
    for field in schema:
        if not field.nullable:
            raise OptionError(f"column {field.name!r} can be null; declare it without NOT NULL")
        if field.name.lower() not in metadata.names:
            _refuse_variants(field.name, field.dataType)
            fields.append(field)
            continue
        column = metadata.field(field.name.lower())
        if arrow_schema(StructType([field])).field(0).type != column.type:
            raise OptionError(
                f"{field.name!r} is the metadata column "
                f"{as_ddl(spark_schema(pa.schema([column])))}; declare it with that type"
            )
    return StructType(fields)


def _refuse_variants(column: str, data_type: DataType) -> None:
    match data_type:
        case VariantType():
            raise OptionError(
                f"column {column!r} has a variant; declare it as string, which takes objects and "
                "arrays as JSON text, and apply parse_json"
            )
        case StructType():
            for field in data_type:
                _refuse_variants(column, field.dataType)
        case ArrayType():
            _refuse_variants(column, data_type.elementType)
        case MapType():
            _refuse_variants(column, data_type.valueType)


def fixed_kind(decode: DecodeOptions, chosen: StructType) -> Kind | None:
    """Return the format's own fields, if it fixes them. Raises OptionError if others are chosen."""
    columns = assembly.format_of(decode).columns
    if columns is None:
        return None
    kind = kinds.merge(kinds.EMPTY, columns)
    known = {field.name: field for field in fields_of(kind)}
    for field in chosen:
        if field.name not in known or field.dataType != known[field.name].dataType:
            raise OptionError(
                f"decode={decode.payload_format} has no column {as_ddl([field])}; choose from "
                f"{as_ddl(known.values())}"
            )
    return replace(kind, notation=assembly.declarations(decode).notation)


def frozen(inferred: Kind, decode: DecodeOptions) -> Kind:
    """Fix the types of an inferred record, because a DataFrame cannot widen a column."""

    kind = kinds.as_frozen(kinds.settled(inferred), frozen=True)
    kind = kinds.transformed(kind, _with_stored_fields)
    own = {INEXACT.name, CHANGE.name, *metadata_columns(decode).names}
    taken = own | {column.lower() for column, _ in kind.fields.values()}
    fields = dict(kind.fields)
    for name, (column, each) in kind.fields.items():
        if column.lower() in own:
            while column.lower() in taken:
                column += "_2"
            taken.add(column.lower())
            fields[name] = column, each
    return replace(kind, fields=fields)


def _with_stored_fields(struct: Kind, _: object) -> Kind:
    """Remove the fields without any column, and fix those that have only stray columns.

    The sample may have had only placeholders, such as `""`, for a field. If a later record decided
    its type, the following values would no longer reach the DataFrame's stray column.
    """
    strays = kinds.strays_of(struct)
    fields = {}
    for name, (column, kind) in struct.fields.items():
        if kinds.is_stored(kind):
            fields[name] = column, kind
        elif name in strays:
            fields[name] = column, kinds.ONLY_STRAYS
    return replace(struct, fields=fields)
