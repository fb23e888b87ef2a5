"""A robot's link to the brokers, which can be cut."""

import asyncio
from contextlib import closing, suppress
from functools import partial
from threading import Thread


class Uplink:
    """Forwards pairs of addresses, in a thread of its own, within `with`."""

    def __init__(self, forwards):
        self.is_cut = False
        """While this is set, a connection ends with its next bytes."""
        self._forwards = forwards
        self._is_closing = False
        self._thread = Thread(target=lambda: asyncio.run(self._serve()))

    def __enter__(self):
        self._thread.start()
        return self

    def __exit__(self, *_):
        self._is_closing = True
        self._thread.join()

    async def _serve(self):
        servers = [
            await asyncio.start_server(partial(self._connect, target), *source.split(":"))
            for source, target in self._forwards
        ]
        while not self._is_closing:
            await asyncio.sleep(0.2)
        for server in servers:
            server.close()

    async def _connect(self, target, from_robot, to_robot):
        with closing(to_robot), suppress(OSError, asyncio.CancelledError):
            from_broker, to_broker = await asyncio.open_connection(*target.split(":"))
            await asyncio.gather(
                self._copy(from_robot, to_broker), self._copy(from_broker, to_robot)
            )

    async def _copy(self, reader, writer):
        with closing(writer), suppress(OSError):
            while (data := await reader.read(1 << 20)) and not self.is_cut:
                writer.write(data)
                await writer.drain()
