"""One client's commands, from its login until it leaves."""

import asyncio
import struct
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, suppress

from mysql_mimic import packets
from mysql_mimic.errors import MysqlError, get_sqlstate
from mysql_mimic.prepared import PreparedStatement
from mysql_mimic.types import Commands, uint_len

from orderwire.base import LocalProtocolError, OrderwireError
from orderwire.net.waiting import first_of
from orderwire.server.sql.catalog import columns_of
from orderwire.server.sql.engine import SqlEngine
from orderwire.server.sql.errors import Code, SqlError
from orderwire.server.sql.handshake import CAPABILITIES, STATUS, SqlAccess
from orderwire.server.sql.limits import IDLE_S, LOGIN_S
from orderwire.server.sql.prepared import PreparedStatements, decoded
from orderwire.server.sql.session import SqlSession
from orderwire.server.sql.stream import PacketStream
from orderwire.server.sql.text_rows import TextRows
from orderwire.server.sql.values import binary_packets, column_packet, text_packets

_OK = packets.make_ok(CAPABILITIES, STATUS)
_EOF = packets.make_eof(CAPABILITIES, STATUS)
_MESSAGE_CHARACTERS_MAX = 2_000


def error_packet(error: Exception) -> bytes:
    """Return an ERR packet. mysql-mimic's own accepts only a few of MySQL's error numbers."""
    default = Code.INVALID if isinstance(error, LocalProtocolError) else Code.FAILED
    code = getattr(error, "code", default)
    message = error.msg if isinstance(error, MysqlError) else str(error)
    text = message[:_MESSAGE_CHARACTERS_MAX].encode(errors="backslashreplace")
    return struct.pack("<BHc5s", 0xFF, code, b"#", get_sqlstate(code)) + text


class SqlConnection:
    """A client's connection.

    It is in one of these states. It ends in any of them if the client leaves, or KILL closes it.

    - *Logging in*: a valid login within `LOGIN_S` makes it idle. Any other outcome ends it.
    - *Idle*: it waits up to `IDLE_S` for a command, and otherwise ends.
    - *Executing*: it checks the login again and handles the command. After the response or an error
      it is idle, but COM_QUIT and a refused login end it. KILL QUERY ends only a query.
    """

    def __init__(
        self,
        stream: PacketStream,
        host: str,
        number: int,
        engine: SqlEngine,
        access: SqlAccess,
        others: Mapping[int, "SqlConnection"],
    ) -> None:
        self._stream = stream
        self._host = host
        self._number = number
        self._engine = engine
        self._access = access
        self._others = others
        """The server's connections by number, for KILL."""
        self._session = SqlSession(engine, number, self._kill)
        self._prepared = PreparedStatements()
        self._killed = asyncio.Event()
        """Set by KILL QUERY, and cleared when a statement begins."""

    async def serve(self) -> None:
        """Return once the client has left, which also cancels its query."""
        with suppress(OSError, EOFError):
            await first_of(self._serve(), self._stream.closed.wait())

    async def _serve(self) -> None:
        stream = self._stream
        session = self._session
        try:
            async with asyncio.timeout(LOGIN_S):
                version = session.variables["version"]
                user = await self._access.log_in(stream, self._host, self._number, version)
            session.username = user
            await stream.write(_OK)
            # The task may be cancelled just as a statement ends, which `first_of` does not raise.
            while (task := asyncio.current_task()) and not task.cancelling():
                await self._next_command()
        except SqlError as error:
            await stream.write(error_packet(error))

    async def _next_command(self) -> None:
        """Read and handle one command. Raises SqlError if the connection must end."""
        try:
            async with asyncio.timeout(IDLE_S):
                packet = await self._stream.read()
            await self._handle(packet[0] if packet else None, packet[1:])
        except struct.error:
            raise SqlError("the command is incomplete", Code.MALFORMED_PACKET) from None
        except (OrderwireError, MysqlError, UnicodeError) as error:
            if isinstance(error, SqlError) and error.code == Code.ACCESS_DENIED:
                raise
            await self._stream.write(error_packet(error))

    async def _handle(self, command: int | None, data: bytes) -> None:
        session = self._session
        write = self._stream.write
        await self._access.check(session.username)
        match command:
            case Commands.COM_QUERY:
                await self._execute(decoded(data), text_packets)
            case Commands.COM_STMT_PREPARE:
                number, count = await asyncio.to_thread(self._prepared.prepare, data)
                parameters = [*[column_packet("?", "string")] * count, _EOF] if count else []
                statement = PreparedStatement(number, sql="", num_params=count)
                await write(packets.make_com_stmt_prepare_ok(statement), *parameters)
            case Commands.COM_STMT_EXECUTE:
                text = await asyncio.to_thread(self._prepared.bind, data)
                await self._execute(text, binary_packets)
            case Commands.COM_STMT_SEND_LONG_DATA:
                self._prepared.add_data(data)
            case Commands.COM_STMT_RESET:
                self._prepared.reset(data)
                await write(_OK)
            case Commands.COM_STMT_CLOSE:
                self._prepared.close(data)
            case Commands.COM_FIELD_LIST:
                table = decoded(data.partition(b"\0")[0])
                columns = await asyncio.to_thread(columns_of, self._engine.lake, table)
                await write(*(column_packet(*column, table) for column in columns), _EOF)
            case Commands.COM_INIT_DB:
                await session.use(decoded(data))
                await write(_OK)
            case Commands.COM_CHANGE_USER:
                async with asyncio.timeout(LOGIN_S):
                    session.username = await self._access.change_user(
                        self._stream, self._host, data
                    )
                await self._reset()
            case Commands.COM_RESET_CONNECTION:
                await self._reset()
            case Commands.COM_PING:
                await write(_OK)
            case Commands.COM_QUIT:
                raise EOFError
            case _:
                raise SqlError(f"command {command} is not supported", Code.UNKNOWN_COMMAND)

    async def _reset(self) -> None:
        await self._session.reset()
        self._prepared = PreparedStatements()
        await self._stream.write(_OK)

    async def _execute(
        self, text: str, encoded: Callable[[TextRows], Iterator[list[bytes]]]
    ) -> None:
        last = error_packet(SqlError("KILL has ended the query", Code.INTERRUPTED))

        async def respond() -> None:
            nonlocal last
            try:
                rows = await self._session.execute(text)
            except OSError as error:
                raise SqlError(f"cannot read the lake: {error}", Code.FAILED) from None
            if rows is None:
                last = _OK
                return
            with closing(rows):
                await self._send(rows, encoded(rows))
            last = _EOF

        self._killed.clear()
        await first_of(respond(), self._killed.wait())
        await self._stream.write(last)

    async def _send(self, rows: TextRows, batches: Iterator[list[bytes]]) -> None:
        if not rows.columns:
            raise SqlError("the query selects no column")
        described = (column_packet(*column) for column in rows.columns)
        await self._stream.write(uint_len(len(rows.columns)), *described, _EOF, *next(batches, ()))
        for batch in batches:
            await self._stream.write(*batch)
            await asyncio.sleep(0)  # serve the other connections

    def _kill(self, number: int, only_query: bool) -> None:
        other = self._others.get(number)
        if other is None or other._session.username != self._session.username:
            raise SqlError(f"this user has no connection {number}", Code.UNKNOWN_CONNECTION)
        (other._killed if only_query else other._stream.closed).set()
