"""Bursts: consecutive messages of one sender, ordered as one PDU.

Every payload of a participant is a burst, and a lone message is a burst of one. Integers are
varints.

    table size      in bytes
    age             nanoseconds from the first message's timestamp to the PDU's
    table           per sample: flags; if flagged, how many messages were left out before it;
                    nanoseconds since the previous message, unless the sample is the first or has
                    the flag SHARED; the size of each field that it has
    fields          per sample: topic, key, headers and metadata where flagged, then the data

A sample without a topic has that of the previous one. A SHARED sample belongs to the previous
sample's message, and has its number and timestamp. If the messages have different destinations, the
PDU is addressed to all of them, and each member's copy leaves out the messages for the others.

The PDU has the number of the first message, and the timestamp of the last one rounded up to a
tick. Messages written within one tick are a nanosecond apart, so timestamps stay unique without
running ahead of the clock. The core must get no other input while a burst is being built.
"""

from collections.abc import Iterable, Sequence

from orderwire.base import Destinations, Instant, ProcessId, RemoteProtocolError, members_of
from orderwire.messaging.causal.core.pdu import Delivered, Discarded, DiscardReason, Sent

BURST_SAMPLES_MAX = _SAMPLES_MAX = 4_096

_TOPIC, _KEY, _HEADERS, _META, _SHARED, _SKIPS = 1, 2, 4, 8, 16, 32
FIELD_FLAGS = _TOPIC, _KEY, _HEADERS, _META, 0
"""The flag of each field of a sample. The data needs none."""
_RESERVED_BYTES = 28
"""Upper bound of the table size, the age and one table entry."""
_HEADER_BYTES = 16
"""The table size and the age lie within this many bytes."""
_COPIED_RATIO = 256
"""With fewer bytes of payload per byte of table, one copy costs less than a view per field."""

Indication = Sent | Delivered | Discarded
Message = tuple[int, int, list[bytes]]
"""Its index in the burst, its timestamp, and the data of its samples."""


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
        self._first_stamp = self._capacity = self._bytes_max = 0
        self._topic = b""
        self._table = bytearray()
        self._parts: list[bytes | memoryview] = []

    def start(self, number: int, stamp: int, bytes_max: int) -> None:
        """Begin a burst with the result of the core's `upcoming`."""
        self.first_number = number
        self.stamp = self._first_stamp = stamp
        self.count = self.samples = self.data_bytes = 0
        self._bytes_max, self._capacity = bytes_max, bytes_max - _RESERVED_BYTES
        self._topic, self._table, self._parts = b"", bytearray(), [b""]

    def limit(self, bytes_max: int) -> None:
        """Lower the size that `start` allowed."""
        if bytes_max < self._bytes_max:
            self._capacity -= self._bytes_max - bytes_max
            self._bytes_max = bytes_max

    def fits(self, samples: int, size: int) -> bool:
        """Whether there is room for more samples whose fields have `size` bytes in total."""
        return self.samples + samples <= _SAMPLES_MAX and size <= self._capacity - len(self._table)

    def add(
        self,
        topic: bytes,
        data: bytes | memoryview,
        key: bytes | None,
        headers: bytes | None,
        meta: bytes | None,
        now: int,
        shared: bool,
    ) -> None:
        """Add a sample: as a new message, or to the latest one if it is `shared`."""
        step = max(1, now - now % self._tick_ns - self.stamp)
        self._add(topic, data, key, headers, meta, step, 0, shared)

    def copy(self, cursor: "BurstCursor") -> None:
        """Add the current sample of another burst, with its number and timestamp."""
        if not self.samples:
            self.start(0, cursor.stamp, 0)
        step, skipped = cursor.stamp - self.stamp, max(0, cursor.index - self.count)
        key, headers, meta = cursor.key, cursor.headers, cursor.meta
        self._add(cursor.topic, cursor.data(), key, headers, meta, step, skipped, cursor.place > 0)

    def _add(
        self,
        topic: bytes,
        data: bytes | memoryview,
        key: bytes | None,
        headers: bytes | None,
        meta: bytes | None,
        step: int,
        skipped: int,
        shared: bool,
    ) -> None:
        flags = _SHARED if shared else _SKIPS if skipped else 0
        if topic != self._topic:
            flags |= _TOPIC
        if key is not None:
            flags |= _KEY
        if headers is not None:
            flags |= _HEADERS
        if meta is not None:
            flags |= _META
        _put_varint(self._table, flags)
        if not shared:
            if skipped:
                _put_varint(self._table, skipped)
            if self.samples:
                _put_varint(self._table, step)
                self.stamp += step
            self.count += skipped + 1
        if flags & _TOPIC:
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

    def _add_field(self, field: bytes | memoryview) -> None:
        _put_varint(self._table, len(field))
        self._parts.append(field)
        self._capacity -= len(field)

    def finish(self) -> list[bytes | memoryview]:
        """End the burst and return its parts. Submit them at the `now` of the last `add`."""
        if self.count > 1:
            self.stamp += (self._tick_ns - self.stamp % self._tick_ns) % self._tick_ns
        return self.finish_at(self.stamp)

    def finish_at(self, stamp: int) -> list[bytes | memoryview]:
        """`finish` for a PDU whose timestamp is given."""
        header = bytearray()
        _put_varint(header, len(self._table))
        _put_varint(header, stamp - self._first_stamp)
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
        self._front = payload if type(payload) is bytes else bytes(payload[:_HEADER_BYTES])
        self._entry, self._table_end = 0, len(self._front)
        table_bytes = self._varint()
        self._last_stamp = stamp
        self.stamp = self._last_stamp - self._varint()
        if self.stamp < 0:
            raise RemoteProtocolError(f"burst is older than its timestamp {stamp}")
        if not 0 < table_bytes <= self._size - self._entry:
            raise RemoteProtocolError(f"burst of {self._size} bytes has a table of {table_bytes}")
        self._table_end = self._end = self._start = self._entry + table_bytes
        if type(payload) is not bytes:
            whole = self._size // _COPIED_RATIO < table_bytes and self._size < 1 << 20
            self._front = bytes(payload if whole else payload[: self._table_end])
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
        if flags >= _SKIPS + _SHARED or (flags & _SHARED and not self.samples):
            raise RemoteProtocolError(f"sample {self.samples} of a burst has flags {flags:#x}")
        if self.samples == _SAMPLES_MAX:
            raise RemoteProtocolError(f"burst has more than {BURST_SAMPLES_MAX} samples")
        if flags & _SHARED:
            self.place += 1
        else:
            if flags & _SKIPS:
                self.index += self._varint()
                if self.index >= _SAMPLES_MAX:
                    raise RemoteProtocolError(f"burst leaves out {self.index} messages")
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

    def is_last(self) -> bool:
        """Whether the burst ends exactly with the current sample."""
        return self._entry == self._table_end and self._end == self._size

    def data(self) -> bytes:
        """Return the current sample's data."""
        if self._end <= len(self._front):
            return self._front[self._start : self._end]
        data = self._payload[self._start : self._end]
        return data.tobytes() if type(data) is memoryview else bytes(data)

    def data_bytes(self) -> int:
        """Return the size of the current sample's data."""
        return self._end - self._start

    def view(self) -> memoryview:
        """Return the current sample's data without copying it."""
        return memoryview(self._payload)[self._start : self._end]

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


def divide(
    payload: bytes, stamp: int, audiences: Sequence[Destinations], members: Destinations
) -> dict[ProcessId, tuple[bytes, int]]:
    """Return each member's copy and its sample count, given the destinations of each sample."""
    builders_of: dict[int, list[BurstBuilder]] = {each: [] for each in audiences}
    groups: dict[tuple[int, ...], list[ProcessId]] = {}
    for member in members_of(members):
        received = tuple([each for each in builders_of if each >> member & 1])
        groups.setdefault(received, []).append(member)
    builders = {received: BurstBuilder(1) for received in groups}
    for received, builder in builders.items():
        for each in received:
            builders_of[each].append(builder)
    cursor = BurstCursor(payload, stamp)
    for each in audiences:
        cursor.advance()
        for builder in builders_of[each]:
            builder.copy(cursor)
    copies: dict[ProcessId, tuple[bytes, int]] = {}
    for received, builder in builders.items():
        samples = builder.samples
        copies |= dict.fromkeys(groups[received], (b"".join(builder.finish_at(stamp)), samples))
    return copies


def messages_of(payload: bytes, stamp: int) -> list[Message]:
    """Return the messages of a burst. Raises RemoteProtocolError."""
    cursor = BurstCursor(payload, stamp)
    messages: list[Message] = []
    while cursor.advance():
        if not cursor.place:
            messages.append((cursor.index, cursor.stamp, []))
        messages[-1][2].append(cursor.data())
    return messages


def split(
    whole: Indication, messages: Iterable[Message], lifetime_ns: int | None
) -> list[tuple[Indication, int, int]]:
    """Turn a burst's indication into one per message, each with its data bytes and sample count.

    The first message accounts for the control bytes. A message that arrived after its own deadline
    is late even if the burst was not.
    """
    control = whole.control_bytes
    parts: list[tuple[Indication, int, int]] = []
    for index, time, samples in messages:
        number, stamp, data = whole.number + index, Instant(time), b"".join(samples)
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
        control = 0
    return parts


def is_late(whole: Delivered, stamp: int, lifetime_ns: int | None) -> bool:
    """Whether a message expired before its burst arrived. The core has judged the PDU's stamp."""
    return lifetime_ns is not None and stamp < min(whole.stamp, whole.arrived - lifetime_ns)


def _put_varint(table: bytearray, value: int) -> None:
    while value > 0x7F:
        table.append(value & 0x7F | 0x80)
        value >>= 7
    table.append(value)
