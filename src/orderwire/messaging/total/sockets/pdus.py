"""The PDUs in an UP or a DOWN (see `frames`): their framing, their routes and their order."""

import struct
from collections import Counter
from collections.abc import Iterator

from orderwire.base import GROUP_SIZE_MAX, ProcessId, RemoteProtocolError, read_varint
from orderwire.base.wire import encode_varint
from orderwire.messaging.causal.core.wire import decode_set, encode_set

RELAY_ID = ProcessId(GROUP_SIZE_MAX)
"""The relay's id on the transport, and the source of its own PDUs. The lower id dials."""
BACKLOG_BYTES_MAX = 128 << 20
"""A connection is reset if more waits to be sent, or for an earlier PDU. Windows allow far less."""
_HELD_PDU_BYTES = 128
_PDU = struct.Struct("<HH")
PDU_HEAD_BYTES = _HEAD_BYTES = _PDU.size


def with_route(pdu: bytes, destinations: int = 0, header_bytes: int = 0) -> bytes:
    """Prefix a PDU with its route: other members than `destinations` get only its header.

    The route is the header's length, a varint, and unless that is 0 the set of destinations.
    """
    if not header_bytes:
        return b"\0" + pdu
    return b"".join((encode_varint(header_bytes), encode_set(destinations), pdu))


def read_route(data: bytes, at: int, end: int) -> tuple[int, int, int]:
    """Return the destinations (-1: all), and where the PDU begins and its header ends.

    Raises RemoteProtocolError.
    """
    if not data[at]:
        return -1, at + 1, end
    if at + 1 < end and data[at] < 0x80 and not data[at + 1] & 0x81:  # one byte each
        header_bytes, destinations, at = data[at], data[at + 1] >> 1, at + 2
    else:
        header_bytes, at = read_varint(data, at)
        destinations, at = decode_set(data, at, GROUP_SIZE_MAX)
    if at + header_bytes > end:
        raise RemoteProtocolError(f"a header of {header_bytes} bytes with {end - at} bytes left")
    return destinations, at, at + header_bytes


def encode_pdu(source: int, pdu: bytes) -> bytes:
    """Return a PDU framed for UP and DOWN."""
    return _PDU.pack(source, len(pdu)) + pdu


def decode_pdus(data: bytes, at: int) -> list[tuple[int, int, int]]:
    """Return source, offset and end of every PDU of a datagram.  Raises RemoteProtocolError."""
    end = len(data)
    found = []
    while at < end:
        if at + _HEAD_BYTES > end:
            raise RemoteProtocolError(f"datagram has {end - at} trailing bytes")
        source, length = _uint16(data, at), _uint16(data, at + 2)
        at += _HEAD_BYTES
        if at + length > end or source > RELAY_ID or not length:
            raise RemoteProtocolError(
                f"a PDU of {length} bytes of process {source} with {end - at} bytes left"
            )
        found.append((source, at, at + length))
        at += length
    return found


def _uint16(data: bytes, at: int) -> int:
    return data[at] + 256 * data[at + 1]


def framed_pdus(data: bytes, at: int, member: int) -> list[tuple[int, int, int]]:
    """Like `decode_pdus`, with each PDU's header. Also validates the sources and the routes."""
    found = []
    for source, begin, end in decode_pdus(data, at):
        if source != member:
            raise RemoteProtocolError(f"a PDU with the source id {source}")
        read_route(data, begin, end)
        found.append((source, begin - _HEAD_BYTES, end))
    return found


def common_destinations(data: bytes, at: int) -> int:
    """Return the members that are destinations of every PDU of a datagram, as a bit mask."""
    common = -1
    for _, begin, end in decode_pdus(data, at):
        common &= read_route(data, begin, end)[0]
    return common


def cut_for(data: bytes, at: int, members: list[ProcessId]) -> dict[ProcessId, bytes]:
    """Return a datagram for each of these members, without the payloads that are not for it."""
    parts = {member: [data[:at]] for member in members}
    for source, begin, end in decode_pdus(data, at):
        destinations, header_begin, header_end = read_route(data, begin, end)
        whole = data[begin - _HEAD_BYTES : end]
        header = encode_pdu(source, with_route(data[header_begin:header_end]))
        for member in members:
            parts[member].append(whole if destinations >> member & 1 else header)
    return {member: b"".join(parts[member]) for member in members}


class Resequencer:
    """Returns numbered PDUs once each, in order."""

    def __init__(self, counters: Counter[str], first: int | None = 1) -> None:
        self.next = first
        """The number that is awaited; `None` holds everything until it is set."""
        self._counters = counters
        self._held: dict[int, tuple[int, bytes] | None] = {}
        self._held_bytes = 0

    def add(
        self, first: int, data: bytes, pdus: list[tuple[int, int, int]], *, lost: bool = False
    ) -> None:
        """Add the result of `decode_pdus`. Raises RemoteProtocolError.

        If it is `lost`, a simulated fault, `ready` skips those that no later datagram repeats.
        """
        held = self._held
        for number, (source, begin, end) in enumerate(pdus, first):
            if number < (self.next or 0) or held.get(number) is not None:
                self._counters["copies"] += 1
                continue
            self._held_bytes += 0 if lost else end - begin
            self._held_bytes += 0 if number in held else _HELD_PDU_BYTES
            held[number] = None if lost else (source, data[begin:end])
        if self._held_bytes > BACKLOG_BYTES_MAX:
            raise RemoteProtocolError(f"{self._held_bytes} bytes of PDUs wait for PDU {self.next}")

    def ready(self) -> Iterator[tuple[int, int, bytes]]:
        """Yield the number, source and bytes of each PDU whose predecessors have all come."""
        held = self._held
        while (number := self.next) is not None and number in held:
            self.next = number + 1
            self._held_bytes -= _HELD_PDU_BYTES
            if (pdu := held.pop(number)) is None:
                self._counters["missed"] += 1
            else:
                self._held_bytes -= len(pdu[1])
                yield number, *pdu
