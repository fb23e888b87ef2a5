"""Discard all old versions of a table: their files, and their statistics in the Delta log."""

from collections.abc import Collection

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from orderwire.base.tabular.locations import Location, files_under, put, remove_folder
from orderwire.pipeline.storage import checkpoints
from orderwire.pipeline.storage.delta_log import log_file
from orderwire.pipeline.storage.lake import Lake
from orderwire.pipeline.storage.objects import delete_files
from orderwire.pipeline.storage.parts import parquet_bytes
from orderwire.pipeline.storage.retention import LogListing
from orderwire.pipeline.storage.snapshot import Snapshot

APPLICATION = "erase"
"""The application id of an erasure's own commits."""


def discard(lake: Lake, name: str, applications: Collection[str]) -> None:
    """Leave one version, whose log names no removed file and none of these applications."""
    before = lake.existing(name)
    # The last commit stays, so it must be one that names no file.
    version = lake.rewrite(name, before, [], APPLICATION, before.version()).version
    checkpoints.checkpoint(before.root, version)
    _trim_checkpoint(before.root, version, applications)
    table = lake.existing(name, version)
    delete_files(LogListing(table).before(version))
    delete_files(list((table.root / "_delta_log").glob(".*.tmp*")))
    _delete_unused(table)


def read_whole(file: Location) -> pa.Table:
    """Read a Parquet file as it is."""
    return pq.read_table(pa.BufferReader(file.read_bytes()))


def overwrite(file: Location, rows: pa.Table) -> None:
    """Replace a Parquet file atomically."""
    put(file, parquet_bytes(rows), sync=True)


def _trim_checkpoint(root: Location, version: int, applications: Collection[str]) -> None:
    """Rewrite a checkpoint without its removed files and these applications.

    The entry of a removed file has its partition values, and may have its statistics.
    """
    file = log_file(root, version, "checkpoint.parquet")
    actions = read_whole(file)
    ids = pc.struct_field(actions["txn"], "appId")
    dropped = pc.or_(actions["remove"].is_valid(), pc.is_in(ids, pa.array(applications, ids.type)))
    kept = actions.filter(pc.invert(dropped))
    checkpoints.publish(root, version, parquet_bytes(kept))


def _delete_unused(table: Snapshot) -> None:
    """Delete the data files that the table does not use.

    Unlike a vacuum, also delete uncommitted batches and folders named after a partition.
    """
    for name in ("_staging", "_change_data"):
        remove_folder(table.root / name)
    unused = []
    for file in files_under(table.root):
        top = str(file).removeprefix(f"{table.root}/").partition("/")[0]
        is_data = file.suffix == ".parquet" and (not top.startswith("_") or "=" in top)
        if is_data and str(file) not in table.files:
            unused.append(file)
    delete_files(unused)
    _delete_empty_partitions(table.root, list(table.files))


def _delete_empty_partitions(parent: Location, live: list[str]) -> None:
    for folder in parent.glob("*=*"):
        if inside := [file for file in live if file.startswith(f"{folder}/")]:
            _delete_empty_partitions(folder, inside)
        elif folder.is_dir():
            remove_folder(folder)
