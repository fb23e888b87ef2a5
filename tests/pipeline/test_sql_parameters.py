"""Prepared statements as drivers other than Go's bind them."""

import struct

import pytest
from mysql_mimic.types import ColumnType

from orderwire.server.sql.errors import SqlError
from orderwire.server.sql.limits import PREPARED_MAX
from orderwire.server.sql.prepared import PreparedStatements

EXECUTE = struct.pack("<IBIB", 1, 0, 1, 0)


@pytest.mark.parametrize(
    ("kind", "flags", "value", "literal"),
    [
        (ColumnType.TINY, 0, b"\xff", "(-1)"),
        (ColumnType.LONGLONG, 0x80, b"\xff" * 8, str(2**64 - 1)),
        (ColumnType.NEWDECIMAL, 0, b"\x041.10", "1.10"),
        (ColumnType.BLOB, 0, b"\x02\xff'", "X'ff27'"),
        (ColumnType.DATE, 0, b"\4\xea\7\1\2", "DATE '2026-01-02'"),
        (ColumnType.DATETIME, 0, b"\7\xea\7\1\2\3\4\5", "TIMESTAMP '2026-01-02 03:04:05'"),
    ],
)
def test_a_second_execution_need_not_repeat_the_types(kind, flags, value, literal):
    statements = PreparedStatements()
    assert statements.prepare(b"SELECT?") == (1, 1)
    assert statements.bind(EXECUTE + bytes([1, kind, flags]) + value) == f"SELECT {literal} "
    assert statements.bind(EXECUTE + b"\0" + value) == f"SELECT {literal} "


def test_wrong_or_excessive_parameters_are_refused():
    statements = PreparedStatements()
    for _ in range(PREPARED_MAX):
        statements.prepare(b"SELECT ?")
    with pytest.raises(SqlError, match="close some"):
        statements.prepare(b"SELECT ?")
    with pytest.raises(SqlError, match="parameter is invalid"):
        statements.bind(EXECUTE + bytes([1, ColumnType.NEWDECIMAL, 0]) + b"\x061 OR 1")
    for _ in range(10):
        statements.add_data(struct.pack("<IH", 1, 0) + bytes(1 << 20))
    with pytest.raises(SqlError, match="exceed the limit"):
        statements.bind(EXECUTE + bytes([1, ColumnType.STRING, 0]))
