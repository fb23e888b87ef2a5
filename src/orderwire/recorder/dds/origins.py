"""Names for a DDS domain, by which a bridge recognises the records that were logged from it.

A domain has no identity: every robot may use the id 0. A record therefore lists several things
that belong to its domain, and any one of them identifies it.

The header `orderwire-via` holds their digests, each of which survives a different change. The host
and its network namespace survive new options. The position survives a move to another host. The DDS
participant survives both, for as long as it runs. A name from `--origin` survives everything, and
replaces the first two. If none matches, `--position` sends a robot its own records.
"""

import hashlib
import socket
from collections import OrderedDict
from collections.abc import Iterable

from orderwire.base.caches import trim
from orderwire.recorder.host import hardware_addresses
from orderwire.recorder.host import network_namespace as _network_namespace
from orderwire.records.bridged import DDS

ORIGINS_MAX = 65_536
"""Names of other participants and bridges that are remembered."""
SCHEME = DDS.scheme.encode()
_PREFIX_DIGITS = 24
"""The part of a GUID that identifies the participant."""
_DIGEST_DIGITS = 12


def participant_origin(guid: str) -> bytes:
    """Return the origin name of a participant, given its GUID or that of one of its endpoints."""
    return _origin("participant", guid[:_PREFIX_DIGITS])


class Origins:
    """The names that identify this DDS domain.

    They derive from the given name, the host, the position, and the domain's other participants.
    """

    def __init__(self, domain_id: int, name: str | None, position: tuple[str, ...]) -> None:
        """Derive the names that need no discovery.

        `position` is the name and patterns with which the bridge reads the log, if it does.
        """
        hosts = [_origin("host", domain_id, _network_namespace(), each) for each in _host_names()]
        positions = [_origin("position", domain_id, *position)] if position else []
        given = [_origin("name", domain_id, name)] if name else []
        self.written = tuple(given or [hosts[0], *positions])
        """What this bridge's records list. A given name distinguishes domains on one host."""
        self._own = {*given, *hosts, *positions}
        """The names that need no discovery. They include all of `written`."""
        self._learned: OrderedDict[bytes, None] = OrderedDict()
        """The names of discovered participants and bridges. The oldest is forgotten first."""

    def learn(self, origins: Iterable[bytes]) -> None:
        """Add names of this domain."""
        for each in origins:
            self._learned[each] = None
            trim(self._learned, ORIGINS_MAX)

    def __contains__(self, origin: bytes) -> bool:
        return origin in self._own or origin in self._learned


def _origin(*parts: object) -> bytes:
    return SCHEME + hashlib.sha256(repr(parts).encode()).hexdigest()[:_DIGEST_DIGITS].encode()


def _host_names() -> list[str]:
    """Return the hardware's MAC addresses, then the host name, which cloned robots may share."""
    return [*hardware_addresses(), socket.gethostname()]
