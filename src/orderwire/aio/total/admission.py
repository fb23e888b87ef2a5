"""A member's request to be admitted by a relay, and the diagnosis of one that fails."""

import asyncio
import contextlib
import socket

from orderwire.aio.net.datagram import Address
from orderwire.aio.net.identity import Identity
from orderwire.aio.net.tls import Credentials
from orderwire.aio.pubsub.query import query
from orderwire.aio.pubsub.stream import FrameKind
from orderwire.aio.security.tls_layer import HandshakeError, UnansweredHandshakeError
from orderwire.aio.total.frames import (
    BYE,
    HELLO,
    OLDER_MEMBER,
    REFUSED,
    WELCOME,
    Call,
    Welcome,
    decode_refused,
    decode_welcome,
    encode_call,
    encode_join,
    kind_of,
)
from orderwire.kernel import GROUP_SIZE_MAX, OrderwireError, RemoteProtocolError

TIMEOUT_S = 5.0
PROBE_S = 0.2
PROBE = Call(relay=0, member=GROUP_SIZE_MAX - 1, incarnation=0)
"""No real member has this incarnation."""
PING = b"ping"
"""A relay returns a JOIN frame with this content, and keeps the connection open."""


class RefusedError(OrderwireError):
    """The relay responds, but this member cannot use it."""


class PlaintextRelayError(ConnectionError):
    """The relay does not complete a TLS handshake."""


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
            raise PlaintextRelayError from None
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


async def runs_older_release(relay: Address, host: str) -> bool:
    """Whether a relay responds to the UDP handshake of releases up to 0.2.0 as one of them."""
    if ":" in relay[0]:  # they have no IPv6
        return False
    loop = asyncio.get_running_loop()
    with (
        contextlib.suppress(OSError, RemoteProtocolError),
        socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp,
    ):
        udp.setblocking(False)
        udp.bind((host, 0))
        udp.connect(relay)
        udp.send(encode_call(HELLO, PROBE))
        async with asyncio.timeout(PROBE_S):
            response = await loop.sock_recv(udp, 2_048)
        if kind_of(response) == WELCOME:
            udp.send(encode_call(BYE, PROBE))
            return True
        return kind_of(response) == REFUSED and decode_refused(response).why != OLDER_MEMBER
    return False
