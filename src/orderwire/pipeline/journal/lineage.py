"""Which commit describes a typed table. Its rows cannot show that, as a transform chose them."""

from collections.abc import Callable, Mapping, Sequence
from itertools import chain, pairwise
from typing import Any, NamedTuple, TypeVar

from orderwire.pipeline.errors import LakeError
from orderwire.pipeline.journal.log import IngestLog
from orderwire.pipeline.journal.records import CommitRecord, CommitRecords, batch_in
from orderwire.pipeline.journal.state import IngestCommit
from orderwire.pipeline.storage import delta_log
from orderwire.pipeline.storage.lake import Lake

EXPIRED = "an operation that is no longer in its history"


T = TypeVar("T")


def effective_record(records: CommitRecords, version: int) -> tuple[CommitRecord | None, list[str]]:
    """Return the newest record that no restore has undone, and later removals, newest first.

    Raises LakeError if that record is lost.
    """
    lake = records.lake
    table = records.table
    batch, version, removals = _search(lake, table, version, batch_in)
    if version == 0:
        return None, []
    if batch is not None:
        copy = records.copy_in(lake.commit_info(table, version) or {})
        # The shared file is large, and every table would download it.
        return copy if copy and copy.is_shared else records.require(batch), removals
    batch = records.newest()
    if batch is None and lake.rows(table) and _shows_commits(records):
        raise records.lost()  # the table lets transaction versions expire
    while batch is not None:
        record = records.require(batch)
        if record.read_version < version:
            if lake.rows_ever(table) < record.rows:
                return record, [*removals, EXPIRED]
            return record, removals
        batch = record.previous
        if record.is_shared and batch is not None and records.read(batch) is None:
            break  # the fleet's position then shows that the table lacks batches
    return None, []


class LineageHole(NamedTuple):
    """The batches of a fleet among which another writer has replaced a commit of their table."""

    after: int
    through: int
    intact_version: int
    """A version of the table from before them."""


def find_hole(
    records: CommitRecords, last: CommitRecord | None, removals: Sequence[str]
) -> LineageHole | None:
    """Return where a fleet's table lacks commits although it has later ones, given its last one.

    The history is read only if rows are missing, and no operation has removed them.
    """
    if last is None or last.fleet_batch is None or removals:
        return None
    missing = last.rows - records.lake.rows_ever(records.table)
    if missing <= 0:
        return None
    # Before the first commit, the table was empty.
    is_whole = records.lake.commit_info(records.table, 0) is not None
    start = [CommitRecord(version=last.version, batch=-1)] if is_whole else []
    copies = filter(None, map(records.copy_in, records.lake.history(records.table)))
    through = -1
    for newer, older in pairwise(chain(copies, start)):
        if newer.previous in (None, older.batch):
            continue
        through = max(through, newer.fleet_batch or 0)
        missing -= newer.rows - sum(newer.files.values()) - older.rows
        if missing <= 0:
            after = -1 if older.fleet_batch is None else older.fleet_batch
            return LineageHole(after, through, older.read_version) if after < through else None
    return None


def effective_own_commit(log: IngestLog) -> tuple[IngestCommit | None, list[str]]:
    """Return the newest commit that no restore has undone, and later removals, newest first.

    Only commits under the topic's own application id count. Raises LakeError if the table holds
    batches of the topic, but their records are lost.
    """
    lake = log.lake
    table = log.table
    commit, version, removals = _search(lake, table, lake.version(table) or 0, log.commit_in)
    if version == 0:
        return None, []
    if commit:
        return commit, removals
    for commit in log.own_commits():
        if commit.read_versions[table] < version:
            if lake.rows_ever(table) < commit.table_rows[table]:
                return commit, [*removals, EXPIRED]
            return commit, removals
    if lake.rows(table) and log.was_used():
        raise LakeError(
            f"table {table} no longer records which offsets of {log.topic} it holds. Restore its "
            "folder _ingest from a backup, or ingest into a new table"
        )
    return None, []


def effective_removals(lake: Lake, table: str, after: int) -> tuple[list[str], bool]:
    """Like `Lake.removals`, without those that a restore has undone. A restore comes last."""
    operations, complete = lake.removals(table, after)
    if delta_log.RESTORE not in operations:
        return operations, complete
    remaining = _search(lake, table, lake.version(table) or 0, lambda _: None, after)[2]
    return [*remaining, delta_log.RESTORE], complete


def _shows_commits(records: CommitRecords) -> bool:
    live = {file.rpartition("/")[2] for file in records.lake.statistics(records.table)}
    stored = (records.require(int(file.stem)) for file in records.folder.glob("[0-9]*.json"))
    return any(each.previous is not None or live & each.files.keys() for each in stored)


def _search(
    lake: Lake,
    table: str,
    version: int,
    find: Callable[[Mapping[str, Any]], T | None],
    after: int = 0,
) -> tuple[T | None, int, list[str]]:
    """Go back through the history, skipping what restores have undone, until `find` has a result.

    Returns the result, the version at which the search ended, and the removals after it.
    """
    removals: list[str] = []
    while version > after and (actions := lake.actions(table, version)):
        info = delta_log.commit_info(actions) | {"version": version}
        if (found := find(info)) is not None:
            return found, version, removals
        if info.get("operation") == delta_log.RESTORE:
            version = _restored_version(lake, table, info)
            continue
        if operation := delta_log.removal(actions):
            removals.append(operation)
        version -= 1
    return None, version, removals


def _restored_version(lake: Lake, table: str, restore: Mapping[str, Any]) -> int:
    if (named := str(restore.get("operationParameters", {}).get("version"))).isdigit():
        return int(named)
    files = _contents(lake, table, restore["version"])  # it was restored to a point in time
    earlier = range(restore["version"] - 1, 0, -1)
    return next((each for each in earlier if _contents(lake, table, each) == files), 0)


def _contents(lake: Lake, table: str, version: int) -> dict[str, int | None]:
    """Return the rows per file. A deletion vector changes these, and not the files."""
    return {path: file["num_records"] for path, file in lake.statistics(table, version).items()}
