"""A TCP proxy that records when its clients' bytes arrive."""

import asyncio
import time
from contextlib import asynccontextmanager, closing, suppress

from loopback import free_members

from orderwire.aio.launch.broker import BrokerProcess
from orderwire.aio.net.accepting import accept_no_more


class CountingProxy:
    def __init__(self, upstream):
        self.address, self._upstream = None, upstream
        self.arrivals = []
        """Monotonic times and sizes."""

    async def serve(self, reader, writer):
        with closing(writer), suppress(OSError):
            from_broker, to_broker = await asyncio.open_connection(*self._upstream.split(":"))
            with closing(to_broker):
                await asyncio.gather(
                    _copy(reader, to_broker, self.arrivals), _copy(from_broker, writer, [])
                )


async def _copy(reader, writer, arrivals):
    with closing(writer), suppress(OSError):
        while data := await reader.read(1 << 20):
            arrivals.append((time.monotonic(), len(data)))
            writer.write(data)
            await writer.drain()


@asynccontextmanager
async def proxied_broker(folder):
    """Start a broker that advertises a proxy's address, and yield the proxy."""
    listen = free_members("log")["log"]
    proxy = CountingProxy(listen)
    async with asyncio.TaskGroup() as group:
        server = await asyncio.start_server(
            lambda *streams: group.create_task(proxy.serve(*streams)), "127.0.0.1", 0
        )
        proxy.address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        try:
            with BrokerProcess.start(
                folder, f"--advertise={proxy.address}", listen=listen, tied=True
            ):
                yield proxy
        finally:
            await accept_no_more(server)
