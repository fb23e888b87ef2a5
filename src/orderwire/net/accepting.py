"""Closes a listener without leaking the connections that it has just accepted."""

import asyncio

from orderwire.net.tls_listener import TlsListener

_TURNS = 4
"""Event-loop iterations after which an accepted connection has reached its protocol."""


async def accept_no_more(server: asyncio.Server | TlsListener) -> None:
    """Close a listener of the running loop.

    The loop accepts in one iteration, creates a transport in the next and calls `connection_made`
    in a third. If a server closes in between, it leaks the socket, or the connection appears after
    the owner has closed all others and stays open. So this stops accepting first, and then waits
    for the accepted connections.
    """
    if isinstance(server, TlsListener):
        server.close()
        await server.wait_closed()
        return
    loop = asyncio.get_running_loop()
    for listener in server.sockets:
        loop.remove_reader(listener.fileno())
    await turns()
    server.close()
    await turns()  # uvloop has kept accepting until now, once per iteration


async def turns() -> None:
    """Yield until accepted connections have reached their protocols and aborted ones are closed."""
    for _ in range(_TURNS):
        await asyncio.sleep(0)
