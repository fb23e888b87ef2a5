"""A connection's prepared statements, and the parameters that a client binds to them.

mysql-mimic's own would paste a parameter into the statement without escaping it.
"""

import io
import struct
from collections import defaultdict
from datetime import date, datetime, timedelta
from decimal import Decimal
from itertools import count

from mysql_mimic.results import NullBitmap
from mysql_mimic.types import ColumnType, read_str_len, read_uint_1, read_uint_2, read_uint_4

from orderwire.server.sql import dialect
from orderwire.server.sql.errors import Code, SqlError
from orderwire.server.sql.limits import PREPARED_BYTES_MAX, PREPARED_MAX, STATEMENT_BYTES_MAX

_UNSIGNED = 0x80
_PARAMETERS_MAX = 0xFFFF
_INTEGER_BYTES = {
    ColumnType.TINY: 1,
    ColumnType.SHORT: 2,
    ColumnType.YEAR: 2,
    ColumnType.INT24: 4,
    ColumnType.LONG: 4,
    ColumnType.LONGLONG: 8,
}


class _Statement:
    def __init__(self, text: str) -> None:
        self.text = text
        self.parameters = sum(each.text == "?" for each in dialect.tokens(text))
        self.types = b""
        """Two bytes per parameter. A client need not repeat them for each execution."""
        self.long_data: defaultdict[int, bytearray] = defaultdict(bytearray)
        """By parameter, what COM_STMT_SEND_LONG_DATA has sent for the next execution."""
        self.long_data_bytes = 0
        self.has_lost_data = False
        """Whether long data has exceeded the limit, so that the next execution must fail."""

    def reset(self) -> None:
        self.long_data.clear()
        self.long_data_bytes = 0
        self.has_lost_data = False


class PreparedStatements:
    """The prepared statements of one connection. Each method takes the payload of its command."""

    def __init__(self) -> None:
        self._statements: dict[int, _Statement] = {}
        self._ids = count(1)

    def _has_space(self, size: int) -> bool:
        used = sum(len(each.text) + each.long_data_bytes for each in self._statements.values())
        return used + size <= PREPARED_BYTES_MAX

    def _find(self, packet: io.BytesIO) -> _Statement:
        if (number := read_uint_4(packet)) not in self._statements:
            raise SqlError(f"statement {number} is not prepared", Code.UNKNOWN_STATEMENT)
        return self._statements[number]

    def prepare(self, data: bytes) -> tuple[int, int]:
        """Store a statement, and return its id and its number of parameters."""
        if len(self._statements) >= PREPARED_MAX or not self._has_space(len(data)):
            raise SqlError(
                f"a connection may have {PREPARED_MAX:,} prepared statements of "
                f"{PREPARED_BYTES_MAX >> 20} MiB in all; close some",
                Code.TOO_MANY_PREPARED,
            )
        statement = _Statement(dialect.uncommented(decoded(data)))
        number = next(self._ids)
        if statement.parameters > _PARAMETERS_MAX:
            raise SqlError(f"a statement may have {_PARAMETERS_MAX:,} parameters")
        self._statements[number] = statement
        return number, statement.parameters

    def add_data(self, data: bytes) -> None:
        """Keep a part of a parameter. The command has no response, so `bind` reports errors."""
        packet = io.BytesIO(data)
        if statement := self._statements.get(read_uint_4(packet)):
            if self._has_space(len(data)):
                statement.long_data[read_uint_2(packet)] += packet.read()
                statement.long_data_bytes += len(data)
            else:
                statement.has_lost_data = True

    def reset(self, data: bytes) -> None:
        """Forget the parameters that were sent ahead."""
        self._find(io.BytesIO(data)).reset()

    def close(self, data: bytes) -> None:
        """Forget a statement."""
        self._statements.pop(read_uint_4(io.BytesIO(data)), None)

    def bind(self, data: bytes) -> str:
        """Return the text to execute. A server may ignore a request for a cursor, as this does."""
        packet = io.BytesIO(data)
        statement = self._find(packet)
        packet.read(5)
        try:
            if statement.has_lost_data or statement.long_data_bytes > STATEMENT_BYTES_MAX:
                raise SqlError(
                    f"the parameters exceed the limit of {STATEMENT_BYTES_MAX:,} bytes",
                    Code.PACKET_TOO_LARGE,
                )
            literals = map(dialect.literal, _parameters(statement, packet))
            return dialect.bound(dialect.tokens(statement.text), literals)
        except (ValueError, ArithmeticError, IndexError) as error:
            raise SqlError(f"a parameter is invalid: {error}", Code.MALFORMED_PACKET) from None
        finally:
            statement.reset()


def decoded(data: bytes | bytearray) -> str:
    """Return a client's text. Drivers also put bytes that are not UTF-8 into strings."""
    return data.decode(errors="surrogateescape")


def _parameters(statement: _Statement, packet: io.BytesIO) -> list[object]:
    if not statement.parameters:
        return []
    nulls = NullBitmap.from_buffer(packet, statement.parameters)
    if read_uint_1(packet):
        statement.types = packet.read(2 * statement.parameters)
    values: list[object] = []
    for at in range(statement.parameters):
        kind, flags = statement.types[2 * at : 2 * at + 2]
        if at in statement.long_data:
            values.append(decoded(statement.long_data[at]))
        elif nulls.is_flipped(at) or kind == ColumnType.NULL:
            values.append(None)
        else:
            values.append(_value(packet, ColumnType(kind), is_signed=not flags & _UNSIGNED))
    return values


def _value(packet: io.BytesIO, kind: ColumnType, *, is_signed: bool) -> object:
    if size := _INTEGER_BYTES.get(kind):
        return int.from_bytes(packet.read(size), "little", signed=is_signed)
    match kind:
        case ColumnType.FLOAT:
            return struct.unpack("<f", packet.read(4))[0]
        case ColumnType.DOUBLE:
            return struct.unpack("<d", packet.read(8))[0]
        case ColumnType.DATE | ColumnType.DATETIME | ColumnType.TIMESTAMP:
            fields = struct.unpack("<HBBBBBI", read_str_len(packet).ljust(11, b"\0"))
            return date(*fields[:3]) if kind == ColumnType.DATE else datetime(*fields)
        case ColumnType.DECIMAL | ColumnType.NEWDECIMAL:
            if not (number := Decimal(read_str_len(packet).decode())).is_finite():
                raise ValueError(f"{number} is no decimal")
            return number
        case ColumnType.TIME:
            fields = struct.unpack("<?IBBBI", read_str_len(packet).ljust(12, b"\0"))
            is_negative, days, hours, minutes, seconds, micros = fields
            span = timedelta(days, hours * 3_600 + minutes * 60 + seconds, micros)
            return -span if is_negative else span
    return decoded(read_str_len(packet))
