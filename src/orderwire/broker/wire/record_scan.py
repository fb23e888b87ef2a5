"""Checks the structure of a batch's records and finds their timestamps, without building objects.

Every produced record passes through `timestamp_range`, so short varints are decoded inline and
values stay in zigzag form: an odd value is negative, and an even value is twice the number.
"""

from orderwire.base.errors import RemoteProtocolError

NO_TIMESTAMP = -1

_RUN_MIN = 12
"""Fewer records of one layout are cheaper to check individually."""
_RUN_MAX = 512
_CONTINUED = bytes(range(0x80, 0x100, 2))
_DELTA_COLUMNS = {
    1: (bytes(range(0, 0x80, 2)),),
    2: (_CONTINUED * 128, b"".join(bytes([byte]) * 64 for byte in range(128))),
    3: (
        _CONTINUED * 1024,
        b"".join(bytes([byte]) * 64 for byte in range(128, 256)) * 8,
        b"".join(bytes([byte]) * 8192 for byte in range(8)),
    ),
}
"""`_DELTA_COLUMNS[width][k][n]` is byte k of offset delta n as a varint of that width."""


def timestamp_range(
    data: bytes, count: int, base_timestamp: int, keyed: bool = False
) -> tuple[int, int]:
    """Return the smallest and largest timestamp of `count` uncompressed records.

    Records without a timestamp are ignored; if none has one, both results are NO_TIMESTAMP.
    Raises RemoteProtocolError unless `data` is exactly that many well-formed records whose offset
    deltas count up from 0, each with a key if `keyed`.
    """
    return _scan(data if type(data) is bytes else bytes(data), count, base_timestamp, keyed)


def record_heads(data: bytes, count: int, base_timestamp: int) -> list[tuple[int, bool]]:
    """Return each record's timestamp and whether it has a key. Raises RemoteProtocolError."""
    timestamp_range(data, count, base_timestamp)
    heads = []
    start = 0
    for _ in range(count):
        size, body_at = _varint(data, start)
        time_delta, delta_at = _varint(data, body_at + 1, 64)
        _, key_at = _varint(data, delta_at)
        timestamp = base_timestamp + ((time_delta >> 1) ^ -(time_delta & 1))
        heads.append((timestamp, not data[key_at] & 1))
        start = body_at + (size >> 1)
    return heads


def _scan(data: bytes, count: int, base_timestamp: int, keyed: bool) -> tuple[int, int]:
    oldest = newest = NO_TIMESTAMP
    previous_time = previous_size = -1
    at = expected = 0
    stop = 2 * count
    runs_until = stop - 2 * _RUN_MIN
    try:
        while expected < stop:
            start = at
            size = data[at]
            if size < 0x80:
                at += 1
            elif (byte := data[at + 1]) < 0x80:
                size += byte * 0x80 - 0x80
                at += 2
            else:
                size, at = _varint(data, at)
            body_at = at

            time_delta = data[at + 1]  # follows the unused attributes byte
            if time_delta < 0x80:
                delta_at = at + 2
            elif (byte := data[at + 2]) < 0x80:
                time_delta += byte * 0x80 - 0x80
                delta_at = at + 3
            else:
                time_delta, delta_at = _varint(data, at + 1, 64)
            if time_delta != previous_time:
                previous_time = time_delta
                timestamp = base_timestamp + ((time_delta >> 1) ^ -(time_delta & 1))
                if timestamp != NO_TIMESTAMP:
                    if timestamp > newest:
                        newest = timestamp
                    if timestamp < oldest or oldest == NO_TIMESTAMP:
                        oldest = timestamp

            delta = data[delta_at]
            if delta < 0x80:
                key_at = delta_at + 1
            elif (byte := data[delta_at + 1]) < 0x80:
                delta += byte * 0x80 - 0x80
                key_at = delta_at + 2
            else:
                delta, key_at = _varint(data, delta_at)
            if delta != expected:
                raise ValueError(f"has offset delta {(delta >> 1) ^ -(delta & 1)}")

            key = data[key_at]
            if keyed and key & 1:
                raise ValueError("has no key, which a compacted topic requires")
            if key == 1:
                value_at = key_at + 1
            elif key & 0x81:
                value_at = _skip_field(data, key_at)
            else:
                value_at = key_at + 1 + (key >> 1)

            value = data[value_at]
            if value & 1:
                at = _skip_field(data, value_at)
            elif value < 0x80:
                at = value_at + 1 + (value >> 1)
            elif (byte := data[value_at + 1]) < 0x80:
                at = value_at + (value >> 1) + byte * 0x40 - 0x3E
            else:
                at = _skip_field(data, value_at)

            headers = data[at]
            at = _skip_headers(data, at) if headers else at + 1
            if 2 * (at - body_at) != size:
                raise ValueError(f"has {at - body_at} bytes, which differs from its length field")
            expected += 2

            if size != previous_size:
                previous_size = size
            elif (
                expected < runs_until
                and not headers
                and data.startswith(data[start:delta_at], start + _RUN_MIN * (at - start))
            ):
                run = _same_layout(
                    data, (start, delta_at, key_at, value_at, at), expected >> 1, count
                )
                at += run * (at - start)
                expected += 2 * run
                if run < _RUN_MIN:
                    runs_until = 0
    except (IndexError, ValueError) as error:
        fault = "is truncated" if isinstance(error, IndexError) else error
        raise RemoteProtocolError(f"record {expected >> 1} of {count} {fault}") from None
    if at != len(data):
        raise RemoteProtocolError(f"{count} records take {at} bytes, but the batch has {len(data)}")
    return oldest, newest


def _same_layout(data: bytes, layout: tuple[int, int, int, int, int], done: int, count: int) -> int:
    """Count the records after a valid one that differ only in key, value and offset delta.

    Records of equal size form a table, and a strided slice checks a whole column at C speed.
    """
    start, delta_at, key_at, value_at, end = layout
    deltas = _DELTA_COLUMNS.get(key_at - delta_at)
    if deltas is None:
        return 0
    stride = end - start
    run = max(min(count - done, len(deltas[0]) - done, _RUN_MAX), 0)
    for at in (
        *range(start, delta_at),
        *range(key_at, _varint(data, key_at)[1]),
        *range(value_at, _varint(data, value_at)[1]),
        end - 1,
    ):
        column = data[at : at + run * stride + 1 : stride]
        if column != column[:1] * (run + 1):
            run = len(column) - len(column.lstrip(column[:1])) - 1
    for at, column in enumerate(deltas, delta_at + stride):
        if data[at : at + run * stride : stride] != column[done : done + run]:
            return 0
    return run


def _varint(data: bytes, at: int, bits: int = 32) -> tuple[int, int]:
    value = shift = 0
    while (byte := data[at]) >= 0x80 and shift < bits:
        value += (byte - 0x80) << shift
        shift += 7
        at += 1
    value += byte << shift
    if shift >= bits or value >> bits:
        raise ValueError(f"has a varint of more than {bits} bits")
    return value, at + 1


def _skip_field(data: bytes, at: int) -> int:
    """Skip a length and that many bytes. A negative length means null."""
    size, at = _varint(data, at)
    return at if size & 1 else at + (size >> 1)


def _skip_headers(data: bytes, at: int) -> int:
    count = data[at]
    if count < 0x80:
        at += 1
    else:
        count, at = _varint(data, at)
    if count & 1:
        raise ValueError("has a negative header count")
    for field in range(count):  # a name and a value per header
        size = data[at]
        if not size & 0x81:
            at += 1 + (size >> 1)
        elif size & 1 and not field & 1:
            raise ValueError("has a header without a name")
        elif not size & 1 and (byte := data[at + 1]) < 0x80:
            at += (size >> 1) + byte * 0x40 - 0x3E
        else:
            at = _skip_field(data, at)
    return at
