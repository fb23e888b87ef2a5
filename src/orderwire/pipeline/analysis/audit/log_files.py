"""Finds the files of another system's log in folders and Delta tables. Needs no Spark."""

import re
from pathlib import Path
from typing import NamedTuple
from urllib.parse import unquote

import pyarrow as pa
import pyarrow.parquet as pq

from orderwire.audit.external.reader import TEXT_SUFFIXES, EventFile
from orderwire.base.tabular.locations import Location, files_under, locate, open_input
from orderwire.pipeline.storage.lake import Lake
from orderwire.pipeline.storage.tables import TABLES
from orderwire.trace.errors import TraceError
from orderwire.trace.schema import SINCE, arrow_schema

_DELTA_LOG = "_delta_log"
_COMPRESSION = re.compile(r"(\.\d+)?(\.(gz|bz2|zst))?$")
"""The end of a compressed or rotated file's name."""
_NULL_PARTITION = "__HIVE_DEFAULT_PARTITION__"


class SourceFiles(NamedTuple):
    """The files found in a source."""

    files: list[EventFile]
    """Empty if Orderwire wrote the source."""
    skipped: list[str]
    """Files of a folder whose names are not those of logs."""


def find_log_files(source: Location) -> SourceFiles:
    """List a file, a Delta table, or a folder of these. Raises TraceError and LakeError."""
    if not source.is_dir():
        if isinstance(source, Path) and not source.is_file():
            raise TraceError(f"{source} is not a regular file; save the input to a file first")
        return SourceFiles([] if _is_native(source) else [_file(source, {})], [])
    if (source / _DELTA_LOG).is_dir():
        return SourceFiles(_table_files(source), [])
    if (source / "events" / _DELTA_LOG).is_dir() and _is_native_table(source / "events"):
        return SourceFiles([], [])
    prefix = len(str(source / "x")) - 1
    paths = {file: str(file)[prefix:].split("/") for file in files_under(source)}
    tables = {
        tuple(path[: path.index(_DELTA_LOG)]) for path in paths.values() if _DELTA_LOG in path
    }
    suffixes = {
        file: Path(_COMPRESSION.sub("", path[-1].lower())).suffix
        for file, path in paths.items()
        if not _is_hidden(path) and not any(tuple(path[: len(each)]) == each for each in tables)
    }
    # Next to other logs, a .json file is more likely a report or a configuration.
    known = (*TEXT_SUFFIXES, ".parquet", ".arrow")
    with_json = not tables and {*suffixes.values()}.isdisjoint(known)
    chosen = {
        file: suffix
        for file, suffix in suffixes.items()
        if suffix in known or (suffix == ".json" and (with_json or file.name.startswith("part-")))
    }
    binary = [file for file, suffix in chosen.items() if suffix in (".parquet", ".arrow")]
    if any(map(_is_native, binary[:1] + [f for f in binary if not f.name.startswith("part-")])):
        return SourceFiles([], [])
    files = [_file(file, _partition(paths[file][:-1])) for file in chosen]
    files += [file for each in sorted(tables) for file in _table_files(source / "/".join(each))]
    others = (file for file in suffixes if file not in chosen and not file.name.startswith("_"))
    return SourceFiles(files, [*map(str, others)])


def _file(location: Location, partition: dict[str, str]) -> EventFile:
    return EventFile(location.absolute(), str(location), partition)


def _is_hidden(path: list[str]) -> bool:
    """Whether a path is a job's temporary file, checksum or checkpoint."""
    folders = (name for name in path[:-1] if "=" not in name)
    return path[-1].startswith(".") or any(name.startswith(("_", ".")) for name in folders)


def _partition(folders: list[str]) -> dict[str, str]:
    pairs = (name.split("=", 1) for name in folders if "=" in name)
    return {unquote(k): "" if v == _NULL_PARTITION else unquote(v) for k, v in pairs}


class _Table(Lake):
    """Opens one Delta table, under any name, whatever its folder is called."""

    def path(self, name: str) -> Location:
        return self.root


def _is_native_table(table: Location) -> bool:
    """Whether this is one of a lake's own tables, or a corrupt one that has such a name."""
    if (own := TABLES.get(table.absolute().name)) is None:
        return False
    if (lake := _Table(table)).version("") is None:
        return True
    return {*own.schema.names} - {*SINCE} <= {*lake.schema("").names}


def _table_files(table: Location) -> list[EventFile]:
    """Return the files of the newest version."""
    if _is_native_table(table):
        return []
    lake = _Table(table)
    root = str(lake.root)
    files = [
        EventFile(
            locate(file),
            file.replace(root, str(table), 1),
            {column: "" if value is None else str(value) for column, value in values.items()},
        )
        for file, values in sorted(lake.partitions("").items())
    ]
    if not files:
        raise TraceError(f"the table {table} is empty")
    return files


def _is_native(file: Location) -> bool:
    """Whether the file is for the readers of traces and histories, which report corruption."""
    with open_input(file) as opened:
        magic = opened.read(6)
        if not magic.startswith(b"PAR1"):
            return magic == b"ARROW1" or file.suffix in (".arrow", ".parquet")
        try:
            schema = pq.read_schema(opened)
        except pa.ArrowInvalid:
            return True
    marked = any(key.startswith(b"orderwire.") for key in schema.metadata or ())
    return marked or {*arrow_schema().names} - {*SINCE} <= {*schema.names}
