"""Find a device's rows in all tables, and then replace the files that hold them."""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from msgspec.structs import replace

from orderwire.base.tabular.locations import Location, remove_folder
from orderwire.pipeline.account.amendments.bag_entries import BAGS
from orderwire.pipeline.account.amendments.explanations import EXPLANATIONS
from orderwire.pipeline.decoding.formats.tags.columns import is_tag_table
from orderwire.pipeline.erasure import copies, history
from orderwire.pipeline.erasure.account import AccountErasure
from orderwire.pipeline.erasure.device import Device
from orderwire.pipeline.erasure.messages import MatchingMessages
from orderwire.pipeline.erasure.readings import ErasedReadings
from orderwire.pipeline.errors import LakeError, OptionError
from orderwire.pipeline.ingestion.typed import dead_letters
from orderwire.pipeline.ingestion.typed.dead_letters import SUFFIX
from orderwire.pipeline.journal.bag_removals import record_removal
from orderwire.pipeline.journal.fleet_layout import FOLDER, POSITION, STAGED, held_batch, home_of
from orderwire.pipeline.journal.journal import RAW, CommitJournal
from orderwire.pipeline.journal.records import FleetBatch, SharedRecords
from orderwire.pipeline.journal.rows import tally_topics
from orderwire.pipeline.log.arrays import as_mask
from orderwire.pipeline.maintenance import operations, sorting
from orderwire.pipeline.sequences.arrivals import Arrivals, Parcel, gathered
from orderwire.pipeline.sequences.numbering import Collector
from orderwire.pipeline.sequences.scans import as_records, needed_columns
from orderwire.pipeline.sequences.spans import without
from orderwire.pipeline.storage.features import check_removable
from orderwire.pipeline.storage.lake import Lake
from orderwire.pipeline.storage.lake_files import reported_files
from orderwire.pipeline.storage.parts import PartWriter, file_batches
from orderwire.pipeline.storage.retention import Retention
from orderwire.pipeline.storage.tables import TABLES, UPSERT, is_undecoded


def erase(
    lake: Lake,
    tables: Sequence[str],
    device: Device,
    *,
    forget_offsets: bool = False,
    dry_run: bool = False,
) -> dict[str, int]:
    """Erase a device, and all old versions, from these tables and their dead letters.

    Returns the rows per table. Run it again if it was interrupted. Raises PipelineError.
    """
    names = [
        name
        for name in lake.tables()
        if (name in tables or name.removesuffix(SUFFIX) in tables)
        and (name == RAW or name not in TABLES)
    ]
    if not names:
        raise OptionError(
            f"table {tables[0]} holds traces or results, not records; delete its folder instead"
        )
    erasures = {name: _Erasure(lake, name, device, forget_offsets) for name in names}
    with ExitStack() as held:
        if not dry_run:
            held.enter_context(_without_ingests(lake, names))
            _check_finished(lake, names)
        for name, erasure in erasures.items():
            erasure.find()
            if name + SUFFIX in erasures:
                erasures[name + SUFFIX].keys = erasure.keys
        _check_columns(lake, names, device)
        if not dry_run:
            position = _Erasure(home_of(lake), POSITION, device, forget_offsets)
            for erasure in (*erasures.values(), position):
                erasure.prepare_account(erasures)
            # Dead letters come first, because a second run finds their keys only in their table.
            for erasure in reversed(erasures.values()):
                erasure.run()
            EXPLANATIONS.remove(lake, lambda each: device.covers(f"{each.source}/**"))
            BAGS.remove(lake, lambda bag: any(device.covers(each.topic) for each in bag.topics))
            remove_folder(lake.root / "_staging")
            remove_folder(lake.root / FOLDER / STAGED)
            if position.lake.version(POSITION) is not None:
                position.run()
                SharedRecords(lake).remove_all_superseded()
    if forget_offsets and not dry_run:
        with lake.lock("fleet", "ingest of a fleet"):
            copies.forget_in_lake(lake, device)
    return {name: erasure.rows for name, erasure in erasures.items()}


def erase_readings(
    lake: Lake,
    table: str,
    topic: str,
    tag: str,
    *,
    start: datetime | None = None,
    end: datetime | None = None,
    value: str | float | None = None,
    future: bool = False,
    dry_run: bool = False,
) -> int:
    """Erase the readings of a tag table that meet all these conditions, and return their number.

    They are no gap, and the other tags of their messages stay. If there are any, the table's old
    versions are discarded too. Stop its ingest first, unless this is a dry run.

    Args:
        lake: The lake that holds the table.
        table: A tag table.
        topic: As in the column `topic`, or a pattern such as `plant/+/meter`.
        tag: As in the column `tag`, or `*` for all.
        start: The earliest `_time`, with a zone.
        end: The `_time` before which they lie, with a zone.
        value: Their number or text.
        future: Only those dated over five minutes after they were recorded, or after now.
        dry_run: Only count them.

    Raises:
        PipelineError: An argument is invalid, or the table cannot be changed.
    """
    text = None if value is None else str(value)
    readings = ErasedReadings([(topic, tag)], start=start, end=end, value=text, future=future)
    return erase_from_tag_tables(lake, [table], readings, dry_run=dry_run)[table]


def erase_from_tag_tables(
    lake: Lake, tables: Sequence[str], readings: ErasedReadings, *, dry_run: bool = False
) -> dict[str, int]:
    """Like `erase`, for those of the tables that are tag tables. No fleet has such a table.

    A table without a match keeps its old versions.
    """
    names = [name for name in tables if is_tag_table(lake.existing(name).columns.names)]
    if not names:
        raise OptionError(
            f"only a tag table has readings, and {', '.join(tables)} was not ingested with "
            "--format tags; name such a table, or select records with --match"
        )
    erasures = {name: _Erasure(lake, name, readings, forget_offsets=False) for name in names}
    with ExitStack() as held:
        if not dry_run:
            held.enter_context(_without_ingests(lake, names))
            _check_finished(lake, names)
        for erasure in erasures.values():
            erasure.find()
            if erasure.rows and not dry_run:
                erasure.prepare_account(erasures)
                erasure.run()
    return {name: erasure.rows for name, erasure in erasures.items()}


def _check_columns(lake: Lake, names: Sequence[str], device: Device) -> None:
    empty = [lake.schema(name).empty_table() for name in names]
    decoded = [rows for rows in empty if not is_undecoded(rows.schema)]
    for match in device.matches:
        has_column = any(True for rows in decoded for _ in match.in_columns(rows))
        if decoded and not has_column and not match.was_in_payload:
            raise OptionError(
                f"no table has a column {match.path!r} with single values; check its spelling, and "
                "match a column of text or numbers, such as a field within a struct"
            )


@contextmanager
def _without_ingests(lake: Lake, names: Sequence[str]) -> Iterator[None]:
    locks = ["fleet", "bags", *(f"table.{name}" for name in names if not name.endswith(SUFFIX))]
    if RAW in names:
        locks += [each.name for each in (lake.root / "_locks").glob("raw*")]
    with ExitStack() as held:
        for name in locks:
            held.enter_context(lake.lock(name, "ingest or erasure"))
        yield


def _check_finished(lake: Lake, names: Sequence[str]) -> None:
    """Raise LakeError if an ingest has work left that needs the files or the history."""
    advice = "run its ingest once, and then erase again"
    last = CommitJournal(home := home_of(lake), POSITION).last
    if last and (home.root / STAGED / str(last.batch)).exists():
        raise LakeError(f"the fleet has an unfinished batch; {advice}")
    due = (
        last.fleet.tables | dict.fromkeys(last.fleet.staged, last.batch)
        if last and last.fleet
        else {}
    )
    for name in names:
        if not name.endswith(SUFFIX):
            journal = CommitJournal(lake, name)
            if name in due and held_batch(journal) != due[name]:
                raise LakeError(f"table {name} lacks a batch of the fleet; {advice}")
            newest = journal.last
            removals = lake.removals(name, newest.read_version)[0] if newest else []
            if journal.is_restored or journal.has_lost_records or "RESTORE" in removals:
                raise LakeError(f"table {name} was restored; {advice}")
            dead_letters.publish_last(journal)


@dataclass
class _Erasure:
    """The erasure of a device from one table."""

    lake: Lake
    name: str
    device: Device
    forget_offsets: bool
    rows: int = 0
    files: list[str] = field(default_factory=list)
    """The files to replace."""
    keys: dict[str, set[bytes]] = field(default_factory=dict)
    """The keys of its upserted rows, by Kafka topic."""
    numbers: Collector = field(default_factory=Collector)
    """The records that its rows came from."""
    remaining: Collector = field(default_factory=Collector)
    """In a tag table, records of the same times that keep some readings."""
    messages: MatchingMessages | None = None
    account: AccountErasure = field(init=False)

    def find(self) -> None:
        """Find and count the device's rows, without changing anything."""
        table = self.lake.existing(self.name)
        keys = defaultdict(set)
        columns = self.device.columns(table.columns)
        named = tuple(f"{table.root}/data/{each}/" for each in self._forgotten_applications())
        files = self.lake.partitions(self.name).items()
        if self.device.matches and is_tag_table(table.columns.names):
            batches = (
                rows for file, values in files for rows in file_batches(file, columns, values)
            )
            self.messages = MatchingMessages(self.device.matches, map(pa.table, batches))
        for file, partition in files:
            before = self.rows
            is_read = columns and self.device.may_be_in(table.files[file])
            for rows in map(pa.table, file_batches(file, columns, partition) if is_read else ()):
                found = rows.filter(self._selected(rows))
                self.rows += len(found)
                if UPSERT in table.metadata().configuration:
                    for row in found.select(["_topic", "_key"]).drop_null().to_pylist():
                        keys[row["_topic"]].add(row["_key"])
            if self.rows > before or file.startswith(named):
                self.files.append(file)
        self.keys |= keys
        if self.files:
            check_removable(self.name, table)

        self._find_numbers(table.columns)

    def _selected(self, rows: pa.Table) -> np.ndarray:
        found = self.device.rows(rows, self.keys)
        return found if self.messages is None else found | self.messages.rows(rows)

    def _find_numbers(self, stored: pa.Schema) -> None:
        record = needed_columns(stored, is_typed=not is_undecoded(stored))
        if any(
            each.name in stored.names and stored.field(each.name).type != each.type
            for each in record
        ):
            return  # a transform has replaced the metadata
        others = [each for each in self.device.columns(stored) if each.name not in record.names]
        partitions = self.lake.partitions(self.name)

        def batches() -> Iterator[tuple[pa.RecordBatch, np.ndarray]]:
            for file in self.files:
                for rows in file_batches(file, pa.schema([*record, *others]), partitions[file]):
                    yield rows.select(record.names), self._selected(pa.table(rows))

        times = []
        for rows, is_selected in batches():
            self.numbers.add(as_records(found := rows.filter(is_selected)))
            if is_tag_table(stored.names):
                times.append(found["_timestamp_ms"].unique())
        if times:
            wanted = pa.chunked_array(times).unique()
            for rows, is_selected in batches():
                is_kept = ~is_selected & as_mask(pc.is_in(rows["_timestamp_ms"], wanted))
                self.remaining.add(as_records(rows.filter(is_kept)))

    def _erased_records(self) -> list[Parcel]:
        """Return the records of which no row remains in the files that are replaced."""
        if not (kept := gathered(self.remaining.parcels()).numbers()):
            return self.numbers.parcels()
        found = gathered(self.numbers.parcels()).numbers()
        left = {series: without(spans, kept.get(series, [])) for series, spans in found.items()}
        whole = {series: spans for series, spans in left.items() if spans}
        return [Parcel.of(Arrivals.of(whole))] if whole else []

    def prepare_account(self, erasures: Mapping[str, "_Erasure"]) -> None:
        """Keep the rows that these erasures have found from becoming gaps in this account."""
        if self.name.endswith(SUFFIX):
            return
        journal = CommitJournal(self.lake, self.name)
        self.account = AccountErasure(journal, self.device, forget_offsets=self.forget_offsets)
        holdings = self.account.holdings
        if holdings.states or self.name == RAW:
            tables = {member.table for member in holdings.members}
            own = [each for name, each in erasures.items() if name.removesuffix(SUFFIX) in tables]
            rows = gathered(parcel for each in own for parcel in each._erased_records())
            self.account.prepare(rows, is_whole=tables <= erasures.keys())

    def run(self) -> None:
        """Erase the rows that `find` has found, and the table's old versions."""
        lake = self.lake
        name = self.name
        with operations.exclusively(lake, name):
            with lake.files_lock(name):
                journal = None if name.endswith(SUFFIX) else CommitJournal(lake, name)
                if journal:
                    copies.erase_copies(journal, self.device, self.keys)
                self._commit(journal)
                applications = self._forgotten_applications()
                history.discard(lake, name, applications)
                copies.drop_earlier_accounts(lake, name)
            keep_nothing = Retention(seconds=0, uncommitted_seconds=0)
            operations.remove_expired(lake, name, keep_nothing)
            if self.forget_offsets:
                copies.forget_in_table(lake, name, self.device, applications)

    def _forgotten_applications(self) -> set[str]:
        if not self.forget_offsets:
            return set()
        return copies.applications_of(self.lake.path(self.name), self.device)

    def _commit(self, journal: CommitJournal | None) -> None:
        """Commit as the table's ingest would, so that it continues without further options."""
        lake = self.lake
        name = self.name
        table = self.lake.existing(self.name)
        if not table.files.keys() >= set(self.files):
            raise LakeError(f"table {name} was changed during the erasure; run it again")
        record_removal(lake, name, self.files)
        rewrite = partial(lake.rewrite, name, table, self._other_rows(), removed=self.files)
        if journal is None or journal.last is None:
            rewrite(history.APPLICATION, table.version())
            return
        if self.forget_offsets:
            for topic in list(filter(self.device.has_topic, journal.topics)):
                del journal.topics[topic]
        states = {topic: replace(state, skipped=()) for topic, state in journal.topics.items()}
        if self.forget_offsets:
            states = {t: each.without_names(self.device.covers) for t, each in states.items()}
        if name == RAW:
            kept = {path: table.files[path] for path in table.files.keys() - self.files}
            tallies = tally_topics(kept, {topic: {} for topic in states})
            states = {
                topic: replace(each, tallies=tallies[topic]) for topic, each in states.items()
            }
        if fleet := journal.last.fleet:
            finished = fleet.tables | dict.fromkeys(fleet.staged, journal.last.batch)
            fleet = FleetBatch(fleet.per, finished, {}, fleet.creators)
        journal.commit(
            rewrite,
            journal.claim(),
            states,
            replaces_rows=True,
            account=self.account.account_after,
            fleet=fleet,
        )

    def _other_rows(self) -> list[Location]:
        """Write each file again without the device's rows."""
        table = self.lake.existing(self.name)
        partitions = self.lake.partitions(self.name)
        written: dict[str, int] = {}
        for file in self.files:
            writer = PartWriter(table.root, prefix=sorting.name_prefix(file), compact=True)
            for rows in map(pa.table, file_batches(file, table.columns, partitions[file])):
                writer.write(rows.filter(~self._selected(rows)))
            written |= writer.close()
        return reported_files(table.root, written)
