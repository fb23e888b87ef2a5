"""The lake: Delta tables whose Parquet files Spark tasks write and the driver commits.

A batch lands in the folder `data/<application>/<batch>` of its table, and becomes part of the table
by one commit that also records (application, batch).  A crash before the commit leaves files that
no reader of the table sees, and the replay overwrites them; a replay after it is noticed and
skipped. Data files are synced before the commit, and the commit before it is reported.

Everything but `append_batch` and `read` works without Spark.
"""

import re
import shutil
import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec
import pyarrow as pa
from deltalake import CommitProperties, DeltaTable, Schema, Transaction
from deltalake.exceptions import CommitFailedError
from deltalake.transaction import AddAction

from orderwire.base.tabular.locations import Location, S3Path, put
from orderwire.pipeline.errors import InterferenceError, LakeError, TableChangedError
from orderwire.pipeline.storage import (
    batches,
    commits,
    definition,
    delegated,
    features,
    lake_files,
    parts,
    statistics,
)
from orderwire.pipeline.storage.batches import Describe
from orderwire.pipeline.storage.catalog import TableCatalog
from orderwire.pipeline.storage.delta_log import COMMIT_KEY
from orderwire.pipeline.storage.encodings import COMPRESSION
from orderwire.pipeline.storage.lease import leased
from orderwire.pipeline.storage.snapshot import Snapshot
from orderwire.pipeline.storage.tables import TABLES, TableSettings

if TYPE_CHECKING:
    from pyspark.sql import DataFrame, SparkSession
    from pyspark.sql.types import StructType

LOCK_SECONDS = 2.0
"""How long a writer waits for a predecessor that is shutting down."""
FILES_LOCK_SECONDS = 3_600.0
"""Longest wait for a vacuum, or for another trace topic's batch."""
CHECKPOINT_COMMITS = 100
"""Commits between checkpoints of a table's log. Opening a table reads those after the last one."""
_TABLES_PER_INTERVAL = 5
_APPLICATION = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,299}")
REPAIR_ATTEMPTS_MAX = 10
_COMMIT_ATTEMPTS_MAX = 100
_FOOTER_THREADS = 8


class Appended(msgspec.Struct, frozen=True):
    """The outcome of appending a batch."""

    skipped: bool
    """Whether the batch was already committed, so nothing was written."""
    rows: int
    files: tuple[str, ...]
    """The absolute paths of the batch's data files."""
    version: int
    """The table's version that holds the batch."""


class Lake(TableCatalog):
    """A folder of tables.  One writer for each application id; any number of readers."""

    def lock(
        self, name: str, activity: str, wait_seconds: float | None = None
    ) -> AbstractContextManager[None]:
        """Exclude other holders of the named lock. Raises WriterConflictError after the wait."""
        wait = LOCK_SECONDS if wait_seconds is None else wait_seconds
        if isinstance(self.root, S3Path):
            return leased(self.root / "_locks" / name, activity, wait)
        return lake_files.exclusive(self.root / "_locks" / name, activity, wait)

    @contextmanager
    def files_lock(self, name: str) -> Iterator[None]:
        """Exclude a vacuum while a writer reads the table's files."""
        locked = "events" if name == "dests" else name
        with self.lock(f"files.{locked}", f"writer of table {locked}", FILES_LOCK_SECONDS):
            self.unpin(name)
            yield

    def schema(self, name: str, version: int | None = None) -> pa.Schema:
        """The table's columns."""
        return self._columns(name, None if name in TABLES else self._load(name, version))

    def batch_files(self, name: str, application: str, batch: int) -> list[str]:
        """The files that one committed batch added, unless a compaction has replaced them."""
        folder = str(self.batch_folder(name, application, batch))
        return [file for file in sorted(self.statistics(name)) if file.rpartition("/")[0] == folder]

    def append_batch(
        self,
        name: str,
        frame: "DataFrame",
        application: str,
        batch: int,
        *,
        describe: Describe | None = None,
        replace: bool = False,
    ) -> Appended:
        """Write a DataFrame as one batch, unless the table holds it already.

        It suits `foreachBatch`: a call with the same or an earlier batch does nothing. With
        `replace`, the batch replaces all rows. Raises LakeError if the columns do not match the
        table's, or if the driver does not find the files that the tasks wrote.

        A table that is not built in is created from the DataFrame's columns, and gains new ones.
        """
        if name == "raw_messages" and "headers" not in frame.columns:
            kind = spark_schema(name)["headers"].dataType.simpleString()
            frame = frame.selectExpr("*", f"cast(null as {kind}) headers")
        small_rows = name in TABLES and name != "raw_messages"
        if settings := TABLES.get(name):
            _check_columns(name, frame.schema, spark_schema(name))
            frame = frame.select(*settings.schema.names)
            if small_rows:  # a source yields messages in order, and sorting images fills the heap
                frame = frame.sortWithinPartitions(*settings.sorted_by)
        schema = settings.schema if settings else lake_files.arrow_columns(frame)
        self.declare(name)
        existing = self.snapshot(name)
        partition_by = existing.metadata().partition_columns if existing is not None else ()
        if missing := set(partition_by) - set(frame.columns):
            raise LakeError(f"the rows lack {min(missing)}, by which table {name} is partitioned")
        write = partial(
            lake_files.write_parquet, frame, partition_by=partition_by, small_rows=small_rows
        )
        return self.append_files(
            name, schema, write, application, batch, describe=describe, replace=replace
        )

    def append_files(
        self,
        name: str,
        schema: pa.Schema,
        write: Callable[[Location], Sequence[Location]],
        application: str,
        batch: int,
        *,
        describe: Describe | None = None,
        replace: bool = False,
    ) -> Appended:
        """Like `append_batch`, for the synced files that `write` returns from the batch folder."""
        table = self.prepare(name, schema)
        if (done := self._done(name, table, application, batch)) is not None:
            return done
        files = write(self.batch_folder(name, application, batch))
        if replace:
            stored = self.files(name, table.version())
            return self.rewrite(
                name, table, files, application, batch, removed=stored, describe=describe
            )
        return self._commit(name, table, application, batch, files, describe)

    def rewrite(
        self,
        name: str,
        table: DeltaTable | Snapshot,
        files: Sequence[Location],
        application: str,
        batch: int,
        *,
        removed: Sequence[str] = (),
        schema: pa.Schema | None = None,
        describe: Describe | None = None,
    ) -> Appended:
        """Commit files in place of `removed`, or of all files together with a new `schema`.

        Raises InterferenceError if the table's files have changed since `table` was opened, and
        LakeError if it is append-only or has a change data feed.
        """
        if isinstance(table, DeltaTable):
            table = self.existing(name, table.version())
        if schema is not None:
            removed = list(table.files)
        if removed:
            features.check_removable(name, table)
        listed = statistics.listed_columns(table) or []
        if schema is not None and (inexact := set(listed) - set(statistics.exact_columns(schema))):
            kept = ",".join(column for column in listed if column not in inexact)
            with _detecting_interference(name):
                table = self.set_properties(name, table, {statistics.PROPERTY: kept})
        with _detecting_interference(name):
            return self._commit(name, table, application, batch, files, describe, removed, schema)

    def append_table(
        self,
        name: str,
        rows: pa.Table,
        application: str,
        batch: int,
        *,
        describe: Describe | None = None,
    ) -> Appended:
        """Like `append_batch` for a built-in table, from Arrow and without Spark."""
        if name == "raw_messages" and "headers" not in rows.schema.names:
            rows = rows.append_column("headers", pa.nulls(rows.num_rows))
        settings = _settings(name)
        if set(rows.schema.names) != set(settings.schema.names):
            raise LakeError(
                f"table {name} has columns {settings.schema.names}, not {rows.schema.names}"
            )
        rows = rows.select(settings.schema.names).cast(settings.schema)
        rows = rows.sort_by([(column, "ascending") for column in settings.sorted_by])

        def write(folder: Location) -> Sequence[Location]:
            lake_files.reset_folder(folder)
            if not rows.num_rows:
                return []
            file = folder / f"part-{uuid.uuid4().hex}.parquet"
            options = {"compression": COMPRESSION, "row_group_size": parts.ROW_GROUP_ROWS}
            put(file, parts.parquet_bytes(rows, **options), sync=False)
            return lake_files.reported_files(folder, {file.name: rows.num_rows})

        return self.append_files(name, rows.schema, write, application, batch, describe=describe)

    def read(
        self,
        spark: "SparkSession",
        name: str,
        *,
        version: int | None = None,
        files: Sequence[str] | None = None,
    ) -> "DataFrame":
        """One version of the table, or some files of it, as a DataFrame.

        A query reads only its columns, in the files whose partition and statistics can match.
        In a session with Delta's catalog, Delta reads the table. Any other session raises
        LakeError for a table with column mapping, or with rows in deletion vectors.
        """
        from orderwire.pipeline.storage import scans

        table = self.snapshot(name, version)
        schema = self._columns(name, table)
        if name in TABLES and files is not None:
            if table is not None:
                features.check_readable(table, files)
            return lake_files.read_parquet(spark, schema, files)
        return scans.read_table(spark, table, schema, files)

    def read_arrow(
        self, name: str, *, version: int | None = None, columns: list[str] | None = None
    ) -> pa.Table:
        """Read the table as Arrow, without Spark. Meant for results, not for large tables."""
        table = self.snapshot(name, version)
        schema = self._columns(name, table)
        partitions = self.partitions(name, table.version()) if table else {}
        return parts.dataset(sorted(partitions), schema, partitions).to_table(columns)

    def _columns(self, name: str, table: Snapshot | None) -> pa.Schema:
        if name in TABLES:
            return TABLES[name].schema
        if table is None:
            raise self._missing(name)
        return table.columns

    def clean(self, name: str, application: str) -> list[str]:
        """Remove the folders of this application's uncommitted batches after a crash; return them.

        Only the application's writer may call this, and only between batches.
        """
        home = self.path(name) / "data" / application
        if isinstance(home, S3Path):  # a writer whose lease has expired may still commit them
            return []
        last = self.recorded(name, application)
        live = {Path(file).parent for file in self.statistics(name)}
        orphans = [
            folder
            for folder in (sorted(home.iterdir()) if home.is_dir() else [])
            if not folder.name.isdigit() or last is None or int(folder.name) > last
            if folder not in live
        ]
        for folder in orphans:
            shutil.rmtree(folder)
        return [str(folder) for folder in orphans]

    def _done(self, name: str, table: Snapshot, application: str, batch: int) -> Appended | None:
        """The outcome of a batch that the table holds already."""
        last = table.transaction_version(application)
        if last is None or last < batch:
            return None
        files = tuple(self.batch_files(name, application, batch))
        return Appended(skipped=True, rows=0, files=files, version=table.version())

    def _commit(
        self,
        name: str,
        table: Snapshot,
        application: str,
        batch: int,
        files: Sequence[Location],
        describe: Describe | None,
        removed: Sequence[str] | None = None,
        schema: pa.Schema | None = None,
    ) -> Appended:
        """Commit the files of a written batch to the table.

        `table` is the snapshot from before the batch was written, so an intervening commit by a
        stale writer of the same application is detected as a conflict. With `removed`, so is any
        intervening change of files, and with `schema` any commit at all.
        """
        actions, added = batches.file_actions(table, files, removed or ())
        recorded = table.transaction_version(application) if removed is None else None
        metadata = {"application": application, **(describe(added) if describe else {})}
        properties = CommitProperties(
            custom_metadata={COMMIT_KEY: metadata},
            app_transactions=[Transaction(application, batch)],
        )

        def is_unaffected(newer: Snapshot) -> bool:
            definition.check_unconstrained(name, newer)
            if removed is None:
                may_follow = newer.transaction_version(application) == recorded
            else:
                may_follow = schema is None and batches.only_metadata_changed(table, newer)
            if not may_follow:
                return False
            if removed:
                features.check_removable(name, newer)
            if isinstance(describe, batches.Guarded):
                describe.recheck()
            batches.check_present(files)
            return True

        try:
            committed = self.commit_actions(name, table, actions, properties, is_unaffected, schema)
        except CommitFailedError as error:
            if removed is not None:
                raise
            if self.recorded(name, application) == recorded:
                raise TableChangedError(
                    f"batch {batch} of {application!r} was not committed, because the definition "
                    f"of {self.path(name)} changed while it was written; run again"
                ) from None
            raise LakeError(
                f"batch {batch} of {application!r} was not committed to {self.path(name)}: {error}."
                " Is another writer using the same application id?"
            ) from None
        rows = sum(file["num_records"] for file in added.values())
        return Appended(skipped=False, rows=rows, files=tuple(added), version=committed.version())

    def commit_actions(
        self,
        name: str,
        table: Snapshot,
        actions: Sequence[commits.Action],
        properties: CommitProperties = commits.ALONE,
        is_unaffected: Callable[[Snapshot], bool] = lambda _: False,
        schema: pa.Schema | None = None,
    ) -> Snapshot:
        """Internal: commit after a version, or after a later one that `is_unaffected` accepts.

        Raises CommitFailedError, also if the later one has other types or is another table.
        """
        attempts = 0
        while True:
            try:
                committed = commits.commit(table, actions, properties, schema)
            except CommitFailedError:
                attempts += 1
                self.unpin(name)
                newer = self.snapshot(name)
                if attempts == _COMMIT_ATTEMPTS_MAX or newer is None:
                    raise
                if not batches.takes_files_of(newer, table) or not is_unaffected(newer):
                    raise
                table = newer
            else:
                self._newest[name] = committed
                return committed

    def set_properties(
        self,
        name: str,
        table: Snapshot,
        properties: Mapping[str, str],
        schema: Schema | None = None,
    ) -> Snapshot:
        """Internal: commit new metadata directly after a version. Raises CommitFailedError."""
        try:
            altered = self._newest[name] = commits.alter(table, properties, schema)
        except CommitFailedError:
            self.unpin(name)
            raise
        return altered

    def sync_log(self, name: str, versions: Iterable[int]) -> None:
        """Make commits durable: deltalake syncs nothing itself."""
        if isinstance(log := self.path(name) / "_delta_log", Path):
            suffixes = ("json", "checkpoint.parquet")
            written = [log / f"{number:020}.{suffix}" for number in versions for suffix in suffixes]
            lake_files.sync_files([f for f in (*written, log / "_last_checkpoint") if f.exists()])

    def batch_folder(self, name: str, application: str, batch: int) -> Location:
        """The folder for the data files of a batch."""
        if not _APPLICATION.fullmatch(application):
            raise LakeError(
                f"application id {application!r} is invalid: expected letters, digits, . _ -"
            )
        assert batch >= 0, f"batch {batch}"
        return self.path(name) / "data" / application / str(batch)

    def create(
        self,
        name: str,
        schema: pa.Schema,
        *,
        partition_by: Sequence[str] = (),
        properties: Mapping[str, str] | None = None,
    ) -> DeltaTable:
        """Create a table, or add the fields that it lacks. Raises LakeError if a type differs.

        `partition_by` applies to a new table, and `properties` also to an existing one.
        """
        wanted = dict(properties or {})
        table = self.prepare(name, schema, partition_by=partition_by, properties=wanted)

        def configure(delta: DeltaTable) -> None:
            delta.alter.set_table_properties(wanted, raise_if_not_exists=False)

        if not wanted.items() <= table.metadata().configuration.items():
            delegated.commit(self, name, configure)
        return self.delta(name)

    def prepare(
        self,
        name: str,
        schema: pa.Schema,
        *,
        partition_by: Sequence[str] = (),
        properties: Mapping[str, str] | None = None,
    ) -> Snapshot:
        """Internal: like `create`, but cheap enough for every batch.

        An existing table does not get Delta's own properties, which may need a table feature.
        """
        self.declare(name)
        try:
            wanted = Schema.from_arrow(schema)
        except Exception as error:  # deltalake raises the base class
            raise LakeError(f"table {name} cannot store these columns: {error}") from None
        if (table := self.snapshot(name)) is None:
            definition.check_partition_columns(name, schema, partition_by)
            delegated.create(
                self.path(name),
                schema=wanted,
                name=name,
                partition_by=list(partition_by) or None,
                raise_if_key_not_exists=False,
                configuration={
                    **(properties or {}),
                    **statistics.CHECKED,
                    commits.CHECKPOINT_INTERVAL: str(self._checkpoint_interval()),
                    statistics.PROPERTY: ",".join(
                        definition.default_statistics(name, wanted, partition_by)
                    ),
                },
            )
            self.unpin(name)
        own = {k: v for k, v in (properties or {}).items() if not k.startswith("delta.")}
        table = self._extend(name, table or self.existing(name), wanted, own)
        if definition.wanted_statistics(name, table) != statistics.listed_columns(table):
            self.repair(name)
            return self.existing(name)
        return table

    def _checkpoint_interval(self) -> int:
        """Return a new table's interval, which only a few of this writer's tables share.

        A fleet's tables commit together, so one batch would otherwise wait for all checkpoints.
        """
        group = sum(map(bool, list(self._newest.values()))) // _TABLES_PER_INTERVAL
        return CHECKPOINT_COMMITS - group % (CHECKPOINT_COMMITS // 2)

    def _extend(
        self, name: str, table: Snapshot, wanted: Schema, properties: Mapping[str, str]
    ) -> Snapshot:
        """Add the fields and the properties that the table lacks, in one commit."""
        for _ in range(_COMMIT_ATTEMPTS_MAX):
            features.check_writable(table)
            definition.check_unconstrained(name, table)
            schema = definition.extended(table, wanted, name)
            if schema is None and properties.items() <= table.metadata().configuration.items():
                return table
            with suppress(CommitFailedError):
                self.set_properties(name, table, properties, schema)
            table = self.existing(name)
        raise InterferenceError(f"other programs keep committing to table {name}; run again")

    def repair(self, name: str, *, force: bool = False) -> int:
        """Rewrite a table's statistics if they can mislead a filter, or in any case with `force`.

        It also replaces corrupt checkpoints. No row or data file changes. Returns the number of
        files whose statistics were rewritten.
        """
        self.repair_log(name, force=force)
        known: dict[tuple[str, ...], AddAction] = {}

        def describe(columns: list[str], table: Snapshot, path: str) -> AddAction:
            if (key := (path, *columns)) not in known:
                known[key] = batches.restated(table, path, columns)
            return known[key]

        for _ in range(REPAIR_ATTEMPTS_MAX):
            if (table := self.snapshot(name)) is None:
                return 0
            listed = statistics.listed_columns(table)
            if (columns := definition.wanted_statistics(name, table)) == listed and not force:
                return 0
            features.check_readable(table)
            with ThreadPoolExecutor(_FOOTER_THREADS) as pool:
                actions = list(pool.map(partial(describe, columns, table), table.files))
            # Any commit in between may have removed one of the files, or added another.
            try:
                if actions:
                    table = self.commit_actions(name, table, actions)
                if columns != listed:
                    self.set_properties(name, table, {statistics.PROPERTY: ",".join(columns)})
            except CommitFailedError:
                continue
            return len(actions)
        raise LakeError(
            f"the statistics of table {name} were not repaired, because other programs keep "
            "committing to it; pause them and run again"
        )


def spark_schema(name: str) -> "StructType":
    """Return a built-in table's schema in Spark's types."""
    from orderwire.pipeline.spark import compat

    return compat.spark_schema(_settings(name).schema)


def _settings(name: str) -> TableSettings:
    settings = TABLES.get(name)
    if settings is None:
        raise LakeError(f"{name!r} is not one of the built-in tables: {', '.join(TABLES)}")
    return settings


def _check_columns(name: str, given: "StructType", wanted: "StructType") -> None:
    have = {field.name: field.dataType.simpleString() for field in given}
    want = {field.name: field.dataType.simpleString() for field in wanted}
    wrong = [
        f"{column} is {have.get(column, 'missing')}, expected {kind}"
        for column, kind in want.items()
        if have.get(column) != kind
    ]
    wrong += [f"{column} is not one of its columns" for column in have if column not in want]
    if wrong:
        raise LakeError(f"table {name}: {'; '.join(wrong)}")


@contextmanager
def _detecting_interference(name: str) -> Iterator[None]:
    try:
        yield
    except CommitFailedError as error:
        raise InterferenceError(
            f"table {name} was changed while its files were rewritten ({error}); run again"
        ) from None
