"""Commit the addition and removal of data files.

Readers identify a file by its path as the log spells it. deltalake escapes every path in its own
way: where Spark has added `São%20Paulo`, it removes `S%C3%A3o%20Paulo`, and the file stays in the
table. It also lists the whole log for each commit. Commits of files are therefore written here.
"""

import time
import uuid
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pyarrow as pa
from deltalake import CommitProperties, DeltaTable, Schema
from deltalake.exceptions import CommitFailedError
from deltalake.transaction import AddAction, RemoveAction

from orderwire.kernel.files import sync_directory
from orderwire.pipeline.errors import InterferenceError, LakeError
from orderwire.pipeline.lake_files import sync_files
from orderwire.pipeline.storage.conditional_put import put_if_absent
from orderwire.pipeline.storage.delta_log import commit_content, log_file, log_json
from orderwire.pipeline.storage.retention import allows_cleanup
from orderwire.pipeline.storage.snapshot import Snapshot, delta_arguments
from orderwire.trace.locations import Location

Action = AddAction | RemoveAction
APPEND_ONLY = "delta.appendOnly"
CHANGE_FEED = "delta.enableChangeDataFeed"
CHECKPOINT_INTERVAL = "delta.checkpointInterval"
MAINTAINED = "orderwire.retention"
"""A table property: the retention with which an ingest maintains the table."""
ALONE = CommitProperties(max_commit_retries=0)
"""Fails if there has been any commit since the table was opened."""
_UNESCAPED = "/=+,;:@&$!~()'"
"""The punctuation that deltalake leaves as it is."""
_FEATURES = {
    *("appendOnly", "changeDataFeed", "checkConstraints", "generatedColumns", "invariants"),
    *("timestampNtz", "v2Checkpoint", "vacuumProtocolCheck"),
    "variantType",  # deltalake adds it when it sets a property of a table with `timestampNtz`
}
"""The table features that need nothing further in a commit."""


def check_removable(name: str, table: Snapshot) -> None:
    """Raise LakeError if the table forbids replacing its rows, or would misreport that."""
    properties = table.metadata().configuration
    if properties.get(APPEND_ONLY, "").lower() == "true":
        raise LakeError(
            f"table {name} has the property {APPEND_ONLY}=true, but upserts, erasures and changes "
            "of a column's type replace rows; set it to false, or write to another table"
        )
    if properties.get(CHANGE_FEED, "").lower() == "true":
        raise LakeError(
            f"table {name} has the property {CHANGE_FEED}=true, but upserts, erasures and changes "
            "of a column's type replace whole files, so the feed would report unchanged rows as "
            "deleted and inserted; set it to false. To keep every change, also ingest the topic "
            "into a table without --upsert"
        )


@contextmanager
def only_conflicts(root: Location, table: DeltaTable) -> Iterator[None]:
    """Raise LakeError in place of a CommitFailedError that no other commit has caused."""
    following = log_file(root, table.version() + 1)
    try:
        yield
    except CommitFailedError as error:
        if following.exists():
            raise
        raise LakeError(
            f"{root} refuses the commit: {error}. Turn that feature off, or write to another table"
        ) from None


def commit(
    table: Snapshot,
    actions: Sequence[Action],
    properties: CommitProperties,
    schema: pa.Schema | None = None,
) -> Snapshot:
    """Commit actions durably as the next version. With a `schema`, they must replace all files.

    Raises CommitFailedError if that version exists, and InterferenceError if the outcome is
    unknown because this version has expired meanwhile.
    """
    root, version = table.root, table.version() + 1
    if unknown := sorted(set(table.protocol().writer_features or ()) - _FEATURES):
        raise LakeError(
            f"{root} uses {', '.join(unknown)}, which this writer does not support; turn that "
            "feature off, or write to another table"
        )
    entries = list(_entries(table, actions, properties, schema))
    content = "".join(f"{log_json(entry)}\n" for entry in entries).encode()
    # The name of an expired commit is free again, but no reader would see a new one there.
    if not table.is_retained():
        raise CommitFailedError(f"version {version - 1} has expired, or the table was replaced")
    file = log_file(root, version)
    # After a lost response, the store's client repeats its request and finds its own commit.
    if not put_if_absent(file, content) and commit_content(root, version) != content:
        raise CommitFailedError(f"another writer has committed version {version}")
    if not table.is_retained():
        raise InterferenceError(
            f"version {version - 1} of {root} expired during a commit; run again"
        )
    if isinstance(file, Path):
        sync_directory(file.parent)
    settings = table.metadata().configuration
    if (version + 1) % int(settings.get(CHECKPOINT_INTERVAL, "100")) == 0:
        checkpointed = checkpoint(root, version)
        if MAINTAINED not in settings and allows_cleanup(table):
            checkpointed.cleanup_metadata()
        return Snapshot(root, version)
    return table.after(entries, content) if schema is None else Snapshot(root, version)


def checkpoint(root: Location, version: int) -> DeltaTable:
    """Write the checkpoint of a version durably, and return that version."""
    table = DeltaTable(**delta_arguments(root), version=version)
    table.create_checkpoint()
    if isinstance(file := log_file(root, version, "checkpoint.parquet"), Path):
        sync_files([each for each in (file, file.with_name("_last_checkpoint")) if each.exists()])
    return table


def _spelling(table: Snapshot, path: str) -> str:
    """Return a path as the log has it, or else escaped as deltalake would."""
    logged = table.files.get(f"{table.root}/{path}") or table.files.get(path)
    return logged["path"] if logged else quote(path, _UNESCAPED)


def _entries(
    table: Snapshot,
    actions: Sequence[Action],
    properties: CommitProperties,
    schema: pa.Schema | None,
) -> Iterator[dict[str, Any]]:
    """Yield the lines of the commit."""
    about, now = table.metadata(), time.time_ns() // 1_000_000
    info = {
        "timestamp": now,
        "operation": "WRITE",
        "operationParameters": {"mode": "Append" if schema is None else "Overwrite"},
        "isBlindAppend": False,
        "txnId": str(uuid.uuid4()),
    }
    if actions and not any(action.data_change for action in actions):
        info |= {"operation": "OPTIMIZE", "operationParameters": {}}
    yield {"commitInfo": info | (properties.custom_metadata or {})}
    if schema is not None:
        yield {
            "metaData": {
                "id": about.id,
                "name": about.name,
                "description": about.description,
                "format": {"provider": "parquet", "options": {}},
                "schemaString": Schema.from_arrow(schema).to_json(),
                "partitionColumns": about.partition_columns,
                "createdTime": about.created_time,
                "configuration": about.configuration,
            }
        }
    for action in actions:
        file = {
            "path": _spelling(table, action.path),
            "partitionValues": action.partition_values,
            "size": action.size,
            "dataChange": action.data_change,
        }
        if isinstance(action, AddAction):
            yield {"add": file | {"modificationTime": now, "stats": action.stats}}
        else:
            yield {"remove": file | {"deletionTimestamp": now, "extendedFileMetadata": True}}
    for each in properties.app_transactions or ():
        yield {"txn": {"appId": each.app_id, "version": each.version}}
