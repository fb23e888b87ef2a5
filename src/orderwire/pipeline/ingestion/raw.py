"""Ingests records undecoded into the table `raw_messages`."""

import hashlib
import traceback
from collections.abc import Mapping
from contextlib import ExitStack
from functools import partial

from pyspark.errors import StreamingQueryException
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F

from orderwire.pipeline.errors import InterferenceError, OptionError, PipelineError
from orderwire.pipeline.ingestion.loop import BATCH_ROWS_PER_CORE, Destination, admit_per_topic
from orderwire.pipeline.ingestion.planner import IngestBatch, Planner
from orderwire.pipeline.ingestion.replaced_commits import commit_again
from orderwire.pipeline.ingestion.resume import Resume
from orderwire.pipeline.ingestion.selection import TopicSelection
from orderwire.pipeline.ingestion.shares import copy_records
from orderwire.pipeline.ingestion.topic_source import OWN_FORMAT, TopicSource
from orderwire.pipeline.journal.journal import RAW, Append
from orderwire.pipeline.journal.log import IngestLog
from orderwire.pipeline.log import shares
from orderwire.pipeline.log.offsets import Offsets
from orderwire.pipeline.spark import compat
from orderwire.pipeline.spark.jobs import described, map_tasks
from orderwire.pipeline.storage import lake_files
from orderwire.pipeline.storage.lake import Lake
from orderwire.pipeline.storage.tables import TABLES

LOCKS_MAX = 16
"""Topics and patterns that an ingest locks. On S3 each lock is a thread that renews a lease."""


def raw_rows(messages: DataFrame) -> DataFrame:
    """Messages of a topic as rows of `raw_messages`."""
    exact = "timestampMs" in messages.columns
    return messages.select(
        "topic",
        "partition",
        "offset",
        (F.col("timestampMs") if exact else F.unix_millis("timestamp")).alias("timestamp_ms"),
        F.col("timestampType").alias("timestamp_type"),
        "key",
        "value",
        *(["headers"] if "headers" in messages.columns else []),
    )


class RawMessages(Destination):
    """The destination of undecoded records.

    Ingests of different topics share the table, and take turns to commit.
    """

    table = RAW
    planner: Planner

    def __init__(self, spark: SparkSession, source: TopicSource, lake: Lake) -> None:
        self.spark = spark
        self.source = source
        self.lake = lake
        has_jvm = compat.has_jvm(spark)
        self._is_copied = self.table == RAW and has_jvm and source.format == OWN_FORMAT
        """Whether tasks write the records to Parquet themselves, without a DataFrame."""

    @property
    def _cores(self) -> int:
        """The number of task slots, which changes as a cluster's executors come and go."""
        return self.spark.sparkContext.defaultParallelism if compat.has_jvm(self.spark) else 1

    @property
    def title(self) -> str:
        """See `Destination.title`."""
        return f"table {self.table}"

    def lock(self, selection: TopicSelection, held: ExitStack) -> tuple[Lake, str]:
        """See `Destination.lock`."""
        locks = {}
        for pattern in selection.patterns:
            digest = hashlib.sha256(pattern.encode(errors="replace")).hexdigest()
            locks[f"{self.table}.{digest[:32]}"] = pattern
        for topic in sorted(selection.named):
            locks[IngestLog(self.lake, topic, trace=self.table != RAW).name] = topic
        for name in list(locks)[:LOCKS_MAX]:
            held.enter_context(self.lake.lock(name, f"ingest of topic {locks[name]}"))
        return self.lake, self.table

    def open(self, planner: Planner) -> None:
        """See `Destination.open`."""
        self.planner = planner
        if self.table == RAW:
            with self.lake.files_lock(RAW):
                planner.refresh()
                commit_again(planner.journal)

    def add_topics(self, plans: Mapping[str, Resume]) -> None:
        """Do nothing, because a topic needs only its position."""

    def admit(self, starts: Offsets, ends: Offsets) -> Offsets:
        """See `Destination.admit`."""
        rows_max = BATCH_ROWS_PER_CORE * self._cores
        return admit_per_topic(starts, ends, self.source.rows_max, rows_max)

    def tables(self) -> list[tuple[Lake, str]]:
        """See `Destination.tables`."""
        return [(self.lake, table) for table in self.planner.journal.tables]

    def land(self, batch: IngestBatch) -> None:
        """Commit a batch. Raises PipelineError, or else StreamingQueryException; see `ingest`."""
        try:
            if not batch.ranges:
                self.land_frame(batch, None)
            elif self._is_copied:
                self._copy(batch)
            elif self.planner.ledger.is_filtered:
                raise OptionError(
                    "excluding topics within a shared Kafka topic, or selecting only some, needs "
                    "format orderwire and a session with its own JVM; choose them in the bridge"
                )
            else:
                self.land_frame(batch, self.source.read_ranges(self.spark, batch.ranges))
        except PipelineError:
            raise
        except Exception as error:
            raise StreamingQueryException(traceback.format_exc()) from error

    def land_frame(self, batch: IngestBatch, messages: DataFrame | None) -> None:
        """Commit a batch whose records, if it has any, a data source reads."""
        rows = None if messages is None else raw_rows(messages)
        with self.lake.files_lock(RAW):
            self.planner.refresh()
            self.planner.commit(batch, self.planner.journal.claim(), self.appender(rows))

    def appender(self, rows: DataFrame | None) -> Append:
        """Return the function that commits these rows, or no rows if they are None."""
        if rows is not None:
            return partial(self.lake.append_batch, self.table, rows)
        return partial(self.lake.append_files, self.table, TABLES[self.table].schema, lambda _: ())

    def _copy(self, batch: IngestBatch) -> None:
        planner = self.planner
        journal = self.planner.journal
        number = journal.claim()
        folder = journal.folder(number)
        client = tuple(self.source.native_settings().items())
        parts = shares.divide(client, batch.ranges, batch.record_bytes, self._cores)
        task = partial(copy_records, folder, planner.record_filter)
        with described(self.spark, f"batch {number}"):
            reports = map_tasks(self.spark, task, planner.without_known(parts))
        rows = {name: count for written, _ in reports for name, count in written.items()}
        batch.arrivals = [parcel for _, parcels in reports for parcel in parcels]
        with self.lake.files_lock(RAW):
            planner.refresh()
            if journal.is_taken(number):
                number = journal.claim()
                if not all((folder / name).exists() for name in rows):
                    raise InterferenceError(f"a vacuum has deleted files in {folder}; run again")
            files = lake_files.reported_files(folder, rows)
            append = partial(self.lake.append_files, RAW, TABLES[RAW].schema, lambda _: files)
            planner.commit(batch, number, append)
