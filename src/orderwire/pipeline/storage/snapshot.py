"""One version of a table, which follows this process's commits without opening the table again.

deltalake lists the whole log whenever it opens, updates or commits to a table. A batch would
therefore take longer with each version that the table retains.
"""

import copy
import json
from collections.abc import Iterable, Mapping
from functools import cached_property
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pyarrow as pa
from deltalake import DeltaTable, Metadata, Schema
from deltalake.exceptions import DeltaError
from deltalake.table import ProtocolVersions

from orderwire.pipeline.storage import statistics
from orderwire.pipeline.storage.delta_log import (
    commit_content,
    data_file,
    log_file,
    logged_field,
    logged_transaction,
)
from orderwire.pipeline.storage.parts import PartitionValues
from orderwire.trace.locations import Location, S3Access

DELETED = "deleted_records"
"""The key of the rows that a deletion vector removes, in the entry of a file that has one."""
TRANSACTION_RETENTION = "delta.setTransactionRetentionDuration"


def delta_arguments(root: Location) -> dict[str, Any]:
    """Return the arguments by which deltalake finds a table."""
    if isinstance(root, Path):
        return {"table_uri": root}
    options = S3Access.from_environment().store_options()
    return {"table_uri": f"s3://{quote(root.key)}", "storage_options": options}


class Snapshot:
    """An immutable version of a table. Its methods match those of `DeltaTable`."""

    def __init__(self, root: Location, version: int | None = None) -> None:
        """Open a version, by default the newest. Raises DeltaError."""
        self.root = root
        self._opened = DeltaTable(**delta_arguments(root), version=version)
        self._version = self._opened.version()
        self._metadata = self._opened.metadata()
        self._commit = commit_content(root, self._version)
        self._transactions: dict[str, int | None] = {}

    def version(self) -> int:
        """Return the number of this version."""
        return self._version

    def schema(self) -> Schema:
        """Return the columns."""
        return self._opened.schema()

    def metadata(self) -> Metadata:
        """Return the partition columns and the properties."""
        return self._metadata

    def protocol(self) -> ProtocolVersions:
        """Return the features that readers and writers need."""
        return self._opened.protocol()

    def transaction_version(self, application: str) -> int | None:
        """Return the last batch of an application.

        If the table lets that entry expire, it counts as long as its commit is in the log.
        """
        if application not in self._transactions:
            try:
                batch = self._opened.transaction_version(application)
            except (DeltaError, FileNotFoundError):  # a later checkpoint has replaced its log files
                batch = self.delta().transaction_version(application)
            if batch is None and TRANSACTION_RETENTION in self._metadata.configuration:
                batch = logged_transaction(self.root, self._version, application)
            self._transactions[application] = batch
        return self._transactions[application]

    @cached_property
    def columns(self) -> pa.Schema:
        """The schema as Arrow."""
        return pa.schema(self.schema().to_arrow())

    @cached_property
    def files(self) -> Mapping[str, dict[str, Any]]:
        """The log's entry of each data file, as `Lake.statistics` returns it."""
        entries = statistics.logged_files(self._opened)
        if "deletionVectors" in (self.protocol().reader_features or ()):
            paths = (entry["path"] for entry in entries)
            vectors = logged_field(self.root, self._version, paths, "deletionVector")
            for entry in entries:
                if vector := vectors[entry["path"]]:
                    entry[DELETED] = vector["cardinality"]
                    entry["num_records"] -= vector["cardinality"]
        return {data_file(self.root, entry["path"]): entry for entry in entries}

    def partition(self, path: str) -> PartitionValues:
        """Return the values of the partition columns in a data file."""
        named = ((key.partition("."), value) for key, value in self.files[path].items())
        return {column: value for (prefix, _, column), value in named if prefix == "partition"}

    def commit_timestamp(self) -> int:
        """Return the `inCommitTimestamp` of this version, or 0 if it has none."""
        first = json.loads(self._commit.partition(b"\n")[0]) if self._commit else {}
        return int(first.get("commitInfo", {}).get("inCommitTimestamp", 0))

    def delta(self) -> DeltaTable:
        """Open this version with deltalake."""
        return DeltaTable(**delta_arguments(self.root), version=self._version)

    def is_retained(self) -> bool:
        """Return False if this version has expired from the log, or the table was replaced."""
        if self._commit is None:  # another program has left only a checkpoint
            return any((self.root / "_delta_log").glob(f"{self._version:020}.checkpoint*"))
        return commit_content(self.root, self._version) == self._commit

    def is_newest(self) -> bool:
        """Return whether no commit has followed."""
        # Commits expire oldest first, so the checks must be in this order.
        return not log_file(self.root, self._version + 1).exists() and self.is_retained()

    def after(self, entries: Iterable[Mapping[str, Any]], content: bytes) -> "Snapshot":
        """Return the next version, given a commit of this writer that keeps the metadata."""
        files, transactions = dict(self.files), dict(self._transactions)
        listed = statistics.listed_columns(self) or []
        for entry in entries:
            if add := entry.get("add"):
                logged = statistics.logged_file(add, self.columns, listed)
                files[data_file(self.root, add["path"])] = logged
            elif remove := entry.get("remove"):
                del files[data_file(self.root, remove["path"])]
            elif transaction := entry.get("txn"):
                transactions[transaction["appId"]] = transaction["version"]
        following = copy.copy(self)
        following._version += 1
        following._commit = content
        following._transactions = transactions
        following.files = files
        return following
