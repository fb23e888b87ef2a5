"""Checks JSON numbers against the integers and doubles that they become."""

import math
from decimal import Decimal
from struct import pack, unpack
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

_SAFE_LENGTH = 16
"""A fraction this short has at most 15 digits, and those survive in a normal double."""
_IN_NUMBER = np.isin(np.arange(256), list(b"0123456789.eE+-"))
_FRACTION = r"^-?\d+(\.\d+([eE][-+]?\d+)?|[eE][-+]?\d+)$"
_TINY = r"\d[eE]-\d{3,}\s*[,}\]]|0\.0{300}"
_QUOTE = ord('"')


def nearest_float(single: bool, value: int | Decimal | float) -> float:
    """Round a number. Raises OverflowError if it is out of range, or an integer would change."""
    nearest: float = unpack("<f", pack("<f", float(value)))[0] if single else float(value)
    if isinstance(value, Decimal) and value.is_finite():
        if math.isinf(nearest) or (value and not nearest):
            raise OverflowError
    elif nearest != value and not math.isnan(nearest) and Decimal(repr(nearest)) != value:
        raise OverflowError
    return nearest


def exact_integer(bound: int, value: int | Decimal | float) -> int:
    """Raises OverflowError unless a number is whole, and from `-bound` to below `bound`."""
    if not -bound <= value < bound or value != int(value):
        raise OverflowError
    return int(value)


def plain_longs(array: list[Any]) -> list[int] | None:
    """Return an array if it has only integers of 64 bits."""
    is_plain = {*map(type, array)} == {int} and max(map(abs, array)) < 1 << 63
    return array if is_plain else None


def plain_doubles(array: list[Any]) -> list[float] | None:
    """Convert an array of numbers. Return None unless that is evidently exact."""
    if not {*map(type, array)} <= {int, Decimal}:
        return None
    doubles = []
    for text in map(str, array):
        nearest = float(text)
        doubles.append(nearest)
        is_short = len(text) < _SAFE_LENGTH and "E" not in text
        if not is_short and repr(nearest) != text and Decimal(repr(nearest)) != Decimal(text):
            return None
    return doubles


def joined_lines(texts: pa.Array) -> pa.Array:
    """Return an array with one string, which has these texts as its lines."""
    return pc.binary_join(pa.ListArray.from_arrays([0, len(texts)], texts), "\n")


def rounded_records(texts: pa.Array, joined: pa.Array, exact_fields: str) -> np.ndarray:
    """Return the indexes of the records with a fraction that a double prints differently.

    Args:
        texts: The JSON of each record.
        joined: The result of `joined_lines` for them.
        exact_fields: A pattern for the names of the fields that are not read as doubles, or "".

    Raises:
        ValueError: A number may be too small for a double.
    """
    if pc.match_substring_regex(joined, _TINY)[0].as_py():
        raise ValueError("a number may become zero")
    if not len(found := _rounded(joined)):
        return found
    # Rare, so only now exclude the numbers in exact fields and in strings.
    exact = rf'|"(?:{exact_fields})"\s*:\s*[-+.\deE]+' if exact_fields else ""
    if exact or pc.match_substring(joined, '\\"')[0].as_py():
        texts = pc.replace_substring_regex(texts, rf"\\.{exact}", "")
        joined = joined_lines(texts)
        found = _rounded(joined)
    quotes = np.flatnonzero(np.frombuffer(joined[0].as_buffer(), np.uint8) == _QUOTE)
    ends = np.cumsum(pc.binary_length(texts).to_numpy() + 1)
    outside: np.ndarray = found[np.searchsorted(quotes, found) % 2 == 0]
    rows: np.ndarray = ends.searchsorted(outside, "right")
    return rows


def _rounded(text: pa.Array) -> np.ndarray:
    """Return the positions in one string of the fractions that a double prints differently."""
    content = text[0].as_buffer()
    inside = _IN_NUMBER.take(np.frombuffer(content, np.uint8))
    edges = np.flatnonzero(np.diff(inside, prepend=False, append=False))
    long = edges.reshape(-1, 2)[edges[1::2] - edges[::2] > _SAFE_LENGTH].ravel()
    if not len(long):
        return long
    buffers = [None, pa.py_buffer(long.astype(np.int64)), content]
    runs = pa.Array.from_buffers(pa.large_string(), len(long) - 1, buffers)
    found = pa.record_batch([runs.take(np.arange(0, len(runs), 2)), long[::2]], ["text", "at"])
    found = found.filter(pc.match_substring_regex(found["text"], _FRACTION))
    printed = found["text"].cast(pa.float64()).cast(pa.large_string())
    differ = pc.not_equal(found["text"], printed)  # perhaps only in notation
    found = found.filter(differ)
    changed = pc.not_equal(_digits(found["text"]), _digits(printed.filter(differ)))
    return np.asarray(found["at"].filter(changed))


def _digits(numbers: pa.Array) -> pa.Array:
    return pc.ascii_trim(pc.replace_substring_regex(numbers, r"[eE].*|\.", ""), "-0")
