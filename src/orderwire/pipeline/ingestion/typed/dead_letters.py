"""The dead-letter table of a typed table.

Delta has no transaction across tables. The typed table's commit therefore names the batch's
dead-letter files, and a second commit, repeated after a crash, adds them here.
"""

from collections.abc import Collection, Mapping
from functools import reduce
from itertools import takewhile
from operator import and_

import pyarrow as pa
import pyarrow.dataset as ds

from orderwire.base.tabular.locations import Location, parquet_dataset
from orderwire.pipeline.decoding.advice import warn_of_dead_letters
from orderwire.pipeline.errors import LakeError
from orderwire.pipeline.ingestion.typed.task import DEAD_LETTERS
from orderwire.pipeline.journal import fleet_files
from orderwire.pipeline.journal.journal import CommitJournal
from orderwire.pipeline.journal.log import IngestLog
from orderwire.pipeline.journal.records import APPLICATION
from orderwire.pipeline.journal.state import IngestCommit
from orderwire.pipeline.storage import delegated
from orderwire.pipeline.storage.lake import Lake
from orderwire.pipeline.storage.lake_files import reported_files
from orderwire.pipeline.storage.snapshot import TRANSACTION_RETENTION
from orderwire.pipeline.storage.tables import DEAD_SUFFIX

SUFFIX = DEAD_SUFFIX


def publish_last(journal: CommitJournal) -> int:
    """Add the dead letters of the last commit unless that was done before; return their number."""
    last = journal.last
    if last is None or not (last.dead_letters or last.retried):
        return 0
    lake = journal.lake
    table = journal.table
    folder = fleet_files.folder_for(lake, table + SUFFIX, last)
    return _publish(lake, table, APPLICATION, last.batch, folder, last.dead_letters, last.retried)


def publish(log: IngestLog, commit: IngestCommit) -> int:
    """Like `publish_last`, for a commit under a topic's own application id."""
    if not (typed := commit.typed):
        return 0
    retried = [log.topic] if typed.retried else []
    log.lake.declare(log.table + SUFFIX)
    folder = log.lake.batch_folder(log.table + SUFFIX, log.application, typed.batch)
    return _publish(
        log.lake, log.table, log.application, typed.batch, folder, typed.dead_letters, retried
    )


def _publish(
    lake: Lake,
    table: str,
    application: str,
    batch: int,
    folder: Location,
    files: Mapping[str, int],
    retried: Collection[str],
) -> int:
    dead_table = table + SUFFIX
    if retried and lake.version(dead_table) is not None:
        topics = ", ".join(f"'{topic}'" for topic in retried)  # IngestLog has validated the names
        delete(lake, dead_table, f"topic in ({topics}) and batch < {batch}")
    if not files or not folder.exists():
        return 0  # without the folder, they were compacted or their table was removed
    is_shared = folder == fleet_files.folder_of(lake.path(dead_table))
    if is_shared and not any((folder / name).exists() for name in files):
        return 0  # the same, in a folder that later batches use too
    if _outlived_transaction(lake, dead_table, application, folder / min(files)):
        return 0
    try:
        added = lake.append_files(
            dead_table, DEAD_LETTERS, lambda _: reported_files(folder, files), application, batch
        )
    except (LakeError, FileNotFoundError):
        recorded = lake.recorded(dead_table, application)
        if recorded is None or recorded < batch:
            raise
        return 0  # an ingest that has taken over was first
    if added.rows:
        warn_of_dead_letters(added.rows, table, dead_table, added.files)
    return added.rows


def _outlived_transaction(lake: Lake, dead_table: str, application: str, file: Location) -> bool:
    """Return whether a batch's file was published, although its transaction version has expired."""
    table = lake.snapshot(dead_table)
    if table is None or TRANSACTION_RETENTION not in table.metadata().configuration:
        return False
    if table.transaction_version(application) is not None:
        return False
    if not file.exists():
        return True  # it was compacted, and then vacuumed
    identity = ["topic", "partition", "offset", "batch"]
    (first,) = parquet_dataset([str(file)], DEAD_LETTERS).head(1, identity).to_pylist()
    same = reduce(and_, (ds.field(column) == value for column, value in first.items()))
    return bool(table.files and parquet_dataset([*table.files], DEAD_LETTERS).count_rows(same))


def delete(lake: Lake, dead_table: str, predicate: str) -> None:
    """Delete dead letters durably."""
    delegated.commit(lake, dead_table, lambda delta: delta.delete(predicate))


def files_by_topic(lake: Lake, table: str, topics: Collection[str]) -> dict[str, list[str]]:
    """Return the files that hold dead letters, for each of these topics that has some."""
    found: dict[str, list[str]] = {}
    for file in lake.files(table + SUFFIX):
        stored = parquet_dataset([file], DEAD_LETTERS).to_table(["topic"])["topic"]
        for topic in stored.unique().to_pylist():
            if topic in topics:
                found.setdefault(topic, []).append(file)
    return found


def resume(journal: CommitJournal, *, accept_deleted_rows: bool) -> int:
    """Finish the last commit, and return the rows added. Raises LakeError."""
    journal.number_after(journal.lake.recorded(journal.table + SUFFIX, APPLICATION))
    last = journal.last
    if journal.is_restored and (last or journal.earlier_ingests) and not accept_deleted_rows:
        undone = takewhile(lambda r: not last or r.batch > last.batch, journal.records.committed())
        if any(record.retried for record in undone):
            raise _undone_retry(journal.table)
    return publish_last(journal)


def reconcile_topics(
    journal: CommitJournal, states: Mapping[str, IngestCommit], *, accept_deleted_rows: bool
) -> int:
    """Match the table to the states from which topics continue; return the rows added."""
    journal.lake.prepare(journal.table + SUFFIX, DEAD_LETTERS)
    added = 0
    for topic, state in states.items():
        if topic not in journal.topics and journal.has_own_commits(topic):
            log = journal.log(topic)
            if state.typed and not accept_deleted_rows:
                _check_retries(log, state.typed.batch)
            journal.number_after(log.last_batch(log.table + SUFFIX))
            added += publish(log, state)
    _remove_undone(journal, states)
    return added


def _check_retries(log: IngestLog, batch: int) -> None:
    undone = takewhile(lambda each: _batch_of(each) > batch, log.own_commits())
    if any(each.typed and each.typed.retried for each in undone):
        raise _undone_retry(log.table)


def _undone_retry(table: str) -> LakeError:
    return LakeError(
        f"table {table} was restored to a version before dead letters were moved into it. "
        f"Restore {table + SUFFIX} to the same time, then pass --accept-deleted-rows"
    )


def _batch_of(state: IngestCommit) -> int:
    return state.typed.batch if state.typed else -1


def _remove_undone(journal: CommitJournal, states: Mapping[str, IngestCommit]) -> None:
    """Delete the dead letters of the batches that the typed table no longer holds.

    After a restore or a removal of the typed table, their records are decoded again.
    """
    lake = journal.lake
    table = journal.table + SUFFIX
    oldest = min(map(_batch_of, states.values()))
    later = lake.files_where(table, lambda f: f.get("max.batch") is None or f["max.batch"] > oldest)
    wanted = ds.field("topic").isin(list(states)) & (ds.field("batch") > oldest)
    newest: dict[str, int] = {}
    for rows in parquet_dataset(later, DEAD_LETTERS).to_batches(["topic", "batch"], wanted):
        for each in pa.table(rows).group_by("topic").aggregate([("batch", "max")]).to_pylist():
            newest[each["topic"]] = max(each["batch_max"], newest.get(each["topic"], -1))
    for topic, batch in newest.items():
        state = states[topic]
        if batch > _batch_of(state):
            journal.check_fence()  # or they belong to a commit that is newer than the state
            journal.number_after(batch)
            ends = " ".join(f"when {n} then {at.end}" for n, at in state.partitions.items())
            predicate = (
                f"topic = '{topic}' and batch > {_batch_of(state)} and batch <= {batch} "
                f'and "offset" >= case "partition" {ends} end'
            )
            delete(lake, table, predicate)
