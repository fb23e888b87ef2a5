"""Opens TCP connections in a way that is safe to cancel on every event loop.

uvloop starts a protocol, and may pass it input, one iteration before `create_connection` or
`connect_accepted_socket` returns. If the call is cancelled in between, it closes the transport
without `connection_lost`. `is_closing()` then stays false, and each write raises RuntimeError.

With the functions here, a protocol that got `connection_made` always gets `connection_lost` when
its connection ends. That connection may outlive a cancelled call, so the protocol's owner must
close it. `asyncio.open_connection` needs none of this: its protocol has no owner until it returns.
"""

import asyncio
import contextlib
import os
import socket
from collections.abc import Callable
from typing import Any, TypeVar

from orderwire.base.imported import is_instance_of
from orderwire.net.fork import close_on_fork

ProtocolT = TypeVar("ProtocolT", bound=asyncio.BaseProtocol)

_START_TURNS = 4
"""Event-loop iterations after which a new transport has started, apart from its TLS handshake."""


async def connect(make: Callable[[], ProtocolT], host: str, port: int, **options: Any) -> ProtocolT:
    """Connect and return the protocol. The options are `local_addr` and `ssl`. Raises OSError."""
    loop = asyncio.get_running_loop()
    if not is_uvloop(loop):
        return (await loop.create_connection(make, host, port, **options))[1]
    connected = await _connect_to_host(host, port, options.pop("local_addr", None))
    if options.get("ssl") is not None:
        options["server_hostname"] = host
    return await attach_connected(make, connected, **options)


async def attach_connected(
    make: Callable[[], ProtocolT], connected: socket.socket, **tls: Any
) -> ProtocolT:
    """Like `create_connection(make, sock=connected)`, but return the protocol. Raises OSError."""
    loop = asyncio.get_running_loop()

    async def start() -> ProtocolT:
        try:
            return (await loop.create_connection(make, sock=connected, **tls))[1]
        finally:
            # If the connection ends before the call returns, uvloop closes the descriptor but
            # leaves its number in the socket object, which would later close an unrelated file.
            if is_uvloop(loop):
                connected.detach()

    protocol: ProtocolT = await _Starting(start())
    return protocol


async def attach_accepted(
    make: Callable[[], asyncio.BaseProtocol], accepted: socket.socket, **tls: Any
) -> None:
    """Like `connect_accepted_socket(make, accepted)`. Raises OSError."""
    await _Starting(asyncio.get_running_loop().connect_accepted_socket(make, accepted, **tls))


async def serve(
    make: Callable[[], asyncio.BaseProtocol], listener: socket.socket
) -> asyncio.Server:
    """Like `create_server(make, sock=listener)`, but a cancellation closes the listener."""
    loop = asyncio.get_running_loop()
    server = await loop.create_server(make, sock=listener, start_serving=False)
    try:
        await server.start_serving()
    except BaseException:
        server.close()
        raise
    return server


class _Starting(asyncio.Task[Any]):
    """Starts a transport, and delays a cancellation until only a TLS handshake can remain.

    `asyncio.shield` would not suffice, because `asyncio.run` ends by cancelling every task.
    """

    def cancel(self, msg: Any = None) -> bool:
        """Schedule a delayed cancellation.

        Returns False, so that a cancelled task that awaits this one raises when it resumes.
        """
        self._cancel_after(_START_TURNS, msg)
        return False

    def _cancel_after(self, turns: int, msg: Any) -> None:
        if turns and not self.done():
            self.get_loop().call_soon(self._cancel_after, turns - 1, msg)
        else:
            super().cancel(msg)


async def _connect_to_host(host: str, port: int, source: tuple[str, int] | None) -> socket.socket:
    """Try each address of the host, and raise the last one's OSError if none accepts."""
    found = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
    *others, last = [(family, address) for family, _, _, _, address in found]
    for family, address in others:
        with contextlib.suppress(OSError):
            return await connect_socket(family, address, source)
    return await connect_socket(*last, source)


async def connect_socket(
    family: socket.AddressFamily, address: tuple[Any, ...], source: tuple[str, int] | None
) -> socket.socket:
    """Return a non-blocking socket that is connected to a numeric address. Raises OSError."""
    connecting = socket.socket(family, socket.SOCK_STREAM)
    try:
        close_on_fork(connecting)
        connecting.setblocking(False)
        if source is not None:
            connecting.bind(source)
        await asyncio.get_running_loop().sock_connect(connecting, address)
    except BaseException as error:
        connecting.close()
        if isinstance(error, OSError) and error.errno:  # the loop's text omits the cause
            raise OSError(error.errno, os.strerror(error.errno)) from None
        raise
    return connecting


def is_uvloop(loop: asyncio.AbstractEventLoop) -> bool:
    """Whether this is a loop of uvloop, without importing that."""
    return is_instance_of(loop, "uvloop", "Loop")
