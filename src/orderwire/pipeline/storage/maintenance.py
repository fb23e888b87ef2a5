"""Status, compaction, repair and vacuum of tables. All are safe during an ingest."""

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from math import ceil
from typing import NamedTuple
from urllib.parse import unquote

import msgspec
from deltalake.exceptions import CommitFailedError

from orderwire.pipeline.account.holdings import Holdings
from orderwire.pipeline.fleet import layout
from orderwire.pipeline.ingestion.journal import Journal
from orderwire.pipeline.ingestion.log import RECORDS, Skipped
from orderwire.pipeline.ingestion.records import APPLICATION
from orderwire.pipeline.lake import FILES_LOCK_SECONDS, Lake
from orderwire.pipeline.storage import compaction, ingest_records
from orderwire.pipeline.storage.map_evolution import rewrite_outdated
from orderwire.pipeline.storage.retention import LogFiles, delete, time_before
from orderwire.pipeline.storage.snapshot import Snapshot
from orderwire.pipeline.typed.latest.state import KEYS
from orderwire.pipeline.typed.target import UPSERT
from orderwire.trace.locations import Location, files_under, locate, remove_folder

ATTEMPTS_MAX = 5


class Retention(NamedTuple):
    """What a vacuum keeps."""

    seconds: float
    """How long a superseded version stays readable."""
    longer_seconds: float
    """The same for the newest `versions`, and for files that another writer may still commit."""
    versions: int = 0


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
    """What a vacuum deleted."""

    files: int
    bytes: int
    commit_records: int
    log_files: int = 0
    """Commits and checkpoints of the Delta log."""


def status(lake: Lake, name: str) -> TableStatus:
    """Describe a table from its log."""
    table = lake.existing(name)
    files, journal = table.files.values(), Journal(lake, name)
    if not journal.topics and layout.held_batch(journal) is not None:
        journal = Journal(layout.home_of(lake), layout.POSITION)
    holdings = Holdings(journal)
    offsets = {
        topic: {number: at.end for number, at in sorted(state.partitions.items())}
        for topic, state in holdings.states.items()
    }
    rows, size = lake.rows(name, table.version()), sum(file["size_bytes"] for file in files)
    return TableStatus(table.version(), rows, len(files), size, offsets, tuple(holdings.skipped()))


def optimize(lake: Lake, name: str, target_bytes: int | None = None) -> Optimized:
    """Merge small files in this process. The replaced files remain until a vacuum."""
    with _maintaining(lake, name), _between_upserts(lake, name):
        for attempt in range(1, ATTEMPTS_MAX + 1):
            try:
                lake.repair(name)
                rewrite_outdated(lake, name)
                groups = compaction.plan(table := lake.existing(name), target_bytes)
                compaction.merge(lake, name, table, groups)
                break
            except CommitFailedError:  # a column was added or a file replaced meanwhile
                if attempt == ATTEMPTS_MAX:
                    raise
    return Optimized(sum(map(len, groups)), len(groups))


def repair(lake: Lake, name: str) -> Repaired:
    """Rewrite the statistics of all files from their Parquet footers. No row changes."""
    with _maintaining(lake, name), _between_upserts(lake, name):
        return Repaired(lake.repair(name, force=True))


def vacuum(lake: Lake, name: str, retain_hours: int, *, dry_run: bool = False) -> Vacuumed:
    """Delete the data files, log entries and commit records that were unused for `retain_hours`.

    A batch that is not committed yet is kept whatever its age, as is the newest commit record of
    each topic and every record of skipped offsets.
    """
    seconds = retain_hours * 3_600
    with _maintaining(lake, name):
        return remove_expired(lake, name, Retention(seconds, seconds), dry_run=dry_run)


def remove_expired(lake: Lake, name: str, kept: Retention, *, dry_run: bool = False) -> Vacuumed:
    """Vacuum a table. Call it within `exclusively`."""
    root = lake.path(name)
    with lake.files_lock(name):
        stored = files_under(root)
        table = lake.existing(name)
        log = LogFiles(table)
        oldest = min(log.version_at(time_before(kept.seconds)), table.version() - kept.versions)
        oldest = max(oldest, log.version_at(time_before(kept.longer_seconds)))

        def age(entry: Location) -> int:
            """Count the batches committed since `APPLICATION/BATCH`; negative if it is pending."""
            last = table.transaction_version(entry.parent.name)
            return last - int(entry.stem) if last is not None and entry.stem.isdigit() else -1

        batches = {folder: age(folder) for folder in _batch_folders(root)}
        pending = tuple(f"{folder}/" for folder, since in batches.items() if since < 0)
        unused = _unused(table, log, oldest, kept.longer_seconds)
        files = {file for file in unused & stored.keys() if not str(file).startswith(pending)}

        records_folder, keys_folder = root / RECORDS, root / KEYS
        all_records = {file for file in stored if file.parent.parent == records_folder}
        until = log.times.get(oldest, time_before(kept.longer_seconds))
        if oldest == table.version():
            until = time_before(kept.seconds)
        old = [file for file in all_records if age(file) >= 0 and stored[file].modified <= until]
        records = ingest_records.expired_records(lake, name, _except_newest(old))
        indexes = {file for file in stored if file.parent.parent.parent == keys_folder}
        if indexes := {file for file in indexes if age(file.parent) >= 0}:
            files |= indexes - ingest_records.key_files(lake, name, all_records - records)
        if (newest := table.transaction_version(APPLICATION)) is not None:
            files |= ingest_records.unused_segments(
                lake, name, stored, all_records - records, newest
            )

        log_files = log.expired(oldest)
        if not dry_run:
            delete(files | records)
            used = {file.parent for file in stored.keys() - files}
            used |= {locate(file).parent for file in table.files}
            for folder, since in batches.items():
                # The newest folder keeps batch numbers unique if the log loses them.
                if since > 0 and folder not in used:
                    remove_folder(folder)
            for folder in {file.parent for file in indexes} - used:
                remove_folder(folder)
            for file in log_files:  # last, because they name the files to delete
                file.unlink(missing_ok=True)
    size = sum(stored[file].size for file in files)
    return Vacuumed(len(files), size, len(records), len(log_files))


def _except_newest(records: list[Location]) -> set[Location]:
    """Leave out each application's last record, which describes the oldest retained version."""
    newest = {file.parent: file for file in sorted(records, key=lambda each: int(each.stem))}
    return set(records) - set(newest.values())


def _unused(table: Snapshot, log: LogFiles, oldest: int, unlisted_seconds: float) -> set[Location]:
    """Return the data files that no version from `oldest` on needs. Some may not exist.

    A file that the log does not mention must be older than `unlisted_seconds`.
    """
    hours = ceil(unlisted_seconds / 3_600)
    listed = table.delta().vacuum(hours, dry_run=True, enforce_retention_duration=False, full=True)
    # deltalake escapes the paths that it takes from the log, but not those that it finds on disk.
    paths = {str(table.root / each) for path in listed for each in (path, unquote(path))}
    for path, version in log.removals().items():
        if version <= oldest:
            paths.add(path)
        else:
            paths.discard(path)
    return set(map(locate, paths - table.files.keys()))


def _batch_folders(root: Location) -> Iterator[Location]:
    for application in (root / "data").glob("*"):
        yield from application.glob("*")


def _between_upserts(lake: Lake, name: str) -> AbstractContextManager[None]:
    """An upsert replaces files too, so one of the two commits would fail."""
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
