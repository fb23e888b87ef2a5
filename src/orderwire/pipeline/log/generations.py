"""Orders the records of a partition whose offsets repeat or go back.

A table keeps its rows when their topic is recreated or truncated, so it can hold several
generations of one log. Rows do not name their generation. In the order of time, however, a new one
must begin between two records with the same offset, and between two records of a stream whose
offsets descend.
"""

import numpy as np

from orderwire.base.tabular.arrays import I64, Bools


def changes(*columns: I64) -> Bools:
    """Return whether each row differs from the one before it. The first row does."""
    differs: Bools = np.arange(len(columns[0])) == 0
    for column in columns:
        differs[1:] |= column[1:] != column[:-1]
    return differs


def running_max(values: I64, begins: Bools) -> I64:
    """Return the highest value so far within each group of consecutive rows."""
    distinct, ranks = np.unique(values, return_inverse=True)
    # Shifting each group above all earlier ones restarts the maximum at its first row.
    shift = np.cumsum(begins) * len(distinct)
    highest: I64 = distinct[np.maximum.accumulate(ranks + shift) - shift]
    return highest


def log_order(offset: I64, stream: I64, sequence: I64, stamp: I64) -> I64:
    """Return one row for each record: by generation, and then by offset.

    The records of each stream come in sequence. The stream of a plain record is 0.
    """
    plain = stream == 0
    number = np.where(plain, offset, sequence)
    version = np.where(plain, stamp, 0)
    rows = np.lexsort((offset, version, number, stream))
    rows = rows[changes(stream[rows], number[rows], version[rows])]
    offset = offset[rows]
    begins = changes(stream[rows]) | plain[rows]
    by_time = np.argsort(running_max(stamp[rows], begins), kind="stable")

    conflict = _descending_offsets(offset, begins, by_time)
    offset = offset[by_time]
    _add_repeated_offsets(conflict, offset)
    generation = _generations(conflict, offset)
    by_generation = np.lexsort((offset, generation))
    ordered: I64 = rows[by_time[by_generation]]
    return ordered


def _descending_offsets(offset: I64, begins: Bools, by_time: I64) -> I64:
    """Return the conflicts between consecutive records of a stream whose offsets do not ascend.

    A record's conflict is the last earlier record known to be of another generation, or -1.
    Both are identified by their positions in the order of time.
    """
    position = np.argsort(by_time)
    same_stream = ~begins[1:]
    descends = np.flatnonzero(same_stream & (offset[1:] <= offset[:-1]))
    conflict = np.full(len(offset), -1)
    conflict[position[descends + 1]] = position[descends]
    return conflict


def _add_repeated_offsets(conflict: I64, offset: I64) -> None:
    """Add the conflicts between records with equal offsets. Both arrays are sorted by time."""
    by_offset = np.argsort(offset, kind="stable")
    repeats = np.flatnonzero(~changes(offset[by_offset]))
    later = by_offset[repeats]
    earlier = by_offset[repeats - 1]
    conflict[later] = np.maximum(conflict[later], earlier)


def _generations(conflict: I64, offset: I64) -> I64:
    """Return each record's generation, using the fewest that separate all conflicting records."""
    spans: list[list[int]] = []  # one generation begins within each span
    later = np.flatnonzero(conflict >= 0)
    for low, high in zip(conflict[later].tolist(), later.tolist(), strict=True):
        if spans and low < spans[-1][1]:
            spans[-1][0] = max(low, spans[-1][0])
        else:
            spans.append([low, high])

    begins = np.zeros(len(offset), np.int64)
    for low, high in spans:
        largest_drop = np.argmin(np.diff(offset[low : high + 1]))
        begins[low + 1 + largest_drop] = 1
    return np.cumsum(begins)
