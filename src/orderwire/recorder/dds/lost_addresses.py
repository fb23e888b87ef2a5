"""Keeps the host's own nodes within reach after the address that they started with is gone.

Such a node still listens on the loopback interface, but two things keep it from being used:

- Fast DDS announces only the lost address, so the bridge replaces that with 127.0.0.1.
- Cyclone DDS ignores a peer's 127.0.0.1 if the peer also announces an address that the node does
  not know as its own. It keeps the addresses of the first announcement, so the bridge sends one
  with only 127.0.0.1 ahead.
"""

import contextlib
import ctypes
import socket
import struct
import sys
import threading
from collections.abc import Collection, Iterator
from ctypes import c_int, c_size_t, c_uint32, c_void_p
from pathlib import Path
from typing import Any

from orderwire.recorder.dds.internals import Internals

ANNOUNCING_S = 1.0
QUIET_S = 0.05
"""A new participant's first packets start within the first time, and end with such a pause."""
_UDP_SOCKETS = Path("/proc/self/net/udp")
_LOCALHOST = socket.inet_aton("127.0.0.1")
_UDP_V4 = 1
_PADDING = bytes(12)
_LOCATOR = struct.Struct("=iI12x4s")
"""`ddsi_locator_t`: its kind, port and IPv4 address. An announcement has the same padding."""
_BUFFER = struct.Struct("PN")
_BUFFERS_AT = 24
"""iov in `ddsi_tran_write_msgfrags_t`, which begins with their number."""
_NEARBY = c_int, c_void_p, c_size_t, c_void_p, c_void_p
_WRITE = c_int, c_void_p, c_void_p, c_void_p, c_uint32, c_void_p


def lost_addresses() -> set[str]:
    """Return the addresses that the host has lost, and to which some UDP socket is still bound.

    A node of either DDS binds a socket to each address that it announces.
    """
    try:
        rows = _UDP_SOCKETS.read_text().splitlines()[1:]
    except OSError:
        return set()
    numbers = {int(row.split()[1].partition(":")[0], 16) for row in rows}
    bound = {socket.inet_ntoa(each.to_bytes(4, sys.byteorder)) for each in numbers}
    return {each for each in bound if not _is_own(each)}


def _is_own(address: str) -> bool:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            probe.bind((address, 0))
        except OSError:
            return False
    return True


class Loopback:
    """Changes one Cyclone domain's transport. It must stay alive until the domain is deleted."""

    def __init__(self, internals: Internals, lost: Collection[str]) -> None:
        """Make discovery replace the `lost` addresses of its peers.

        Cyclone passes each announced address to its transport, before it keeps a copy.
        """
        self._internals = internals
        replaced = {socket.inet_aton(each) for each in lost}
        slot = internals.nearby_function()
        original = ctypes.PYFUNCTYPE(*_NEARBY)(slot.value or 0)

        def is_nearby(locator: int, count: int, interfaces: int, result: int | None) -> int:
            kind, port, address = _LOCATOR.unpack(ctypes.string_at(locator, _LOCATOR.size))
            if kind == _UDP_V4 and address in replaced:
                ctypes.memmove(locator, _LOCATOR.pack(kind, port, _LOCALHOST), _LOCATOR.size)
            return int(original(locator, count, interfaces, result))

        self._callbacks: list[Any] = [ctypes.CFUNCTYPE(*_NEARBY)(is_nearby)]
        slot.value = ctypes.cast(self._callbacks[0], c_void_p).value

    @contextlib.contextmanager
    def announcing(self, addresses: Collection[str], user_data: bytes) -> Iterator[None]:
        """Precede the packets of a participant that the block creates with copies for this host.

        The copies lack the participant's `addresses`. Its announcements have the `user_data`. Later
        packets need no Python, which could wait for the GIL while Cyclone holds a lock.
        """
        slots = self._internals.write_functions()
        original_at = slots[0].value or 0
        original = ctypes.CFUNCTYPE(*_WRITE)(original_at)
        has_sent = threading.Event()

        def write(connection: int, locator: int, parts: int, flags: int, size: int | None) -> int:
            packet = _packet(parts)
            _send_copy(packet, locator, addresses)
            if user_data in packet:
                has_sent.set()
            return int(original(connection, locator, parts, flags, size))

        self._callbacks.append(ctypes.CFUNCTYPE(*_WRITE)(write))
        for slot in slots:
            slot.value = ctypes.cast(self._callbacks[-1], c_void_p).value
        try:
            yield
            has_sent.wait(ANNOUNCING_S)
            for _ in range(round(ANNOUNCING_S / QUIET_S)):
                has_sent.clear()
                if not has_sent.wait(QUIET_S):
                    break
        finally:
            for slot in slots:
                slot.value = original_at


def _packet(parts_at: int) -> bytes:
    """Return the content of a vector of buffers."""
    count = c_size_t.from_address(parts_at).value
    parts = ctypes.string_at(parts_at + _BUFFERS_AT, count * _BUFFER.size)
    return b"".join(ctypes.string_at(at, size) for at, size in _BUFFER.iter_unpack(parts))


def _send_copy(packet: bytes, locator: int, addresses: Collection[str]) -> None:
    """Send a packet through the loopback interface, unless it is for another host."""
    _, port, destination = _LOCATOR.unpack(ctypes.string_at(locator, _LOCATOR.size))
    host = socket.inet_ntoa(destination)
    is_multicast = destination[0] >> 4 == 0xE
    if not (is_multicast or destination == _LOCALHOST or host in addresses):
        return
    for each in addresses:
        packet = packet.replace(_PADDING + socket.inet_aton(each), _PADDING + _LOCALHOST)
    with contextlib.suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
        sender.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, _LOCALHOST)
        sender.sendto(packet, (host if is_multicast else "127.0.0.1", port))
