"""Repeats the commits that another writer has replaced, although later ones had followed them.

In an object store, a writer that sends no condition can do that. If it has replaced the last
commit, the table's position is simply earlier. Otherwise the position has passed the lost rows, but
their commit record still names their files. A fleet deletes such records, and uses `fleet.refill`.
"""

import logging
from functools import partial
from itertools import islice, takewhile

from orderwire.base.tabular.locations import Location
from orderwire.pipeline.account.ledger import AccountLedger
from orderwire.pipeline.journal.journal import CommitJournal
from orderwire.pipeline.journal.records import CommitRecord, batch_in
from orderwire.pipeline.storage.batches import takes_files_of
from orderwire.pipeline.storage.lake import CHECKPOINT_COMMITS

_LOG = logging.getLogger(__name__)
VERSIONS_MAX = 2 * CHECKPOINT_COMMITS
"""A running ingest notices the loss at its next checkpoint, if not before."""


def commit_again(journal: CommitJournal) -> None:
    """Add the files of replaced commits. If they are gone, the account lists their rows as lost."""
    lake = journal.lake
    table = journal.table
    files: list[Location] = []
    rows = 0
    for record in _replaced(journal):
        own = [journal.folder(record.batch) / name for name in record.files]
        has_same_types = takes_files_of(
            lake.existing(table), lake.existing(table, record.read_version)
        )
        if has_same_types and all(file.exists() for file in own):
            files += own
            rows += sum(record.files.values())
    if not files:
        return
    _LOG.warning("another writer has replaced %d rows of table %s; adding them again", rows, table)
    journal.expect_again(rows)
    append = partial(lake.append_files, table, lake.schema(table), lambda _: files)
    journal.commit(
        append, journal.claim(), {}, account=partial(AccountLedger(journal).account_after, (), ())
    )


def _replaced(journal: CommitJournal) -> list[CommitRecord]:
    """Return the newest records without a commit, as far as they explain the missing rows."""
    lake = journal.lake
    table = journal.table
    last = journal.last
    if last is None or (missing := last.rows - lake.rows_ever(table)) <= 0:
        return []
    if journal.is_restored or lake.removals(table, last.read_version) != ([], True):
        return []
    history = list(islice(lake.history(table), VERSIONS_MAX))
    logged = set(map(batch_in, history))
    oldest = min((info["version"] for info in history), default=last.read_version + 1)
    replaced = []
    for record in takewhile(lambda each: each.read_version >= oldest, journal.records.committed()):
        if record.batch not in logged and 0 < (rows := sum(record.files.values())) <= missing:
            replaced.append(record)
            missing -= rows
    return replaced
