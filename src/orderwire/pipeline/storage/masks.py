"""Selects rows of Arrow columns with NumPy masks."""

from collections.abc import Callable
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc


def as_mask(found: pa.Array | pa.ChunkedArray) -> np.ndarray:
    """Return booleans as NumPy's, with False for null."""
    return np.array(found.fill_null(False), bool)


def where(values: pa.Array | pa.ChunkedArray, accepts: Callable[[Any], bool]) -> np.ndarray:
    """Return which values a function accepts. It is called once for each distinct one."""
    accepted = list(filter(accepts, values.unique().drop_null().to_pylist()))
    if not accepted:
        return np.zeros(len(values), bool)
    return as_mask(pc.is_in(values, pa.array(accepted, values.type)))
