"""Follows the host's network interfaces, for which the bridge has to join DDS again.

Cyclone DDS chooses its interfaces and their addresses when it starts, and keeps them.
"""

import fcntl
import socket
import struct
import sys
from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import NamedTuple

INTERFACES_MAX = 3
"""Beside the loopback interface. Cyclone supports four."""
_GET_FLAGS = 0x8913
_GET_ADDRESS = 0x8915
_REQUEST = struct.Struct("16sH2x4s16x")
"""Linux's `struct ifreq`, with a name, and either flags or an address."""
_UP = 0x1
_LOOPBACK = 0x8
_POINT_TO_POINT = 0x10
_RUNNING = 0x40
_MULTICAST = 0x1000


class Interface(NamedTuple):
    """An interface with an IPv4 address. The least one is Cyclone's choice."""

    is_loopback: bool
    lacks_multicast: bool
    is_point_to_point: bool
    """Only if it lacks multicast."""
    number: int
    name: str
    address: str


class DdsNetwork(NamedTuple):
    """What a participant joins with. Without interfaces, everything is left to Cyclone."""

    interfaces: tuple[Interface, ...] = ()
    peers: Mapping[str, str] = {}
    """The address of each static peer whose name resolves."""


class Interfaces:
    """Chooses the loopback interface, the one that a new node would use, and its earlier choices.

    With `watches_all`, the user chooses among all interfaces, so a change of any one counts.
    """

    def __init__(self, peers: Collection[str] = (), *, watches_all: bool = False) -> None:
        self._peers = peers
        self._watches_all = watches_all
        self._earlier: dict[str, None] = {}
        """The names of the chosen interfaces, the latest choice last."""
        self.linked: frozenset[str] = frozenset()
        """The names of the chosen interfaces that had an address and a carrier at `choose`."""
        self.omitted: list[str] = []
        """The names of the other ones on which a Fast DDS node could find peers."""

    def choose(self) -> tuple[Interface, ...]:
        """Return the interfaces on which to be now, best first."""
        present = _present()
        chosen = sorted(present)
        if not self._watches_all:
            outer = [each.name for each in chosen if not each.is_loopback]
            names = [each for each in self._earlier if each not in outer[:1]] + outer[:1]
            self._earlier = dict.fromkeys(names[-INTERFACES_MAX:])
            chosen = [each for each in chosen if each.is_loopback or each.name in self._earlier]
        self.linked = frozenset(each.name for each in chosen if present[each])
        others = sorted(present.keys() - chosen)
        self.omitted = [each.name for each in others if present[each] and not each.lacks_multicast]
        return tuple(chosen)

    def is_complete(self, network: DdsNetwork) -> bool:
        """Return whether all static peers are known, as far as its interfaces allow."""
        return len(network.peers) == len(self._peers) or not _has_outer(network.interfaces)

    def resolve(self, interfaces: tuple[Interface, ...]) -> DdsNetwork:
        """Look up the static peers, which may block. Cyclone would refuse an unknown name."""
        peers = {}
        for peer in self._peers:
            host, colon, port = peer.removeprefix("udp/").partition(":")
            if host == "localhost" or host.startswith("127.") or _has_outer(interfaces):
                with suppress(OSError, UnicodeError):
                    peers[peer] = socket.gethostbyname(host) + colon + port
        return DdsNetwork(interfaces, peers)


def _has_outer(interfaces: tuple[Interface, ...]) -> bool:
    return not all(each.is_loopback for each in interfaces)


def _present() -> dict[Interface, bool]:
    """Return the usable interfaces with whether each has a carrier, if the system lists them."""
    if sys.platform == "linux":
        with suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
            found = [_describe(probe, number, name) for number, name in socket.if_nameindex()]
            return dict(filter(None, found))
    return {}


def _describe(probe: socket.socket, number: int, name: str) -> tuple[Interface, bool] | None:
    request = _REQUEST.pack(name.encode(errors="surrogateescape"), 0, b"")
    try:
        _, _, address = _REQUEST.unpack(fcntl.ioctl(probe, _GET_ADDRESS, request))
        _, flags, _ = _REQUEST.unpack(fcntl.ioctl(probe, _GET_FLAGS, request))
    except OSError:  # it has no address
        return None
    if not flags & _UP:
        return None
    lacks_multicast = not flags & _MULTICAST
    is_point_to_point = lacks_multicast and bool(flags & _POINT_TO_POINT)
    kind = bool(flags & _LOOPBACK), lacks_multicast, is_point_to_point
    return Interface(*kind, number, name, socket.inet_ntoa(address)), bool(flags & _RUNNING)
