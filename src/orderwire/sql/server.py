"""Accepts the clients of the SQL service."""

import asyncio
import logging
import socket
from collections.abc import Callable, Coroutine
from contextlib import closing, suppress
from typing import Any

from orderwire.aio.monitoring.families import Family, gauge
from orderwire.aio.waiting import first_of
from orderwire.sql import local
from orderwire.sql.connection import Connection, error_packet
from orderwire.sql.engine import Engine, Query
from orderwire.sql.errors import Code, SqlError
from orderwire.sql.handshake import Access
from orderwire.sql.limits import CONNECTIONS_MAX
from orderwire.sql.stream import Stream

_LOG = logging.getLogger(__name__)
_ACCEPT_RETRY_S = 1.0
_NUMBER_MAX = 2**31 - 1


class Server:
    """Serves MySQL's clients on a listening socket, and lends a Spark to `orderwire lake sql`."""

    def __init__(self, engine: Engine, access: Access, listener: socket.socket) -> None:
        self._engine = engine
        self._access = access
        self._listener = listener
        self._local = None if engine.is_mysql else local.listener(engine.lake)
        self._connections: dict[int, Connection] = {}
        self._number = 0
        """The id of the latest connection. It wraps after `_NUMBER_MAX`."""

    async def serve(self) -> None:
        """Run until cancelled, and then close every socket."""
        accepting = [_accept(self._listener, self._serve_client)]
        if self._local is not None:
            accepting.append(_accept(self._local, self._serve_command))
        await first_of(*accepting)

    def metrics(self) -> list[Family]:
        """Return the numbers of connections and queries."""
        connections = gauge("sql_connections", "Connected SQL clients.", len(self._connections))
        return [connections, *self._engine.metrics()]

    async def _serve_command(self, accepted: socket.socket) -> None:
        engine = self._engine
        await local.respond(accepted, engine.lake, lambda text, zone: engine.run(Query(text, zone)))

    async def _serve_client(self, accepted: socket.socket) -> None:
        with closing(Stream(accepted)) as stream, suppress(OSError):
            if len(self._connections) >= CONNECTIONS_MAX:
                message = f"too many connections: the limit is {CONNECTIONS_MAX}; close some"
                await stream.write(error_packet(SqlError(message, Code.TOO_MANY_CONNECTIONS)))
                return
            accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            accepted.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            host = accepted.getpeername()[0]
            others = self._connections
            number = self._number = self._number % _NUMBER_MAX + 1
            others[number] = Connection(stream, host, number, self._engine, self._access, others)
            try:
                await others[number].serve()
            finally:
                del others[number]


async def _accept(
    listener: socket.socket, serve: Callable[[socket.socket], Coroutine[Any, Any, None]]
) -> None:
    async def serve_one(accepted: socket.socket) -> None:
        try:
            await serve(accepted)
        except Exception:
            _LOG.exception("closed a connection after an internal error")

    with listener:
        listener.setblocking(False)
        async with asyncio.TaskGroup() as clients:
            while True:
                try:
                    accepted, _ = await asyncio.get_running_loop().sock_accept(listener)
                except OSError as error:
                    _LOG.warning("cannot accept a client: %s", error)
                    await asyncio.sleep(_ACCEPT_RETRY_S)
                else:
                    clients.create_task(serve_one(accepted))
                    await asyncio.sleep(0)
