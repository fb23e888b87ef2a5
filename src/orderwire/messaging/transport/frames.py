"""The wire format of the transport's datagrams.

Every datagram begins with a header of 40 bytes (little endian):

    kind u8 · flags u8 · source u16 · channel u16 · count u16 · session u64 · target u64 ·
    first u64 · last u64

`session` is the incarnation of the sender, `target` that of the receiver. A mismatch in either
drops the datagram, because each pair of incarnations numbers its PDUs from 0.

    DATA       `count` PDUs, numbered from `first`; `last` is their deadline (0: none). After
               the header: `count` lengths (u16), then the PDUs.  Without PDUs it is a heartbeat:
               `first` is the number of the next PDU. With the flag NOTICE, each PDU is replaced by
               its loss notice: the ordering metadata without the payload.
    SEGMENT    a part of a PDU that exceeds a datagram; see `segments`.
    MULTICAST  as DATA, for several members: after the header, n times (member u16, target u64,
               first u64); in the header, `first` is n and `target` 0.
    REPORT     an ACK with NACK ranges: all numbers below `first` are settled, and of those
               below `last` only the ranges are missing. After the header: window u64,
               samples received u64, count times (first u64, last u64, n u8, `Range.asked` in n
               bytes). Its flags are optional hints.
    GONE       count ranges (first u64, last u64, 0 u8) that the sender cannot retransmit.
    PING, PONG `first` is the monotonic clock of the PING's sender. Any incarnation responds.
    PROBE      tests the path with a datagram of `last` bytes; PROBED returns `first` and `last`.
    FRAGMENT   the bytes from offset `first` of a DATA datagram of `last` bytes; stream only.
    MARK       the lane has streamed `first` bytes; ECHO returns the number. A MARK of 0
               bytes is a liveness probe.
    SKIPPED    `last` samples of topic `first` have not been addressed to the receiver so far;
               after the header: the earliest timestamp of the sample after them (u64).

A PDU too long for a u16 length travels alone: count 1 and the flag LONG, no length at all.

A PDU may hold several samples. With the flag COUNTED, a DATA header is followed by the number of
extra samples (samples minus PDUs): in all earlier datagrams (u64), and in this one (u32).
"""

import struct
from collections.abc import Callable, Iterable, Iterator, Sequence
from enum import IntEnum
from typing import NamedTuple

from orderwire.base import RemoteProtocolError

HEAD = struct.Struct("<BBHHHQQQQ")
HEAD_BYTES = HEAD.size
LENGTH_BYTES = 2
LONG = 1
"""Flag: the rest of the datagram is a single PDU."""

NOTICE = 2
"""Flag: the datagram carries loss notices in place of its PDUs."""
SURE = 4
"""Flag of a notice: the PDUs were dropped. Without it, they were sent and may still arrive."""

COUNTED = 8
POLL = 16
"""Flag: report immediately."""
QUIET = 32
"""Flag of a heartbeat: report only if something is missing."""

LOSSLESS = 1
"""Flag of a REPORT: the reporter has a reader that would rather delay its writers than drop."""
DELAYED = 2
"""Flag of a REPORT: acknowledgements wait for such a reader, so they do not measure the path."""
STALLED = 4
"""Flag of a REPORT: that reader has not been read for a long time."""

COUNTS = struct.Struct("<QI")
STAMP = struct.Struct("<Q")

RANGES_MAX = 64
"""Ranges in one REPORT or GONE."""
_RANGES_BYTES_MAX = RANGES_MAX * 18
_NACK_SET_BYTES_MAX = 32

COUNT_MAX = 4_096
"""PDUs in one datagram."""

_SESSION = struct.Struct("<Q")
_SINGLE = struct.Struct(f"{HEAD.format}H")
_SINGLE_COUNTED = struct.Struct(f"{HEAD.format}QIH")
_TARGET_AT = 16
_REPORT = struct.Struct("<QQ")
_RANGE = struct.Struct("<QQB")
_ENTRY = struct.Struct("<HQQ")
_LENGTHS: dict[int, struct.Struct] = {}


class DatagramKind(IntEnum):
    """A datagram's first byte. The values are unlikely to begin another protocol's datagram."""

    SEGMENT = 0xD0
    DATA = 0xD1
    MULTICAST = 0xD2
    REPORT = 0xD3
    GONE = 0xD4
    PING = 0xD5
    PONG = 0xD6
    PROBE = 0xD7
    PROBED = 0xD8
    FRAGMENT = 0xD9
    MARK = 0xDA
    ECHO = 0xDB
    SKIPPED = 0xDC


DATA, SEGMENT = DatagramKind.DATA.value, DatagramKind.SEGMENT.value
"""Plain integers for the hot path, where reading an enum member is slow."""


class Way(NamedTuple):
    """The header fields that all datagrams of a lane share, like a QUIC connection id."""

    source: int
    session: int
    """Incarnation of the source."""
    target: int
    """Incarnation of the receiver; 0 before the handshake."""
    channel: int


class Range(NamedTuple):
    """The PDU numbers `first` to `last`, inclusive."""

    first: int
    last: int
    asked: int = 0
    """The NACK: 0 for none, 1 for the whole range, or one PDU's segment mask shifted left by 1."""


def _lengths(count: int) -> struct.Struct:
    found = _LENGTHS.get(count)
    if found is None:
        found = _LENGTHS[count] = struct.Struct(f"<{count}H")
    return found


def data_datagram(
    way: Way, first: int, deadline: int, pdus: list[bytes], before: int = 0, extra_samples: int = 0
) -> bytes:
    """Return a DATA datagram; without PDUs a heartbeat."""
    count = len(pdus)
    if count == 1 and len(pdus[0]) > 0xFFFF:
        return data_head(way, first, deadline, 1, LONG, before, extra_samples) + pdus[0]
    return data_body(pdus, data_head(way, first, deadline, count, 0, before, extra_samples))


def single_header(
    way: Way, first: int, deadline: int, size: int, before: int, samples: int
) -> bytes:
    """Return the bytes before the only PDU, of `size` bytes, in a `data_datagram`."""
    source, session, target, channel = way
    if before or samples > 1:
        head = (DATA, COUNTED, source, channel, 1, session, target, first, deadline)
        return _SINGLE_COUNTED.pack(*head, before, samples - 1, size)
    return _SINGLE.pack(DATA, 0, source, channel, 1, session, target, first, deadline, size)


def encode_way(way: Way) -> bytes:
    """Return a header's fields between the flags and the number, for a datagram of one PDU."""
    return struct.pack("<HHHQQ", way.source, way.channel, 1, way.session, way.target)


def data_head(
    way: Way,
    first: int,
    deadline: int,
    count: int,
    flags: int = 0,
    before: int = 0,
    extra_samples: int = 0,
) -> bytes:
    """Return the header of a DATA datagram. `before` is the extra samples of earlier ones."""
    source, session, target, channel = way
    if before or extra_samples:
        flags |= COUNTED
    head = HEAD.pack(DATA, flags, source, channel, count, session, target, first, deadline)
    return head + COUNTS.pack(before, extra_samples) if flags & COUNTED else head


def signal(kind: DatagramKind, way: Way, first: int, last: int = 0) -> bytes:
    """Return a bare header that carries two numbers."""
    source, session, target, channel = way
    return HEAD.pack(kind, 0, source, channel, 0, session, target, first, last)


def polling(data: bytes) -> bytes:
    """Return this DATA datagram with the flag POLL."""
    return bytes((data[0], data[1] | POLL)) + memoryview(data)[2:]


def readdressed(data: bytes, target: int) -> bytes:
    """Return this datagram for another incarnation of its receiver."""
    return data[:_TARGET_AT] + _SESSION.pack(target) + data[_TARGET_AT + _SESSION.size :]


def pdus_of(data: bytes) -> list[bytes]:
    """Return the PDUs of a DATA datagram that this member has packed."""
    _, flags, _, _, count, *_ = HEAD.unpack_from(data)
    at = HEAD_BYTES + (COUNTS.size if flags & COUNTED else 0)
    return list(map(bytes, split(memoryview(data), at, count, flags)))


def notice_datagram(
    data: bytes, header_only: Callable[[memoryview], bytes], *, sure: bool
) -> bytes | None:
    """Return the loss notice for a DATA datagram; None for a heartbeat or a MULTICAST."""
    return next(notice_datagrams([(data, b"")], header_only, 0, sure=sure), None)


def notice_datagrams(
    packets: Iterable[tuple[bytes, bytes | memoryview]],
    header_only: Callable[[memoryview], bytes],
    fit: int,
    *,
    sure: bool,
) -> Iterator[bytes]:
    """Yield the notices of (datagram, body) pairs, merging consecutive ones up to `fit`."""
    flag = NOTICE | SURE if sure else NOTICE
    head, merged, size, end = b"", list[bytes](), 0, 0
    for data, body in packets:
        kind, flags, source, channel, count, session, target, first, last = HEAD.unpack_from(data)
        if kind != DatagramKind.DATA or not count:
            continue
        at, extra_samples = HEAD_BYTES, 0
        if flags & COUNTED:
            at, extra_samples = at + COUNTS.size, sum(COUNTS.unpack_from(data, at))
        if body and flags & LONG:
            pdus = [memoryview(data[at:] or body)]
        else:
            pdus = split(memoryview(data + body), at, count, flags)
        notices = [header_only(pdu) for pdu in pdus]
        more = sum(map(len, notices)) + LENGTH_BYTES * count
        if more > 0xFFFF:
            continue
        if merged and (first != end or size + more > fit or len(merged) + count > COUNT_MAX):
            yield data_body(merged, head)
            merged, size = [], 0
        merged += notices
        size, end = size + more, first + count
        way = Way(source, session, target, channel)
        head = data_head(way, end - len(merged), last, len(merged), flag, extra_samples)
    if merged:
        yield data_body(merged, head)


def ping_datagram(kind: DatagramKind, source: int, session: int, first: int) -> bytes:
    """Return a PING or a PONG."""
    return HEAD.pack(kind, 0, source, 0, 0, session, 0, first, 0)


def data_body(pdus: list[bytes], head: bytes = b"") -> bytes:
    """Return `head`, the lengths and the PDUs. Without `head`, peers can share the result."""
    return b"".join((head, _lengths(len(pdus)).pack(*map(len, pdus)), *pdus))


def multicast_datagram(
    way: Way, firsts: Sequence[tuple[int, int, int]], deadline: int, pdus: list[bytes]
) -> bytes:
    """Return a MULTICAST datagram; `firsts` is (member, its incarnation, its first number)."""
    source, session, target, channel = way
    kind, count, entries = DatagramKind.MULTICAST, len(pdus), len(firsts)
    head = HEAD.pack(kind, 0, source, channel, count, session, target, entries, deadline)
    table = [_ENTRY.pack(*entry) for entry in firsts]
    return b"".join((head, *table, data_body(pdus)))


def multicast_entry_bytes(members: int) -> int:
    """Size of the table of a MULTICAST datagram."""
    return members * _ENTRY.size


def multicast_first(
    data: memoryview, entries: int, me: int, session: int
) -> tuple[int | None, int]:
    """Return this member's first PDU number (None if not addressed) and the table's end offset."""
    end = HEAD_BYTES + entries * _ENTRY.size
    if end > len(data):
        raise RemoteProtocolError(f"table of {entries} members in {len(data)} bytes")
    for member, target, first in _ENTRY.iter_unpack(data[HEAD_BYTES:end]):
        if member == me:
            return first if target == session else None, end
    return None, end


def split(data: memoryview, at: int, count: int, flags: int) -> list[memoryview]:
    """Return the PDUs of a DATA or MULTICAST datagram.  Raises RemoteProtocolError."""
    if flags & LONG:
        if count != 1:
            raise RemoteProtocolError(f"long datagram of {count} PDUs, expected 1")
        return [data[at:]]
    if count > COUNT_MAX:
        raise RemoteProtocolError(f"{count} PDUs in a datagram, expected at most {COUNT_MAX}")
    end = at + count * LENGTH_BYTES
    if end > len(data):
        raise RemoteProtocolError(f"{count} PDUs in {len(data)} bytes")
    if count == 1 and (stop := end + data[at] + 256 * data[at + 1]) <= len(data):
        return [data[end:stop]]
    pdus = []
    for length in _lengths(count).unpack_from(data, at):
        at, end = end, end + length
        pdus.append(data[at:end])
    if end > len(data):
        raise RemoteProtocolError(f"PDUs end at {end} of {len(data)} bytes")
    return pdus


class AckReport(NamedTuple):
    """An acknowledgement of one lane, like a QUIC ACK frame that lists gaps instead of ranges."""

    settled: int
    """All lower numbers were received or declared lost."""
    seen: int
    """Of the lower numbers, only those in `missing` are outstanding."""
    window: int
    """The receive window: bytes that the receiver can buffer from this sender."""
    missing: list[Range]
    received: int = 0
    """The total of samples that have arrived by their deadline."""
    flags: int = 0


def report_datagram(way: Way, report: AckReport) -> bytes:
    """Return a REPORT datagram; missing ranges that do not fit are left for the next one."""
    seen, size = report.seen, 0
    ranges: list[bytes] = []
    for each in report.missing:
        packed = _pack_range(each)
        size += len(packed)
        if len(ranges) == RANGES_MAX or size > _RANGES_BYTES_MAX:
            seen = each.first
            break
        ranges.append(packed)
    source, session, target, channel = way
    kind, count, settled = DatagramKind.REPORT, len(ranges), report.settled
    head = HEAD.pack(kind, report.flags, source, channel, count, session, target, settled, seen)
    return b"".join((head, _REPORT.pack(report.window, report.received), *ranges))


def _pack_range(each: Range) -> bytes:
    size = (each.asked.bit_length() + 7) // 8
    return _RANGE.pack(each.first, each.last, size) + each.asked.to_bytes(size, "little")


def parse_report(data: memoryview, count: int, settled: int, seen: int) -> AckReport:
    """Parse the body of a REPORT. Raises RemoteProtocolError."""
    at = HEAD_BYTES + _REPORT.size
    ranges = _parse_ranges(data, at, count)
    window, received = _REPORT.unpack_from(data, HEAD_BYTES)
    below = settled
    for each in ranges:
        if not below <= each.first <= each.last < seen:
            raise RemoteProtocolError(f"missing range {each} is outside {below} to {seen - 1}")
        below = each.last + 1
    return AckReport(settled, seen, window, ranges, received, data[1])


def gone_datagram(way: Way, ranges: list[Range]) -> bytes:
    """Return a GONE datagram."""
    assert len(ranges) <= RANGES_MAX, f"{len(ranges)} ranges, at most {RANGES_MAX}"
    source, session, target, channel = way
    head = HEAD.pack(DatagramKind.GONE, 0, source, channel, len(ranges), session, target, 0, 0)
    return b"".join((head, *map(_pack_range, ranges)))


def parse_gone(data: memoryview, count: int) -> list[Range]:
    """Parse the body of a GONE. Raises RemoteProtocolError."""
    ranges = _parse_ranges(data, HEAD_BYTES, count)
    for each in ranges:
        if each.first > each.last:
            raise RemoteProtocolError(f"dropped range {each} ends before it begins")
    return ranges


def _parse_ranges(data: memoryview, at: int, count: int) -> list[Range]:
    if count > RANGES_MAX:
        raise RemoteProtocolError(f"{count} ranges, expected at most {RANGES_MAX}")
    ranges: list[Range] = []
    while len(ranges) < count and at + _RANGE.size <= len(data):
        first, last, size = _RANGE.unpack_from(data, at)
        if size > _NACK_SET_BYTES_MAX:
            raise RemoteProtocolError(
                f"set of {size} bytes, expected at most {_NACK_SET_BYTES_MAX}"
            )
        at += _RANGE.size + size
        ranges.append(Range(first, last, int.from_bytes(data[at - size : at], "little")))
    if len(ranges) != count or at != len(data):
        raise RemoteProtocolError(f"{count} ranges do not fill a datagram of {len(data)} bytes")
    return ranges
