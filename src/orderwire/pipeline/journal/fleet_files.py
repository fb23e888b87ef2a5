"""The data files of a fleet's table: `TABLE/data/ingest/fleet/BATCH-ID.parquet`.

All batches share that folder, so a file's name shows which commit it was written for.
"""

import os
from pathlib import Path

from orderwire.base.tabular.locations import Location
from orderwire.pipeline.journal.records import APPLICATION, FLEET_DATA, FLEET_VERSION, CommitRecord
from orderwire.pipeline.storage.lake import Lake
from orderwire.pipeline.storage.snapshot import Snapshot


def folder_of(table: Location) -> Location:
    """Return the folder for the files of a table's batches."""
    return table / FLEET_DATA


def folder_for(lake: Lake, table: str, record: CommitRecord) -> Location:
    """Return the folder that has a table's files of a commit, whichever ingest has made it."""
    if record.version == FLEET_VERSION:
        return folder_of(lake.path(table))
    return lake.batch_folder(table, APPLICATION, record.batch)


def written_after(table: Location, newest: int) -> dict[Location, int]:
    """Return the files of later batches, with their numbers; none in an object store."""
    folder = folder_of(table)
    if not isinstance(folder, Path) or not folder.is_dir():
        return {}
    batches = ((name, _batch_of(name)) for name in os.listdir(folder))
    return {folder / name: batch for name, batch in batches if batch is not None and batch > newest}


def _batch_of(name: str) -> int | None:
    number = name.partition("-")[0]
    return int(number) if number.isdecimal() else None


def is_pending(table: Snapshot, file: Location) -> bool:
    """Return whether a fleet has written this file, and may still commit it."""
    batch = _batch_of(file.name)
    if batch is None or file.parent != folder_of(table.root):
        return False
    committed = table.transaction_version(APPLICATION)
    return committed is None or batch > committed
