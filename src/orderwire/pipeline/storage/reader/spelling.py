"""Names, values and types in DuckDB's SQL."""

import re

import pyarrow as pa

from orderwire.pipeline.errors import LakeError

_TYPES = {
    pa.null(): "INTEGER",
    pa.bool_(): "BOOLEAN",
    pa.int8(): "TINYINT",
    pa.int16(): "SMALLINT",
    pa.int32(): "INTEGER",
    pa.int64(): "BIGINT",
    pa.float32(): "FLOAT",
    pa.float64(): "DOUBLE",
    pa.string(): "VARCHAR",
    pa.binary(): "BLOB",
    pa.date32(): "DATE",
}


def quoted(name: str) -> str:
    """Return an identifier."""
    return '"' + name.replace('"', '""') + '"'


def literal(value: object) -> str:
    """Return bytes as a BLOB, and any other value as text that a cast can convert."""
    if value is None:
        return "NULL"
    if isinstance(value, bytes):
        return f"unhex('{value.hex()}')"
    text = "'" + str(value).encode(errors="replace").decode().replace("'", "''") + "'"
    return "(" + text.replace("\0", "' || chr(0) || '") + ")" if "\0" in text else text


def as_pattern(path: str) -> str:
    """Return the pattern that matches only this local path."""
    return re.sub(r"[*?\[]", r"[\g<0>]", path)


def is_instant(kind: pa.DataType) -> bool:
    """Return whether this is a timestamp with a time zone."""
    return bool(pa.types.is_timestamp(kind) and kind.tz)


def type_name(kind: pa.DataType) -> str:
    """Return the type of a table's column. Raises LakeError."""
    if kind in _TYPES:
        return _TYPES[kind]
    if pa.types.is_timestamp(kind):
        return "TIMESTAMPTZ" if kind.tz else "TIMESTAMP"
    if pa.types.is_decimal(kind):
        return f"DECIMAL({kind.precision}, {kind.scale})"
    if pa.types.is_struct(kind):
        return f"STRUCT({', '.join(f'{quoted(it.name)} {type_name(it.type)}' for it in kind)})"
    if pa.types.is_map(kind):
        return f"MAP({type_name(kind.key_type)}, {type_name(kind.item_type)})"
    if pa.types.is_list(kind):
        return f"{type_name(kind.value_type)}[]"
    raise LakeError(f"a column of type {kind} cannot be read; select other columns")
