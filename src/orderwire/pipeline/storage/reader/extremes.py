"""The first and the last time of each topic and tag, remembered for groups of files.

A tag may have been silent for a year, so every file matters to a list of tags. Data files never
change. A summary holds no values, and is used only for a version that has all of its files.
"""

import time
from collections.abc import Callable, Collection, Hashable, Sequence
from threading import Lock
from typing import NamedTuple

import duckdb
import pyarrow as pa

from orderwire.pipeline.storage.reader.versions import TIME, LakeVersion, TableFile

COLUMNS = ("topic", "tag", TIME)
BYTES_MAX = 64 << 20
"""Of all summaries. A tag takes 24 bytes in each, besides its names."""
STEP_ROWS = 16_000_000
STEP_FILES = 200
"""A summary takes no further file after either limit."""
_SIZE_RATIO = 8
"""Files of very different sizes stay apart, because a merge soon replaces the small ones."""
_WAIT_S = 0.05


class FileSummary(NamedTuple):
    """What is known of some files."""

    files: frozenset[TableFile]
    rows: pa.Table | None
    """`topic`, `tag`, `first` and `last`; None if there was no room for them."""


class Summaries:
    """The summaries of a lake's tables. It is thread-safe."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._tables: dict[Hashable, list[FileSummary]] = {}
        """By a table's id and the stored types of its columns, least recently used first."""

    def extended(
        self,
        version: LakeVersion,
        wanted: Sequence[TableFile],
        seconds: float,
        query: Callable[[Sequence[TableFile]], pa.RecordBatchReader],
        check: Callable[[], None],
    ) -> list[FileSummary]:
        """Return a version's summaries, after adding `wanted` files for about this time.

        `query` returns the rows of a summary, and `check` raises an error to end a wait.
        """
        fields = (version.stored_field(version.schema.field(name)) for name in COLUMNS)
        key = version.identity, *((field.name, field.type) for field in fields)
        deadline = time.monotonic() + seconds
        current = set(version.files)
        while not self._lock.acquire(timeout=_WAIT_S):
            check()
            if time.monotonic() >= deadline:
                return [each for each in self._tables.get(key, ()) if each.files <= current]
        try:
            kept = [each for each in self._tables.get(key, ()) if each.files <= current]
            while seconds and (files := _step(uncovered(wanted, kept))):
                kept = _fitting([*kept, _summary(files, query)], version.files)
                self._keep(key, kept)
                if time.monotonic() >= deadline:
                    break
            self._keep(key, kept)
            return kept
        finally:
            self._lock.release()

    def _keep(self, key: Hashable, summaries: list[FileSummary]) -> None:
        """Store a table's summaries, at the cost of the tables that were used longest ago."""
        others = [(other, own) for other, own in self._tables.items() if other != key and own]
        while others and sum(map(_size, summaries + [s for _, o in others for s in o])) > BYTES_MAX:
            del others[0]
        self._tables = dict([*others, (key, summaries)])


def uncovered(files: Sequence[TableFile], summaries: Collection[FileSummary]) -> list[TableFile]:
    """Return the files that none of these summaries has."""
    covered = {file for each in summaries for file in each.files}
    return [file for file in files if file not in covered]


def _step(files: Sequence[TableFile]) -> list[TableFile]:
    step: list[TableFile] = []
    rows = 0
    for file in files[:STEP_FILES]:
        smaller, larger = sorted([file.size, files[0].size])
        if rows < STEP_ROWS and larger <= smaller * _SIZE_RATIO:
            step.append(file)
            rows += file.rows or file.size
    return step


def _summary(
    files: Sequence[TableFile], query: Callable[[Sequence[TableFile]], pa.RecordBatchReader]
) -> FileSummary:
    batches = []
    size = 0
    try:
        with query(files) as stream:
            for batch in stream:
                batches.append(batch)
                if (size := size + batch.nbytes) > BYTES_MAX:
                    return FileSummary(frozenset(files), None)
            rows = pa.Table.from_batches(batches, stream.schema).combine_chunks()
    except duckdb.OutOfMemoryException:
        return FileSummary(frozenset(files), None)
    for at, name in enumerate(COLUMNS[:2]):
        if rows[name].type == pa.string():
            rows = rows.set_column(at, name, rows[name].dictionary_encode())
    return FileSummary(frozenset(files), rows)


def _size(summary: FileSummary) -> int:
    return 200 * len(summary.files) + (0 if summary.rows is None else summary.rows.nbytes)


def _fitting(
    summaries: Sequence[FileSummary], newest_first: Sequence[TableFile]
) -> list[FileSummary]:
    """Sort summaries by their newest files, and drop the rows of those that exceed the limit."""
    ranks = {file: rank for rank, file in enumerate(newest_first)}
    fitting = []
    size = 0
    for each in sorted(summaries, key=lambda each: min(map(ranks.__getitem__, each.files))):
        size += _size(each)
        fitting.append(each if size <= BYTES_MAX else each._replace(rows=None))
    return fitting
