"""One version of a table, which follows this process's commits without opening the table again.

deltalake lists the whole log whenever it opens, updates or commits to a table. A batch would
therefore take longer with each version that the table retains.

In an object store, a writer that sends no condition can replace a commit, even after later ones.
A snapshot therefore compares the tags of all commits since the checkpoint with a listing.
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

from orderwire.base.tabular.locations import Location, S3Access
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
from orderwire.pipeline.storage.log_segment import LogSegment, commit_tags, find_segment
from orderwire.pipeline.storage.objects import Tag
from orderwire.pipeline.storage.parts import PartitionValues

_LOG = logging.getLogger(__name__)
DELETED = "deleted_records"
"""The key of the rows that a deletion vector removes, in the entry of a file that has one."""
TRANSACTION_RETENTION = "delta.setTransactionRetentionDuration"
TAGS_MAX = 100


def _newest_tags(tags: Mapping[int, Tag], version: int) -> dict[int, Tag]:
    """Return the tags to compare for a version; none if its own is unknown."""
    versions = range(version - TAGS_MAX + 1, version + 1) if version in tags else ()
    return {each: tags[each] for each in versions if each in tags}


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
        """Set if the table was opened in its own folder, instead of in a temporary copy."""
        self._transactions: dict[str, int | None] = {}
        """The last batch by application, as far as it is known; None if there is none."""
        try:
            self._open_segment(find_segment(root, version))
        except TableNotFoundError:
            raise
        except (DeltaError, LakeError):  # corruption, or the log was cut meanwhile
            self._open_segment(find_segment(root, version, thorough=True))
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
        self._commit = segment.last_commit()
        self._tags = _newest_tags(segment.tags, segment.version)
        """By version, the tags that `check_log` compares. Without any, it compares `_commit`."""
        try:
            with segment.copied() as folder:
                self._read(DeltaTable(folder))
        except (OSError, TableNotFoundError):  # a vacuum must work without temporary space
            self._open_in_place(segment.version)

    def _open_in_place(self, version: int) -> None:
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

    def commit_content(self) -> bytes | None:
        """Return the commit of this version, unless only a checkpoint has it."""
        return self._commit

    def commit_timestamp(self) -> int:
        """Return the `inCommitTimestamp` of this version, or 0 if it has none."""
        first = json.loads(self._commit.partition(b"\n")[0]) if self._commit else {}
        return int(first.get("commitInfo", {}).get("inCommitTimestamp", 0))

    def delta(self) -> DeltaTable:
        """Open this version with deltalake."""
        return DeltaTable(**delta_arguments(self.root), version=self._version)

    @contextmanager
    def reading(self) -> Iterator[DeltaTable]:
        """Like `delta`, but a corrupt checkpoint of a local table does not fail it."""
        if not self.corrupt or not isinstance(self.root, Path):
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

    def check_log(self) -> dict[int, Tag] | None:
        """Return None if this version has expired, or the table or one of its commits was replaced.

        Otherwise, return the tags of the recent and all later commits in an object store.
        """
        if self._tags:
            listed = commit_tags(self.root, min(self._tags))
            is_same = all(listed.get(each, tag) == tag for each, tag in self._tags.items())
            return listed if is_same and self._version in listed else None
        if self._commit is None:  # another program has left only a checkpoint
            is_same = any((self.root / "_delta_log").glob(f"{self._version:020}.checkpoint*"))
        else:
            is_same = commit_content(self.root, self._version) == self._commit
        if not is_same:
            return None
        return {} if isinstance(self.root, Path) else commit_tags(self.root, self._version)

    def is_newest(self) -> bool:
        """Return whether no commit has followed or changed."""
        # Commits expire oldest first, so the checks must be in this order.
        if isinstance(self.root, Path) and log_file(self.root, self._version + 1).exists():
            return False
        tags = self.check_log()
        return tags is not None and max(tags, default=0) <= self._version

    def after(
        self, entries: Iterable[Mapping[str, Any]], content: bytes, tags: Mapping[int, Tag]
    ) -> "Snapshot":
        """Return the next version, given a commit of this writer that keeps the metadata.

        `tags` is the result of `check_log` after that commit.
        """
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
        following._tags = _newest_tags(tags, following._version)
        if following._tags and tags[following._version].size != len(content):
            following._tags = {}  # it has been replaced already, which its content will show
        following._transactions = transactions
        following.files = following._logged = self.files.changed(added, removed)
        vars(following).pop("rows", None)
        return following
