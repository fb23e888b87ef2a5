"""What the tables of one ingest hold now, and whether that is what the ingest left there."""

from collections.abc import Iterator
from contextlib import AbstractContextManager
from functools import cache, cached_property
from time import time_ns

from msgspec.structs import replace

from orderwire.base import NS_PER_MS
from orderwire.base.tabular.locations import Location
from orderwire.pipeline.account.amendments.bag_entries import backfills_of
from orderwire.pipeline.account.evidence import Backfill
from orderwire.pipeline.errors import LakeError
from orderwire.pipeline.journal import fleet_files, fleet_layout, fleet_migration
from orderwire.pipeline.journal.ingest_records import own_states
from orderwire.pipeline.journal.journal import CommitJournal
from orderwire.pipeline.journal.lineage import effective_own_commit, effective_record
from orderwire.pipeline.journal.log import decode_commit
from orderwire.pipeline.journal.records import APPLICATION, RECORDS, CommitRecord, decode_record
from orderwire.pipeline.journal.state import IngestCommit, Skipped
from orderwire.pipeline.sequences.scans import DataFile
from orderwire.pipeline.sequences.segments import Account
from orderwire.pipeline.storage.concurrency import concurrently
from orderwire.pipeline.storage.lake import Lake
from orderwire.pipeline.storage.objects import read_file
from orderwire.pipeline.storage.staged_files import Extent, find_extents
from orderwire.pipeline.storage.tables import DEAD_SUFFIX


class Holdings:
    """A journal's table, or a fleet's position with its tables. Every member raises LakeError.

    Attributes:
        record (Record | None): The commit that describes the table, also after a restore.
    """

    def __init__(self, journal: CommitJournal) -> None:
        self.journal = journal
        self.lake = journal.lake
        self.table = journal.table
        self.root = self.lake.path(self.table)
        self.record: CommitRecord | None = journal.last
        self._removals = journal.removals
        if not journal.is_typed:
            version = self.lake.version(self.table) or 0
            try:
                self.record, self._removals = effective_record(journal.records, version)
            except LakeError:  # its ingest continues from the rows, and so does the account
                self.record = None

    @property
    def has_account(self) -> bool:
        """Whether the table has been committed to since accounts were introduced."""
        return self.record is not None and self.record.account is not None

    def account(self) -> Account:
        """Return the recorded account or an empty one, with the changes by other programs since."""
        record = self.record
        removals = self._removals
        account = record.account if record else None
        expected = record.rows if record else 0
        if account is None:
            typed = [state.typed for state in self.states.values() if state.typed]
            is_derived = any(each.upsert or each.record for each in typed)
            letters = self.lake.rows_ever(self._dead_table) if self._dead_table else 0
            letters += sum(self._unpublished().values())
            account = Account(
                is_derived=is_derived or bool(record and record.kind), dead_letters=letters
            )
        if record is None and self.states:
            rows = (state.table_rows.get(self.table, 0) for state in self.states.values())
            expected = 0 if account.is_derived else max(rows)
            removals = self.lake.removals(self.table, 0)[0]
        removed = max(0, expected - self.lake.rows_ever(self.table))
        return changed(account, removed) if removals or removed else account

    def after_expiry(self, account: Account) -> Account:
        """Note whether retention has removed rows, so that they no longer show what has arrived."""
        for member in self.members:
            if member.lake.expired_rows(member.table) or member.expired_letters():
                return replace(account, is_derived=True)
        return account

    def expired_letters(self) -> int:
        """Return the dead letters that retention has removed. The account still counts them."""
        return self.lake.expired_rows(self._dead_table) if self._dead_table else 0

    @cached_property
    def states(self) -> dict[str, IngestCommit]:
        """The position of each topic, whichever release has recorded it."""
        journal = self.journal
        states = {}
        if ledger := self._fleet_ledger():
            states = ledger.states()
        for topic, newest in own_states(self.lake, self.table).items():
            if topic not in journal.topics:
                state = effective_own_commit(journal.log(topic))[0] if journal.is_typed else newest
                states |= {topic: state} if state else {}
        if journal.is_typed or self.record == journal.last or self.record is None:
            return states | journal.topics
        for record in reversed(list(journal.records.basis(self.record))):
            states |= record.topics
        return states

    def skipped(self) -> Iterator[Skipped]:
        """Yield the gaps in all stored commit records that the positions have passed."""
        ledger = self._fleet_ledger()
        found = set(ledger.skipped if ledger else ())
        folders = (self.root / RECORDS).glob("*") if self.states else ()
        files = [file for folder in folders for file in folder.glob("[0-9]*.json")]
        found.update(*concurrently(self.root, _skipped_in, files))
        for each in sorted(found, key=lambda gap: (gap.topic, gap.partition, gap.start)):
            state = self.states.get(each.topic)
            position = state.partitions.get(each.partition) if state else None
            if position and each.end <= position.end:
                yield each

    def _fleet_ledger(self) -> fleet_migration.FleetLedger | None:
        return (
            fleet_migration.read_ledger(self.lake.root)
            if fleet_layout.is_position(self.journal)
            else None
        )

    @cached_property
    def members(self) -> list["Holdings"]:
        """The tables that have the rows: a fleet's, or else this one."""
        if not fleet_layout.is_position(self.journal):
            return [self]
        lake = Lake(self.lake.root.parent)

        def member(name: str) -> Holdings:
            lake.declare(name)
            with lake.pinned():
                holdings = Holdings(CommitJournal(lake, name))
                holdings.expired_letters()
            return holdings

        return concurrently(lake.root, member, self.fleet_tables())

    def pinned(self) -> AbstractContextManager[None]:
        """Read the `members` and their dead letters as opened; see `TableCatalog.pinned`."""
        tables = [name for each in self.members for name in (each.table, each._dead_table)]
        return (self.members or [self])[0].lake.pinned(known=tables)

    def fleet_tables(self) -> list[str]:
        """Return the names of the `members` of a fleet's position."""
        lake = Lake(self.lake.root.parent)
        names = []
        if self.record and self.record.fleet:
            names = sorted({*self.record.fleet.tables, *self.record.fleet.staged})
        elif self._fleet_ledger():
            names = [name for name in lake.tables() if not name.endswith(DEAD_SUFFIX)]
            names = [n for n in names if lake.recorded(n, fleet_migration.APPLICATION) is not None]
        return names

    @property
    def has_upserts(self) -> bool:
        """Whether the table keeps one row per key."""
        return any(state.typed and state.typed.upsert for state in self.states.values())

    @property
    def topic_tables(self) -> list[str]:
        """The tables of a fleet, if each has one topic."""
        fleet = self.record.fleet if self.record else None
        return [each.table for each in self.members] if fleet and fleet.per == "topic" else []

    @cached_property
    def backfills(self) -> list[Backfill]:
        """The backfills that bags added to these tables. A bag always has a table per topic."""
        members = {each.table: each for each in self.members}

        @cache
        def changed_ms(table: str) -> int | None:
            return members[table].account().changed_ms if table in members else None

        if self.topic_tables:
            return backfills_of(Lake(self.lake.root.parent), changed_ms)
        return [each for each in backfills_of(self.lake, changed_ms) if each.table == self.table]

    def lacking_tables(self) -> list[str]:
        """Return the tables of a fleet that lack batches which are no longer staged."""
        if self.record is None or (fleet := self.record.fleet) is None:
            return []
        due = dict(fleet.tables)
        held = {each.table: fleet_layout.held_batch(each.journal) for each in self.members}
        if not (self.lake.root / fleet_layout.STAGED / str(self.record.batch)).exists():
            due |= dict.fromkeys(fleet.staged, self.record.batch)
        return [name for name, at in held.items() if (-1 if at is None else at) < due.get(name, -1)]

    def staged_files(self) -> list[Extent] | None:
        """Return the staged records that a fleet's tables have yet to commit.

        Returns None if there are `lacking_tables`.
        """
        if self.record is None or (fleet := self.record.fleet) is None:
            return []
        if self.lacking_tables():
            return None
        folder = self.lake.root / fleet_layout.STAGED / str(self.record.batch)
        left = {}
        for member in self.members:
            held = fleet_layout.held_batch(member.journal)
            if (held is None or held < self.record.batch) and member.table in fleet.staged:
                left[member.table] = fleet.staged[member.table]
        return [each for own in find_extents(folder, left).values() for each in own]

    def data_files(self) -> list[DataFile]:
        """Return the files of the table's newest version."""
        partitions = self.lake.partitions(self.table).items()
        return [DataFile(path, self.journal.is_typed, values) for path, values in partitions]

    def dead_letter_files(self) -> dict[str, int]:
        """Return the rows per file, including the files that are not in their table yet."""
        unpublished = self._unpublished()
        stored = self.lake.statistics(self._dead_table) if self._dead_table else {}
        return unpublished | {path: file["num_records"] or 0 for path, file in stored.items()}

    def _unpublished(self) -> dict[str, int]:
        record = self.record
        table = self._dead_table
        if record is None or not record.dead_letters:
            return {}
        published = self.lake.recorded(table, APPLICATION)
        if published is not None and published >= record.batch:
            return {}
        folder = fleet_files.folder_for(self.lake, table, record)
        return {str(folder / name): rows for name, rows in record.dead_letters.items()}

    @cached_property
    def _dead_table(self) -> str:
        if not self.journal.is_typed:
            return ""
        self.lake.declare(self.table + DEAD_SUFFIX)
        return self.table + DEAD_SUFFIX


def _skipped_in(file: Location) -> tuple[Skipped, ...]:
    try:
        content = read_file(file)
    except FileNotFoundError:  # a vacuum keeps those with gaps
        return ()
    if b'"skipped":[{' not in content:
        return ()
    decode = decode_record if file.parent.name == APPLICATION else decode_commit
    return decode(content, str(file)).skipped


def changed(account: Account, removed_rows: int = 0) -> Account:
    """Return an account that records that another program may have removed rows."""
    removed_rows += account.removed_rows
    return replace(account, changed_ms=time_ns() // NS_PER_MS, removed_rows=removed_rows)
