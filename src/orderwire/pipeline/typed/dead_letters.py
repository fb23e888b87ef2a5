"""The dead-letter table of a typed table.

Delta has no transaction across tables. The typed table's commit therefore names the batch's
dead-letter files, and a second commit, repeated after a crash, adds them here.
"""

import logging
from itertools import takewhile

import pyarrow.dataset as ds

from orderwire.pipeline.errors import LakeError
from orderwire.pipeline.ingestion.log import IngestCommit, IngestLog
from orderwire.pipeline.ingestion.writer import TopicWriter
from orderwire.pipeline.lake_files import reported_files
from orderwire.pipeline.typed.task import DEAD_LETTERS
from orderwire.trace.locations import parquet_dataset

_LOG = logging.getLogger(__name__)
SUFFIX = "_dead_letters"


def publish(log: IngestLog, commit: IngestCommit) -> int:
    """Add the dead letters of a commit unless that was done before; return their number."""
    _remove_retried(log, commit)
    if not (typed := commit.typed) or not typed.dead_letters:
        return 0
    lake, table = log.lake, log.table + SUFFIX
    added = lake.append_files(
        table,
        DEAD_LETTERS,
        lambda folder: reported_files(folder, typed.dead_letters),
        log.application,
        typed.batch,
    )
    if added.rows:
        _LOG.warning(
            "%d records of %s are undecodable; see column reason of table %s. After correcting "
            "--schema, decode them again with --retry-dead-letters",
            *(added.rows, log.topic, table),
        )
    return added.rows


def _remove_retried(log: IngestLog, commit: IngestCommit) -> None:
    if commit.typed and commit.typed.retried:
        delta = log.lake.delta(table := log.table + SUFFIX)
        delta.delete(f"topic = '{log.topic}' and batch < {commit.typed.batch}")
        log.lake.sync_log(table, [delta.version()])


def files_of(log: IngestLog) -> list[str]:
    """Return the files that hold dead letters of the topic."""
    files, ours = log.lake.files(log.table + SUFFIX), ds.field("topic") == log.topic
    return [file for file in files if parquet_dataset([file], DEAD_LETTERS).count_rows(filter=ours)]


def reconcile(writer: TopicWriter, *, accept_deleted_rows: bool = False) -> int:
    """Match the table to the state from which an ingest continues; return the rows added."""
    log, state = writer.log, writer.state
    lake, table = log.lake, log.table + SUFFIX
    delta = lake.create(table, DEAD_LETTERS)
    batch = state.typed.batch if state.typed else -1
    undone_commits = takewhile(lambda c: c.typed and c.typed.batch > batch, log.commits())
    if (
        batch >= 0
        and not accept_deleted_rows
        and any(c.typed and c.typed.retried for c in undone_commits)
    ):
        raise LakeError(
            f"table {log.table} was restored to a version before dead letters of {log.topic} were "
            f"moved into it. Restore {table} to the same time, then pass --accept-deleted-rows"
        )
    # After a restore or a removal of the typed table, later records are decoded again.
    later = lake.files_where(table, lambda f: f.get("max.batch") is None or f["max.batch"] > batch)
    undone = (ds.field("topic") == log.topic) & (ds.field("batch") > batch)
    if parquet_dataset(later, DEAD_LETTERS).count_rows(filter=undone):
        writer.check_fence()  # or they belong to a commit that is newer than the state
        ends = " ".join(f"when {n} then {at.end}" for n, at in state.partitions.items())
        delta.delete(  # IngestLog has validated the topic's name
            f"topic = '{log.topic}' and batch > {batch} "
            f'and "offset" >= case "partition" {ends} end'
        )
        lake.sync_log(table, [delta.version()])
    removed = batch < 0 or not lake.batch_folder(table, log.application, batch).exists()
    if removed:
        _remove_retried(log, state)
    return 0 if removed else publish(log, state)
