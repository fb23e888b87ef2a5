"""One version of a table, which follows this process's commits without opening the table again.

deltalake lists the whole log whenever it opens, updates or commits to a table. A batch would
therefore take longer with each version that the table retains.
"""

import copy
import json
import logging
from collections.abc import Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from functools import cached_property
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pyarrow as pa
from deltalake import DeltaTable, Metadata, Schema
from deltalake.exceptions import DeltaError, TableNotFoundError
from deltalake.table import ProtocolVersions

from orderwire.pipeline.errors import LakeError
from orderwire.pipeline.storage import statistics
from orderwire.pipeline.storage.delta_log import (
    commit_content,
    data_file,
    log_file,
    logged_field,
    logged_transaction,
)
from orderwire.pipeline.storage.file_entries import Entry, FileEntries
from orderwire.pipeline.storage.log_segment import LogSegment, find_segment
from orderwire.pipeline.storage.parts import PartitionValues
from orderwire.trace.locations import Location, S3Access

_LOG = logging.getLogger(__name__)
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
    """An immutable version of a table. Its methods match those of `DeltaTable`.

    Attributes:
        corrupt (tuple[str, ...]): See `LogSegment`.
    """

    corrupt: tuple[str, ...] = ()

    def __init__(self, root: Location, version: int | None = None) -> None:
        """Open a version, by default the newest. Raises DeltaError or LakeError."""
        self.root = root
        self._in_place: DeltaTable | None = None
        self._transactions: dict[str, int | None] = {}
        try:
            if isinstance(root, Path):
                self._open_segment(find_segment(root, version))
            else:  # a store lists only the end of the log
                self._open_in_place(version)
        except TableNotFoundError:
            raise
        except (DeltaError, LakeError):  # corruption, or the log was cut meanwhile
            self._open_segment(find_segment(root, version, thorough=True))
        self._commit = commit_content(root, self._version)
        if self.corrupt:
            _LOG.warning(
                "cannot use %s in the log of %s, so its commits were read instead. Other programs "
                "may fail until its ingest or `orderwire lake repair` has run",
                ", ".join(self.corrupt),
                root,
            )

    def _open_segment(self, segment: LogSegment) -> None:
        self._transactions = dict(segment.transactions())
        self.corrupt = segment.corrupt
        try:
            with segment.copied() as folder:
                self._read(DeltaTable(folder))
        except (OSError, TableNotFoundError):  # a vacuum must work without temporary space
            self._open_in_place(segment.version)

    def _open_in_place(self, version: int | None) -> None:
        table = DeltaTable(**delta_arguments(self.root), version=version)
        self._read(table)
        self._in_place = table

    def _read(self, table: DeltaTable) -> None:
        self._version = table.version()
        self._protocol = table.protocol()
        self._metadata = table.metadata()
        self._schema = table.schema()
        entries = statistics.logged_files(table)
        paths = (data_file(self.root, path) for path in entries["path"].to_pylist())
        self._logged = FileEntries.of(paths, entries)

    def version(self) -> int:
        """Return the number of this version."""
        return self._version

    def schema(self) -> Schema:
        """Return the columns."""
        return self._schema

    def metadata(self) -> Metadata:
        """Return the partition columns and the properties."""
        return self._metadata

    def protocol(self) -> ProtocolVersions:
        """Return the features that readers and writers need."""
        return self._protocol

    def transaction_version(self, application: str) -> int | None:
        """Return the last batch of an application.

        If the table lets that entry expire, it counts as long as its commit is in the log.
        """
        if application not in self._transactions:
            batch = self._transaction_in_place(application)
            if batch is None and TRANSACTION_RETENTION in self._metadata.configuration:
                batch = logged_transaction(self.root, self._version, application)
            self._transactions[application] = batch
        return self._transactions[application]

    def _transaction_in_place(self, application: str) -> int | None:
        if self._in_place is None:
            return None
        try:
            return self._in_place.transaction_version(application)
        except (DeltaError, FileNotFoundError):  # a later checkpoint has replaced its log files
            return self.delta().transaction_version(application)

    @cached_property
    def columns(self) -> pa.Schema:
        """The schema as Arrow."""
        return pa.schema(self.schema().to_arrow())

    @cached_property
    def files(self) -> FileEntries:
        """The log's entry of each data file, as `Lake.statistics` returns it."""
        if not self.may_have_deletion_vectors():
            return self._logged
        paths = self._logged.column("path")
        vectors = logged_field(self.root, self._version, paths.values(), "deletionVector")
        marked = {}
        for file, path in paths.items():
            if vector := vectors[path]:
                marked[file] = {**self._logged[file], DELETED: vector["cardinality"]}
                marked[file]["num_records"] -= vector["cardinality"]
        return self._logged.changed(marked)

    def may_have_deletion_vectors(self) -> bool:
        """Return whether the table's protocol allows deletion vectors."""
        return "deletionVectors" in (self._protocol.reader_features or ())

    @cached_property
    def rows(self) -> int | None:
        """The number of rows; None if the log lacks that of a file."""
        counts = self.files.column("num_records").values()
        return None if None in counts else sum(counts)

    def partition(self, path: str) -> PartitionValues:
        """Return the values of the partition columns in a data file."""
        if not self._metadata.partition_columns:
            return {}
        entry = self.files[path]
        keys = (key for key in entry if key.startswith("partition."))
        return {key.removeprefix("partition."): entry[key] for key in keys}

    def commit_timestamp(self) -> int:
        """Return the `inCommitTimestamp` of this version, or 0 if it has none."""
        first = json.loads(self._commit.partition(b"\n")[0]) if self._commit else {}
        return int(first.get("commitInfo", {}).get("inCommitTimestamp", 0))

    def delta(self) -> DeltaTable:
        """Open this version with deltalake."""
        return DeltaTable(**delta_arguments(self.root), version=self._version)

    @contextmanager
    def reading(self) -> Iterator[DeltaTable]:
        """Like `delta`, for queries of a local table. A corrupt checkpoint does not fail them."""
        if not self.corrupt:
            yield self.delta()
            return
        with self.copied() as folder:
            yield DeltaTable(folder)

    def copied(self) -> AbstractContextManager[Path]:
        """Return a temporary copy of this version of a local table, with links to its data."""
        assert isinstance(self.root, Path)
        files = list(self.files)
        if self.may_have_deletion_vectors():
            files += map(str, self.root.rglob("deletion_vector_*"))
        return find_segment(self.root, self._version, thorough=bool(self.corrupt)).copied(files)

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
        added: dict[str, Entry] = {}
        removed = []
        transactions = dict(self._transactions)
        listed = statistics.listed_columns(self) or []
        for entry in entries:
            if add := entry.get("add"):
                logged = statistics.logged_file(add, self.columns, listed)
                added[data_file(self.root, add["path"])] = logged
            elif remove := entry.get("remove"):
                removed.append(data_file(self.root, remove["path"]))
            elif transaction := entry.get("txn"):
                transactions[transaction["appId"]] = transaction["version"]
        following = copy.copy(self)
        following._version += 1
        following._commit = content
        following._transactions = transactions
        following.files = following._logged = self.files.changed(added, removed)
        vars(following).pop("rows", None)
        return following
