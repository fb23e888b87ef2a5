"""Connects the members of one host, user and network namespace by Unix sockets.  Decision 0143.

After a handshake in which both offer the feature, the lower id sends two random abstract addresses
over the stream: one at which it listens, and one from which the other member must connect. Abstract
addresses exist only in a network namespace and vanish with their sockets.
"""

import asyncio
import contextlib
import logging
import os
import secrets
import socket
import struct
import sys
from collections.abc import Callable

from orderwire.base import ProcessId, RemoteProtocolError
from orderwire.messaging.transport.stream import TOKEN_BYTES, PeerStream, StreamKind
from orderwire.net.addresses import is_assigned
from orderwire.net.fork import close_on_fork

_LOG = logging.getLogger(__name__)

VARIABLE = "ORDERWIRE_LOCAL_LINK"

_CREDENTIALS = struct.Struct("iII")
_PEER_CREDENTIALS = getattr(socket, "SO_PEERCRED", 0)
_UNMAPPED_USER = 65_534
"""What the kernel reports for any user from outside of this user namespace."""


def is_available() -> bool:
    """Whether this system has local links, and the environment allows them."""
    return sys.platform == "linux" and os.environ.get(VARIABLE) != "0"


def _address(token: bytes) -> bytes:
    return b"\0orderwire-" + token.hex().encode()


def _new_socket(token: bytes) -> socket.socket:
    bound = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        bound.setblocking(False)
        bound.bind(_address(token))
    except OSError:
        bound.close()
        raise
    close_on_fork(bound)
    return bound


def _is_same_user(connected: socket.socket) -> bool:
    credentials = connected.getsockopt(socket.SOL_SOCKET, _PEER_CREDENTIALS, _CREDENTIALS.size)
    user: int = _CREDENTIALS.unpack(credentials)[1]
    return user == os.geteuid() != _UNMAPPED_USER


class Pairing:
    """One endpoint's invitations. `paired(peer, socket)` takes over each connection.

    A member that cannot be paired stays on the network path. Its invitation lasts as long as its
    stream, because a busy member may read it late.
    """

    def __init__(self, paired: Callable[[ProcessId, socket.socket], None]) -> None:
        self._paired = paired
        self._loop = asyncio.get_running_loop()
        self._listeners: dict[ProcessId, socket.socket] = {}
        self._closed = False

    def invite(self, peer: ProcessId, stream: PeerStream, listed_host: str) -> None:
        """Offer a socket to a member whose address is one of this host's.

        On a busy host, a tunnel can complete before the direct connection. Its stream then ends at
        a third party, so the member's `listed_host` decides.
        """
        host = listed_host if stream.tunnelled else stream.host
        if self._closed or not stream.local_host or not is_assigned(host):
            return
        mine, theirs = secrets.token_bytes(TOKEN_BYTES), secrets.token_bytes(TOKEN_BYTES)
        try:
            listener = _new_socket(mine)
            listener.listen()
        except OSError as error:
            _LOG.debug("no local link to member %d: %s", peer, error)
            return
        self._loop.add_reader(listener, self._accept, peer, listener, _address(theirs))
        self._listeners[peer] = listener
        stream.send(StreamKind.LOCAL, mine, theirs)

    def _accept(self, peer: ProcessId, listener: socket.socket, expected: bytes) -> None:
        try:
            connected, source = listener.accept()
        except BlockingIOError:
            return
        except OSError:  # out of descriptors
            self.withdraw(peer)
            return
        if source != expected or not _is_same_user(connected):
            connected.close()
            return
        self.withdraw(peer)
        close_on_fork(connected)
        self._paired(peer, connected)

    def join(self, peer: ProcessId, invitation: memoryview) -> None:
        """Connect to a member that has invited this one. Raises RemoteProtocolError."""
        if len(invitation) != 2 * TOKEN_BYTES:
            raise RemoteProtocolError(f"local invitation of {len(invitation)} bytes")
        if self._closed:
            return
        with contextlib.ExitStack() as stack:
            try:
                connected = stack.enter_context(_new_socket(bytes(invitation[TOKEN_BYTES:])))
                connected.connect(_address(bytes(invitation[:TOKEN_BYTES])))
            except OSError as error:
                _LOG.debug("no local link to member %d: %s", peer, error)
                return
            if not _is_same_user(connected):
                return
            stack.pop_all()
        self._paired(peer, connected)

    def withdraw(self, peer: ProcessId) -> None:
        """Stop listening for a member."""
        if peer in self._listeners:
            listener = self._listeners.pop(peer)
            self._loop.remove_reader(listener)
            listener.close()

    def close(self) -> None:
        """Stop listening, and pair no more members while the streams close."""
        self._closed = True
        for peer in list(self._listeners):
            self.withdraw(peer)
