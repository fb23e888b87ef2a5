"""Bursts: consecutive messages of one sender to the same destinations, ordered as one PDU.

Every payload of a participant is a burst, and a lone message is a burst of one. Integers are
varints.

    table size      in bytes
    age             nanoseconds from the first message's timestamp to the PDU's
    table           per sample: flags; nanoseconds since the previous message, unless the sample is
                    the first or has the flag SHARED; the size of each field that it has
    fields          per sample: topic, key, headers and metadata where flagged, then the data

A sample without a topic has that of the previous one. A SHARED sample belongs to the previous
sample's message, and has its number and timestamp.

The PDU has the number of the first message, and the timestamp of the last one rounded up to a
tick. Messages written within one tick are a nanosecond apart, so timestamps stay unique without
running ahead of the clock. The core must get no other input while a burst is being built.
"""

from collections.abc import Iterable

from orderwire.kernel import Instant, RemoteProtocolError
from orderwire.ordering.pdu import Delivered, Discarded, DiscardReason, Sent

BURST_SAMPLES_MAX = _SAMPLES_MAX = 4_096

_TOPIC, _KEY, _HEADERS, _META, _SHARED = 1, 2, 4, 8, 16
_RESERVED_BYTES = 28
"""Upper bound of the table size, the age and one table entry."""
_FRONT_BYTES = 1 << 17
"""The table lies within this many bytes."""

Indication = Sent | Delivered | Discarded


class BurstBuilder:
    """Numbers, timestamps and packs the samples of one burst at a time."""

    def __init__(self, tick_ns: int) -> None:
        self.count = 0
        """Messages so far."""
        self.samples = 0
        self.data_bytes = 0
        self.first_number = 0
        self.stamp = 0
        """Timestamp of the latest message; after `finish`, that of the PDU."""
        self._tick_ns = tick_ns
        self._first_stamp = self._room = 0
        self._topic = b""
        self._table = bytearray()
        self._parts: list[bytes] = []

    def start(self, number: int, stamp: int, bytes_max: int) -> None:
        """Begin a burst with the result of the core's `upcoming`."""
        self.first_number = number
        self.stamp = self._first_stamp = stamp
        self.count = self.samples = self.data_bytes = 0
        self._room = bytes_max - _RESERVED_BYTES
        self._topic, self._table, self._parts = b"", bytearray(), [b""]

    def fits(self, samples: int, size: int) -> bool:
        """Whether there is room for more samples whose fields have `size` bytes in total."""
        return self.samples + samples <= _SAMPLES_MAX and size <= self._room - len(self._table)

    def add(
        self,
        topic: bytes,
        data: bytes,
        key: bytes | None,
        headers: bytes | None,
        meta: bytes | None,
        now: int,
        shared: bool,
    ) -> None:
        """Add a sample: as a new message, or to the latest one if it is `shared`."""
        flags = _SHARED if shared else 0
        if topic is not self._topic:
            flags |= _TOPIC
        if key is not None:
            flags |= _KEY
        if headers is not None:
            flags |= _HEADERS
        if meta is not None:
            flags |= _META
        _put_varint(self._table, flags)
        if not shared:
            if self.count:
                step = max(1, now - now % self._tick_ns - self.stamp)
                _put_varint(self._table, step)
                self.stamp += step
            self.count += 1
        if topic is not self._topic:
            self._topic = topic
            self._add_field(topic)
        if key is not None:
            self._add_field(key)
        if headers is not None:
            self._add_field(headers)
        if meta is not None:
            self._add_field(meta)
        self._add_field(data)
        self.samples += 1
        self.data_bytes += len(data)

    def _add_field(self, field: bytes) -> None:
        _put_varint(self._table, len(field))
        self._parts.append(field)
        self._room -= len(field)

    def finish(self) -> list[bytes]:
        """End the burst and return its parts. Submit them at the `now` of the last `add`."""
        if self.count > 1:
            self.stamp += (self._tick_ns - self.stamp % self._tick_ns) % self._tick_ns
        header = bytearray()
        _put_varint(header, len(self._table))
        _put_varint(header, self.stamp - self._first_stamp)
        parts, self._parts = self._parts, []
        parts[0] = bytes(header + self._table)
        self.count = self.samples = 0
        return parts


class BurstCursor:
    """Steps through the samples of a burst. Raises RemoteProtocolError if it is malformed."""

    def __init__(self, payload: bytes | memoryview, stamp: int) -> None:
        if not 0 <= stamp < 1 << 62:
            raise RemoteProtocolError(f"burst has the invalid timestamp {stamp}")
        self._payload, self._size = payload, len(payload)
        self._front = payload if type(payload) is bytes else bytes(payload[:_FRONT_BYTES])
        self._entry, self._table_end = 0, len(self._front)
        table_bytes = self._varint()
        self._last_stamp = stamp
        self.stamp = self._last_stamp - self._varint()
        if not 0 < table_bytes <= self._table_end - self._entry:
            raise RemoteProtocolError(f"burst of {self._size} bytes has a table of {table_bytes}")
        self._table_end = self._end = self._start = self._entry + table_bytes
        self.samples = 0
        self.index = -1
        """Of the current message in the burst."""
        self.place = 0
        """Of the current sample in its message."""
        self.topic = b""
        self.key: bytes | None = None
        self.headers: bytes | None = None
        self.meta: bytes | None = None

    def advance(self) -> bool:
        """Move to the next sample; return False after the last."""
        if self._entry == self._table_end:
            if self._end != self._size:
                raise RemoteProtocolError(f"burst has trailing bytes after offset {self._end}")
            return False
        flags = self._varint()
        if flags >= 2 * _SHARED or (flags & _SHARED and not self.samples):
            raise RemoteProtocolError(f"sample {self.samples} of a burst has flags {flags:#x}")
        if self.samples == _SAMPLES_MAX:
            raise RemoteProtocolError(f"burst has more than {BURST_SAMPLES_MAX} samples")
        if flags & _SHARED:
            self.place += 1
        else:
            if self.samples:
                step = self._varint()
                self.stamp += step
                if not step or self.stamp > self._last_stamp:
                    raise RemoteProtocolError("the timestamps in a burst do not increase")
            self.index += 1
            self.place = 0
        self.samples += 1
        if flags & _TOPIC:
            self.topic = self._field()
        self.key = self._field() if flags & _KEY else None
        self.headers = self._field() if flags & _HEADERS else None
        self.meta = self._field() if flags & _META else None
        self._skip()
        return True

    def data(self) -> bytes:
        """Return the current sample's data."""
        if self._end <= len(self._front):
            return self._front[self._start : self._end]
        return bytes(self._payload[self._start : self._end])

    def _field(self) -> bytes:
        self._skip()
        return self.data()

    def _skip(self) -> None:
        size = self._varint()
        if size > self._size - self._end:
            raise RemoteProtocolError(f"burst is truncated at {self._size} bytes")
        self._start = self._end
        self._end += size

    def _varint(self) -> int:
        value = shift = 0
        while self._entry < self._table_end and shift < 56:
            byte = self._front[self._entry]
            self._entry += 1
            value |= (byte & 0x7F) << shift
            if byte < 0x80:
                return value
            shift += 7
        raise RemoteProtocolError(f"burst has an invalid integer before offset {self._entry}")


def messages_of(payload: bytes, stamp: int) -> list[tuple[int, list[bytes]]]:
    """Return each message's timestamp and its samples' data. Raises RemoteProtocolError."""
    cursor = BurstCursor(payload, stamp)
    messages: list[tuple[int, list[bytes]]] = []
    while cursor.advance():
        if not cursor.place:
            messages.append((cursor.stamp, []))
        messages[-1][1].append(cursor.data())
    return messages


def split(
    whole: Indication, messages: Iterable[tuple[int, list[bytes]]], lifetime_ns: int | None
) -> list[tuple[Indication, int, int]]:
    """Turn a burst's indication into one per message, each with its data bytes and sample count.

    The first message accounts for the control bytes. A message that arrived after its own deadline
    is late even if the burst was not.
    """
    number, control = whole.number, whole.control_bytes
    parts: list[tuple[Indication, int, int]] = []
    for time, samples in messages:
        stamp, data = Instant(time), b"".join(samples)
        part: Indication
        if isinstance(whole, Sent):
            part = Sent(number, stamp, whole.destinations, control)
        elif isinstance(whole, Discarded) or is_late(whole, stamp, lifetime_ns):
            reason = whole.reason if isinstance(whole, Discarded) else DiscardReason.LATE
            part = Discarded(whole.source, number, stamp, whole.arrived, reason, control, len(data))
        else:
            source, arrived, own_ns = whole.source, whole.arrived, whole.lifetime_ns
            part = Delivered(
                source, number, stamp, arrived, data, whole.destinations, control, own_ns
            )
        parts.append((part, len(data), len(samples)))
        number, control = number + 1, 0
    return parts


def is_late(whole: Delivered, stamp: int, lifetime_ns: int | None) -> bool:
    """Whether a message expired before its burst arrived. The core has judged the PDU's stamp."""
    return lifetime_ns is not None and stamp < min(whole.stamp, whole.arrived - lifetime_ns)


def _put_varint(table: bytearray, value: int) -> None:
    while value > 0x7F:
        table.append(value & 0x7F | 0x80)
        value >>= 7
    table.append(value)
