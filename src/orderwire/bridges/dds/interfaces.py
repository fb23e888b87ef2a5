"""Notices a network interface that appears after the bridge has joined DDS, as during a boot.

Cyclone DDS chooses one interface when a process starts, and keeps it. Nodes that start before the
network is up therefore use the loopback interface, and later ones use another. The bridge has to
join again on both.
"""

import fcntl
import socket
import struct
import sys
from contextlib import suppress
from typing import NamedTuple

_GET_FLAGS = 0x8913
_GET_ADDRESS = 0x8915
_REQUEST = struct.Struct("16sH22x")
"""Linux's `struct ifreq`, with a name and flags."""
_UP = 0x1
_LOOPBACK = 0x8
_POINT_TO_POINT = 0x10
_MULTICAST = 0x1000


class Interface(NamedTuple):
    """An interface with an IPv4 address. The least one is Cyclone's choice."""

    is_loopback: bool
    lacks_multicast: bool
    is_point_to_point: bool
    """Only if it lacks multicast."""
    number: int
    name: str


class Interfaces:
    """Remembers the interfaces that Cyclone has chosen so far.

    Only a better one is added, so a flapping link changes nothing.
    """

    def __init__(self) -> None:
        self._chosen: list[Interface] = []

    def choose(self) -> list[Interface]:
        """Return the interfaces on which to join now, or none to leave that to Cyclone."""
        present = _present()
        earlier = {each.name for each in self._chosen}
        self._chosen = [*present[:1], *(each for each in present[1:] if each.name in earlier)]
        return self._chosen if len(self._chosen) > 1 else []

    def better(self) -> str | None:
        """Return the name of a new interface that a starting node would prefer."""
        if not self._chosen:
            return None
        best = min([*_present(), self._chosen[0]])
        return None if best.name == self._chosen[0].name else best.name


def _present() -> list[Interface]:
    """Return the usable interfaces, best first, or none if the system does not list them."""
    if sys.platform == "linux":
        with suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
            found = [_describe(probe, number, name) for number, name in socket.if_nameindex()]
            return sorted(filter(None, found))
    return []


def _describe(probe: socket.socket, number: int, name: str) -> Interface | None:
    request = _REQUEST.pack(name.encode(errors="surrogateescape"), 0)
    try:
        fcntl.ioctl(probe, _GET_ADDRESS, request)
        _, flags = _REQUEST.unpack(fcntl.ioctl(probe, _GET_FLAGS, request))
    except OSError:  # it has no address
        return None
    if not flags & _UP:
        return None
    lacks_multicast = not flags & _MULTICAST
    is_point_to_point = lacks_multicast and bool(flags & _POINT_TO_POINT)
    return Interface(bool(flags & _LOOPBACK), lacks_multicast, is_point_to_point, number, name)
