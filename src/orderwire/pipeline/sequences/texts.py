"""Reads short texts in place in an Arrow buffer. Arrow's own kernels would copy or split them."""

import numpy as np
import pyarrow as pa

_DIGITS_MAX = 20
_EVERY_OTHER = b"\x55"


class TextArray:
    """A binary or string array. A position is an index into the bytes of all its values."""

    def __init__(self, values: pa.Array) -> None:
        _, offsets, data = values.buffers()
        bounds = np.frombuffer(offsets, np.int32, len(values) + 1, 4 * values.offset)
        self._data = b"".join((memoryview(data)[bounds[0] : bounds[-1]], bytes(2 * _DIGITS_MAX)))
        self._size = bounds[-1] - bounds[0]
        in_data = bounds.astype(np.int64) - bounds[0]
        self.starts, self.ends = in_data[:-1], in_data[1:]

    def values(self, indexes: np.ndarray) -> list[bytes]:
        """Return some values. A null, and the value at index -1, is empty."""
        ends = np.where(indexes < 0, 0, self.ends[indexes])
        bounds = zip(self.starts[indexes].tolist(), ends.tolist(), strict=True)
        return [self._data[start:end] for start, end in bounds]

    def at(self, positions: np.ndarray, width: int) -> np.ndarray:
        """Return the next bytes, up to 40, at each position."""
        windows = np.ndarray(self._size + 1, f"S{width}", self._data, strides=(1,))
        return np.asarray(windows[np.minimum(positions, self._size)])

    def find(self, text: bytes) -> np.ndarray:
        """Return the indexes of the values that equal a text."""
        indexes = np.flatnonzero(self.ends - self.starts == len(text))
        found = self.at(self.starts[indexes], len(text))
        return indexes if found.tobytes() == text * len(found) else indexes[found == text]

    def next_commas(self, positions: np.ndarray) -> np.ndarray:
        """Return where the integer at each position ends, or that position if no comma is near."""
        following = self.at(positions, _DIGITS_MAX + 1).view(np.uint8).reshape(len(positions), -1)
        return np.asarray(positions + (following == ord(",")).argmax(axis=1))

    def integers(self, starts: np.ndarray, ends: np.ndarray) -> np.ndarray:
        """Parse the decimal integers between ascending positions. Raises ValueError."""
        bounds = np.empty(2 * len(starts), np.int64)
        bounds[::2], bounds[1::2] = starts, ends
        if bounds[-1] > self._size or (bounds[1:] < bounds[:-1]).any():
            raise ValueError("an integer is outside its value")
        # The text between two integers becomes a null.
        buffers = _EVERY_OTHER * (1 + len(bounds) // 8), bounds, self._data
        digits = pa.Array.from_buffers(
            pa.large_string(), len(bounds) - 1, list(map(pa.py_buffer, buffers))
        )
        return np.frombuffer(digits.cast(pa.int64()).buffers()[1], np.int64, len(digits))[::2]
