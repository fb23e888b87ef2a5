"""Commit the addition and removal of data files, and changes of a table's metadata.

Readers identify a file by its path as the log spells it. deltalake escapes every path in its own
way: where Spark has added `São%20Paulo`, it removes `S%C3%A3o%20Paulo`, and the file stays in the
table. It also lists the whole log for each commit, refuses tables with clustering or type widening,
and adds `variantType` to a table's protocol when it sets a property. Commits are therefore written
here.
"""

import re
import time
import uuid
from collections.abc import Iterator, Mapping, Sequence
from typing import Any
from urllib.parse import quote

import pyarrow as pa
from deltalake import CommitProperties, DeltaTable, Schema
from deltalake.exceptions import CommitFailedError
from deltalake.transaction import AddAction, RemoveAction

from orderwire.base.tabular.locations import Location
from orderwire.pipeline.errors import InterferenceError
from orderwire.pipeline.storage import features
from orderwire.pipeline.storage.checkpoints import checkpoint, repair_log
from orderwire.pipeline.storage.conditional_put import put_if_absent
from orderwire.pipeline.storage.delta_log import COMMIT_KEY, commit_content, log_file, log_json
from orderwire.pipeline.storage.objects import Tag
from orderwire.pipeline.storage.retention import MAINTAINED, allows_cleanup, respelled
from orderwire.pipeline.storage.snapshot import Snapshot, delta_arguments

Action = AddAction | RemoveAction
CHECKPOINT_INTERVAL = "delta.checkpointInterval"
ALONE = CommitProperties(max_commit_retries=0)
"""Fails if there has been any commit since the table was opened."""
_UNESCAPED = "/=+,;:@&$!~()'"
"""The punctuation that deltalake leaves as it is."""
_LEGACY_FEATURES = {
    2: ("appendOnly", "invariants"),
    3: ("checkConstraints",),
    4: ("changeDataFeed", "generatedColumns"),
    5: ("columnMapping",),
    6: ("identityColumns",),
}
"""What each writer version before 7 implies, in addition to the earlier ones."""
_NAIVE_TIMESTAMP = re.compile(r'"(type|elementType|keyType|valueType)":\s*"timestamp_ntz"')
_Entry = dict[str, Any]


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
    features.check_readable(table, (_absolute(table, action.path) for action in actions))
    info = {
        "operation": "WRITE",
        "operationParameters": {"mode": "Append" if schema is None else "Overwrite"},
    }
    if actions and not any(action.data_change for action in actions):
        info = {"operation": "OPTIMIZE", "operationParameters": {}}
    entries = [] if schema is None else [*_definition(table, Schema.from_arrow(schema), {})]
    entries += _entries(table, actions, properties)
    return _write(table, info | (properties.custom_metadata or {}), entries)


def alter(table: Snapshot, properties: Mapping[str, str], schema: Schema | None = None) -> Snapshot:
    """Commit properties that need no table feature, or a schema with more fields. See `commit`."""
    info = {
        "operation": "SET TBLPROPERTIES" if schema is None else "ADD COLUMNS",
        "operationParameters": {"properties": log_json(dict(properties))},
        COMMIT_KEY: {},
    }
    return _write(table, info, [*_definition(table, schema or table.schema(), properties)])


def _write(table: Snapshot, info: _Entry, entries: list[_Entry]) -> Snapshot:
    features.check_writable(table)
    version = table.version() + 1
    now = _now_ms()
    info = {"timestamp": now, "isBlindAppend": False, "txnId": str(uuid.uuid4()), **info}
    if features.is_enabled(table, "delta.enableInCommitTimestamps"):
        info["inCommitTimestamp"] = max(now, table.commit_timestamp() + 1)
    is_checkpoint = _is_checkpoint(table, version)
    entries = [{"commitInfo": info}, *(_respelling(table, entries) if is_checkpoint else entries)]
    content = "".join(f"{log_json(entry)}\n" for entry in entries).encode()
    tags = publish(table, content)
    if is_checkpoint or table.corrupt or any("metaData" in entry for entry in entries):
        return Snapshot(table.root, version)
    return table.after(entries, content, tags)


def publish(table: Snapshot, content: bytes) -> dict[int, Tag]:
    """Store the next commit durably, and its checkpoint if one is due.

    Returns the result of `Snapshot.check_log` afterwards. See `commit` for errors.
    """
    root = table.root
    version = table.version() + 1
    # The name of an expired commit is free again, but no reader would see a new one there.
    if (tags := table.check_log()) is None:
        raise CommitFailedError(f"version {version - 1} has expired, or was replaced")
    if max(tags, default=0) >= version or not _create(root, version, content):
        raise CommitFailedError(f"another writer has committed version {version}")
    if (tags := table.check_log()) is None:
        raise InterferenceError(
            f"version {version - 1} of {root} expired or was replaced during a commit; run again"
        )
    if table.corrupt:
        repair_log(root)
    if _is_checkpoint(table, version):
        checkpoint(root, version)
        if MAINTAINED not in table.metadata().configuration and allows_cleanup(table):
            DeltaTable(**delta_arguments(root), version=version).cleanup_metadata()
    return tags


def _create(root: Location, version: int, content: bytes) -> bool:
    if put_if_absent(log_file(root, version), content):
        return True
    # After a lost response, the store's client repeats its request and finds its own commit.
    return commit_content(root, version) == content


def _is_checkpoint(table: Snapshot, version: int) -> bool:
    interval = int(table.metadata().configuration.get(CHECKPOINT_INTERVAL, "100"))
    return (version + 1) % interval == 0


def _respelling(table: Snapshot, entries: list[_Entry]) -> list[_Entry]:
    """Let a commit spell the table's retention as deltalake needs it for a checkpoint."""
    for entry in entries:
        if about := entry.get("metaData"):
            about["configuration"] |= respelled(about["configuration"])
            return entries
    changed = respelled(table.metadata().configuration)
    return [*_definition(table, table.schema(), changed), *entries] if changed else entries


def _now_ms() -> int:
    return time.time_ns() // 1_000_000


def _absolute(table: Snapshot, path: str) -> str:
    """Return an action's path as a key of `Snapshot.files`."""
    return path if path in table.files else f"{table.root}/{path}"


def _spelling(table: Snapshot, path: str) -> str:
    """Return a path as the log has it, or else escaped as deltalake would."""
    logged = table.files.get(_absolute(table, path))
    return logged["path"] if logged else quote(path, _UNESCAPED)


def _definition(table: Snapshot, schema: Schema, properties: Mapping[str, str]) -> Iterator[_Entry]:
    """Yield the table's new metadata, and a protocol that allows its types."""
    about = table.metadata()
    protocol = table.protocol()
    columns = schema.to_json()
    if _NAIVE_TIMESTAMP.search(columns) and "timestampNtz" not in (protocol.reader_features or ()):
        readers = protocol.reader_features
        writers = protocol.writer_features
        if writers is None:
            versions = range(2, protocol.min_writer_version + 1)
            writers = [each for version in versions for each in _LEGACY_FEATURES[version]]
        if readers is None:
            readers = [each for each in writers if each == "columnMapping"]
        yield {
            "protocol": {
                "minReaderVersion": 3,
                "minWriterVersion": 7,
                "readerFeatures": [*readers, "timestampNtz"],
                "writerFeatures": [*writers, "timestampNtz"],
            }
        }
    yield {
        "metaData": {
            "id": about.id,
            "name": about.name,
            "description": about.description,
            "format": {"provider": "parquet", "options": {}},
            "schemaString": columns,
            "partitionColumns": about.partition_columns,
            "createdTime": about.created_time,
            "configuration": about.configuration | dict(properties),
        }
    }


def _entries(
    table: Snapshot, actions: Sequence[Action], properties: CommitProperties
) -> Iterator[_Entry]:
    now = _now_ms()
    for action in actions:
        file = {
            "path": _spelling(table, action.path),
            "partitionValues": action.partition_values,
            "size": action.size,
            "dataChange": action.data_change,
        }
        if isinstance(action, AddAction):
            yield {
                "add": file | {"modificationTime": action.modification_time, "stats": action.stats}
            }
        else:
            yield {"remove": file | {"deletionTimestamp": now, "extendedFileMetadata": True}}
    for each in properties.app_transactions or ():
        yield {"txn": {"appId": each.app_id, "version": each.version, "lastUpdated": now}}
