"""Clients, their decoded requests, and framed responses."""

from enum import Enum
from struct import Struct
from typing import Any

import msgspec

from orderwire.base import NS_PER_MS
from orderwire.broker.response_errors import RESPONSE_ERRORS
from orderwire.broker.security.login import ANONYMOUS, Login
from orderwire.kafka.api import Api
from orderwire.kafka.parts import Part

NS_PER_FAILED_LOGIN = 100 * NS_PER_MS
"""The delay of the response to a failed login, which slows down password guessing."""
RETRY_DELAY_NS = 75 * NS_PER_MS
"""The delay of an error response that some clients would retry without a backoff."""

_PLAIN = Struct(">ii")
_FLEXIBLE = Struct(">iiB")


class ClientEndpoint(msgspec.Struct, frozen=True):
    """A listener for clients."""

    name: str
    """Empty for the main one."""
    protocol: str
    """Kafka's name, such as `SASL_SSL`."""
    bound: tuple[str, int]
    advertised: tuple[str, int]


class Client(msgspec.Struct, frozen=True):
    """A client connection, and the address of this broker that is advertised to it."""

    host: str
    advertised_host: str
    advertised_port: int
    login: Login | None = None
    """The SASL state; None on a listener without authentication."""
    connection: int = 0
    """Identifies the connection within this broker."""
    redirected: dict[object, int] = msgspec.field(default_factory=dict)
    """By partition, until when its fetches are served here without another redirect."""
    listener: str = ""
    """The name of the listener that it connected to; empty for the main one."""
    sent_empty: dict[object, int] = msgspec.field(default_factory=dict)
    """By partition, the last fetch offset that was answered with only an empty batch."""

    @property
    def principal(self) -> str:
        """The client's principal, in Kafka's form `User:NAME`."""
        if self.login is None or self.login.principal is None:
            return ANONYMOUS
        return self.login.principal

    @property
    def is_stranger(self) -> bool:
        """Whether the client has yet to authenticate."""
        return self.login is not None and self.login.principal is None


class Request(msgspec.Struct, frozen=True, gc=False):
    """One decoded request.  Its body may hold views into the receive buffer: copy what you keep."""

    token: int
    """The runtime's id for the request, which matches a later reply to it."""
    api: Api
    version: int
    correlation_id: int
    client_id: str
    client: Client
    body: Any


class Reply(msgspec.Struct, frozen=True, gc=False):
    """One response frame, its length field included."""

    parts: list[Part]
    length: int
    """Bytes of all parts together."""
    durable: bool = False
    """Whether to send it only after the broker's earlier writes are on disk."""
    delay_ns: int = 0
    """Delays this reply, and all later ones on the connection."""
    is_last: bool = False
    """Whether to close the connection after this reply."""


class Outcome(Enum):
    """A handler's result when it has no immediate reply."""

    PARKED = "parked"
    """The reply comes later, under the request's token; until then the connection is mute."""
    BUSY = "busy"
    """Like PARKED, but the request is completed even if the client has stopped sending."""
    PENDING = "pending"
    """The reply comes later, under the request's token; further requests are served meanwhile."""
    NOTHING = "nothing"
    """There is no reply, because the producer set acks=0."""


def reply(
    request: Request,
    response: msgspec.Struct,
    *,
    durable: bool = False,
    delay_ns: int = 0,
    is_last: bool = False,
) -> Reply:
    """Encode and frame a response."""
    return framed(
        request.api,
        request.version,
        request.correlation_id,
        response,
        durable=durable,
        delay_ns=delay_ns,
        is_last=is_last,
    )


def framed(
    api: Api,
    version: int,
    correlation_id: int,
    response: msgspec.Struct,
    *,
    durable: bool = False,
    delay_ns: int = 0,
    is_last: bool = False,
) -> Reply:
    """Encode and frame a response to a request that was never decoded as a whole."""
    if RESPONSE_ERRORS.enabled:
        RESPONSE_ERRORS.count(api.key, (response,))
    body = api.encode_response(response, version)
    if api.response_header_version(version):
        head = _FLEXIBLE.pack(len(body) + 5, correlation_id, 0)
    else:
        head = _PLAIN.pack(len(body) + 4, correlation_id)
    frame = head + body
    return Reply([frame], len(frame), durable, delay_ns, is_last)


def reply_of_parts(request: Request, parts: list[Part], *, delay_ns: int = 0) -> Reply:
    """Frame a response that was encoded as parts."""
    size = sum(map(len, parts))
    if request.api.response_header_version(request.version):
        head = _FLEXIBLE.pack(size + 5, request.correlation_id, 0)
    else:
        head = _PLAIN.pack(size + 4, request.correlation_id)
    parts.insert(0, head)
    return Reply(parts, size + len(head), delay_ns=delay_ns)
