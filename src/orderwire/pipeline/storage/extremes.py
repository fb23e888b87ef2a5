"""The task that reads only the first or the last readings of a tag table.

These rows decide a list of topics, each tag's last value, or `ORDER BY _time` with a limit. The
task may yield further rows, because Spark still aggregates or sorts them. It always yields ties,
and rows without a time, whose place depends on the query.

A series is one combination of the names that the query keeps apart. The search for last readings
starts with the latest row group, and remembers for each series a time up to which it has enough
rows. Of a row group that ends before these times, only the names are read. The search for first
readings is the same with negated times, so the code speaks of ranks.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Literal, NamedTuple

import numpy as np
import pyarrow as pa

from orderwire.pipeline.storage import row_groups
from orderwire.pipeline.storage.row_groups import (
    RowGroup,
    Selection,
    TagFile,
    has_name,
    is_within,
)

SERIES_MAX = 200_000
"""A task remembers this many series. It yields the extremes of others from each row group."""
_LOWEST = -(2**63)
_NO_ROWS = np.empty(0, np.int64)
_Series = tuple[str | None, ...]


class Extremes(NamedTuple):
    """Which first or last rows a query needs."""

    per: Sequence[str]
    """The columns that name a series: `topic`, `tag`, both or neither."""
    ends: Sequence[Literal["first", "last"]]
    """With both, a row may be yielded twice."""
    rows: int
    """For each series and end."""


def read_extremes(
    indexes: Iterable[pa.RecordBatch],
    files: Sequence[str],
    schema: pa.Schema,
    selection: Selection,
    extremes: Extremes,
) -> Iterator[pa.RecordBatch]:
    """Yield at least these extremes of the selected rows in the files that a task receives."""
    listed = row_groups.task_files(indexes, files)
    groups = {file: row_groups.candidates(file, selection) for file in listed}
    for end in extremes.ends:
        search = _Search(selection, extremes, 1 if end == "last" else -1)
        ranks = {file: max(map(search.top_rank, groups[file])) for file in listed if groups[file]}
        for file in sorted(ranks, key=ranks.__getitem__, reverse=True):
            with row_groups.open_file(file) as opened:
                for group in sorted(groups[file], key=search.top_rank, reverse=True):
                    for rows in opened.take(group, schema.names, search.positions(opened, group)):
                        yield from row_groups.for_spark(rows, schema)


class _Search:
    """The search at one end. A reading's rank is its time multiplied by `sign`."""

    def __init__(self, selection: Selection, extremes: Extremes, sign: int) -> None:
        self._selection = selection
        self._extremes = extremes
        self._sign = sign
        self._thresholds: dict[_Series, int] = {}
        """The series has enough rows of at least this rank."""

    def top_rank(self, group: RowGroup) -> int:
        """Return a rank that no row of this group exceeds."""
        return group.last_us if self._sign > 0 else -group.first_us

    def positions(self, file: TagFile, group: RowGroup) -> np.ndarray:
        """Return the rows of a group that may be among the extremes."""
        per = self._extremes.per
        selection = self._selection
        if not per and self._can_skip(group, [()]):
            return _NO_ROWS
        names = {column: file.names(group, column) for column in {*per, *selection.names}}
        codes = _codes(list(names.values()), group.rows)
        distinct, examples = self._selected_codes(codes, names)
        values = [names[column].take(examples).to_pylist() for column in per]
        series = list(zip(*values, strict=True)) if per else [()] * len(distinct)
        if self._can_skip(group, series):
            return _NO_ROWS
        times = file.times(group)
        is_selected = np.isin(codes, distinct)
        if selection.times_us is not None:
            is_selected &= _mask(is_within(times, selection.times_us))
        has_time = _mask(times.is_valid())
        timed = np.flatnonzero(is_selected & has_time)
        ranks = times.cast(pa.int64()).fill_null(0).to_numpy()[timed] * self._sign
        is_extreme = self._rank(series, distinct.searchsorted(codes[timed]), ranks)
        return np.union1d(timed[is_extreme], np.flatnonzero(is_selected & ~has_time))

    def _selected_codes(
        self, codes: np.ndarray, names: dict[str, pa.DictionaryArray]
    ) -> tuple[np.ndarray, np.ndarray]:
        """Return the distinct codes of the selected names, and a row of each."""
        starts = np.append(0, np.flatnonzero(codes[1:] != codes[:-1]) + 1)  # few, if it is sorted
        for column, values in self._selection.names.items():
            starts = starts[_mask(has_name(names[column].take(starts), values))]
        distinct, firsts = np.unique(codes[starts], return_index=True)
        return distinct, starts[firsts]

    def _can_skip(self, group: RowGroup, series: Sequence[_Series]) -> bool:
        if series and group.may_lack_times and self._selection.times_us is None:
            return False
        top = self.top_rank(group)
        return all(self._thresholds.get(each, _LOWEST) > top for each in series)

    def _rank(self, series: Sequence[_Series], of_row: np.ndarray, ranks: np.ndarray) -> np.ndarray:
        """Raise the thresholds, and return which rows reach them. `of_row` indexes `series`."""
        thresholds = np.array([self._thresholds.get(each, _LOWEST) for each in series], np.int64)
        rising = np.flatnonzero(ranks > thresholds[of_row])
        ascending = rising[np.lexsort([ranks[rising], of_row[rising]])]
        counts = np.bincount(of_row[rising], minlength=len(series))
        raised = np.flatnonzero(counts >= self._extremes.rows)
        thresholds[raised] = ranks[ascending[counts.cumsum()[raised] - self._extremes.rows]]
        for at, rank in zip(raised.tolist(), thresholds[raised].tolist(), strict=True):
            if len(self._thresholds) < SERIES_MAX or series[at] in self._thresholds:
                self._thresholds[series[at]] = max(rank, self._thresholds.get(series[at], rank))
        return np.asarray(ranks >= thresholds[of_row])


def _codes(columns: Sequence[pa.DictionaryArray], rows: int) -> np.ndarray:
    """Return a number for each row that identifies its names."""
    codes = np.zeros(rows, np.int64)
    for names in columns:
        size = len(names.dictionary)
        codes *= size + 1
        codes += (names.indices.fill_null(size) if names.null_count else names.indices).to_numpy()
    return codes


def _mask(values: pa.Array) -> np.ndarray:
    return np.asarray(values.fill_null(False).to_numpy(zero_copy_only=False))
