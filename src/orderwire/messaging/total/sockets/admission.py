"""A member's request to be admitted by a relay."""

import asyncio

from orderwire.base import OrderwireError
from orderwire.messaging.total.sockets.frames import (
    REFUSED,
    RelayCall,
    RelayWelcome,
    decode_refused,
    decode_welcome,
    encode_join,
    kind_of,
)
from orderwire.messaging.transport.query import query
from orderwire.messaging.transport.stream import StreamKind
from orderwire.net.datagram import Address
from orderwire.net.identity import Identity
from orderwire.net.security.tls_layer import HandshakeError, UnansweredHandshakeError
from orderwire.net.tls import Credentials

TIMEOUT_S = 5.0
PING = b"ping"
"""A relay returns a JOIN frame with this content, and keeps the connection open."""


class RelayRefusedError(OrderwireError):
    """The relay responds, but this member cannot use it."""


async def join(
    relay: Address, own: Address, call: RelayCall, credentials: Credentials | None
) -> tuple[RelayWelcome, Identity]:
    """Ask a relay to accept a connection from this UDP address.

    Raises RelayRefusedError, and OSError or RemoteProtocolError if there is no valid response.
    """
    try:
        async with asyncio.timeout(TIMEOUT_S):
            response, identity = await query(
                relay, credentials, StreamKind.JOIN, encode_join(call, own[1]), own[0]
            )
    except HandshakeError as error:
        if credentials is None:
            raise RelayRefusedError(
                "the relay rejected this member: it requires credentials (--tls-cert)"
            ) from None
        if isinstance(error, UnansweredHandshakeError):
            raise ConnectionError("the relay did not complete the TLS handshake") from None
        raise RelayRefusedError(f"no connection with the relay: {error}") from None
    identity = identity or Identity()
    if identity.restricted:
        raise RelayRefusedError("a relay needs a certificate that allows all topics")
    if kind_of(response) == REFUSED:
        raise RelayRefusedError(f"the relay rejected this member: {decode_refused(response).why}")
    return decode_welcome(response), identity


def why_no_member(identity: Identity) -> str:
    """Return why the holder of a certificate may not join a group, or an empty string."""
    if identity.total_order or not identity.restricted:
        return ""
    return (
        f"the certificate of {identity.name!r} restricts its topics, but a member of a "
        "total-order group is trusted with the group's order; to allow that, create it "
        "with `orderwire certs --total-order`"
    )
