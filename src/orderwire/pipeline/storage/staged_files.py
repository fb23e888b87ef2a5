"""The files in which a fleet's records wait for their tables. Tasks use it.

A task writes one file for all tables. It holds Arrow IPC streams, each with records of one table,
then an index of these as JSON, and last the size of that index. Up to 0.6.0, a task wrote one
stream per table, each to a file of its own.
"""

import struct
import uuid
from collections.abc import Iterable, Iterator, Mapping
from functools import cache
from itertools import groupby
from typing import NamedTuple

import msgspec
import pyarrow as pa

from orderwire.kernel.parsing import UNREADABLE
from orderwire.pipeline.errors import LakeError
from orderwire.trace.locations import Location, open_input, open_output

SUFFIX = ".streams"
_INDEX_SIZE = struct.Struct("<Q")
_Index = dict[str, list[tuple[int, int, int]]]
"""For each table, the last three fields of its extents."""

StagedSizes = dict[str, dict[str, int]]
"""Bytes before compression, per table and file name."""


class Extent(NamedTuple):
    """The position of one Arrow IPC stream in a staged file."""

    file: Location
    start: int
    length: int | None
    """None for the whole file."""
    size_bytes: int
    """Before compression."""


class StagedWriter:
    """Writes one file with a unique name, unless there are no records."""

    def __init__(self, folder: Location) -> None:
        self._file = folder / f"{uuid.uuid4().hex}{SUFFIX}"
        self._output: pa.NativeFile | None = None
        self._index: _Index = {}

    def write(self, table: str, records: pa.RecordBatch) -> None:
        """Append an extent."""
        content = pa.BufferOutputStream()
        options = pa.ipc.IpcWriteOptions(compression="lz4", use_threads=False)
        with pa.ipc.new_stream(content, records.schema, options=options) as stream:
            stream.write_batch(records)
        if self._output is None:
            self._output = open_output(self._file)
        extent = self._output.tell(), content.tell(), records.nbytes
        self._output.write(content.getvalue())
        self._index.setdefault(table, []).append(extent)

    def close(self) -> None:
        """Finish the file."""
        if self._output is not None:
            index = msgspec.json.encode(self._index)
            with self._output as output:
                output.write(index + _INDEX_SIZE.pack(len(index)))

    def sizes(self) -> StagedSizes:
        """Return what the file holds."""
        return {
            table: {self._file.name: sum(size for _, _, size in extents)}
            for table, extents in self._index.items()
        }


def find_extents(
    folder: Location, staged: Mapping[str, Mapping[str, int]]
) -> dict[str, list[Extent]]:
    """Return each table's extents in its files. Raises FileNotFoundError or LakeError."""
    index_of = cache(_read_index)
    found: dict[str, list[Extent]] = {table: [] for table in staged}
    for table, files in staged.items():
        for name, size in files.items():
            file = folder / name
            if file.suffix == SUFFIX:
                found[table] += [Extent(file, *each) for each in index_of(file)[table]]
            else:
                found[table].append(Extent(file, start=0, length=None, size_bytes=size))
    return found


def _read_index(file: Location) -> _Index:
    with open_input(file) as opened:
        end = opened.size() - _INDEX_SIZE.size
        if end < 0:
            raise _corrupt(file)
        (size,) = _INDEX_SIZE.unpack(opened.read_at(_INDEX_SIZE.size, end))
        if size > end:
            raise _corrupt(file)
        content = opened.read_at(size, end - size)
    try:
        return msgspec.json.decode(content, type=_Index)
    except UNREADABLE:
        raise _corrupt(file) from None


def _corrupt(file: Location) -> LakeError:
    return LakeError(
        f"{file} is truncated or corrupt. Restore the lake from a backup; or delete that folder, "
        "and pass --accept-deleted-rows to continue without its records"
    )


def read_extents(extents: Iterable[Extent]) -> Iterator[pa.RecordBatch]:
    """Yield the records of these extents."""
    options = pa.ipc.IpcReadOptions(use_threads=False)
    for file, own in groupby(extents, lambda each: each.file):
        with open_input(file) as opened:
            for _, start, length, _ in own:
                opened.seek(start)
                stream = opened if length is None else opened.read_buffer(length)
                yield from pa.ipc.open_stream(stream, options=options)
