"""The commit protocol of every ingest of topics. Needs no Spark.

1. Claim a batch number, and write data files with unique names into its folder.
2. Check that the table's transaction version is still the one that the batch was planned from,
   and that no other program has removed rows.
3. Create the batch's record. Only one writer can, and nothing overwrites it.
4. Commit the files and the new transaction version. Delta rejects that if another ingest has
   committed since step 2. If another program has, the checks of step 2 are repeated.

No step relies on a lock, so a writer may stall anywhere and resume after another has taken over.

The tables of a fleet take each step together. They share the number and the file of their records,
and have no folder per batch (`ingestion.fleet.table`).
"""

import os
import re
from collections.abc import Callable, Collection, Mapping
from functools import cached_property
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from orderwire.base.files import make_directories, sync_directory
from orderwire.base.tabular.locations import Location, remove_folder
from orderwire.pipeline.errors import FencedError, InterferenceError, LakeError
from orderwire.pipeline.journal.lineage import EXPIRED, effective_record
from orderwire.pipeline.journal.log import IngestLog
from orderwire.pipeline.journal.records import (
    APPLICATION,
    FLEET_VERSION,
    RECORDS,
    VERSION,
    CommitRecord,
    CommitRecords,
    commit_metadata,
)
from orderwire.pipeline.journal.rows import tally_topics
from orderwire.pipeline.journal.state import IngestCommit
from orderwire.pipeline.sequences.segments import Account
from orderwire.pipeline.storage.batches import Guarded
from orderwire.pipeline.storage.delta_log import COMMIT_KEY
from orderwire.pipeline.storage.lake import Appended, Lake

RAW = "raw_messages"
EVENTS = "events"
DESTS = "dests"
PARTIAL_RECORDS_MAX = 100
"""Records between two complete ones. A start reads them all."""
_CHECKPOINT_ID = re.compile(r"\.[0-9a-f]{12}$")

Append = Callable[..., Appended]
"""`Lake.append_files` or the like, with the table and the rows already given."""
_Files = Mapping[str, Mapping[str, Any]]
_Accounting = Callable[[CommitRecord, _Files], Account | None]


class CommitJournal:
    """The positions that a table holds, and the commits that move them.

    Attributes:
        topics (dict[str, IngestCommit]): The state of each topic.
        last (Record | None): The record that describes the table.
        removals (list[str]): Later operations that may have removed rows of a typed table.
        has_lost_records (bool): Whether a built-in table may hold topics that `topics` lacks.
    """

    def __init__(self, lake: Lake, table: str) -> None:
        """Read the table's commit records. Raises LakeError."""
        self.lake = lake
        self.table = table
        self.tables = (EVENTS, DESTS) if table == EVENTS else (table,)
        self.is_typed = table not in (RAW, EVENTS)
        self.records = CommitRecords(lake, table)
        self._claimed = -1
        """The highest batch number that this writer has claimed, or must not use."""
        self._unrecorded: int | None = None
        """The claimed batch, until its record has been created."""
        self._claimed_at: dict[str, int] = {}
        """The tables' versions when the current batch began."""
        self._load()

    def _load(self) -> None:
        # The fence is read first, so that a commit during the other reads invalidates them.
        self._recorded = self.records.newest()
        """The last committed batch, which is the fence; -1 once `refresh` has found a takeover."""
        self._checked = self.versions()
        """By table, the version up to which the log has been checked for removed rows."""
        self._rows = self.lake.rows_ever(self.table)
        """The least that `rows_ever` can be, unless another program has removed rows."""
        self.last: CommitRecord | None = None
        self.removals: list[str] = []
        if self.is_typed:
            self.last, self.removals = effective_record(self.records, self._checked[self.table])
        elif self._recorded is not None:
            self.last = self.records.read(self._recorded)
        basis = list(self.records.basis(self.last))
        if self.is_typed and basis and not basis[-1].complete:
            raise self.records.lost()
        self.has_lost_records = not self.is_typed and (
            not basis[-1].complete if basis else self._recorded is not None
        )
        self.topics: dict[str, IngestCommit] = {}
        for record in reversed(basis):
            self.topics |= record.topics
        self._partial_left = 0
        """How many more records may be partial before one must be complete."""

    @property
    def is_restored(self) -> bool:
        """Whether a restore has undone the newest commit."""
        return self.is_typed and (self.last.batch if self.last else None) != self._recorded

    @property
    def newest(self) -> int | None:
        """The last committed batch, even if a restore has undone it."""
        return self._recorded

    def versions(self) -> dict[str, int]:
        """Return the newest version of each table."""
        return {table: self.lake.version(table) or 0 for table in self.tables}

    def log(self, topic: str) -> IngestLog:
        """Return one topic's commits."""
        table = self.table if self.is_typed else None
        return IngestLog(self.lake, topic, trace=self.table == EVENTS, table=table)

    def knows(self, topic: str) -> bool:
        """Return whether the topic has been ingested."""
        return topic in self.topics or self.has_own_commits(topic)

    def has_own_commits(self, topic: str) -> bool:
        """Return whether a release up to 0.4.0 may have ingested the topic."""
        return bool(self.earlier_ingests) and self.log(topic).name in self.earlier_ingests

    @cached_property
    def earlier_ingests(self) -> set[str]:
        """The `IngestLog.name` of each ingest of a release up to 0.4.0."""
        homes = [self.lake.path(t) / name for t in self.tables for name in ("data", RECORDS)]
        names = set()
        for folder in (each for home in homes for each in home.glob("*")):
            if folder.name.startswith(f"{APPLICATION}."):
                names.add(folder.name.removeprefix(f"{APPLICATION}."))
            elif _CHECKPOINT_ID.search(folder.name):
                names.add(folder.stem)
        return names

    def folder(self, batch: int) -> Location:
        """Return the folder for the data files of a batch."""
        return self.lake.batch_folder(self.table, APPLICATION, batch)

    def number_after(self, batch: int | None) -> None:
        """Claim only higher numbers than this one."""
        if batch is not None:
            self._claimed = max(self._claimed, batch)

    def begin(self) -> int:
        """Begin a batch, and return the lowest number that it may have."""
        for table in self.tables:
            self.number_after(self.lake.recorded(table, APPLICATION))
        self.number_after(self._recorded)  # in case the transaction version has expired
        self._claimed_at = self.versions()
        return self._claimed + 1

    def claim(self) -> int:
        """Return an unused batch number. Its local folders belong to this writer alone."""
        self._claimed = self.begin()
        if self.last and self.last.fleet_batch is not None:
            self._claimed = max(self._claimed, self.records.shared.next_batch())
        while self.records.file(self._claimed).exists() or not _create(self.folder(self._claimed)):
            self._claimed += 1
        self._unrecorded = self._claimed
        return self._claimed

    def is_taken(self, batch: int) -> bool:
        """Return whether an ingest of other topics has used or passed a claimed number."""
        return (self._recorded or 0) > batch or self.records.file(batch).exists()

    def revoke(self, batch: int) -> bool:
        """Try to keep a batch from being committed from now on; return whether that is certain.

        An empty record does that, even if the batch's writer is still alive.
        """
        if self._recorded is not None and batch <= self._recorded:
            return True
        empty = CommitRecord(version=VERSION, batch=batch)
        is_revoked = self.records.create(empty) or self.records.read(batch) == empty
        self.lake.unpin(self.table)
        self.check_fence()  # or a vacuum may have deleted the batch's real record
        return is_revoked

    def discard_unfinished(self) -> None:
        """Delete the local files of batches that have failed. Elsewhere a vacuum does that."""
        home = self.folder(0).parent
        if not isinstance(home, Path) or not home.is_dir():
            return
        newest = -1 if self._recorded is None else self._recorded
        pending = [name for name in os.listdir(home) if name.isdecimal() and int(name) > newest]
        if not pending:
            return
        live = {file.rpartition("/")[0] for file in self.lake.statistics(self.table)}
        for name in pending:
            if str(home / name) not in live and self.revoke(int(name)):
                remove_folder(home / name)

    def refresh(self, own: Collection[str]) -> None:
        """Take in the commits of other topics. Raises FencedError if one of `own` has moved."""
        if self.records.newest() == self._recorded:
            return
        before = self.topics
        checked = self._checked
        rows = self._rows
        self._load()
        if any(self.topics.get(topic) != before.get(topic) for topic in own):
            self._recorded = -1
            raise self.fenced()
        self._checked = checked
        self._rows = rows

    def check_fence(self) -> None:
        """Raise FencedError if another ingest has committed."""
        if self.records.newest() != self._recorded:
            raise self.fenced()

    def check_takeover(self) -> None:
        """After a failure, raise FencedError or InterferenceError if a writer may be its cause.

        Both restart the ingest. A failure that had another cause then occurs again.
        """
        self.lake.unpin(self.table)
        self.check_fence()
        if self._unrecorded is not None and self.records.file(self._unrecorded).exists():
            raise self.fenced()  # it has revoked the batch, and deleted its files
        for table, began in self._claimed_at.items():
            for info in self.lake.history(table):
                if info["version"] <= began:
                    break
                if COMMIT_KEY not in info:
                    raise _changed(table, info.get("operation", "another program"))

    def check_rows(self) -> None:
        """Raise InterferenceError if another program may have removed rows."""
        for table, version in self.versions().items():
            if version == self._checked[table]:
                continue
            operations, complete = self.lake.removals(table, self._checked[table])
            if not complete and self.lake.rows_ever(self.table) < self._rows:
                operations.append(EXPIRED)
            if operations:
                raise _changed(table, operations[0])
            self._checked[table] = version
        is_counted = self.last and self.last.rows and self.table != EVENTS  # upserts are not
        if is_counted and self.lake.rows_ever(self.table) < self._rows:
            raise _changed(self.table, "a writer that replaced one of its commits")

    def expect_again(self, rows: int) -> None:
        """Announce that the next commit returns rows that the table has lost, and counted."""
        assert self.last is not None
        self.last = replace(self.last, rows=self.last.rows - rows)

    def check_unchanged(self) -> None:
        """Run `check_fence` and `check_rows`, the checks that precede a commit."""
        self.check_fence()
        self.check_rows()

    def commit(
        self,
        append: Append,
        batch: int,
        topics: Mapping[str, IngestCommit],
        *,
        verify: Callable[[], None] = lambda: None,
        replaces_rows: bool = False,
        account: _Accounting = lambda *_: None,
        **fields: Any,
    ) -> Appended:
        """Commit a batch. Raises PipelineError.

        Args:
            append: Writes the rows, if that has not been done, and commits them.
            batch: A number from `claim`.
            topics: The states that change. `verify` may still amend them.
            verify: Runs after the rows were written, and raises if they must not be committed.
            replaces_rows: Whether the table may shrink.
            account: Returns the account after this record and these new files.
            fields: Further fields of the `CommitRecord`.
        """
        version = FLEET_VERSION if fields.get("fleet") else VERSION
        draft = self._draft(version=version, batch=batch, **fields)

        def store(files: _Files) -> CommitRecord:
            verify()
            self.check_unchanged()
            record = self._completed(draft, topics, files, replaces_rows)
            record = replace(record, account=account(record, files))
            if not self.records.create(record):
                raise self.fenced()
            self._unrecorded = None
            return record

        return self._commit(append, draft, store)

    def shared_record(
        self, batch: int, files: _Files, account: _Accounting, **fields: Any
    ) -> CommitRecord:
        """Return the record for a fleet's table to store in `SharedRecords`; see `commit`."""
        self.check_unchanged()
        draft = self._draft(version=FLEET_VERSION, batch=batch, complete=True, **fields)
        record = self._completed(draft, {}, files, replaces_rows=False)
        return replace(record, account=account(record, files))

    def commit_shared(self, append: Append, record: CommitRecord) -> Appended:
        """Commit a batch whose `shared_record` has been stored. Raises PipelineError."""

        def recheck(_: _Files) -> CommitRecord:
            self.check_unchanged()
            return record

        appended = self._commit(append, record, recheck)
        self._checked[self.table] = appended.version
        return appended

    def _draft(self, **fields: Any) -> CommitRecord:
        if self.last:
            fields = {"kind": self.last.kind, "fleet_batch": self.last.fleet_batch} | fields
        return CommitRecord(previous=self._recorded, **fields)

    def _commit(
        self, append: Append, draft: CommitRecord, store: Callable[[_Files], CommitRecord]
    ) -> Appended:
        """Append a batch with its commit record, and update the journal's state.

        `store` gets the new files, and returns the final record once that is durable.
        """
        record = draft
        batch = draft.batch

        def describe(files: _Files) -> dict[str, Any]:
            nonlocal record
            record = store(files)
            return commit_metadata(record)

        try:
            appended = append(APPLICATION, batch, describe=Guarded(describe, self.check_rows))
        except (LakeError, FileNotFoundError):
            self.check_takeover()
            raise
        if appended.skipped:
            raise self.fenced()
        self.topics |= record.topics
        self.last = record
        self._recorded = batch
        self._rows = record.rows
        self.removals = []
        self.has_lost_records = False
        self._claimed_at = {}
        self._partial_left = PARTIAL_RECORDS_MAX if record.complete else self._partial_left - 1
        return appended

    def _completed(
        self,
        record: CommitRecord,
        topics: Mapping[str, IngestCommit],
        files: _Files,
        replaces_rows: bool,
    ) -> CommitRecord:
        """Return a record with the fields that are known only once the files are written."""
        added = {Path(path).name: file["num_records"] for path, file in files.items()}
        versions = dict(self._checked)
        rows = {each: self.lake.rows_ever(each) for each in self.tables}
        rows[self.table] = 0 if replaces_rows else rows[self.table] + sum(added.values())
        tallies = {topic: state.tallies for topic, state in topics.items()}
        if self.table == RAW:
            tallies = tally_topics(files, tallies)
        changed = {
            topic: replace(
                state, files={}, tallies=tallies[topic], read_versions=versions, table_rows=rows
            )
            for topic, state in topics.items()
        }
        complete = (
            record.complete or self._partial_left == 0 or changed.keys() >= self.topics.keys()
        )
        return replace(
            record,
            complete=complete,
            topics=self.topics | changed if complete else changed,
            read_version=versions[self.table],
            rows=rows[self.table],
            files=added,
            skipped=tuple(each for state in changed.values() for each in state.skipped),
        )

    def fenced(self) -> FencedError:
        """Return the error for a writer that another one has overtaken."""
        return FencedError(
            f"another ingest has committed to {self.lake.path(self.table)}, or the table was "
            "replaced. Nothing was committed; run one ingest per topic and table at a time"
        )


def _changed(table: str, operation: str) -> InterferenceError:
    return InterferenceError(
        f"table {table} was changed by {operation} during the ingest; run again"
    )


def _create(folder: Location) -> bool:
    """Create a local folder unless it exists. In an object store, writers never empty one."""
    if isinstance(folder, Path):
        make_directories(folder.parent)
        try:
            folder.mkdir()
        except FileExistsError:
            return False
        sync_directory(folder.parent)
    return True
