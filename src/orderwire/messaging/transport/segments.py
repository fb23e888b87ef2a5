"""PDUs of up to 64 KiB that exceed a datagram, cut into equal segments.  Decision 0072.

A SEGMENT datagram begins with the DATA header of its PDU, with the flags LONG and COUNTED. Then:

    size of the PDU u32 · number of segments u8 · index u8 · part of the PDU · padding

All segments of a PDU have the same header but for the index, so a receiver parses it only once for
the segments that the kernel has merged. A set of segments is a bit mask of their indices.
"""

import struct

from orderwire.base import RemoteProtocolError
from orderwire.messaging.transport.frames import COUNTS, HEAD_BYTES, POLL, SEGMENT
from orderwire.messaging.transport.packet import LARGE_BYTES

SEGMENTS_MAX = 255

_SHAPE = struct.Struct("<IB")
_SHAPE_AT = HEAD_BYTES + COUNTS.size
_INDEX_AT = _SHAPE_AT + _SHAPE.size
HEADER_BYTES = _HEADER_BYTES = _INDEX_AT + 1
EXTRA_BYTES = HEADER_BYTES - _SHAPE_AT
"""By how much a segment's header is longer than that of a DATA datagram."""

_INDICES = [bytes((index,)) for index in range(SEGMENTS_MAX)]


def cut(header: bytes, pdu: bytes, count: int, poll: bool = False) -> list[bytes]:
    """Return the `count` segments of a PDU that has this DATA header."""
    size = len(pdu)
    step = (size + count - 1) // count
    flags = header[1] | POLL if poll else header[1]
    shared = bytes((SEGMENT, flags)) + header[2:] + _SHAPE.pack(size, count)
    segments = []
    for index in range(count):
        segments.append(shared + _INDICES[index] + pdu[index * step : (index + 1) * step])
    return segments


class SegmentRun:
    """Consecutive segments of one PDU, read from datagrams of `stride` bytes in a buffer.

    Raises RemoteProtocolError if the datagram at `at` is no valid segment.
    """

    def __init__(self, buffer: bytes | bytearray, at: int, end: int, stride: int) -> None:
        if min(end - at, stride) <= HEADER_BYTES:
            raise RemoteProtocolError(f"segment of {min(end - at, stride)} bytes has no content")
        self.before, self.extra_samples = COUNTS.unpack_from(buffer, at + HEAD_BYTES)
        self.size, self.count = _SHAPE.unpack_from(buffer, at + _SHAPE_AT)
        self._read(buffer, at, end, stride)

    def _read(self, buffer: bytes | bytearray, at: int, end: int, stride: int) -> None:
        size, count = self.size, self.count
        index = buffer[at + _INDEX_AT]
        step = (size + count - 1) // max(1, count)
        if index >= count or size > LARGE_BYTES or step * (count - 1) >= size:
            raise RemoteProtocolError(f"segment {index} of {count}, of a PDU of {size} bytes")
        self.first: int = index
        shared = buffer[at : at + _INDEX_AT]
        parts: list[bytes | bytearray] = []
        while index < count:
            stop = at + _HEADER_BYTES + min(step, size - index * step)
            if stop > min(end, at + stride):
                break
            if buffer[at + _INDEX_AT] != index or not buffer.startswith(shared, at):
                break
            parts.append(buffer[at + _HEADER_BYTES : stop])
            at += stride
            index += 1
        if not parts:
            raise RemoteProtocolError(f"segment {index} of a PDU of {size} bytes is truncated")
        self.parts = parts
        self.is_last = index == count
        """Whether the run reaches the end of the PDU."""


class Assembly:
    """The segments of an incomplete PDU. It is discarded after `deadline`, unless that is 0."""

    def __init__(self, run: SegmentRun, deadline: int) -> None:
        self.size = run.size
        self.deadline = deadline
        self.missing = _mask(0, run.count)
        self._parts: list[bytes | bytearray] = [b""] * run.count

    def add(self, run: SegmentRun) -> bytes | None:
        """Return the PDU once it is complete. Raises RemoteProtocolError."""
        if run.size != self.size or run.count != len(self._parts):
            raise RemoteProtocolError(
                f"segment of a PDU of {run.size} bytes in {run.count} segments, expected "
                f"{self.size} bytes in {len(self._parts)}"
            )
        self._parts[run.first : run.first + len(run.parts)] = run.parts
        self.missing &= ~_mask(run.first, len(run.parts))
        return None if self.missing else b"".join(self._parts)


def _mask(first: int, count: int) -> int:
    return ((1 << count) - 1) << first
