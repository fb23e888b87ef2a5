"""Upserts: the last record of each key replaces the stored rows of that key.

The batch is already decoded into staged files, and `latest.choice` has chosen the records that
count. Tasks rewrite each stored file that has one of their keys, without those rows. One commit
then replaces these files and adds the new rows, so a crash before it leaves the table unchanged.
New files have at most `parts.UPSERT_FILE_ROWS` rows, which bounds the cost of updating one key.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any

import msgspec
import pyarrow as pa

from orderwire.base.tabular.locations import Location
from orderwire.pipeline.decoding.kinds import METADATA
from orderwire.pipeline.ingestion.typed.rewrites import StoredFile, added_files
from orderwire.pipeline.ingestion.typed.target import TargetTable
from orderwire.pipeline.ingestion.typed.upsert_tasks import Upsert
from orderwire.pipeline.storage.lake import Appended
from orderwire.pipeline.storage.lake_files import reset_folder
from orderwire.pipeline.storage.parts import dataset


@dataclass(frozen=True)
class Upserts:
    """The decoded records of one topic in one batch."""

    target: TargetTable
    topic: str
    staged: tuple[str, ...]
    retried: bool
    """The table may hold later records of their keys."""
    chosen: Any = None
    """See `Upsert.chosen`."""
    others: tuple["Upserts", ...] = ()
    """The batch's further topics, which `commit` includes."""

    def latest(self, folder: Location, schema: pa.Schema) -> list[Location]:
        """Write the last record of each key, unless it is a tombstone."""
        task = Upsert(folder, schema, (), self.topic, self.staged, chosen=self.chosen)
        return added_files(folder, self.target.run(task, [(file, {}) for file in self.staged]))

    def commit(
        self,
        write: Callable[[Location], Sequence[Location]] | None,
        application: str,
        batch: int,
        **more: Any,
    ) -> Appended:
        """Replace the rows of the batch's keys by its records, or by the files from `write`."""
        target, lake, name = self.target, self.target.lake, self.target.name
        with lake.files_lock(name):
            table = lake.existing(name)
            reset_folder(folder := lake.batch_folder(name, application, batch))
            written, stored = write(folder) if write else (), target.files(table)
            schema = table.columns
            tasks = []
            staged: list[StoredFile] = []
            for each in (self, *self.others):
                later = tuple(stored) if each.retried else ()
                own = each.topic, each.staged, later, each.chosen
                tasks.append(Upsert(folder, schema, target.partition_by, *own))
                staged += [] if write else [(file, {}) for file in each.staged]
            task = replace(tasks[0], others=tuple(tasks[1:]))
            reports = target.run(task, [*staged, *stored])
            removed = [file for report in reports for file in report.removed]
            added = [*written, *added_files(folder, reports)]
            done = lake.rewrite(name, table, added, application, batch, removed=removed, **more)
        rows = dataset([*map(str, written)], METADATA).count_rows() if written else 0
        return msgspec.structs.replace(done, rows=rows + sum(each.upserted for each in reports))
