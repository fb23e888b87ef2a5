"""The log's entries of a version's data files, in little memory.

An entry has three values for each column with statistics, and an ingest reads few of them. As
dictionaries, a year's entries of a fleet's tables would take more memory than a small server has.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any

import pyarrow as pa

from orderwire.pipeline.log.arrays import pack

Entry = Mapping[str, Any]
_FEW = 0.1
"""Up to this share of a column, reading single values is faster."""


class _Columns:
    """An Arrow table whose columns stay compressed until they are used."""

    def __init__(self, table: pa.Table) -> None:
        self.positions = {name: at for at, name in enumerate(table.column_names)}
        self._compressed = pack(table.combine_chunks(), "zstd")
        self._used: dict[str, pa.Array] = {}

    def column(self, name: str) -> pa.Array:
        if name not in self._used:
            self._used[name] = self.read([name])[0].combine_chunks()
        return self._used[name]

    def read(self, names: Iterable[str]) -> pa.Table:
        fields = [self.positions[name] for name in names]
        options = pa.ipc.IpcReadOptions(included_fields=fields, use_threads=False)
        return pa.ipc.open_stream(self._compressed, options=options).read_all()


class _Row(Mapping[str, Any]):
    __slots__ = "_columns", "_index"

    def __init__(self, columns: _Columns, index: int) -> None:
        self._columns = columns
        self._index = index

    def __getitem__(self, name: str) -> Any:
        return self._columns.column(name)[self._index].as_py()

    def __contains__(self, name: object) -> bool:
        return name in self._columns.positions

    def __iter__(self) -> Iterator[str]:
        return iter(self._columns.positions)

    def __len__(self) -> int:
        return len(self._columns.positions)


class FileEntries(Mapping[str, Entry]):
    """Read-only entries by absolute path."""

    def __init__(self, columns: _Columns, entries: dict[str, int | Entry]) -> None:
        """Keep the entries by path. A number in `entries` is a row of `columns`."""
        self._columns = columns
        self._entries = entries

    @classmethod
    def of(cls, paths: Iterable[str], table: pa.Table) -> "FileEntries":
        """Take a table with one row for each of these files."""
        return cls(_Columns(table), {path: index for index, path in enumerate(paths)})

    def __getitem__(self, path: str) -> Entry:
        entry = self._entries[path]
        return _Row(self._columns, entry) if isinstance(entry, int) else entry

    def __contains__(self, path: object) -> bool:
        return path in self._entries

    def __iter__(self) -> Iterator[str]:
        return iter(self._entries)

    def __len__(self) -> int:
        return len(self._entries)

    def column(self, name: str, paths: Collection[str] | None = None) -> dict[str, Any]:
        """Return one value or None for every file, or at least for those in `paths`.

        That is much faster than reading each entry.
        """
        if paths is not None and len(paths) < len(self) * _FEW:
            return {path: self[path].get(name) for path in paths}
        entries = self._entries.items()
        if name not in self._columns.positions:
            return {path: None if isinstance(at, int) else at.get(name) for path, at in entries}
        column = self._columns.column(name)
        is_plain = pa.types.is_integer(column.type) and not column.null_count
        values = column.to_numpy().tolist() if is_plain else column.to_pylist()
        return {path: values[at] if isinstance(at, int) else at.get(name) for path, at in entries}

    def copies(self) -> dict[str, dict[str, Any]]:
        """Return every entry as a new dictionary."""
        rows = self._columns.read(self._columns.positions).to_pylist()
        entries = self._entries.items()
        return {path: rows[at] if isinstance(at, int) else dict(at) for path, at in entries}

    def changed(self, added: Mapping[str, Entry], removed: Iterable[str] = ()) -> "FileEntries":
        """Return the entries after a commit."""
        entries = dict(self._entries)
        for path in removed:
            del entries[path]
        entries.update(added)
        return FileEntries(self._columns, entries)
