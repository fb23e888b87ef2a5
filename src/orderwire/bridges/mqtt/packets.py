"""Parses PUBLISH packets. paho's parser rejects legal text, such as U+FEFF in a property."""

from types import SimpleNamespace
from typing import Any

import msgspec

_CORRELATION_DATA, _SUBSCRIPTION_IDENTIFIER, _USER_PROPERTY = 9, 11, 38
_TEXTS = {3: "ContentType", 8: "ResponseTopic"}
_IGNORED_BYTES = {1: 1, 2: 4, 35: 2}
"""Payload format, message expiry and topic alias."""


class Message(msgspec.Struct):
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

    def has_content_of(self, other: "Message | None") -> bool:
        """Return whether both can be deliveries of one publication."""
        return (
            other is not None
            and (self.topic, self.payload) == (other.topic, other.payload)
            and (self.qos, self.properties) == (other.qos, other.properties)
        )


def parse_publish(header: int, packet: bytes | bytearray, has_properties: bool) -> Message:
    """Parse the first byte of a PUBLISH packet, and what follows its remaining length."""
    qos, end = header >> 1 & 3, 2 + int.from_bytes(packet[:2])
    at = end + 2 if qos else end
    message = Message(int.from_bytes(packet[end:at]), qos, bool(header & 1), bool(header & 8))
    try:
        message.topic = _slice(packet, 2, end).decode()
        if has_properties:
            size, at = read_varint(packet, at)
            if size:
                _read_properties(_slice(packet, at, at + size), message)
                at += size
        message.payload = bytes(memoryview(packet)[at:])
    except UnicodeDecodeError:
        message.problem = "the topic or a property is not UTF-8"
    except (IndexError, KeyError):
        message.problem = "a property is unknown, or a length is wrong"
    return message


def _read_properties(data: bytes | bytearray, message: Message) -> None:
    found: dict[str, Any] = {}
    at = 0
    while at < len(data):
        kind, at = data[at], at + 1
        if kind == _SUBSCRIPTION_IDENTIFIER:
            identifier, at = read_varint(data, at)
            message.subscriptions += (identifier,)
        elif kind in _IGNORED_BYTES:
            at += _IGNORED_BYTES[kind]
        else:
            value, at = _string(data, at)
            if kind == _USER_PROPERTY:
                second, at = _string(data, at)
                found.setdefault("UserProperty", []).append((value.decode(), second.decode()))
            elif kind == _CORRELATION_DATA:
                found["CorrelationData"] = bytes(value)
            else:
                name = _TEXTS[kind]
                found[name] = value.decode()
    if found:
        message.properties = SimpleNamespace(**found)


def read_varint(data: bytes | bytearray, at: int, bytes_max: int = 4) -> tuple[int, int]:
    """Return a variable-length integer and its end. Raises IndexError."""
    value = 0
    for count in range(bytes_max):
        byte = data[at + count]
        value |= (byte & 127) << 7 * count
        if byte < 128:
            return value, at + count + 1
    raise IndexError(at)


def _string(data: bytes | bytearray, at: int) -> tuple[bytes | bytearray, int]:
    end = at + 2 + int.from_bytes(data[at : at + 2])
    return _slice(data, at + 2, end), end


def _slice(data: bytes | bytearray, start: int, end: int) -> bytes | bytearray:
    if end > len(data):
        raise IndexError(end)
    return data[start:end]
