"""Categories of peer errors on discovery connections, and the refusals sent in response."""

from enum import IntEnum, StrEnum

from orderwire.base import RemoteProtocolError
from orderwire.net.security.tls_layer import printable


class LinkFault(StrEnum):
    """Why a connection was refused or closed. The values are the keys of counters."""

    STRANGER = "stranger"
    """The peer is in another domain, or its identity, address or ticket is invalid."""
    MALFORMED = "malformed"
    """The peer violated the framing or connection protocol."""
    OVERSIZED = "oversized"
    """One message, or all incomplete messages together, exceeded the size limit."""
    SLOW = "slow"
    """A message arrived too slowly, or the peer stopped reading."""
    SILENT = "silent"
    """The handshake or the response to BYE timed out, as on a half-open connection."""
    UNPROTECTED = "unprotected"
    """No TLS handshake with a certificate of the domain's CA."""
    TOO_MANY = "too many"
    """The limit on inbound connections is reached."""


class Reason(IntEnum):
    """What a refused peer can do about it."""

    TEMPORARY = 0
    """Retry."""
    PERMANENT = 1
    """Nothing, until a setting or a certificate changes."""
    ADDRESS = 2
    """Use a rendezvous server: the connection does not fit the two discovery addresses."""
    IN_USE = 3
    """Choose another discovery address."""
    PLAINTEXT = 4
    """Use TLS. It is sent without a text, and is permanent."""


class LinkRefusal(ConnectionError):
    """Why a peer has closed our connection. The text reveals only what we had sent to it."""

    def __init__(self, reason: Reason, why: str) -> None:
        super().__init__(why)
        self.reason = reason

    def encode(self) -> bytes:
        """Return the content of a REFUSED frame."""
        return bytes([self.reason]) + str(self).encode()[:512]

    @classmethod
    def decode(cls, content: bytes | bytearray) -> "LinkRefusal":
        """Parse what `encode` wrote. A reason of a later release counts as temporary."""
        if content[:1] == bytes([Reason.PLAINTEXT]):
            remedy = "pass credentials= (--tls-cert, --tls-key, --tls-ca)"
            return cls(Reason.PERMANENT, f"it requires TLS and a certificate; {remedy}")
        known = bool(content) and content[0] <= max(Reason)
        return cls(Reason(content[0]) if known else Reason.TEMPORARY, printable(content[1:]))


class PeerFault(RemoteProtocolError):
    """A peer's protocol error, with its category."""

    def __init__(self, fault: LinkFault, why: str, told: LinkRefusal | None = None) -> None:
        super().__init__(why)
        self.fault = fault
        self.told = told
        """The refusal to send to the peer, if any."""


def other_domain(theirs: str, ours: str) -> PeerFault:
    """Return the fault of a peer in another discovery domain. It does not learn our name."""
    advice = "check domain= (--discovery-domain)"
    told = LinkRefusal(Reason.PERMANENT, f"it serves another domain than {theirs!r}; {advice}")
    return PeerFault(
        LinkFault.STRANGER, f"the peer is in domain {theirs!r}, expected {ours!r}", told
    )


def fault_of(error: RemoteProtocolError) -> LinkFault:
    """Return the category of any protocol error."""
    return error.fault if isinstance(error, PeerFault) else LinkFault.MALFORMED
