"""Where the last reading of each tag is stored.

A tag may have been silent for a year, so every file matters. Data files never change, so the index
reads the names and times of each one once, starting with the newest. It holds no values.
"""

import time
from collections.abc import Iterator, Sequence
from itertools import count

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from orderwire.kernel import LocalProtocolError
from orderwire.pipeline.storage.delta_log import data_file
from orderwire.trace.locations import INT96_UNIT, locate, open_input
from orderwire.web.tables.scans import POSITION, File, Scanner

TAGS_MAX = 200_000
"""Beyond this, the topics with the most tags lose their oldest ones."""
UPDATE_S = 1.0
"""An update starts no further file after this time."""
NO_TIME = -(2**62)
_NAMES = ["topic", "tag"]
_ORDER = ["micros", "position", "file", "group", "row"]
"""Of a tag's readings. The last three locate a row in a row group of a file."""
_ENTRY = pa.schema(dict.fromkeys(_NAMES, pa.string()) | dict.fromkeys(_ORDER, pa.int64()))


class TagIndex:
    """Locates the last reading of each tag, across the versions of one table.

    It is not thread-safe.

    Attributes:
        paths (dict[int, str]): The table's files, by the numbers that entries have.
        unread (dict[int, File]): The files that may have further tags or later readings.
        is_cut (bool): Whether tags were left out.
    """

    def __init__(self, words: Sequence[str]) -> None:
        """Index only the tags that are `matching` these words."""
        self.paths: dict[int, str] = {}
        self.unread: dict[int, File] = {}
        self.is_cut = False
        self._words = words
        self._entries = _ENTRY.empty_table()
        self._numbers: dict[tuple[File, int | None], int] = {}
        """By file and the number of rows that its deletion vector keeps."""
        self._counter = count()

    def update(self, table: Scanner) -> pa.Table:
        """Read further files, and return an entry for each tag that is known so far."""
        deadline = time.monotonic() + UPDATE_S
        masks = _kept_rows(table)
        files = self._list(table.files, masks)
        self._read(masks, deadline)
        if not self.unread:
            self._forget_removed(files)
            self._read(masks, deadline)
        return self._entries.filter(self._is_stored())

    def _list(self, files: Sequence[File], masks: dict[str, pa.Array]) -> dict[int, File]:
        """Number the files. New ones have higher numbers, so that their rows win a tie."""
        known = self._numbers
        self._numbers = {}
        for file in sorted(files, key=lambda file: file.written_ms):
            key = file, masks[file.path].true_count if file.path in masks else None
            self._numbers[key] = known[key] if key in known else next(self._counter)
        listed = {number: file for (file, _), number in self._numbers.items()}
        read = self.paths.keys() - self.unread.keys()
        self.unread = {number: file for number, file in listed.items() if number not in read}
        self.paths = {number: file.path for number, file in listed.items()}
        return listed

    def _read(self, masks: dict[str, pa.Array], deadline: float) -> None:
        found = []
        size = 0
        finished = []
        for number, file in sorted(self.unread.items(), key=lambda each: -each[1].last_us):
            for entries in _entries_of(file.path, number, masks.get(file.path)):
                found.append(matching(entries, self._words))
                if (size := size + len(found[-1])) > TAGS_MAX:
                    self._merge(found)
                    found = []
                    size = 0
            finished.append(number)
            if time.monotonic() >= deadline:
                break
        if size:
            self._merge(found)
        for number in finished:
            del self.unread[number]

    def _merge(self, found: Sequence[pa.Table]) -> None:
        entries = _last_of_each_tag(pa.concat_tables([self._entries, *found]))
        if len(entries) > TAGS_MAX:
            entries = _newest_of_each_topic(entries)
            self.is_cut = True
        self._entries = entries

    def _forget_removed(self, files: dict[int, File]) -> None:
        """Drop the readings that no merged file has replaced. Earlier ones may now be the last."""
        is_stored = self._is_stored()
        newest = pc.max(self._entries["micros"].filter(pc.invert(is_stored))).as_py()
        if newest is not None:
            self._entries = self._entries.filter(is_stored)
            self.unread = {
                number: file
                for number, file in files.items()
                if file.first_us <= newest or file.has_untimed_rows
            }

    def _is_stored(self) -> pa.ChunkedArray:
        return pc.is_in(self._entries["file"], pa.array(list(self.paths), pa.int64()))


def matching(entries: pa.Table, words: Sequence[str]) -> pa.Table:
    """Keep the entries that have each word in their topic or their tag, in any case."""
    for word in words:
        found = (pc.match_substring(entries[name], word, ignore_case=True) for name in _NAMES)
        entries = entries.filter(pc.or_(*found))
    return entries


def _kept_rows(table: Scanner) -> dict[str, pa.Array]:
    """Return a mask for each file with a deletion vector."""
    if "deletionVectors" not in (table.delta.protocol().reader_features or ()):
        return {}
    vectors = pa.table(table.delta.deletion_vectors())
    root = table.lake.root / table.name
    prefix = f"{table.delta.table_uri.rstrip('/')}/"
    return {
        data_file(root, uri.as_py().removeprefix(prefix)): mask.values
        for uri, mask in zip(vectors["filepath"], vectors["selection_vector"], strict=True)
    }


def _entries_of(path: str, number: int, mask: pa.Array | None) -> Iterator[pa.Table]:
    """Yield the last readings of each row group."""
    with open_input(locate(path)) as opened:
        about = pq.read_metadata(opened)
        if lacking := {*_NAMES, "_time"} - set(about.schema.names):
            raise LocalProtocolError(
                f"cannot list the tags: {path} has no column {min(lacking)}; write the table "
                "without partitions and column mapping"
            )
        file = pq.ParquetFile(
            opened, metadata=about, read_dictionary=_NAMES, coerce_int96_timestamp_unit=INT96_UNIT
        )
        first_row = 0
        for group in range(file.num_row_groups):
            rows = file.read_row_group(group, [*_NAMES, "_time", POSITION], use_threads=False)
            entries = _as_entries(rows, number, group)
            if mask is not None:
                entries = entries.filter(mask.slice(first_row, len(rows)))
            first_row += len(rows)
            if len(entries := entries.drop_null()):
                yield _last_of_each_tag(entries).cast(_ENTRY)


def _as_entries(rows: pa.Table, number: int, group: int) -> pa.Table:
    size = len(rows)
    micros = rows["_time"].cast(pa.timestamp("us"), safe=False).cast(pa.int64())
    positions = rows[POSITION] if POSITION in rows.column_names else pa.nulls(size, pa.int64())
    columns = {
        "topic": rows["topic"],
        "tag": rows["tag"],
        "micros": micros.fill_null(NO_TIME),
        "position": positions.fill_null(-1),
        "file": np.full(size, number),
        "group": np.full(size, group),
        "row": np.arange(size),
    }
    return pa.table(columns)


def _codes(names: pa.ChunkedArray) -> np.ndarray:
    return np.asarray(names.combine_chunks().dictionary_encode().indices, np.int64)


def _last_of_each_tag(entries: pa.Table) -> pa.Table:
    tags = _codes(entries["topic"]) << 32 | _codes(entries["tag"])
    times = entries["micros"].to_numpy()
    # In a sorted file, this leaves about one row per tag to sort.
    is_followed = (tags[:-1] == tags[1:]) & (times[:-1] < times[1:])
    rows = np.flatnonzero(np.append(~is_followed, True))
    keys = [entries[name].to_numpy()[rows] for name in reversed(_ORDER)]
    rows = rows[np.lexsort([*keys, tags[rows]])]
    return entries.take(rows[np.append(np.diff(tags[rows]) != 0, True)])


def _newest_of_each_topic(entries: pa.Table) -> pa.Table:
    """Keep each topic's newest tag, then each one's second newest, and so on up to the limit."""
    topics = _codes(entries["topic"])
    ages = -entries["micros"].to_numpy()
    rows = np.lexsort([ages, topics])
    ranks = np.arange(len(rows)) - np.searchsorted(topics[rows], topics[rows])
    return entries.take(rows[np.lexsort([ages[rows], ranks])[:TAGS_MAX]])
