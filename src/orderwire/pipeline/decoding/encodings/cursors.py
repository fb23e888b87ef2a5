"""Reads binary payloads straight to Arrow, one field of all payloads at a time.

Each payload has a cursor, and NumPy advances all of them together, so no Python object is made for
a value.
"""

from collections.abc import Callable, Mapping

import numpy as np
import pyarrow as pa

from orderwire.pipeline.decoding.encodings.columns import ValueRows

_LONG_BITS = 64


class DeclinedError(Exception):
    """The input is invalid or unusual, or this reader would be the slower one."""


class Cursors:
    """The position in each payload. `active` arguments list the payloads to read, ascending."""

    def __init__(self, payloads: pa.Array, rows: ValueRows, bytes_per_step: int) -> None:
        """Input that needs more than one step per `bytes_per_step` is declined."""
        _, offsets, self._buffer = payloads.buffers()
        bounds = np.frombuffer(offsets, np.int32, len(payloads) + 1, 4 * payloads.offset)
        self._bytes = np.frombuffer(self._buffer or b"", np.uint8)
        self._positions = bounds[:-1].astype(np.int64)
        self._ends = bounds[1:]
        self._origins: np.ndarray = bounds[:-1]
        self.rows = rows
        self.steps_left = int(bounds[-1] - bounds[0]) // bytes_per_step

    def unread(self) -> np.ndarray:
        """Return the bytes left in each payload. They are negative after a read beyond its end."""
        left: np.ndarray = self._ends - self._positions
        return left

    def set_origins(self) -> None:
        """Count the alignment from the present positions."""
        self._origins = self._positions.copy()

    def align(self, active: np.ndarray, size: int) -> None:
        """Skip the padding before a number whose size is a power of two."""
        positions = self._positions[active]
        self._positions[active] = positions + ((self._origins[active] - positions) & (size - 1))

    def longs(self, active: np.ndarray) -> np.ndarray:
        """Read a zigzag varint from each payload."""
        starts = self._start_step(active)
        first = self._bytes[starts]
        bits = (first & 0x7F).astype(np.uint64)
        ends = starts + 1
        longer = np.flatnonzero(first > 0x7F)
        shift = 7
        while len(longer):
            following = self._bytes[ends[longer]]
            require(shift + 7 < _LONG_BITS or following.max() <= 1)
            bits[longer] |= (following & 0x7F).astype(np.uint64) << np.uint64(shift)
            ends[longer] += 1
            longer = longer[following > 0x7F]
            shift = shift + 7
        self._positions[active] = ends
        one = np.uint64(1)
        numbers: np.ndarray = (bits >> one).view(np.int64) ^ -(bits & one).view(np.int64)
        return numbers

    def indexes(self, active: np.ndarray, count: int) -> np.ndarray:
        """Read the index of an enum's symbol or a union's type."""
        indexes = self.longs(active)
        require((indexes >= 0) & (indexes < count))
        return indexes

    def numbers(self, active: np.ndarray, dtype: str) -> np.ndarray:
        """Read a number of fixed width."""
        starts = self._start_step(active)
        size = np.dtype(dtype).itemsize
        self._positions[active] = starts + size
        count = max(0, len(self._bytes) - size + 1)
        at_each_byte = np.ndarray(count, dtype, self._bytes, strides=(1,))
        numbers: np.ndarray = at_each_byte[starts]
        return numbers

    def binaries(self, active: np.ndarray, lengths: np.ndarray | int) -> pa.Array:
        """Read this many bytes from each payload."""
        starts = self._start_step(active)
        require((lengths >= 0) & (lengths <= self._ends[active] - starts))
        self._positions[active] = ends = starts + lengths
        # Every second value of this array is the gap between two wanted ones.
        bounds = np.concatenate([[0], np.column_stack([starts, ends]).ravel()]).astype(np.int32)
        buffers = [None, pa.py_buffer(bounds), self._buffer]
        spans = pa.Array.from_buffers(pa.binary(), len(bounds) - 1, buffers)
        return spans.take(np.arange(1, len(spans), 2))

    def _start_step(self, active: np.ndarray) -> np.ndarray:
        self.steps_left -= 1
        require(self.steps_left >= 0)
        positions: np.ndarray = self._positions[active]
        return positions


Read = Callable[[Cursors, np.ndarray], pa.Array]
"""Reads a value from each active payload."""


def require(condition: np.ndarray | np.bool_ | bool) -> None:
    """Decline the input unless the condition holds everywhere."""
    if not np.all(condition):
        raise DeclinedError


def record(fields: Mapping[str, Read]) -> Read:
    """Read structs."""

    def read(cursors: Cursors, active: np.ndarray) -> pa.Array:
        children = [field(cursors, active) for field in fields.values()]
        return pa.StructArray.from_arrays(children, list(fields))

    return read


class Lists:
    """Collects a list for each active payload."""

    def __init__(self, item: Read, cursors: Cursors, active: np.ndarray) -> None:
        self._item = item
        self._cursors = cursors
        self._active = active
        self._owners: list[np.ndarray] = []
        self._pieces: list[pa.Array] = []

    def extend(self, lists: np.ndarray, counts: np.ndarray) -> None:
        """Read further items of some lists. Round N reads item N of every list that has one."""
        cursors = self._cursors
        for position in range(rounds := int(counts.max(initial=0))):
            before = cursors.steps_left
            self._read_item(lists[counts > position])
            expected = (before - cursors.steps_left) * (rounds - position - 1)
            require(expected <= cursors.steps_left)  # declines early

    def finish(self) -> pa.Array:
        """Return the lists."""
        if not self._pieces:  # this gives the items their type
            self._read_item(np.arange(0))
        owner = np.concatenate(self._owners)
        items = pa.concat_arrays(self._pieces).take(owner.argsort(kind="stable"))
        return list_array(np.bincount(owner, minlength=len(self._active)), items)

    def _read_item(self, lists: np.ndarray) -> None:
        self._owners.append(lists)
        self._pieces.append(self._item(self._cursors, self._active[lists]))


def list_array(counts: np.ndarray, items: pa.Array) -> pa.Array:
    """Divide items into lists of these lengths."""
    offsets = np.concatenate([[0], counts.cumsum()])
    return pa.ListArray.from_arrays(pa.array(offsets, pa.int32()), items)
