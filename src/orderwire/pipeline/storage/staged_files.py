"""The files in which a fleet's records wait for their tables. Tasks use it.

A task writes one file for all tables. It holds Arrow IPC streams, each with records of one table,
then an index of these as JSON, and last the size of that index. Up to 0.6.0, a task wrote one
stream per table, each to a file of its own.
"""

import struct
import uuid
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import groupby
from typing import NamedTuple

import msgspec
import pyarrow as pa

from orderwire.base.parsing import UNREADABLE
from orderwire.base.tabular.locations import Location, S3Path, open_input, open_output
from orderwire.pipeline.errors import LakeError
from orderwire.pipeline.storage.concurrency import FILES_AT_ONCE, concurrently

SUFFIX = ".streams"
SMALL_BYTES = 1 << 20
"""Downloading this much takes about as long as a further request."""
LOADED_BYTES_MAX = 64 << 20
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
            self._output = open_output(self._file, lazily=True)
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
    names = {name for files in staged.values() for name in files if name.endswith(SUFFIX)}
    indexed = [folder / name for name in sorted(names)]
    indexes = dict(zip(indexed, concurrently(folder, _read_index, indexed), strict=True))
    found: dict[str, list[Extent]] = {table: [] for table in staged}
    for table, files in staged.items():
        for name, size in files.items():
            file = folder / name
            if file.suffix == SUFFIX:
                found[table] += [Extent(file, *each) for each in indexes[file][table]]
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


def download_small(extents: Iterable[Extent]) -> dict[Extent, pa.Buffer]:
    """Return the content of small extents in an object store, with one request for neighbours.

    A task has the extents of many tables, each of which would take its own requests.
    """
    in_store = (each for each in extents if isinstance(each.file, S3Path))
    runs: list[list[Extent]] = []
    total = 0
    for each in sorted(each for each in in_store if 0 < (each.length or 0) <= SMALL_BYTES):
        last = runs[-1][-1] if runs else None
        if last and last.file == each.file and each.start - _end(last) <= SMALL_BYTES:
            total += _end(each) - _end(last)
            runs[-1].append(each)
        else:
            total += _end(each) - each.start
            runs.append([each])
        if total >= LOADED_BYTES_MAX:
            break
    parts = concurrently(runs[0][0].file, _download, runs, FILES_AT_ONCE) if runs else []
    return {extent: content for part in parts for extent, content in part.items()}


def _end(extent: Extent) -> int:
    return extent.start + (extent.length or 0)


def _download(run: Sequence[Extent]) -> dict[Extent, pa.Buffer]:
    start = run[0].start
    with open_input(run[0].file) as opened:
        opened.seek(start)
        content = opened.read_buffer(_end(run[-1]) - start)
    return {each: content[each.start - start : _end(each) - start] for each in run}


def read_extents(
    extents: Iterable[Extent], loaded: Mapping[Extent, pa.Buffer] | None = None
) -> Iterator[pa.RecordBatch]:
    """Yield the records of these extents. `loaded` may have the content of some."""
    options = pa.ipc.IpcReadOptions(use_threads=False)
    known = loaded or {}
    for file, own in groupby(extents, lambda each: None if each in known else each.file):
        if file is None:
            for each in own:
                yield from pa.ipc.open_stream(known[each], options=options)
            continue
        with open_input(file) as opened:
            for _, start, length, _ in own:
                opened.seek(start)
                stream = opened if length is None else opened.read_buffer(length)
                yield from pa.ipc.open_stream(stream, options=options)
