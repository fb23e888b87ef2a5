"""Accepts the clients of the SQL service."""

import asyncio
import logging
import socket
from contextlib import closing, suppress

from orderwire.net.monitoring.families import Family, gauge
from orderwire.server.sql.connection import SqlConnection, error_packet
from orderwire.server.sql.engine import SqlEngine
from orderwire.server.sql.errors import Code, SqlError
from orderwire.server.sql.handshake import SqlAccess
from orderwire.server.sql.limits import CONNECTIONS_MAX
from orderwire.server.sql.stream import PacketStream

_LOG = logging.getLogger(__name__)
_ACCEPT_RETRY_S = 1.0
_NUMBER_MAX = 2**31 - 1


class SqlServer:
    """Serves MySQL's clients on a listening socket."""

    def __init__(self, engine: SqlEngine, access: SqlAccess, listener: socket.socket) -> None:
        self._engine = engine
        self._access = access
        self._listener = listener
        self._connections: dict[int, SqlConnection] = {}
        self._number = 0
        """The id of the latest connection. It wraps after `_NUMBER_MAX`."""

    async def serve(self) -> None:
        """Run until cancelled, and then close every socket."""
        with self._listener as listener:
            listener.setblocking(False)
            async with asyncio.TaskGroup() as clients:
                while True:
                    try:
                        accepted, _ = await asyncio.get_running_loop().sock_accept(listener)
                    except OSError as error:
                        _LOG.warning("cannot accept a client: %s", error)
                        await asyncio.sleep(_ACCEPT_RETRY_S)
                    else:
                        clients.create_task(self._serve_guarded(accepted))
                        await asyncio.sleep(0)

    def metrics(self) -> list[Family]:
        """Return the numbers of connections and queries."""
        connections = gauge("sql_connections", "Connected SQL clients.", len(self._connections))
        return [connections, *self._engine.metrics()]

    async def _serve_guarded(self, accepted: socket.socket) -> None:
        try:
            await self._serve_client(accepted)
        except Exception:
            _LOG.exception("closed a connection after an internal error")

    async def _serve_client(self, accepted: socket.socket) -> None:
        with closing(PacketStream(accepted)) as stream, suppress(OSError):
            if len(self._connections) >= CONNECTIONS_MAX:
                message = f"too many connections: the limit is {CONNECTIONS_MAX}; close some"
                await stream.write(error_packet(SqlError(message, Code.TOO_MANY_CONNECTIONS)))
                return
            accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            accepted.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            host = accepted.getpeername()[0]
            others = self._connections
            number = self._number = self._number % _NUMBER_MAX + 1
            others[number] = SqlConnection(stream, host, number, self._engine, self._access, others)
            try:
                await others[number].serve()
            finally:
                del others[number]
