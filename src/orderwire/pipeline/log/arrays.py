"""Operations on the columns of records, which spare Python a step for each record."""

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc


def distinct_rows(columns: Sequence[pa.Array]) -> tuple[np.ndarray, np.ndarray]:
    """Return one row of each combination of values, and each row's index among these."""
    codes = np.zeros(len(columns[0]), np.int64)
    for column in columns:
        encoded = column.dictionary_encode(null_encoding="encode")
        pairs = codes * len(encoded.dictionary) + encoded.indices.to_numpy()
        codes = pa.array(pairs).dictionary_encode().indices.to_numpy().astype(np.int64)
    examples = np.empty(codes.max(initial=-1) + 1, np.int64)
    examples[codes] = np.arange(len(codes))
    return examples, codes


def repeated(values: pa.Array, indexes: np.ndarray | None) -> pa.Array:
    """Return the value at each index, or all values if there are no indexes."""
    if indexes is None:
        return values
    if values.null_count == len(values):
        return pa.nulls(len(indexes), values.type)
    return values.take(indexes)


def used_entries(values: pa.DictionaryArray) -> pa.DictionaryArray:
    """Return the same values, with a dictionary that has no others."""
    if len(values.dictionary) <= 1 and values.null_count < len(values):
        return values
    used = values.indices.dictionary_encode()
    entries = values.dictionary.take(used.dictionary)
    return pa.DictionaryArray.from_arrays(used.indices, entries, safe=False)


def by_row(count: int, rows: pa.Array, values: pa.Array) -> pa.Array:
    """Return a column with each row's last value or null, given the values' rows in order."""
    indexes = np.full(count, -1)
    indexes[rows.to_numpy()] = np.arange(len(rows))
    is_missing = indexes < 0
    if len(values) == count and not is_missing.any():
        return values
    return values.take(pa.array(indexes, mask=is_missing))


def as_mask(found: pa.Array | pa.ChunkedArray) -> np.ndarray:
    """Return booleans as NumPy's, with False for null."""
    return np.array(found.fill_null(False) if found.null_count else found, bool)


def where(values: pa.Array | pa.ChunkedArray, accepts: Callable[[Any], bool]) -> np.ndarray:
    """Return which values a function accepts. It is called once for each distinct one."""
    accepted = list(filter(accepts, values.unique().drop_null().to_pylist()))
    if not accepted:
        return np.zeros(len(values), bool)
    return as_mask(pc.is_in(values, pa.array(accepted, values.type)))


def numbered(rows: pa.Table) -> pa.Table:
    """Append the column `row`, which counts from 0."""
    return rows.append_column("row", [np.arange(len(rows))])


def pack(table: pa.Table, compression: str | None = None) -> bytes:
    """Serialise a table as an Arrow stream, in the calling thread."""
    sink = pa.BufferOutputStream()
    options = pa.ipc.IpcWriteOptions(compression=compression, use_threads=False)
    with pa.ipc.new_stream(sink, table.schema, options=options) as writer:
        writer.write_table(table)
    return bytes(sink.getvalue())


def unpack(packed: pa.Buffer | bytes) -> pa.Table:
    """Return the table that `pack` has serialised."""
    return pa.ipc.open_stream(packed, options=pa.ipc.IpcReadOptions(use_threads=False)).read_all()
