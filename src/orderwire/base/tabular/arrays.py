"""Columns of Arrow tables as contiguous arrays, for NumPy."""

import numpy as np
import numpy.typing as npt
import pyarrow as pa

I64 = npt.NDArray[np.int64]
Bools = npt.NDArray[np.bool_]


def whole(table: pa.Table, name: str) -> pa.Array:
    """Return a column as one contiguous array."""
    column = table.column(name)
    if column.num_chunks == 1:
        return column.chunk(0)
    return pa.concat_arrays(column.chunks) if column.num_chunks else pa.array([], column.type)


def integers(table: pa.Table, name: str) -> I64:
    """Return a column of integers without nulls."""
    column: I64 = whole(table, name).to_numpy(zero_copy_only=False).astype(np.int64, copy=False)
    return column
