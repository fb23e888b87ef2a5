"""The cleaner's inner loops: locate the records of a batch, and map keys to their last offsets.

This module is compiled, and runs in a worker thread.
"""

import mmap
from array import array
from collections.abc import Callable
from contextlib import suppress
from hashlib import blake2s
from threading import Event

from orderwire.base.errors import RemoteProtocolError

_FIRST_SLOTS = 1 << 16
_OFFSETS_MAX = 1 << 29
"""The range of one map. Each offset has a bit, whose page is allocated when it is first set."""
_RECORD_BYTES_MIN = 7
_FIELDS = 6
_END, _KEY_AT, _KEY_SIZE, _DELTA, _TIME_DELTA, _VALUE_SIZE = range(_FIELDS)
_LOW_31, _LOW_32, _LOW_63 = (1 << 31) - 1, (1 << 32) - 1, (1 << 63) - 1
_WORK_PER_YIELD = 128
_yield_interpreter = Event().is_set
"""Compiled loops keep the interpreter lock. Any interpreted call offers it to the event loop."""


class BatchRecords:
    """The records of one batch."""

    def __init__(self, data: bytes, count: int, base_offset: int, last_delta: int) -> None:
        """Parse the uncompressed records. Raises RemoteProtocolError if they are malformed."""
        if not 0 <= count <= len(data) // _RECORD_BYTES_MIN:
            raise RemoteProtocolError(f"{count} records do not fit in {len(data)} bytes")
        self.data = data
        self.count = count
        self.base_offset = base_offset
        self.fields = array("q", bytes(8 * _FIELDS * max(count, 1)))
        self._at = 0
        self._parse(last_delta)

    def _parse(self, last_delta: int) -> None:
        data, previous = self.data, -1
        for number in range(self.count):
            row = number * _FIELDS
            size = self._varint()
            if not 0 < size <= len(data) - self._at:
                raise RemoteProtocolError("a record has an invalid length")
            end = self.fields[row + _END] = self._at + size
            self._at += 1
            self.fields[row + _TIME_DELTA] = self._varint()
            delta = self.fields[row + _DELTA] = self._varint()
            key_size = self.fields[row + _KEY_SIZE] = self._varint()
            self.fields[row + _KEY_AT] = self._at
            self._at += min(max(key_size, 0), size)
            self.fields[row + _VALUE_SIZE] = self._varint()
            if self._at >= end or not previous < delta <= last_delta:
                raise RemoteProtocolError("a record has an invalid length or offset")
            self._at, previous = end, delta
        if self._at != len(data):
            raise RemoteProtocolError("bytes follow the last record")

    def _varint(self) -> int:
        data, at = self.data, self._at
        value = shift = 0
        while at < len(data) and shift < 64:
            byte = data[at]
            at += 1
            value |= (byte & 0x7F) << shift
            if byte < 0x80:
                self._at = at
                return ((value >> 1) & _LOW_63) ^ -(value & 1)
            shift += 7
        raise RemoteProtocolError("a record is truncated")

    def key(self, row: int) -> bytes:
        """Return the key of the record whose fields begin at this index."""
        at = self.fields[row + _KEY_AT]
        return self.data[at : at + self.fields[row + _KEY_SIZE]]


class OffsetMap:
    """A hash table from keys to offsets, with linear probing and 16 bytes per slot.

    A slot holds 95 bits of the key's BLAKE2 digest, and the offset relative to the first.
    The chance that two of 12 million keys collide is below 10⁻¹⁴. A bitmap marks the added records
    that were superseded, so that their keys are hashed only once.
    """

    def __init__(self, keys_max: int) -> None:
        self._keys_max = keys_max
        self._keys = self._capacity = self._origin = self._work = 0
        self._tag = self._hash = 0
        self._first = _LOW_63
        self._superseded = memoryview(_zeros(_OFFSETS_MAX // 8))
        self._slots = self._old = memoryview(bytearray(8)).cast("q")
        self._resize(_FIRST_SLOTS)

    def add(self, records: BatchRecords, start: int) -> int:
        """Add the records from offset `start`. Return the first offset that does not fit, or -1."""
        for number in range(records.count):
            row = number * _FIELDS
            offset = records.base_offset + records.fields[row + _DELTA]
            if offset < start or records.fields[row + _KEY_SIZE] < 0:
                continue
            if self._keys == 0:
                self._first, self._origin = offset, offset - 1
            if offset - self._origin >= _OFFSETS_MAX:
                return offset
            if 4 * self._keys > 3 * self._capacity:
                self._resize(4 * self._capacity)
            at = self._find(records.key(row))
            if self._slots[at + 1] == 0:
                if self._keys == self._keys_max:
                    return offset
                self._keys += 1
                self._slots[at] = self._hash
            else:
                bit = self._slots[at + 1] & _LOW_32
                self._superseded[bit >> 3] |= 1 << (bit & 7)
            self._slots[at + 1] = self._tag << 32 | (offset - self._origin)
        return -1

    def survivors(
        self, records: BatchRecords, end: int, expires: Callable[[int], bool]
    ) -> tuple[list[bytes], int, int]:
        """Drop the records below `end` that are superseded, keyless or expiring tombstones.

        Return the others as runs of bytes, with their number and their largest timestamp delta.
        """
        runs: list[bytes] = []
        kept = run_at = at = 0
        newest = 0
        for number in range(records.count):
            row = number * _FIELDS
            offset = records.base_offset + records.fields[row + _DELTA]
            if offset < end and (
                records.fields[row + _KEY_SIZE] < 0
                or self._is_superseded(records, row, offset)
                or (records.fields[row + _VALUE_SIZE] < 0 and expires(offset))
            ):
                if run_at < at:
                    runs.append(records.data[run_at:at])
                run_at = records.fields[row + _END]
            else:
                if kept == 0 or records.fields[row + _TIME_DELTA] > newest:
                    newest = records.fields[row + _TIME_DELTA]
                kept += 1
            at = records.fields[row + _END]
        runs.append(records.data[run_at:at])
        return runs, kept, newest

    def _is_superseded(self, records: BatchRecords, row: int, offset: int) -> bool:
        if offset < self._first:
            at = self._find(records.key(row))
            return self._slots[at + 1] != 0
        bit = offset - self._origin
        return bit < _OFFSETS_MAX and self._superseded[bit >> 3] >> (bit & 7) & 1 == 1

    def _find(self, key: bytes) -> int:
        """Set `_hash` and `_tag`, and return the index of the key's slot or of an empty one."""
        self._work += 1
        if self._work % _WORK_PER_YIELD == 0:
            _yield_interpreter()
        digest = blake2s(key).digest()
        self._hash = _integer(digest, 0, 8)
        self._tag = _integer(digest, 8, 12) & _LOW_31
        return self._probe()

    def _probe(self) -> int:
        at = 2 * ((self._hash & _LOW_63) % self._capacity)
        while True:
            entry = self._slots[at + 1]
            if entry == 0 or (entry >> 32 == self._tag and self._slots[at] == self._hash):
                return at
            at = at + 2 if at + 2 < 2 * self._capacity else 0

    def _resize(self, capacity: int) -> None:
        self._old, old_capacity = self._slots, self._capacity
        largest = self._keys_max * 4 // 3 + 2
        self._capacity = largest if 2 * capacity > largest else capacity
        memory = _zeros(16 * self._capacity)
        with suppress(OSError):  # random access is faster with Linux's huge pages
            memory.madvise(getattr(mmap, "MADV_HUGEPAGE", mmap.MADV_NORMAL))
        self._slots = memoryview(memory).cast("q")
        for slot in range(old_capacity):
            entry = self._old[2 * slot + 1]
            if entry:
                self._hash, self._tag = self._old[2 * slot], entry >> 32
                at = self._probe()
                self._slots[at], self._slots[at + 1] = self._hash, entry
            if slot % _WORK_PER_YIELD == 0:
                _yield_interpreter()
        self._old = self._slots  # frees the smaller table


def _integer(data: bytes, start: int, end: int) -> int:
    """Return signed big-endian bytes as a number, without allocations if compiled."""
    value = (data[start] ^ 0x80) - 0x80
    for at in range(start + 1, end):
        value = value * 256 + data[at]
    return value


def _zeros(size: int) -> mmap.mmap:
    return mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE)
