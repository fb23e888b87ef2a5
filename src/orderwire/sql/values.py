"""Spark's types as MySQL's, and a result's JSON values in both of MySQL's row formats."""

import base64
import re
import struct
from collections.abc import Callable, Iterator
from typing import NamedTuple

import msgspec
from mysql_mimic.charset import CharacterSet
from mysql_mimic.packets import make_column_definition_41
from mysql_mimic.results import NullBitmap
from mysql_mimic.types import ColumnDefinition, ColumnType, str_len

from orderwire.pipeline.queries.rows import Rows
from orderwire.sql.errors import Code, SqlError

_NULL = b"\xfb"
_ANY_DECIMALS = 31
_LONG = 2**31 - 1
_ONE_BYTE_LENGTH_MAX = 250
_unquoted = msgspec.json.Decoder(str).decode


def _with_length(data: bytes) -> bytes:
    size = len(data)
    return size.to_bytes() + data if size <= _ONE_BYTE_LENGTH_MAX else str_len(data)


def _number(value: str) -> bytes:
    return value.strip('"').encode()  # NaN and the infinities are strings in JSON


def _boolean(value: str) -> bytes:
    return b"1" if value == "true" else b"0"


def _string(value: str) -> bytes:
    return _unquoted(value).encode()


def _calendar(value: str) -> bytes:
    """Return a date or a time without its offset, which is that of the session's zone."""
    if value[1] in "+-":
        raise SqlError(
            f"MySQL's protocol has no year for {value}; cast the column to STRING", Code.FAILED
        )
    return value[1:27].rstrip('"').replace("T", " ").encode()


def _packed(layout: str, parse: Callable[[bytes], float]) -> Callable[[bytes], bytes]:
    return lambda text: struct.pack(layout, parse(text))


def _packed_calendar(text: bytes) -> bytes:
    fields = [int(each) for each in re.findall(rb"\d+", text)]
    return _with_length(struct.pack("<HBBBBBI"[: 1 + len(fields)], *fields))


def _packed_time(text: bytes) -> bytes:
    fields = map(int, re.findall(rb"\d+", text))
    return _with_length(struct.pack("<?IBBB", text.startswith(b"-"), 0, *fields))


class MysqlType(NamedTuple):
    """How a column appears to a client."""

    name: str
    code: ColumnType
    length: int
    text: Callable[[str], bytes]
    """Converts JSON to the text protocol."""
    binary: Callable[[bytes], bytes] = _with_length
    """Converts that text to the protocol of prepared statements."""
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
_JSON = MysqlType("json", ColumnType.JSON, _LONG, str.encode)
_DATETIME = MysqlType("datetime", ColumnType.DATETIME, 26, _calendar, _packed_calendar, 6, "(6)")
_TYPES = {
    "boolean": MysqlType("tinyint", ColumnType.TINY, 1, _boolean, _packed("<b", int), 0, "(1)"),
    "tinyint": MysqlType("tinyint", ColumnType.TINY, 4, _number, _packed("<b", int)),
    "smallint": MysqlType("smallint", ColumnType.SHORT, 6, _number, _packed("<h", int)),
    "int": MysqlType("int", ColumnType.LONG, 11, _number, _packed("<i", int)),
    "bigint": MysqlType("bigint", ColumnType.LONGLONG, 20, _number, _packed("<q", int)),
    "float": MysqlType("float", ColumnType.FLOAT, 12, _number, _packed("<f", float), _ANY_DECIMALS),
    "double": MysqlType(
        "double", ColumnType.DOUBLE, 22, _number, _packed("<d", float), _ANY_DECIMALS
    ),
    "binary": MysqlType("longblob", ColumnType.BLOB, _LONG, base64.b64decode),
    "date": MysqlType("date", ColumnType.DATE, 10, _calendar, _packed_calendar),
    "time": MysqlType("time", ColumnType.TIME, 10, _string, _packed_time),
    "timestamp": _DATETIME,
    "timestamp_ntz": _DATETIME,
    **dict.fromkeys(("array", "map", "struct", "variant"), _JSON),
}


def mysql_type(spark_type: str) -> MysqlType:
    """Return the counterpart of a type of `DataFrame.dtypes`. Intervals become text."""
    if found := re.fullmatch(r"decimal(\((\d+),(\d+)\))", spark_type):
        digits, scale = int(found[2]), int(found[3])
        length = digits + 1 + bool(scale)  # with the sign and the point
        return MysqlType(
            "decimal", ColumnType.NEWDECIMAL, length, _number, _with_length, scale, found[1]
        )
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


def text_packets(rows: Rows) -> Iterator[bytes]:
    """Yield the rows of a query."""
    converters = [mysql_type(kind).text for _, kind in rows.columns]
    for columns in rows.batches():
        fields = [
            [_NULL if value == "null" else _with_length(text(value)) for value in column]
            for text, column in zip(converters, columns, strict=True)
        ]
        yield from map(b"".join, zip(*fields, strict=True))


def binary_packets(rows: Rows) -> Iterator[bytes]:
    """Yield the rows of a prepared statement."""
    kinds = [mysql_type(kind) for _, kind in rows.columns]
    for row in rows:
        nulls, fields = NullBitmap.new(len(row), offset=2), []
        for at, (kind, value) in enumerate(zip(kinds, row, strict=True)):
            if value == "null":
                nulls.flip(at)
            else:
                fields.append(kind.binary(kind.text(value)))
        yield b"".join([b"\0", nulls.bitmap, *fields])
