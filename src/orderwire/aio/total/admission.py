"""A member's request to be admitted by a relay."""

import asyncio

from orderwire.aio.net.datagram import Address
from orderwire.aio.net.identity import Identity
from orderwire.aio.net.tls import Credentials
from orderwire.aio.pubsub.query import query
from orderwire.aio.pubsub.stream import FrameKind
from orderwire.aio.security.tls_layer import HandshakeError, UnansweredHandshakeError
from orderwire.aio.total.frames import (
    REFUSED,
    Call,
    Welcome,
    decode_refused,
    decode_welcome,
    encode_join,
    kind_of,
)
from orderwire.kernel import OrderwireError

TIMEOUT_S = 5.0
PING = b"ping"
"""A relay returns a JOIN frame with this content, and keeps the connection open."""


class RefusedError(OrderwireError):
    """The relay responds, but this member cannot use it."""


async def join(
    relay: Address, own: Address, call: Call, credentials: Credentials | None
) -> tuple[Welcome, Identity]:
    """Ask a relay to accept a connection from this UDP address.

    Raises RefusedError, and OSError or RemoteProtocolError if there is no valid response.
    """
    try:
        async with asyncio.timeout(TIMEOUT_S):
            response, identity = await query(
                relay, credentials, FrameKind.JOIN, encode_join(call, own[1]), own[0]
            )
    except HandshakeError as error:
        if credentials is None:
            raise RefusedError(
                "the relay rejected this member: it requires credentials (--tls-cert)"
            ) from None
        if isinstance(error, UnansweredHandshakeError):
            raise ConnectionError("the relay did not complete the TLS handshake") from None
        raise RefusedError(f"no connection with the relay: {error}") from None
    identity = identity or Identity()
    if identity.restricted:
        raise RefusedError("a relay needs a certificate that allows all topics")
    if kind_of(response) == REFUSED:
        raise RefusedError(f"the relay rejected this member: {decode_refused(response).why}")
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
