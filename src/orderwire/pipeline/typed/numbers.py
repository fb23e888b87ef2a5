"""Checks the text of many JSON numbers against the doubles that they become."""

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

_SAFE_LENGTH = 16
"""A fraction this short has at most 15 digits, and those survive in a normal double."""
_IN_NUMBER = np.isin(np.arange(256), list(b"0123456789.eE+-"))
_FRACTION = r"^-?\d+(\.\d+([eE][-+]?\d+)?|[eE][-+]?\d+)$"
_TINY = r"\d[eE]-\d{3,}\s*[,}\]]"


def may_round(text: pa.Array) -> bool:
    """Return whether a double may print differently from a fraction in this single string."""
    if pc.match_substring_regex(text, _TINY)[0].as_py():
        return True
    content = text[0].as_buffer()
    inside = _IN_NUMBER.take(np.frombuffer(content, np.uint8))
    edges = np.flatnonzero(np.diff(inside, prepend=False, append=False))
    long = edges.reshape(-1, 2)[edges[1::2] - edges[::2] > _SAFE_LENGTH].ravel()
    if not len(long):
        return False
    buffers = [None, pa.py_buffer(long.astype(np.int64)), content]
    runs = pa.Array.from_buffers(pa.large_string(), len(long) - 1, buffers)
    numbers = runs.take(np.arange(0, len(runs), 2))
    numbers = numbers.filter(pc.match_substring_regex(numbers, _FRACTION))
    printed = numbers.cast(pa.float64()).cast(pa.large_string())
    differ = pc.not_equal(numbers, printed)  # perhaps only in notation
    return not _digits(numbers.filter(differ)).equals(_digits(printed.filter(differ)))


def _digits(numbers: pa.Array) -> pa.Array:
    return pc.ascii_trim(pc.replace_substring_regex(numbers, r"[eE].*|\.", ""), "-0")
