"""Service names, payload types and the errors of a request."""

from functools import lru_cache
from typing import Any

import msgspec

from orderwire.base import (
    LocalProtocolError,
    MessageTooLargeError,
    OrderwireError,
    PayloadTypeError,
)
from orderwire.messaging.bursts.writing import DATA_BYTES_MAX
from orderwire.messaging.qos import Unordered
from orderwire.messaging.topics import Topic


class RequestError(OrderwireError):
    """A request failed. Unless a subclass is more specific, its handler may have run."""


class NoRespondersError(RequestError):
    """No responder is available for the service. No handler ran."""


class HandlerError(RequestError):
    """The responder's handler raised an exception, or its request or reply had the wrong type."""

    responder = ""
    """Name of the responder's participant."""
    error_type = ""
    """Class name of the exception."""


class Service(msgspec.Struct, frozen=True):
    """The name of a request/reply service, with optional payload types.

    Raises:
        LocalProtocolError: A field is invalid.
    """

    name: str
    """Formed like a topic name. A service and a topic with the same name are unrelated."""
    request: Any = None
    """Type of the requests, as for `Topic.type`; `None` for bytes."""
    reply: Any = None
    """Type of the replies, as for `Topic.type`; `None` for bytes."""

    def __post_init__(self) -> None:
        topics_of(self)


def topics_of(service: Service | str) -> tuple[Topic, Topic]:
    """Return the name and serialisation of a service's requests and of its replies."""
    try:
        return _cached_topics(service)
    except TypeError:  # a type that is not hashable
        return _topics(service)


def _topics(service: Service | str) -> tuple[Topic, Topic]:
    if isinstance(service, str):
        untyped = Topic(service, Unordered())
        return untyped, untyped
    if not isinstance(service, Service):
        raise LocalProtocolError(f"{service!r} must be a service name or a Service('name', …)")
    return (
        Topic(service.name, Unordered(), type=service.request),
        Topic(service.name, Unordered(), type=service.reply),
    )


_cached_topics = lru_cache(1_024)(_topics)


def to_bytes(topic: Topic | None, value: Any, what: str) -> bytes:
    """Serialise a request or a reply. Raises `PayloadTypeError` and `MessageTooLargeError`."""
    if topic is not None and topic.encode is not None:
        data = topic.encode(value)
    elif type(value) is bytes:
        data = value
    elif value is None or isinstance(value, bytes | bytearray | memoryview):
        data = b"" if value is None else bytes(value)
    else:
        raise PayloadTypeError(
            f"the {what} must be bytes, got {type(value).__name__}; encode it, or use "
            f"Service(name, {what}=YourType)"
        )
    if len(data) > DATA_BYTES_MAX:
        raise MessageTooLargeError(
            f"payload of {len(data)} bytes is too large, at most {DATA_BYTES_MAX}; split it"
        )
    return data
