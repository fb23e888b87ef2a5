"""A lake's types as MySQL's, and a result in both of MySQL's row formats."""

import re
import struct
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

import pyarrow as pa
import pyarrow.compute as pc
from mysql_mimic.charset import CharacterSet
from mysql_mimic.packets import make_column_definition_41
from mysql_mimic.results import NullBitmap
from mysql_mimic.types import ColumnDefinition, ColumnType, str_len

from orderwire.server.sql.text_rows import TextRows

_NULL = b"\xfb"
_ANY_DECIMALS = 31
_LONG = 2**31 - 1
_SHORT_LENGTHS = pa.array([size.to_bytes() for size in range(251)])
"""The lengths that take one byte."""
_with_length: Callable[[bytes], bytes] = str_len


def _with_lengths(texts: pa.Array) -> pa.Array:
    sizes = pc.binary_length(texts)
    if (pc.max(sizes).as_py() or 0) >= len(_SHORT_LENGTHS):
        fields = [None if text is None else _with_length(text) for text in texts.to_pylist()]
        return pa.array(fields, pa.binary())
    return pc.binary_join_element_wise(_SHORT_LENGTHS.take(sizes), texts, b"")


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
    binary: Callable[[bytes], bytes] = _with_length
    """Converts a value from the text protocol to the protocol of prepared statements."""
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


_TEXT = MysqlType("longtext", ColumnType.VAR_STRING, _LONG)
_JSON = MysqlType("json", ColumnType.JSON, _LONG)
_DATETIME = MysqlType(
    "datetime", ColumnType.DATETIME, 26, _packed_calendar, decimals=6, arguments="(6)"
)
_TYPES = {
    # The number after the code is the column's display length.
    "boolean": MysqlType("tinyint", ColumnType.TINY, 1, _packed("<b", int), arguments="(1)"),
    "tinyint": MysqlType("tinyint", ColumnType.TINY, 4, _packed("<b", int)),
    "smallint": MysqlType("smallint", ColumnType.SHORT, 6, _packed("<h", int)),
    "int": MysqlType("int", ColumnType.LONG, 11, _packed("<i", int)),
    "bigint": MysqlType("bigint", ColumnType.LONGLONG, 20, _packed("<q", int)),
    "float": MysqlType("float", ColumnType.FLOAT, 12, _packed("<f", float), _ANY_DECIMALS),
    "double": MysqlType("double", ColumnType.DOUBLE, 22, _packed("<d", float), _ANY_DECIMALS),
    "binary": MysqlType("longblob", ColumnType.BLOB, _LONG),
    "date": MysqlType("date", ColumnType.DATE, 10, _packed_calendar),
    "time": MysqlType("time", ColumnType.TIME, 10, _packed_time),
    "timestamp": _DATETIME,
    **dict.fromkeys(("array", "json", "map", "struct", "variant"), _JSON),
}


def mysql_type(spark_type: str) -> MysqlType:
    """Return the counterpart of a type of `DataFrame.dtypes`. Any other becomes text."""
    if found := re.fullmatch(r"decimal(\((\d+),(\d+)\))", spark_type):
        digits = int(found[2])
        scale = int(found[3])
        length = digits + 1 + bool(scale)  # with the sign and the point
        return MysqlType("decimal", ColumnType.NEWDECIMAL, length, _with_length, scale, found[1])
    if found := re.fullmatch(r"(time|timestamp)\((\d)\)", spark_type):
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


def text_packets(rows: TextRows) -> Iterator[list[bytes]]:
    """Yield the rows of a query, some at a time."""
    for columns in rows.texts():
        fields = [_with_lengths(column).fill_null(_NULL) for column in columns]
        yield pc.binary_join_element_wise(*fields, b"").to_numpy(zero_copy_only=False).tolist()


def binary_packets(rows: TextRows) -> Iterator[list[bytes]]:
    """Yield the rows of a prepared statement, some at a time."""
    kinds = [mysql_type(kind) for _, kind in rows.columns]
    for columns in rows.texts():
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
