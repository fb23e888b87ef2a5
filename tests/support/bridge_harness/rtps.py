"""A best-effort RTPS writer whose byte order and sequence numbers the test chooses."""

import socket
import struct
import time

_DOMAIN_0 = "239.255.0.1", 7400
_DATA, _FRAGMENT, _HEARTBEAT, _TIMESTAMP = 0x15, 0x16, 0x07, 0x09
_PARTICIPANTS, _PUBLICATIONS = b"\0\1\0\xc2", b"\0\0\3\xc2"
_PREFIX = bytes(range(1, 13))


def _parameters(values):
    padded = {number: value + bytes(-len(value) % 4) for number, value in values.items()}
    listed = (struct.pack("<HH", number, len(value)) + value for number, value in padded.items())
    return b"".join(listed) + struct.pack("<HH", 1, 0)


def _string(text):
    return struct.pack("<I", len(text) + 1) + text.encode() + b"\0"


class RtpsWriter:
    """One writer of a keyed topic. It sends no key hash with its data."""

    def __init__(
        self, stack, address, topic, type_name, *, exclusive=True, prefix=_PREFIX, lease_s=600
    ):
        self._socket = stack.enter_context(socket.socket(type=socket.SOCK_DGRAM))
        self._socket.bind((address, 0))
        self._locator = struct.pack("<iI12x", 1, self._socket.getsockname()[1])
        self._locator += socket.inet_aton(address)
        self._topic, self._type_name = topic, type_name
        self._prefix = prefix
        self._entity = b"\0\0\1\2"
        self._exclusive = exclusive
        self._lease_s = lease_s
        self._heartbeats = 0

    def announce_participant(self):
        participant = {
            0x15: b"\2\3",  # protocol version
            0x16: b"\0\0",  # vendor
            0x50: self._prefix + b"\0\0\1\xc1",
            0x58: struct.pack("<I", 7),  # built-in endpoints
            0x31: self._locator,
            0x32: self._locator,
            0x02: struct.pack("<iI", self._lease_s, 0),
        }
        self._data(_PARTICIPANTS, 1, b"\0\3\0\0" + _parameters(participant))

    def announce(self):
        """Send the discovery data once."""
        self.announce_participant()
        self._heartbeats += 1
        available = struct.pack("<4x4siIiIi", _PUBLICATIONS, 0, 1, 0, 1, self._heartbeats)
        self._send(_HEARTBEAT, 1, available)
        publication = {
            0x5A: self._prefix + self._entity,
            0x05: _string(self._topic),
            0x07: _string(self._type_name),
            0x1A: struct.pack("<IiI", 1, 0, 0),  # best effort
            0x1F: struct.pack("<I", self._exclusive),
        }
        self._data(_PUBLICATIONS, 1, b"\0\3\0\0" + _parameters(publication))

    def write(self, sequence, payload):
        self._data(self._entity, sequence, payload)

    def write_fragment(self, sequence):
        """Send only the first of a sample's two fragments."""
        header = struct.pack("<HH4x4siI", 0, 28, self._entity, *divmod(sequence, 2**32))
        first_of_two = struct.pack("<IHHI", 1, 1, 64, 128)
        self._send(_FRAGMENT, 1, header + first_of_two + b"\0\1\0\0" + bytes(60))

    def dispose(self, sequence):
        """Send only a key hash, as Fast DDS does."""
        inline = _parameters({0x70: bytes(16), 0x71: b"\0\0\0\1"})
        self._data(self._entity, sequence, inline, flags=3)

    def _data(self, entity, sequence, body, flags=5):
        header = struct.pack("<HH4x4siI", 0, 16, entity, *divmod(sequence, 2**32))
        self._send(_DATA, flags, header + body)

    def _send(self, kind, flags, body):
        now = struct.pack("<BBHII", _TIMESTAMP, 1, 8, int(time.time()), 0)
        submessage = struct.pack("<BBH", kind, flags, len(body)) + body
        self._socket.sendto(b"RTPS\2\3\0\0" + self._prefix + now + submessage, _DOMAIN_0)
