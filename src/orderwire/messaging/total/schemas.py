"""Schemas in a total-order group, where a message must be understood without the control stream.

A sender puts `ANNOUNCED`, a length (u32, little endian) and the topic's schema before its first
message to each member in a view. Its later messages on that topic have the same schema.
"""

import struct
from collections.abc import Collection

import msgspec

from orderwire.base import ProcessId, RemoteProtocolError, parsed
from orderwire.messaging.control import TOPICS_MAX
from orderwire.records.schemas import Schema

ANNOUNCED = b"\x07***"
"""The header of an invalid topic name, so no other message starts with it."""

_HEADER = struct.Struct("<4sI")
_decode = msgspec.msgpack.Decoder(tuple[int, str, Schema | None]).decode


class GroupSchemas:
    """The schemas that one member has sent and received."""

    def __init__(self) -> None:
        self._sent: dict[str, tuple[Schema | None, int, int]] = {}
        """By topic: the schema, the view's number and the members that have it."""
        self._epoch = 0
        """Increases when the sender forgets its topics, so that receivers forget them too."""
        self._received: dict[ProcessId, tuple[int, dict[str, Schema | None]]] = {}

    def is_due(self, topic: str, schema: Schema | None, view: int, mask: int) -> bool:
        """Return whether a message to these members needs `announce`."""
        if (sent := self._sent.get(topic)) is None:
            return schema is not None
        return sent[0] != schema or sent[1] != view or sent[2] & mask != mask

    def announce(self, topic: str, schema: Schema | None, view: int, mask: int) -> bytes:
        """Return the bytes that must precede the next message."""
        if (sent := self._sent.get(topic)) is None and len(self._sent) >= TOPICS_MAX:
            self._sent.clear()
            self._epoch += 1
        if sent is not None and sent[:2] == (schema, view):
            mask |= sent[2]
        self._sent[topic] = schema, view, mask
        body = msgspec.msgpack.encode((self._epoch, topic, schema))
        return _HEADER.pack(ANNOUNCED, len(body)) + body

    def learn(self, source: ProcessId, payload: bytes) -> bytes:
        """Store an announcement and return the message after it. Raises RemoteProtocolError."""
        if len(payload) < _HEADER.size:
            raise RemoteProtocolError(f"truncated schema of {len(payload)} bytes")
        end = _HEADER.size + _HEADER.unpack_from(payload)[1]
        epoch, topic, schema = parsed(_decode, payload[_HEADER.size : end], "schema")
        if source not in self._received or self._received[source][0] != epoch:
            self._received[source] = epoch, {}
        topics = self._received[source][1]
        if topic not in topics and len(topics) >= TOPICS_MAX:
            raise RemoteProtocolError(f"schemas of more than {TOPICS_MAX} topics")
        topics[topic] = schema
        return payload[end:]

    def of(self, source: ProcessId, topic: str) -> Schema | None:
        """Return the schema of a member's next message on this topic."""
        return self._received[source][1].get(topic) if source in self._received else None

    def keep(self, members: Collection[ProcessId]) -> None:
        """Forget the schemas of all other members."""
        self._received = {each: self._received[each] for each in self._received if each in members}
