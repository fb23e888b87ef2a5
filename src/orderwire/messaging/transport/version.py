"""The version of the publish/subscribe protocol, which must be equal at all members.

In every version, a handshake begins with `OWS`, the version's digit, the member id (u16) and its
incarnation (u64). Two members therefore recognise each other's version, and both report a
difference. Raise the version only when the protocol changes, because users must then upgrade all
members together.

Releases 0.3.0 to 0.7.0 send the same digit as later ones, but implement only a part of that
version. A member's first announcement, `State` or greeting shows whether it has a field that they
lack. If not, its version is `INCOMPLETE`, and it is refused too.
"""

import struct

from orderwire.base import ProcessId, RemoteProtocolError

WIRE_VERSION = 4
INCOMPLETE = f"{WIRE_VERSION} in an incomplete form (Orderwire 0.7.0 or earlier)"

LOCAL_LINK = 1
"""Feature: a Unix socket and shared memory between members on one host."""
RENEWAL = 2
"""Feature: a member sends its renewed certificate, so that connections outlast the old one."""

MAGIC = b"OWS%d" % WIRE_VERSION

_PREFIX = struct.Struct("<3scHQ")
_PROBE_INCARNATION = 1
"""No member has it. A peer may probe with it, under another digit, after failed handshakes."""


class IncompleteVersionError(RemoteProtocolError):
    """A member's message shows that its version is `INCOMPLETE`."""


def other_version(hello: memoryview) -> tuple[ProcessId, str] | None:
    """Return the member id and the version of a handshake, if that is another version."""
    if len(hello) < _PREFIX.size:
        return None
    magic, digit, member, incarnation = _PREFIX.unpack_from(hello)
    is_member = magic == b"OWS" and digit.isdigit() and incarnation != _PROBE_INCARNATION
    return (ProcessId(member), digit.decode()) if is_member and magic + digit != MAGIC else None


def refusal(name: str, version: str) -> str:
    """Explain why a member of another version is refused."""
    return (
        f"member {name} is refused: it uses wire version {version}, and this participant uses "
        f"version {WIRE_VERSION}; upgrade the one that runs the older release of Orderwire"
    )
