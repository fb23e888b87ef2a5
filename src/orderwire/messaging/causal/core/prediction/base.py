"""The interface of a core's predictor, and the header that all PDUs begin with."""

from typing import Any

from orderwire.base import Destinations, ProcessId, RemoteProtocolError, members_of
from orderwire.messaging.causal.core.settings import OrderingSettings
from orderwire.messaging.causal.core.wire import CACHED_SETS_MAX, decode_set, encode_set

_STAMP_BYTES = 8
_FIXED_BYTES_MAX = 48
"""A timestamp and four integers."""


class Encoder:
    """Writes integers into a buffer that is reused. Compiled, this calls no library."""

    def __init__(self) -> None:
        self.size = 0
        self._buffer = bytearray(128)

    def fixed(self, value: int, width: int) -> None:
        """Add a little-endian integer of `width` bytes."""
        if self.size + width > len(self._buffer):
            self._buffer += self._buffer[:]
        for index in range(self.size, self.size + width):
            self._buffer[index] = value & 0xFF
            value >>= 8
        self.size += width

    def varint(self, value: int) -> None:
        """Add a varint."""
        while value > 0x7F:
            self.fixed(value & 0x7F | 0x80, 1)
            value >>= 7
        self.fixed(value, 1)

    def raw(self, data: bytes) -> None:
        """Add a few bytes."""
        for byte in data:
            self.fixed(byte, 1)

    def take(self) -> bytes:
        """Return what was added, and begin again."""
        content, size = self._buffer, self.size
        self.size = 0
        taken: Any = content[:size]  # compiled, this is `bytes` already
        return taken if type(taken) is bytes else bytes(taken)


class Addressees:
    """A destination set in the forms that a message needs."""

    def __init__(self, destinations: Destinations, me: ProcessId) -> None:
        self.destinations = destinations
        self.count = destinations.bit_count()
        self.encoded = encode_set(destinations)
        self.remote = destinations & ~(1 << me)
        self.peers = tuple(members_of(self.remote))


class Predictor:
    """Sends and receives the messages for which a core has nothing to decide.

    A prediction that succeeds produces the same bytes and leaves the same state as the core would.
    One that fails changes nothing, and the caller then passes the input to the core.
    """

    def __init__(self, me: ProcessId, settings: OrderingSettings) -> None:
        self.number = self.stamp = 0
        """Of the latest message, sent or received. The timestamp is in ticks."""
        self.destinations = Destinations(0)
        self.control_bytes = 0
        """Of the latest message received. While that is parsed, this is the position."""
        self.tick_ns = settings.tick_ns
        self._me, self._members = me, settings.members
        self._lifetime = min(settings.lifetime_ns or 1 << 62, 1 << 62) // settings.tick_ns
        self._front = b""
        self._control = Encoder()
        self._addressees: dict[int, Addressees] = {}
        self._last_addressees: dict[ProcessId, Addressees] = {}
        """By source, those of its latest message."""

    def addressees(self, destinations: Destinations) -> Addressees:
        """Return the forms of a destination set."""
        found = self._addressees.get(destinations)
        if found is None:
            if len(self._addressees) >= CACHED_SETS_MAX:
                self._addressees.clear()
            found = self._addressees[destinations] = Addressees(destinations, self._me)
        return found

    def known_addressees(self, destinations: Destinations) -> Addressees | None:
        """`addressees`, if this set has been used before."""
        return self._addressees.get(destinations)

    def plain_bytes(self, to: Addressees, now: int) -> int:
        """Return a bound on what `send` returns per copy, or 0 if it would call the core."""
        return _FIXED_BYTES_MAX + len(to.encoded)

    def send(self, to: Addressees, now: int) -> list[bytes]:
        """Account for a message to at least one peer; return each copy's control information."""
        raise NotImplementedError

    def receive(self, source: ProcessId, front: bytes, now: int) -> bool:
        """Account for a PDU that begins with `front`, if the core would just deliver it.

        `now` must not be earlier than any time that the core has been given.
        """
        self._front = front
        try:
            self._read_header(source)
            timely = self.stamp < now // self.tick_ns and not self._has_expired(self.stamp, now)
            return timely and self._accept(source, now)
        except RemoteProtocolError:
            return False  # the codec decides whether it is malformed

    def _accept(self, source: ProcessId, now: int) -> bool:
        """Read the rest of the control information, then do the work of `receive`."""
        raise NotImplementedError

    def _has_expired(self, stamp: int, now: int) -> bool:
        return (stamp + self._lifetime) * self.tick_ns < now

    def _read_header(self, source: ProcessId) -> None:
        front = self._front
        if len(front) < _STAMP_BYTES or front[_STAMP_BYTES - 1] > 0x3F:
            raise RemoteProtocolError("unexpected timestamp")
        self.stamp = 0
        for index in range(_STAMP_BYTES - 1, -1, -1):
            byte = front[index]
            self.stamp = self.stamp << 8 | byte
        self.control_bytes = _STAMP_BYTES
        self.number = self._read_varint()
        last = self._last_addressees.get(source)
        if last is not None and front.startswith(last.encoded, self.control_bytes):
            self.destinations = last.destinations
            self.control_bytes += len(last.encoded)
            return
        self.destinations, self.control_bytes = decode_set(front, self.control_bytes, self._members)
        if not self.destinations >> self._me & 1 or source == self._me or source >= self._members:
            raise RemoteProtocolError("unexpected source or destinations")
        self._last_addressees[source] = self.addressees(self.destinations)

    def _read_varint(self) -> int:
        value = shift = 0
        while self.control_bytes < len(self._front) and shift < 56:
            byte = self._front[self.control_bytes]
            self.control_bytes += 1
            value |= (byte & 0x7F) << shift
            if byte < 0x80:
                return value
            shift += 7
        raise RemoteProtocolError("unexpected integer")

    def _write_header(self, to: Addressees) -> None:
        """Begin `_control` with the timestamp, the number and the destinations."""
        self._control.fixed(self.stamp, _STAMP_BYTES)
        self._control.varint(self.number)
        self._control.raw(to.encoded)
