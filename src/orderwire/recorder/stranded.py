"""Ends the bridge's TCP connections from an address that the host has exchanged for another.

The kernel keeps retrying such a connection for many minutes, and its client keeps waiting. Once
it has ended, the client connects again from the new address. While no other address reaches the
peer, the connection stays, because it continues if the old address comes back.
"""

import asyncio
import contextlib
import errno
import logging
import socket

from orderwire.spool.sockets import Socket, sockets_where

_LOG = logging.getLogger(__name__)

CHECK_S = 2.0


async def watch_connections() -> None:
    """End stranded connections, until cancelled."""
    while True:
        await asyncio.sleep(CHECK_S)
        if lost := end_stranded():
            _LOG.info("connecting again, because this host has lost %s", ", ".join(sorted(lost)))


def end_stranded() -> set[str]:
    """End the process's stranded connections, and return their local addresses."""
    lost = set()
    for each in sockets_where(lambda it: bool(it.peer)):
        with contextlib.suppress(OSError):
            if address := _end_if_stranded(each):
                lost.add(address)
    return lost


def _end_if_stranded(connection: Socket) -> str:
    view = socket.socket(fileno=connection.descriptor)
    try:
        if view.type != socket.SOCK_STREAM or view.family not in (socket.AF_INET, socket.AF_INET6):
            return ""
        host, _, *scope = view.getsockname()
        with socket.socket(view.family, socket.SOCK_DGRAM) as probe:
            try:
                probe.bind((host, 0, *scope))
                return ""
            except OSError as error:
                if error.errno != errno.EADDRNOTAVAIL:
                    raise
            probe.connect(view.getpeername())  # it sends nothing, and fails without a route
        connection.reset_on_close()
        view.shutdown(socket.SHUT_RDWR)
        return str(host)
    finally:
        view.detach()
