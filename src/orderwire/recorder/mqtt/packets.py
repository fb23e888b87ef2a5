"""Parses PUBLISH packets and encodes their acknowledgements.

paho makes three system calls per packet, and rejects legal text, such as U+FEFF in a property.
"""

from collections.abc import Iterable
from functools import lru_cache
from struct import Struct
from types import SimpleNamespace
from typing import Any

import msgspec

PACKET_IDS = 65_535
"""They begin at 1."""
_CORRELATION_DATA, _SUBSCRIPTION_IDENTIFIER, _USER_PROPERTY = 9, 11, 38
_TEXTS = {3: "ContentType", 8: "ResponseTopic"}
_IGNORED_BYTES = {1: 1, 2: 4, 35: 2}
"""Payload format, message expiry and topic alias."""
_IDENTIFIER_BYTES_MAX = 5
_ACKNOWLEDGEMENT = Struct(">HH")
_PUBACK, _PUBREC = 0x4002, 0x5002
"""The packet type and the remaining length."""


class MqttMessage(msgspec.Struct, gc=False):
    """An incoming message."""

    mid: int
    """The packet id; 0 at QoS 0."""
    qos: int
    retain: bool
    dup: bool
    topic: str = ""
    payload: bytes = b""
    properties: SimpleNamespace | None = None
    """Those that become headers, under paho's attribute names."""
    subscriptions: tuple[int, ...] = ()
    """Identifiers of the subscriptions for which the server sent it."""
    problem: str = ""
    """Why the packet is malformed. It can still be acknowledged."""

    def has_content_of(self, other: "MqttMessage | None") -> bool:
        """Return whether both can be deliveries of one publication."""
        return (
            other is not None
            and (self.topic, self.payload) == (other.topic, other.payload)
            and (self.qos, self.properties) == (other.qos, other.properties)
        )


def parse_publish(header: int, packet: bytes, has_properties: bool) -> MqttMessage:
    """Parse the first byte of a PUBLISH packet, and what follows its remaining length."""
    qos = header >> 1 & 3
    message = MqttMessage(0, qos, header & 1 != 0, header & 8 != 0)
    try:
        at = end = 2 + (packet[0] << 8 | packet[1])
        if qos:
            message.mid, at = packet[end] << 8 | packet[end + 1], end + 2
        elif end > len(packet):
            raise IndexError(end)
        message.topic = packet[2:end].decode()
        if has_properties:
            size = packet[at]
            if not size:
                at += 1
            elif size <= _IDENTIFIER_BYTES_MAX and at + size < len(packet):
                start, at = at + 1, at + 1 + size
                message.properties, message.subscriptions = _short_properties(packet[start:at])
            else:
                size, start = read_varint(packet, at)
                at = start + size
                message.properties, message.subscriptions = _properties(_slice(packet, start, at))
        message.payload = packet[at:]
    except UnicodeDecodeError:
        message.problem = "the topic or a property is not UTF-8"
    except (IndexError, KeyError):
        message.problem = "a property is unknown, or a length is wrong"
    return message


def _properties(data: bytes) -> tuple[SimpleNamespace | None, tuple[int, ...]]:
    """Return the properties that become headers, and the subscription identifiers."""
    found: dict[str, Any] = {}
    identifiers, at = [], 0
    while at < len(data):
        kind, at = data[at], at + 1
        if kind == _SUBSCRIPTION_IDENTIFIER:
            identifier, at = read_varint(data, at)
            identifiers.append(identifier)
        elif kind in _IGNORED_BYTES:
            at += _IGNORED_BYTES[kind]
        else:
            value, at = _string(data, at)
            if kind == _USER_PROPERTY:
                second, at = _string(data, at)
                found.setdefault("UserProperty", []).append((value.decode(), second.decode()))
            elif kind == _CORRELATION_DATA:
                found["CorrelationData"] = value
            else:
                name = _TEXTS[kind]
                found[name] = value.decode()
    return SimpleNamespace(**found) if found else None, tuple(identifiers)


_short_properties = lru_cache(1_024)(_properties)
"""Most messages have only the identifier of their subscription."""


def acknowledgements(messages: Iterable[MqttMessage]) -> bytes:
    """Encode a PUBACK per message. QoS 2, in a session that another client made, gets a PUBREC."""
    pack = _ACKNOWLEDGEMENT.pack
    return b"".join([pack(_PUBACK if each.qos == 1 else _PUBREC, each.mid) for each in messages])


def read_varint(data: bytes | bytearray, at: int, bytes_max: int = 4) -> tuple[int, int]:
    """Return a variable-length integer and its end. Raises IndexError."""
    value = 0
    for count in range(bytes_max):
        byte = data[at + count]
        value |= (byte & 127) << 7 * count
        if byte < 128:
            return value, at + count + 1
    raise IndexError(at)


def _string(data: bytes, at: int) -> tuple[bytes, int]:
    end = at + 2 + int.from_bytes(data[at : at + 2])
    return _slice(data, at + 2, end), end


def _slice(data: bytes, start: int, end: int) -> bytes:
    if end > len(data):
        raise IndexError(end)
    return data[start:end]
