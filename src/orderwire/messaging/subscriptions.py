"""The readers that members have advertised, and messages that name their topic.

A new writer sends to advertised readers at once. Those messages may overtake the declaration of the
topic's number, so each starts with `NAMED`, the durability, and the length and bytes of the name.
"""

from collections import deque
from collections.abc import Iterator

from orderwire.base import LocalProtocolError, ProcessId, RemoteProtocolError
from orderwire.messaging.control import Subscribe
from orderwire.messaging.qos import Unordered
from orderwire.messaging.routing.topic_index import PatternIndex

ANY_DOMAIN = "*"
"""Domain key of a subscriber that adopts the order of each writer."""
REQUESTS = Unordered(domain="orderwire-requests")
"""The order of requests and replies. Responders are advertised as its readers."""
REQUESTS_DOMAIN = REQUESTS.key
SUBSCRIPTIONS_MAX = 65_536
"""Advertised readers per member."""
CLOSED_MAX = 256
"""Closed readers remembered per member."""
NAMED = b"\x81\x00"
"""An overlong varint, so no topic number starts with it. It is odd, like all but plain data."""
HAS_SCHEMA = 0x80
"""A flag in the durability: the message waits for its declaration, which has the schema."""


def name_prefix(name: str, durability: int) -> bytes:
    """Return the bytes that precede a message to a member that may not know its topic's number."""
    encoded = name.encode()
    return NAMED + bytes((durability, len(encoded))) + encoded


def read_name(payload: bytes) -> tuple[str, int, int]:
    """Return the name, durability and length of a `name_prefix`. Raises `RemoteProtocolError`."""
    if len(payload) < 4 or len(payload) < (end := 4 + payload[3]):
        raise RemoteProtocolError(f"truncated topic name in a message of {len(payload)} bytes")
    try:
        return payload[4:end].decode(), payload[2], end
    except UnicodeDecodeError as error:
        raise RemoteProtocolError(f"topic name is not valid UTF-8: {error}") from None


class Subscriptions:
    """The readers of one member, by token."""

    def __init__(self, member: ProcessId) -> None:
        self._member = member
        self._all: dict[int, Subscribe] = {}
        self.closed: deque[int] = deque(maxlen=CLOSED_MAX)
        """The tokens that were removed last."""
        self._index: PatternIndex[Subscribe] = PatternIndex()

    def __iter__(self) -> Iterator[Subscribe]:
        return iter(self._all.values())

    def add(self, subscribe: Subscribe) -> None:
        """Add a reader. Raises `RemoteProtocolError`."""
        self.remove(subscribe.token)
        if len(self._all) >= SUBSCRIPTIONS_MAX:
            raise RemoteProtocolError(
                f"member {self._member} has more than {SUBSCRIPTIONS_MAX} readers"
            )
        try:
            self._index.add(subscribe.pattern, subscribe)
        except LocalProtocolError as error:
            raise RemoteProtocolError(str(error)) from None
        self._all[subscribe.token] = subscribe

    def remove(self, token: int) -> Subscribe | None:
        """Remove and return a reader, if it is known."""
        if (subscribe := self._all.pop(token, None)) is not None:
            self._index.remove(subscribe.pattern, subscribe)
            self.closed.append(token)
        return subscribe

    def of(self, name: str) -> Iterator[Subscribe]:
        """Yield the readers whose pattern matches a topic, whatever their quality of service."""
        return self._index.matching(name)
