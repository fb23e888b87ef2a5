"""A TCP forwarder that simulates the cell's uplink, and can be cut."""

import asyncio
from contextlib import suppress

from orderwire.net.accepting import accept_no_more
from orderwire.net.forwarding import copy_stream

_HOST = "127.0.0.1"


class DemoUplink:
    """Forwards connections to a server. It is down until `connect` is called."""

    def __init__(self) -> None:
        self.address = ""
        self._server_port: int | None = None
        self._connections: set[asyncio.Task[None]] = set()

    async def __aenter__(self) -> "DemoUplink":
        self._listener = await asyncio.start_server(self._accept, _HOST, 0)
        self.address = f"{_HOST}:{self._listener.sockets[0].getsockname()[1]}"
        return self

    async def __aexit__(self, *_error: object) -> None:
        await accept_no_more(self._listener)
        await self.cut()

    def connect(self, server: str) -> None:
        """Forward new connections to this HOST:PORT on loopback."""
        self._server_port = int(server.rpartition(":")[2])

    async def cut(self) -> None:
        """Close all connections, and refuse new ones."""
        self._server_port = None
        for task in self._connections:
            task.cancel()
        await asyncio.gather(*self._connections, return_exceptions=True)

    def _accept(self, requests: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
        task = asyncio.create_task(self._forward(requests, client))
        self._connections.add(task)
        task.add_done_callback(self._connections.discard)
        task.add_done_callback(lambda _: client.transport.abort())

    async def _forward(self, requests: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
        if self._server_port is None:
            return
        with suppress(OSError):
            responses, server = await asyncio.open_connection(_HOST, self._server_port)
            try:
                await asyncio.gather(copy_stream(requests, server), copy_stream(responses, client))
            finally:
                server.transport.abort()
