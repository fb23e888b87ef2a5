"""What each commit of an ingest records: `<table>/_ingest/ingest/<batch>.json`.

A record is written before its commit and never changes. It counts once the table's transaction
version names it, or a record that counts names it as `previous`. It holds the topics that have
changed, and now and then all, so that the records before it can be deleted.

The tables of a fleet share one file per batch instead: `<lake>/_fleet/records/<batch>.json`. It is
kept while it has the last record of some table. Earlier records are read from their Delta commits.
"""

import zlib
from collections.abc import Collection, Iterator, Mapping
from itertools import takewhile
from typing import Any, TypeVar

import msgspec
from msgspec.structs import replace

from orderwire.base.parsing import UNREADABLE
from orderwire.base.tabular.locations import Location
from orderwire.pipeline.decoding.kinds import Kind
from orderwire.pipeline.errors import LakeError
from orderwire.pipeline.journal.state import IngestCommit, Skipped
from orderwire.pipeline.sequences.segments import Account
from orderwire.pipeline.storage.conditional_put import put_if_absent
from orderwire.pipeline.storage.delta_log import COMMIT_KEY
from orderwire.pipeline.storage.lake import Lake
from orderwire.pipeline.storage.objects import read_file
from orderwire.pipeline.storage.snapshot import TRANSACTION_RETENTION, Snapshot

VERSION = 2
FLEET_VERSION = 3
"""Of the records that a fleet writes. See `fleet_files` and `staged_files` for what differs."""
FLEET_FOLDER = "_fleet"
RECORDS = "_ingest"
APPLICATION = "ingest"
FLEET_DATA = f"data/{APPLICATION}/fleet"
"""The folder in a table for the files of a fleet's batches."""
PLAIN_TOPICS_MAX = 16
"""More topics than this are stored compressed, and left out of the Delta commit."""

T = TypeVar("T")


class FleetBatch(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a fleet's position records about its tables."""

    per: str
    tables: dict[str, int]
    """The last earlier batch that had records for each table. The table may still lack it."""
    staged: dict[str, dict[str, int]]
    """The records of this batch for each table: bytes per file."""
    creators: dict[str, int] = {}
    """For each table that an enrolled source has added: the CRC-32 of the source's name."""
    retried: tuple[str, ...] = ()
    """The topics whose refused records this batch has staged again."""


class CommitRecord(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The record of one commit: its batch, its files and the positions of its topics."""

    version: int
    batch: int
    previous: int | None = None
    """The table's transaction version before this commit."""
    complete: bool = False
    """Whether `topics` has all topics, or only the changes since `previous`."""
    topics: dict[str, IngestCommit] = {}
    packed: bytes | None = None
    """Only in storage, in place of `topics`: their JSON, compressed with zlib."""
    read_version: int = 0
    """The version of the table that this commit was based on."""
    rows: int = 0
    """Rows that the table holds at least; used when its history has expired."""
    files: dict[str, int] = {}
    """Rows per added file."""
    skipped: tuple[Skipped, ...] = ()
    dead_letters: dict[str, int] = {}
    """Rows per file that the batch adds to the dead-letter table."""
    retried: tuple[str, ...] = ()
    """The topics whose earlier dead letters these files replace."""
    kind: Kind | None = None
    """The type of the records, if a transform keeps the table's columns from showing it."""
    fleet: FleetBatch | None = None
    fleet_batch: int | None = None
    """In a fleet's table: the last batch of the fleet that it holds."""
    account: Account | None = None

    @property
    def is_shared(self) -> bool:
        """Whether it is the record of a fleet's table, which `SharedRecords` stores."""
        return self.version == FLEET_VERSION and self.fleet is None


class _SharedFile(msgspec.Struct):
    version: int
    tables: dict[str, msgspec.Raw]
    """Each table's `CommitRecord`. A batch without any was revoked."""


class _Versioned(msgspec.Struct):
    version: int


def decode_versioned(content: bytes, origin: str, kind: type[T], *expected: int) -> T:
    """Decode JSON that must have one of these format versions. Raises LakeError."""
    try:
        version = msgspec.json.decode(content, type=_Versioned).version
        if version not in expected:
            raise LakeError(
                f"{origin} has format version {version}, but this release reads version "
                f"{max(expected)}; upgrade Orderwire"
            )
        return msgspec.json.decode(content, type=kind)
    except UNREADABLE as error:
        raise _corrupt(origin, error) from None


def decode_record(content: bytes, origin: str) -> CommitRecord:
    """Decode a record with its topics. Raises LakeError."""
    record = decode_versioned(content, origin, CommitRecord, VERSION, FLEET_VERSION)
    if record.packed is None:
        return record
    try:
        topics = msgspec.json.decode(zlib.decompress(record.packed), type=dict[str, IngestCommit])
    except (*UNREADABLE, zlib.error) as error:
        raise _corrupt(origin, error) from None
    return replace(record, topics=topics, packed=None)


def _corrupt(origin: str, error: Exception) -> LakeError:
    return LakeError(f"{origin} is corrupt ({error}); remove it to continue from the table")


def commit_metadata(record: CommitRecord) -> dict[str, Any]:
    """Return what the Delta commit holds: the batch number, and a copy of a small record."""
    if len(record.topics) > PLAIN_TOPICS_MAX:
        return {"batch": record.batch}
    return {"batch": record.batch, "ingest": msgspec.to_builtins(record, str_keys=True)}


def batch_in(info: Mapping[str, Any]) -> int | None:
    """Return the batch of an entry in the table's history, if an ingest wrote it."""
    ours = info.get(COMMIT_KEY, {})
    return ours.get("batch") if ours.get("application") == APPLICATION else None


class SharedRecords:
    """The records of a fleet's tables. Reading raises LakeError if a file is corrupt."""

    def __init__(self, lake: Lake) -> None:
        self._lake = lake
        self.folder = lake.root / FLEET_FOLDER / "records"

    def file(self, batch: int) -> Location:
        """Return where the records of a batch are stored."""
        return self.folder / f"{batch}.json"

    def batches(self) -> list[int]:
        """Return the batches that have a file, in ascending order."""
        return _batches_in(self.folder)

    def next_batch(self) -> int:
        """Return a number above all that have ever had a file."""
        return max(self.batches(), default=-1) + 1

    def create(self, batch: int, records: Mapping[str, CommitRecord]) -> bool:
        """Store each table's record durably. Return False if they must not be committed."""
        content = msgspec.json.encode({"version": FLEET_VERSION, "tables": records}) + b"\n"
        # Only the highest number is certain not to have had a file that was deleted since.
        return put_if_absent(self.file(batch), content) and self.next_batch() == batch + 1

    def revoke(self, batch: int, table: str) -> bool:
        """Try to keep a table from committing a batch from now on; see `CommitJournal.revoke`."""
        if batch >= self.next_batch():  # a lower one can no longer be created
            self.create(batch, {})
        return table not in self._tables(batch)

    def read(self, batch: int, table: str) -> CommitRecord | None:
        """Return a table's record, if it is stored."""
        content = self._tables(batch).get(table)
        return None if content is None else decode_record(bytes(content), str(self.file(batch)))

    def remove_superseded(self, in_use: Collection[int | None] = ()) -> None:
        """Delete the files whose tables all have a later commit. Those `in_use` are not read."""
        for batch in self.batches()[:-1]:
            if batch in in_use:
                continue
            if all(self._has_passed(table, batch) for table in self._tables(batch)):
                self.file(batch).unlink(missing_ok=True)

    def remove_all_superseded(self) -> None:
        """Like `remove_superseded`, but also delete the newest file.

        That file otherwise stays, to keep its number from being reused.
        """
        if batch := self.next_batch():
            self.create(batch, {})
            self.remove_superseded()

    def _has_passed(self, table: str, batch: int) -> bool:
        self._lake.declare(table)
        try:
            newest = CommitRecords(self._lake, table).newest()
        except (LakeError, PermissionError):  # it may need the record once it can be opened
            return False
        return self._lake.version(table) is None if newest is None else newest > batch

    def _tables(self, batch: int) -> dict[str, msgspec.Raw]:
        file = self.file(batch)
        try:
            content = read_file(file)
        except FileNotFoundError:
            return {}
        return decode_versioned(content, str(file), _SharedFile, FLEET_VERSION).tables


def _batches_in(folder: Location) -> list[int]:
    return sorted(int(file.stem) for file in folder.glob("*.json") if file.stem.isdecimal())


class CommitRecords:
    """The records of one table. Reading raises LakeError if one is corrupt."""

    def __init__(self, lake: Lake, table: str) -> None:
        self.lake = lake
        self.table = table
        self.folder = lake.path(table) / RECORDS / APPLICATION
        self.shared = SharedRecords(lake)

    def file(self, batch: int) -> Location:
        """Return where the record of a batch is stored."""
        return self.folder / f"{batch}.json"

    def create(self, record: CommitRecord) -> bool:
        """Store a record durably. Return False if its batch has one already."""
        if len(record.topics) > PLAIN_TOPICS_MAX:
            packed = zlib.compress(msgspec.json.encode(record.topics), 1)
            record = replace(record, topics={}, packed=packed)
        return put_if_absent(self.file(record.batch), msgspec.json.encode(record) + b"\n")

    def batches(self) -> list[int]:
        """Return the batches that have a file of their own, in ascending order."""
        return _batches_in(self.folder)

    def read_file(self, batch: int) -> CommitRecord | None:
        """Return a record if it has a file of its own."""
        try:
            return decode_record(read_file(self.file(batch)), str(self.file(batch)))
        except FileNotFoundError:
            return None

    def copy_in(self, info: Mapping[str, Any]) -> CommitRecord | None:
        """Return the record in an entry of the table's history, if it has one."""
        if batch_in(info) is None or not (copy := info[COMMIT_KEY].get("ingest")):
            return None
        origin = f"version {info['version']} of table {self.table}"
        return decode_record(msgspec.json.encode(copy), origin)

    def read(self, batch: int, version: int | None = None) -> CommitRecord | None:
        """Return a record from its file, or else from its commit, at or before a version."""
        if record := self.read_file(batch) or self.shared.read(batch, self.table):
            return record
        if version is None:
            version = self.lake.version(self.table) or 0
        for number in range(version, -1, -1):
            if (info := self.lake.commit_info(self.table, number)) is None:
                break
            if batch_in(info) == batch and (record := self.copy_in(info)):
                return record
        return None

    def require(self, batch: int) -> CommitRecord:
        """Like `read`, for a record without which the ingest cannot continue."""
        if (record := self.read(batch)) is None:
            raise self.lost()
        return record

    def lost(self) -> LakeError:
        """Return the error for a missing record."""
        table = self.lake.snapshot(self.table)
        expires = table is not None and TRANSACTION_RETENTION in table.metadata().configuration
        if expires and self.newest() is None:
            return LakeError(
                f"table {self.table} no longer records which offsets it holds, because its "
                f"property {TRANSACTION_RETENTION} has let them expire. Ingest into a new table, "
                "and give that none or a duration that exceeds any pause of the ingest"
            )
        is_shared = (self.lake.path(self.table) / FLEET_DATA).exists()
        folder = self.shared.folder if is_shared else self.folder
        return LakeError(
            f"table {self.table} no longer records which offsets it holds. Restore the folder "
            f"{folder} from a backup, or ingest into a new table"
        )

    def newest(self) -> int | None:
        """Return the last committed batch."""
        if (table := self.lake.snapshot(self.table)) is None:
            return None
        batch = table.transaction_version(APPLICATION)
        if batch is None and TRANSACTION_RETENTION in table.metadata().configuration:
            return self._newest_by_contents(table)
        return batch

    def _newest_by_contents(self, table: Snapshot) -> int | None:
        """Find the last committed batch after its transaction version and its commit have expired.

        Only the records that follow the last `previous` are in doubt. One of them was committed if
        the table has one of its files or, after a compaction, its number of rows. Returns None if
        the table shows neither that nor the opposite.
        """
        shared = (each for each in self.shared.batches() if self.shared.read(each, self.table))
        batches = sorted({*self.batches(), *shared}, reverse=True)
        stored = (record for record in map(self.read, batches) if record)
        written = (
            each for each in stored if each != CommitRecord(version=VERSION, batch=each.batch)
        )
        if (last := next(written, None)) is None:
            return None
        doubtful = [last, *takewhile(lambda each: each.previous == last.previous, written)]
        live = {path.rpartition("/")[2] for path in table.files}
        if shown := [each for each in doubtful if live & each.files.keys()]:
            return shown[0].batch
        rows = self.lake.rows_ever(self.table)
        if last.previous is not None and (before := self.read(last.previous)):
            doubtful.append(before)
        # Upserts record no rows. Attempts with equal rows may cover different offsets.
        matching = [each for each in doubtful if each.rows == rows > 0]
        if matching and all(each.batch == last.previous for each in matching[1:]):
            return matching[0].batch
        return None

    def committed(self) -> Iterator[CommitRecord]:
        """Yield the committed records, newest first, as far as they are kept."""
        batch = self.newest()
        version: int | None = None
        while batch is not None and (record := self.read(batch, version)):
            yield record
            batch = record.previous
            version = record.read_version

    def basis(self, record: CommitRecord | None) -> Iterator[CommitRecord]:
        """Yield a record and its predecessors, back to a complete one or a missing one."""
        while record:
            yield record
            if record.complete or record.previous is None:
                return
            record = self.read(record.previous)
