"""Topic permissions from certificates: of this participant, and of its peers."""

from collections.abc import Mapping
from contextlib import suppress
from functools import lru_cache

from orderwire.base import LocalProtocolError, PermissionDeniedError, ProcessId
from orderwire.base.names import overlap
from orderwire.base.patterns import Pattern
from orderwire.net.identity import Identity


@lru_cache(4_096)
def allows(granted: tuple[str, ...], topic: str) -> bool:
    """Whether a granted pattern matches the topic. An invalid pattern grants nothing."""
    for text in granted:
        with suppress(LocalProtocolError):
            if Pattern(text).matches(topic):
                return True
    return False


def require_name(identity: Identity, name: str) -> None:
    """Raise PermissionDeniedError if the certificate is for another name."""
    if not identity.allows_name(name):
        raise PermissionDeniedError(
            f"participant {name!r} has a certificate for {identity.name!r}; name it "
            f"{identity.name!r} or {identity.qualify(name)!r}, or create its own certificate with "
            "`orderwire certs`"
        )


def require_publish(identity: Identity, topic: str) -> None:
    """Raise PermissionDeniedError if the certificate does not allow writing the topic."""
    if "**" not in identity.publish and not allows(identity.publish, topic):
        raise _denied("publish", topic, identity.publish)


def require_subscribe(identity: Identity, pattern: str) -> None:
    """Raise PermissionDeniedError if the certificate allows reading no topic of the pattern."""
    if not any(granted == "**" or overlap(pattern, granted) for granted in identity.subscribe):
        raise _denied("subscribe", pattern, identity.subscribe)


def _denied(action: str, topic: str, granted: tuple[str, ...]) -> PermissionDeniedError:
    return PermissionDeniedError(
        f"cannot {action} to {topic!r}: this participant's certificate allows "
        f"{', '.join(map(repr, granted)) or 'no topic'}; create one with `orderwire certs "
        f"--{action} PATTERN`"
    )


class Permissions:
    """What each member may do. A member that has not authenticated may do nothing."""

    def __init__(self, me: ProcessId, own: Identity, peers: Mapping[ProcessId, Identity]) -> None:
        self._me = me
        self._own = own
        self._peers = peers
        self._previous: dict[ProcessId, Identity] = {}

    def renumber(self, me: ProcessId) -> None:
        """Take another member id."""
        self._me = me

    def may_read(self, member: ProcessId, topic: str) -> bool:
        """Whether the member may subscribe to the topic."""
        identity = self._own if member == self._me else self._peers.get(member)
        return identity is not None and allows(identity.subscribe, topic)

    def may_write(self, member: ProcessId, topic: str) -> bool:
        """Whether the member may publish to the topic."""
        identity = self._own if member == self._me else self._peers.get(member)
        return identity is not None and allows(identity.publish, topic)

    def changed(self, member: ProcessId) -> bool:
        """Whether a member that has just connected has another identity than its id had before."""
        identity = self._peers[member]
        previous, self._previous[member] = self._previous.get(member, identity), identity
        return previous != identity
