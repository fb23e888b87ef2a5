"""Status, compaction, repair and vacuum of tables. All are safe during an ingest."""

import logging
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import cache, partial
from itertools import chain
from math import ceil, inf
from typing import TYPE_CHECKING
from urllib.parse import unquote

import msgspec
from deltalake.exceptions import CommitFailedError

from orderwire.base.tabular.locations import FileInfo, Location, locate, remove_folder, walk_files
from orderwire.pipeline.account.holdings import Holdings
from orderwire.pipeline.journal import fleet_files, fleet_layout, ingest_records
from orderwire.pipeline.journal.journal import CommitJournal
from orderwire.pipeline.journal.key_order import KEYS
from orderwire.pipeline.journal.records import APPLICATION, RECORDS
from orderwire.pipeline.journal.state import Skipped
from orderwire.pipeline.maintenance import compaction, jobs, settings
from orderwire.pipeline.maintenance.map_evolution import outdated_files
from orderwire.pipeline.maintenance.repair import correct_all
from orderwire.pipeline.storage import retention
from orderwire.pipeline.storage.concurrency import concurrently
from orderwire.pipeline.storage.lake import FILES_LOCK_SECONDS, Lake
from orderwire.pipeline.storage.objects import delete_files
from orderwire.pipeline.storage.retention import (
    CLOCK_SLACK_S,
    LogListing,
    Retention,
    time_before,
)
from orderwire.pipeline.storage.snapshot import Snapshot
from orderwire.pipeline.storage.tables import UPSERT

if TYPE_CHECKING:
    from pyspark.sql import SparkSession

_LOG = logging.getLogger(__name__)
_Offsets = dict[str, dict[int, int]]
ATTEMPTS_MAX = 5
JOB_TABLES_MAX = 250
"""Each table of a job keeps two lock files open."""
USUAL_FILES_MAX = 1_000_000
"""More files per table can use up the inodes of a small disk."""


class TableStatus(msgspec.Struct, frozen=True):
    """The newest version of a table."""

    version: int
    rows: int
    files: int
    bytes: int
    offsets: dict[str, dict[int, int]]
    """Where the last ingest ended, per topic and partition. A fleet's tables share theirs."""
    skipped: tuple[Skipped, ...] = ()
    """The records that ingests have left out on request."""


class Optimized(msgspec.Struct, frozen=True):
    """The files that a compaction replaced and wrote."""

    files_removed: int
    files_added: int


class Repaired(msgspec.Struct, frozen=True):
    """The files whose statistics a repair rewrote."""

    files: int


class Vacuumed(msgspec.Struct, frozen=True):
    """The files, bytes and commit records that a vacuum deleted."""

    files: int
    bytes: int
    commit_records: int
    log_files: int = 0
    """Commits and checkpoints of the Delta log."""


def status(lake: Lake, name: str) -> TableStatus:
    """Describe a table from its log."""
    return statuses(lake, [name])[name]


def statuses(lake: Lake, names: Sequence[str]) -> dict[str, TableStatus]:
    """Like `status`. The position of a fleet is read once for all its tables."""

    @cache
    def position_of(journal: CommitJournal | None) -> tuple[_Offsets, tuple[Skipped, ...]]:
        holdings = Holdings(
            journal or CommitJournal(fleet_layout.home_of(lake), fleet_layout.POSITION)
        )
        offsets = {
            topic: {number: at.end for number, at in sorted(state.partitions.items())}
            for topic, state in holdings.states.items()
        }
        return offsets, tuple(holdings.skipped())

    def journal_of(name: str) -> CommitJournal:
        lake.existing(name)
        return CommitJournal(lake, name)

    results = {}
    with lake.pinned():
        for journal in concurrently(lake.root, journal_of, names):
            table = lake.existing(name := journal.table)
            is_of_fleet = not journal.topics and fleet_layout.held_batch(journal) is not None
            size = sum(file["size_bytes"] for file in table.files.values())
            position = position_of(None if is_of_fleet else journal)
            sizes = lake.rows(name), len(table.files), size
            results[name] = TableStatus(table.version(), *sizes, *position)
    return results


def optimize(
    lake: Lake, name: str, target_bytes: int | None = None, *, spark: "SparkSession | None" = None
) -> Optimized:
    """Merge small files, in tasks of `spark` or else in this process.

    The replaced files remain until a vacuum.
    """
    return optimize_tables(lake, [name], target_bytes, spark)[name]


def optimize_tables(
    lake: Lake, names: Sequence[str], target_bytes: int | None, spark: "SparkSession | None"
) -> dict[str, Optimized]:
    """Like `optimize`, with one job for many tables."""
    results: dict[str, Optimized] = {}

    def lock(held: ExitStack, name: str) -> None:
        held.enter_context(_maintaining(lake, name))
        held.enter_context(_between_upserts(lake, name))

    for together in _job_tables(lake, list(dict.fromkeys(names))):
        with ExitStack() as held:
            concurrently(lake.root, partial(lock, held), together)
            results |= _optimize_together(lake, together, target_bytes, spark)
    return {name: results[name] for name in names}


def _job_tables(lake: Lake, names: Sequence[str]) -> Iterator[list[str]]:
    """Yield the tables of each job. An upserted table has its own, because its ingest waits."""
    appended = []
    for name, table in zip(names, concurrently(lake.root, lake.existing, names), strict=True):
        if UPSERT in table.metadata().configuration:
            yield [name]
        else:
            appended.append(name)
    for at in range(0, len(appended), JOB_TABLES_MAX):
        yield appended[at : at + JOB_TABLES_MAX]


def _optimize_together(
    lake: Lake, names: Sequence[str], target_bytes: int | None, spark: "SparkSession | None"
) -> dict[str, Optimized]:
    """Commit every table that can be merged, and then raise the first failure."""
    results: dict[str, Optimized] = {}
    failures: dict[str, Exception] = {}

    def plan(name: str) -> jobs.MaintenanceWork[None]:
        with lake.pinned():
            return _plan_optimize(lake, name, target_bytes)

    def finish(attempt: int, planned: tuple[str, jobs.MaintenanceWork[None]]) -> None:
        name, work = planned
        try:
            work.finish()
            results[name] = Optimized(len(work.files), len(work.tasks))
        except CommitFailedError as error:  # a column was added or a file replaced meanwhile
            if attempt == ATTEMPTS_MAX:
                failures[name] = error
        except jobs.TABLE_ERRORS as error:
            failures[name] = error

    for attempt in range(1, ATTEMPTS_MAX + 1):
        left = [name for name in names if name not in results and name not in failures]
        works = concurrently(lake.root, plan, left)
        jobs.run(spark, works)
        concurrently(lake.root, partial(finish, attempt), list(zip(left, works, strict=True)))
    if failures:
        raise next(iter(failures.values()))
    return results


def _plan_optimize(lake: Lake, name: str, target_bytes: int | None) -> jobs.MaintenanceWork[None]:
    lake.repair(name)
    correct_all(lake, name)
    table = lake.existing(name)
    groups = compaction.plan(table, target_bytes)
    merged = set(chain.from_iterable(groups))
    groups += [[file] for file in outdated_files(table) if file not in merged]
    return compaction.merging(lake, name, table, groups)


def repair(lake: Lake, name: str) -> Repaired:
    """Rewrite the statistics of all files from their Parquet footers. No row changes."""
    with _maintaining(lake, name), _between_upserts(lake, name):
        files = lake.repair(name, force=True)
        correct_all(lake, name)  # it only has to mark the table
        return Repaired(files)


def vacuum(
    lake: Lake,
    name: str,
    retain_hours: int | None = None,
    *,
    dry_run: bool = False,
    override_retention: bool = False,
) -> Vacuumed:
    """Delete the data files, log entries and commit records that the table no longer retains.

    The table's `delta.deletedFileRetentionDuration` and `delta.logRetentionDuration` apply, or
    else Delta's defaults of 7 and 30 days. `retain_hours` takes the place of the defaults, and
    with `override_retention` also of the properties. The table remembers a longer time.

    A batch that is not committed yet is kept whatever its age, as is the newest commit record of
    each topic and every record of skipped offsets.
    """
    retention.check_hours(retain_hours, override=override_retention)
    with _maintaining(lake, name):
        table = lake.existing(name)
        if retain_hours is not None and override_retention:
            seconds = retain_hours * 3_600
            return remove_expired(lake, name, Retention(seconds, seconds), dry_run=dry_run)
        remembered = settings.in_effect(settings.Maintenance(), table)
        usual = retention.retention_of(table)
        if (remembered.retain_hours or 0) * 3_600 > usual.seconds:
            usual = retention.retention_of(table, remembered.retain_hours)
        kept = usual if retain_hours is None else respected(name, table, retain_hours)
        vacuumed = remove_expired(lake, name, kept, dry_run=dry_run)
        if kept.seconds > usual.seconds and not dry_run:
            longer = msgspec.structs.replace(remembered, retain_hours=retain_hours)
            lake.set_properties(name, lake.existing(name), settings.remembering(longer))
        return vacuumed


def respected(name: str, table: Snapshot, retain_hours: float) -> Retention:
    """Return the retention for a requested time, with a warning if the table requires longer."""
    kept = retention.retention_of(table, retain_hours)
    if kept.seconds >= retain_hours * 3_600 + 1:
        _LOG.warning(
            "table %s keeps its versions for %g hours instead of %g, because of its property %s; "
            "to shorten that deliberately, add --override-retention",
            *(name, kept.seconds / 3_600, retain_hours, retention.FILE_RETENTION),
        )
    return kept


def remove_expired(lake: Lake, name: str, kept: Retention, *, dry_run: bool = False) -> Vacuumed:
    """Vacuum a table. Call it within `exclusively`."""
    root = lake.path(name)
    cutoff = time_before(kept.seconds)
    with lake.files_lock(name):
        stored, recent = _listing(root, cutoff)
        table = lake.existing(name)
        log = LogListing(table)
        oldest = log.version_at(cutoff)
        if (count := len(recent) + log.commits) > USUAL_FILES_MAX:
            _LOG.warning(
                "the history of table %s takes %d files. To keep fewer, raise the ingest's "
                "--trigger, such as to 10s, or lower --retain-hours",
                *(name, count),
            )

        def age(entry: Location) -> int:
            """Count the batches committed since `APPLICATION/BATCH`; negative if it is pending."""
            last = table.transaction_version(entry.parent.name)
            return last - int(entry.stem) if last is not None and entry.stem.isdigit() else -1

        pending = tuple(f"{folder}/" for folder in _batch_folders(root) if age(folder) < 0)
        unused = _unused(table, stored, log, oldest, kept.uncommitted_seconds)
        files = {file for file in unused if not str(file).startswith(pending)}
        files -= {file for file in files if fleet_files.is_pending(table, file)}

        records_folder = root / RECORDS
        keys_folder = root / KEYS
        old_records = {file for file in stored if file.parent.parent == records_folder}
        until = cutoff if oldest == table.version() else log.time_of(oldest)
        if until is None:
            until = time_before(kept.uncommitted_seconds)
        old = [file for file in old_records if age(file) >= 0 and stored[file].modified <= until]
        records = ingest_records.expired_records(lake, name, _except_newest(old))

        def remaining_records() -> Iterator[Location]:
            yield from old_records - records
            prefix = f"{records_folder}/"
            inside = (locate(path) for path in recent if path.startswith(prefix))
            yield from (file for file in inside if file.parent.parent == records_folder)

        indexes = {file for file in stored if file.parent.parent.parent == keys_folder}
        if indexes := {file for file in indexes if age(file.parent) >= 0}:
            files |= indexes - ingest_records.key_files(lake, name, remaining_records())
        if (newest := table.transaction_version(APPLICATION)) is not None:
            files |= ingest_records.unused_segments(lake, name, stored, remaining_records(), newest)

        log_files = log.expired(min(oldest, log.version_at(time_before(kept.log_seconds))))
        if not dry_run:
            delete_files(files | records)
            remaining = chain(recent, table.files, map(str, stored.keys() - files))
            used = {path.rpartition("/")[0] for path in remaining}
            # The newest folder keeps batch numbers unique if the log loses them.
            earlier = (folder for folder in _batch_folders(root) if age(folder) > 0)
            for folder in chain(earlier, {file.parent for file in indexes}):
                if str(folder) not in used:
                    remove_folder(folder)
            delete_files(log_files)  # last, because they name the files to delete
    size = sum(stored[file].size for file in files)
    return Vacuumed(len(files), size, len(records), len(log_files))


def _listing(root: Location, cutoff: float) -> tuple[dict[Location, FileInfo], list[str]]:
    """Return the files outside the log that are old enough to expire, and the paths of the rest."""
    stored = {}
    recent = []
    for path, info in walk_files(root, skip="_delta_log"):
        if info.modified <= cutoff:
            stored[locate(path)] = info
        else:
            recent.append(path)
    return stored, recent


def _except_newest(records: list[Location]) -> set[Location]:
    """Leave out each application's last record, which describes the oldest retained version."""
    newest = {file.parent: file for file in sorted(records, key=lambda each: int(each.stem))}
    return set(records) - set(newest.values())


def _unused(
    table: Snapshot,
    stored: Mapping[Location, FileInfo],
    log: LogListing,
    oldest: int,
    unlisted_seconds: float,
) -> set[Location]:
    """Return the stored data files that no version from `oldest` on needs.

    A file that the log does not mention must be older than `unlisted_seconds`.
    """
    # deltalake takes live deletion vectors for unused files, so they are left to Delta's VACUUM.
    data = (file for file in stored if not file.name.startswith("deletion_vector_"))
    candidates = {str(file): file for file in data if str(file) not in table.files}
    if not candidates:
        return set()
    hours = ceil(unlisted_seconds / 3_600)
    listed = table.delta().vacuum(hours, dry_run=True, enforce_retention_duration=False, full=True)
    # deltalake escapes the paths that it takes from the log, but not those that it finds on disk.
    unlisted = {str(table.root / each) for path in listed for each in (path, unquote(path))}
    for path in log.removals_since(oldest):
        candidates.pop(path, None)
    unused = {file for path, file in candidates.items() if path in unlisted}
    internal = f"{table.root}/_"
    rest = (file for path, file in candidates.items() if "=" in path or internal not in path)
    # No commit from before a file was written has removed it, so most of the log is not read.
    written = min((stored[file].modified for file in rest if file not in unused), default=inf)
    removed = log.removals(log.version_at(written - CLOCK_SLACK_S), oldest)
    return unused | {candidates[path] for path in removed if path in candidates}


def _batch_folders(root: Location) -> Iterator[Location]:
    shared = fleet_files.folder_of(root)
    for application in (root / "data").glob("*"):
        yield from (folder for folder in application.glob("*") if folder != shared)


def _between_upserts(lake: Lake, name: str) -> AbstractContextManager[None]:
    """Return the lock on a table's files if it holds upserts, or else an empty context.

    An upsert replaces files too, so one of the two commits would fail.
    """
    upserts = UPSERT in lake.existing(name).metadata().configuration
    return lake.files_lock(name) if upserts else nullcontext()


def exclusively(
    lake: Lake, name: str, wait_seconds: float = FILES_LOCK_SECONDS
) -> AbstractContextManager[None]:
    """Keep a vacuum from deleting the files that a compaction is writing."""
    return lake.lock(f"upkeep.{name}", f"maintenance of table {name}", wait_seconds)


@contextmanager
def _maintaining(lake: Lake, name: str) -> Iterator[None]:
    """Refuse a second command, but wait for the maintenance that an ingest is doing."""
    with (
        lake.lock(f"maintenance.{name}", f"optimize or vacuum of table {name}"),
        exclusively(lake, name),
    ):
        yield
