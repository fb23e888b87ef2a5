"""The versions of the publish/subscribe wire format, and how two members agree on one.

Every handshake begins with `OWS`, one digit for the oldest version that the sender supports, and
the member id (u16). Since version 4 it also has the newest version and a set of features. Two
members use the newest version and the features that they have in common, so a release that still
supports the previous version can be installed one member at a time.
"""

import struct
from typing import NamedTuple

import msgspec

WIRE_VERSION = 4
"""The oldest version that this release supports."""
LEGACY_VERSION = 2
"""The version of release 0.1.0, which closes the connection on any other without responding."""
NEGOTIATING_VERSION = 4
"""The first version whose handshake has an `Offer`."""

LOCAL_LINK = 1
"""Feature: a Unix socket and shared memory between members on one host."""
RENEWAL = 2
"""Feature: a member sends its renewed certificate, so that connections outlast the old one."""

MAGIC = b"OWS%d" % WIRE_VERSION
LEGACY_REFUSAL = msgspec.msgpack.encode((4, WIRE_VERSION, "", ()))
"""A control message that makes release 0.1.0 log this member's name and version."""

_RELEASES = {LEGACY_VERSION: " (Orderwire 0.1.0)", 3: " (Orderwire 0.2.0)"}
_PREFIX = struct.Struct("<3scH")


class Agreement(NamedTuple):
    """The wire version and features that two members share."""

    version: int
    features: int


class Offer(NamedTuple):
    """What a member supports. The defaults are those of this release."""

    oldest: int = WIRE_VERSION
    newest: int = WIRE_VERSION
    features: int = 0
    """One bit for each optional extension that the member has enabled."""

    def agree(self, other: "Offer") -> Agreement | None:
        """Return what both support, or None if they have no version in common."""
        version = min(self.newest, other.newest)
        if version < max(self.oldest, other.oldest):
            return None
        return Agreement(version, self.features & other.features)


def legacy_hello(member: int) -> bytes:
    """Return a handshake that release 0.1.0 responds to. No real member has its incarnation, 1."""
    return struct.pack("<4sHQQ", b"OWS2", member, 1, 0)


def other_version(hello: memoryview) -> tuple[int, int] | None:
    """Return the member id and version of a handshake that is too old to have an `Offer`."""
    if len(hello) < _PREFIX.size:
        return None
    magic, digit, member = _PREFIX.unpack_from(hello)
    if magic != b"OWS" or not digit.isdigit() or int(digit) >= NEGOTIATING_VERSION:
        return None
    return None if hello == legacy_hello(member) else (member, int(digit))


def refusal(name: str, version: int) -> str:
    """Explain why a member is refused."""
    release = _RELEASES.get(version, "")
    return (
        f"member {name} is refused: it uses wire version {version}{release}, and this participant "
        f"uses version {WIRE_VERSION}; run the same release on all members"
    )
