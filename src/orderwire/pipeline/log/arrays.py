"""Operations on the columns of records, which spare Python a step for each record."""

from collections.abc import Sequence

import numpy as np
import pyarrow as pa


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
