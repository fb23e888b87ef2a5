"""Finds and opens the table of a request. Everything here blocks."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from itertools import compress
from pathlib import Path

from deltalake import DeltaTable
from deltalake.exceptions import DeltaError
from pyarrow import ArrowException

from orderwire.kernel import LocalProtocolError, OrderwireError
from orderwire.pipeline.errors import LakeError
from orderwire.pipeline.storage.concurrency import concurrently
from orderwire.pipeline.storage.lake import Lake
from orderwire.pipeline.storage.snapshot import Snapshot, delta_arguments
from orderwire.pipeline.storage.tables import TABLES
from orderwire.trace.locations import Location
from orderwire.web.polling import Row, UnavailableError
from orderwire.web.tables.download import csv_pieces
from orderwire.web.tables.gaps import read_gaps
from orderwire.web.tables.queries import Table
from orderwire.web.tables.tags import read_tags
from orderwire.web.tables.view import View

_ERROR_CHARACTERS_MAX = 500
_READERS: dict[str, Callable[[Table, View], Row]] = {
    "columns": Table.columns,
    "extent": Table.extent,
    "devices": Table.devices,
    "history": Table.history,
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
    with _table(locations, view) as table:
        return _READERS[reader](table, view)


def download(locations: Sequence[str], view: View) -> Iterator[bytes]:
    """Yield a CSV file from the newest version of a table. Raises OrderwireError, OSError."""
    with _table(locations, view) as table:
        yield from csv_pieces(table, view)


@contextmanager
def _table(locations: Sequence[str], view: View) -> Iterator[Table]:
    if view.lake not in locations:
        raise LocalProtocolError(f"the console has no lake {view.lake!r}; add it with --lake")
    lake = Lake(view.lake)
    folders = (folder.name for folder in lake.root.glob("*"))
    if view.table not in folders or not _is_table(lake, view.table):
        raise LocalProtocolError(f"the lake {view.lake} has no table {view.table!r}")
    try:
        with _opened(lake.root / view.table) as delta:
            yield Table(lake, view.table, delta)
    except (DeltaError, LakeError, ArrowException, OSError) as error:
        cause = str(error).partition("\n")[0][:_ERROR_CHARACTERS_MAX]
        raise UnavailableError(f"cannot read table {view.table}: {cause}") from None


def _opened(root: Location) -> AbstractContextManager[DeltaTable]:
    if isinstance(root, Path):
        return Snapshot(root).reading()
    return nullcontext(DeltaTable(**delta_arguments(root)))


def _table_names(lake: Lake) -> list[str]:
    """List the tables of typed rows without opening them."""
    names = sorted(folder.name for folder in lake.root.glob("*"))
    return list(compress(names, concurrently(lake.root, partial(_is_table, lake), names)))


def _is_table(lake: Lake, name: str) -> bool:
    is_typed = name not in TABLES and not name.endswith("_dead_letters")
    return is_typed and (lake.root / name / "_delta_log").is_dir()
