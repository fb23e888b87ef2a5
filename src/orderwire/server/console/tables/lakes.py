"""Finds and opens the table of a request. Everything here blocks."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import lru_cache, partial
from itertools import compress

import duckdb
from deltalake.exceptions import DeltaError
from pyarrow import ArrowException

from orderwire.base import LocalProtocolError, OrderwireError
from orderwire.pipeline.errors import InterferenceError, LakeError
from orderwire.pipeline.storage.concurrency import concurrently
from orderwire.pipeline.storage.lake import Lake
from orderwire.pipeline.storage.reader.database import LakeReader
from orderwire.pipeline.storage.tables import TABLES
from orderwire.server.console.polling import Row, UnavailableError
from orderwire.server.console.tables.download import csv_pieces
from orderwire.server.console.tables.gaps import read_gaps
from orderwire.server.console.tables.history import read_history
from orderwire.server.console.tables.queries import TableVersion
from orderwire.server.console.tables.tags import read_tags
from orderwire.server.console.tables.view import View

OPEN_LAKES_MAX = 16
_ERROR_CHARACTERS_MAX = 500
_UNREADABLE = duckdb.Error, DeltaError, LakeError, InterferenceError, ArrowException, OSError
_READERS: dict[str, Callable[[TableVersion, View], Row]] = {
    "columns": TableVersion.columns,
    "extent": TableVersion.extent,
    "devices": TableVersion.devices,
    "history": read_history,
    "gaps": read_gaps,
    "tags": read_tags,
}


def listing(locations: Sequence[str]) -> Row:
    """Return the tables of each lake, or why they cannot be listed."""
    lakes: list[Row] = []
    for location in locations:
        try:
            lakes.append({"lake": location, "tables": _table_names(Lake(location))})
        except (OrderwireError, OSError) as error:
            lakes.append({"lake": location, "tables": [], "error": str(error)})
    return {"lakes": lakes}


def read(locations: Sequence[str], reader: str, view: View) -> Row:
    """Run a reader on the newest version of a table. Raises OrderwireError, OSError."""
    if reader not in _READERS:
        raise LocalProtocolError(f"invalid request: expected one of {', '.join(_READERS)}")
    with _opened(locations, view) as (lake, rows):
        return rows.run(lambda reading: _READERS[reader](TableVersion(lake, view, reading), view))


def download(locations: Sequence[str], view: View) -> Iterator[bytes]:
    """Yield a CSV file from the newest version of a table. Raises OrderwireError, OSError."""
    with _opened(locations, view) as (lake, rows), rows.reading() as reading:
        yield from csv_pieces(TableVersion(lake, view, reading), view)


@contextmanager
def _opened(locations: Sequence[str], view: View) -> Iterator[tuple[Lake, LakeReader]]:
    if view.lake not in locations:
        raise LocalProtocolError(f"the console has no lake {view.lake!r}; add it with --lake")
    lake = Lake(view.lake)
    folders = (folder.name for folder in lake.root.glob("*"))
    if view.table not in folders or not _is_table(lake, view.table):
        raise LocalProtocolError(f"the lake {view.lake} has no table {view.table!r}")
    reader = _reader(view.lake)
    reader.lake.adopt(view.table)
    try:
        yield lake, reader
    except _UNREADABLE as error:
        cause = str(error).partition("\n")[0][:_ERROR_CHARACTERS_MAX]
        raise UnavailableError(f"cannot read table {view.table}: {cause}") from None


@lru_cache(OPEN_LAKES_MAX)
def _reader(location: str) -> LakeReader:
    return LakeReader(Lake(location))


def _table_names(lake: Lake) -> list[str]:
    """List the tables of typed rows without opening them."""
    names = sorted(folder.name for folder in lake.root.glob("*"))
    return list(compress(names, concurrently(lake.root, partial(_is_table, lake), names)))


def _is_table(lake: Lake, name: str) -> bool:
    is_typed = name not in TABLES and not name.endswith("_dead_letters")
    return is_typed and (lake.root / name / "_delta_log").is_dir()
