"""Spark's types as MySQL's, and a result's JSON values in both of MySQL's row formats."""

import base64
import re
import struct
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import msgspec
import pyarrow as pa
import pyarrow.compute as pc
from mysql_mimic.charset import CharacterSet
from mysql_mimic.packets import make_column_definition_41
from mysql_mimic.results import NullBitmap
from mysql_mimic.types import ColumnDefinition, ColumnType, str_len

from orderwire.pipeline.queries.rows import Json, Rows
from orderwire.sql.errors import Code, SqlError
from orderwire.sql.text_rows import TextRows

_NULL = b"\xfb"
_ANY_DECIMALS = 31
_LONG = 2**31 - 1
_SHORT_LENGTHS = pa.array([size.to_bytes() for size in range(251)])
"""The lengths that take one byte."""
_with_length: Callable[[bytes], bytes] = str_len
_unquoted = msgspec.json.Decoder(str).decode


def _each(convert: Callable[[Any], bytes | str], values: pa.Array) -> pa.Array:
    """Convert the values one by one, where Arrow has no function for it."""
    converted = [None if value is None else convert(value) for value in values.to_pylist()]
    return pa.array(converted, pa.binary())


def _with_lengths(texts: pa.Array) -> pa.Array:
    sizes = pc.binary_length(texts)
    if (pc.max(sizes).as_py() or 0) >= len(_SHORT_LENGTHS):
        return _each(_with_length, texts)
    return pc.binary_join_element_wise(_SHORT_LENGTHS.take(sizes), texts, b"")


def _number(values: pa.Array) -> pa.Array:
    return pc.ascii_trim(values, '"')  # NaN and the infinities are strings in JSON


def _boolean(values: pa.Array) -> pa.Array:
    return pc.equal(values, "true").cast(pa.int8()).cast(pa.string())


def _string(values: pa.Array) -> pa.Array:
    if pc.match_substring(values, "\\").true_count:
        return _each(_unquoted, values)
    return pc.ascii_trim(values, '"')


def _binary(values: pa.Array) -> pa.Array:
    return _each(base64.b64decode, values)


def _json(values: pa.Array) -> pa.Array:
    return values


def _calendar(values: pa.Array) -> pa.Array:
    """Return dates or times without their offset, which is that of the session's zone."""
    texts = pc.ascii_trim(values, '"')
    if len(signed := texts.filter(pc.less(texts, "0"))):
        raise SqlError(
            f"MySQL's protocol has no year for {signed[0]}; cast the column to STRING", Code.FAILED
        )
    return pc.replace_substring(pc.binary_slice(texts.cast(pa.binary()), 0, 26), "T", " ")


def _packed(layout: str, parse: Callable[[bytes], float]) -> Callable[[bytes], bytes]:
    return lambda text: struct.pack(layout, parse(text))


def _fields(text: bytes) -> list[int]:
    """Return the numbers in a date or time. A fraction becomes microseconds."""
    whole, _, fraction = text.partition(b".")
    numbers = [int(each) for each in re.findall(rb"\d+", whole)]
    return [*numbers, int(fraction.ljust(6, b"0"))] if fraction else numbers


def _packed_calendar(text: bytes) -> bytes:
    fields = _fields(text)
    return _with_length(struct.pack("<HBBBBBI"[: 1 + len(fields)], *fields))


def _packed_time(text: bytes) -> bytes:
    hours, *rest = _fields(text)
    fields = (text.startswith(b"-"), *divmod(hours, 24), *rest)
    return _with_length(struct.pack("<?IBBBI"[: 1 + len(fields)], *fields))


class MysqlType(NamedTuple):
    """How a column appears to a client."""

    name: str
    code: ColumnType
    length: int
    text: Callable[[pa.Array], pa.Array]
    """Converts a column of JSON to the text protocol."""
    binary: Callable[[bytes], bytes] = _with_length
    """Converts one such text to the protocol of prepared statements."""
    decimals: int = 0
    arguments: str = ""

    @property
    def declaration(self) -> str:
        """The type as in CREATE TABLE."""
        return self.name + self.arguments

    @property
    def is_text(self) -> bool:
        """Whether the values have a character set."""
        return self.name in ("longtext", "json")


_TEXT = MysqlType("longtext", ColumnType.VAR_STRING, _LONG, _string)
_JSON = MysqlType("json", ColumnType.JSON, _LONG, _json)
_DATETIME = MysqlType(
    "datetime", ColumnType.DATETIME, 26, _calendar, _packed_calendar, decimals=6, arguments="(6)"
)
_TYPES = {
    # The number after the code is the column's display length.
    "boolean": MysqlType(
        "tinyint", ColumnType.TINY, 1, _boolean, _packed("<b", int), arguments="(1)"
    ),
    "tinyint": MysqlType("tinyint", ColumnType.TINY, 4, _number, _packed("<b", int)),
    "smallint": MysqlType("smallint", ColumnType.SHORT, 6, _number, _packed("<h", int)),
    "int": MysqlType("int", ColumnType.LONG, 11, _number, _packed("<i", int)),
    "bigint": MysqlType("bigint", ColumnType.LONGLONG, 20, _number, _packed("<q", int)),
    "float": MysqlType("float", ColumnType.FLOAT, 12, _number, _packed("<f", float), _ANY_DECIMALS),
    "double": MysqlType(
        "double", ColumnType.DOUBLE, 22, _number, _packed("<d", float), _ANY_DECIMALS
    ),
    "binary": MysqlType("longblob", ColumnType.BLOB, _LONG, _binary),
    "date": MysqlType("date", ColumnType.DATE, 10, _calendar, _packed_calendar),
    "time": MysqlType("time", ColumnType.TIME, 10, _string, _packed_time),
    "timestamp": _DATETIME,
    "timestamp_ntz": _DATETIME,
    **dict.fromkeys(("array", "json", "map", "struct", "variant"), _JSON),
}


def mysql_type(spark_type: str) -> MysqlType:
    """Return the counterpart of a type of `DataFrame.dtypes`. Intervals become text."""
    if found := re.fullmatch(r"decimal(\((\d+),(\d+)\))", spark_type):
        digits = int(found[2])
        scale = int(found[3])
        length = digits + 1 + bool(scale)  # with the sign and the point
        return MysqlType(
            "decimal", ColumnType.NEWDECIMAL, length, _number, _with_length, scale, found[1]
        )
    if found := re.fullmatch(r"(time|timestamp|timestamp_ntz)\((\d)\)", spark_type):
        kind = _TYPES[found[1]]
        digits = int(found[2])
        length = (10 if found[1] == "time" else 19) + bool(digits) + digits
        return kind._replace(length=length, decimals=digits, arguments=f"({digits})")
    return _TYPES.get(spark_type.partition("<")[0], _TEXT)


def column_packet(name: str, spark_type: str, listed_table: str | None = None) -> bytes:
    """Describe a column of a result, or of a table for COM_FIELD_LIST."""
    kind = mysql_type(spark_type)
    packet: bytes = make_column_definition_41(
        server_charset=CharacterSet.utf8mb4,
        table=listed_table,
        name=name,
        character_set=CharacterSet.utf8mb4 if kind.is_text else CharacterSet.binary,
        column_length=kind.length,
        column_type=kind.code,
        flags=ColumnDefinition(0) if kind.is_text else ColumnDefinition.BINARY_FLAG,
        decimals=kind.decimals,
        is_com_field_list=listed_table is not None,
    )
    return packet


def _texts(rows: Rows) -> Iterator[list[pa.Array]]:
    """Yield the columns of some rows at a time, with each value as the text protocol has it."""
    if isinstance(rows, TextRows):
        yield from rows.texts()
        return
    kinds = [mysql_type(kind) for _, kind in rows.columns]
    for columns in rows.batches():
        yield [
            kind.text(_as_array(column)).cast(pa.binary())
            for kind, column in zip(kinds, columns, strict=True)
        ]


def _as_array(column: list[Json]) -> pa.Array:
    """Convert a column of JSON values to an Arrow array of texts and nulls.

    Joining and splitting is the fastest conversion. The values contain no line break.
    """
    values = pc.split_pattern(pa.array([b"\n".join(column)], pa.string()), "\n").flatten()
    return pc.if_else(pc.equal(values, "null"), None, values)


def text_packets(rows: Rows) -> Iterator[list[bytes]]:
    """Yield the rows of a query, some at a time."""
    for columns in _texts(rows):
        fields = [_with_lengths(column).fill_null(_NULL) for column in columns]
        yield pc.binary_join_element_wise(*fields, b"").to_numpy(zero_copy_only=False).tolist()


def binary_packets(rows: Rows) -> Iterator[list[bytes]]:
    """Yield the rows of a prepared statement, some at a time."""
    kinds = [mysql_type(kind) for _, kind in rows.columns]
    for columns in _texts(rows):
        values = (column.to_pylist() for column in columns)
        yield [_binary_packet(kinds, row) for row in zip(*values, strict=True)]


def _binary_packet(kinds: Sequence[MysqlType], row: Sequence[bytes | None]) -> bytes:
    nulls = NullBitmap.new(len(row), offset=2)
    fields = []
    for at, (kind, text) in enumerate(zip(kinds, row, strict=True)):
        if text is None:
            nulls.flip(at)
        else:
            fields.append(kind.binary(text))
    return b"".join([b"\0", nulls.bitmap, *fields])
