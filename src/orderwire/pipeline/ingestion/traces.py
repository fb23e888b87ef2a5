"""Ingests trace topics into the tables `events` and `dests`.

Tracers publish at least once, so events are also deduplicated by (run, process, position, time).
"""

import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F

from orderwire.base.tabular.locations import remove_folder
from orderwire.pipeline.ingestion.planner import IngestBatch, Planner
from orderwire.pipeline.ingestion.raw import RawMessages, raw_rows
from orderwire.pipeline.ingestion.resume import Resume
from orderwire.pipeline.ingestion.trace_records import (
    bad_trace_records,
    decode_trace_records,
    destination_rows,
)
from orderwire.pipeline.journal.journal import DESTS, EVENTS, RAW
from orderwire.pipeline.journal.records import APPLICATION
from orderwire.pipeline.journal.state import Skipped
from orderwire.pipeline.spark.jobs import described
from orderwire.pipeline.storage.lake import Lake, spark_schema
from orderwire.pipeline.storage.lake_files import read_parquet, write_parquet
from orderwire.pipeline.storage.statistics import is_within
from orderwire.pipeline.storage.tables import TABLES
from orderwire.trace.schema import IDENTITY_COLUMNS

REJECTED = "_rejected"

Land = Callable[[DataFrame, int], None]


def trace_lock(lake: Lake) -> AbstractContextManager[None]:
    """Serialize the batches of all trace topics, which deduplicate against the same table."""
    return lake.files_lock("events")


def decoded_events(messages: DataFrame, *, skip_bad: bool = False) -> DataFrame:
    """Records of a trace topic as rows of `events`, as often as they were written."""
    records = messages.select("topic", "partition", "offset", "value")
    return records.mapInArrow(
        partial(decode_trace_records, skip_bad=skip_bad), spark_schema("events")
    )


def event_rows(messages: DataFrame, *, skip_bad: bool = False) -> DataFrame:
    """Records of a trace topic as rows of `events`, each event once."""
    return decoded_events(messages, skip_bad=skip_bad).dropDuplicates(list(IDENTITY_COLUMNS))


def dest_rows(events: DataFrame) -> DataFrame:
    """The intended copies of the sends among these events."""
    sends = events.where((F.col("kind") == "send") & (F.length("destinations") > 0))
    masks = sends.select("run_id", "source", "number", "destinations")
    return masks.mapInArrow(destination_rows, spark_schema("dests"))


def new_events(lake: Lake, events: DataFrame) -> DataFrame:
    """The events that the lake does not have.

    Looks only into files that may hold such keys, by their statistics: in the usual case, where
    positions grow, there are few or none.
    """
    lowest = {
        row.run_id: row.lowest
        for row in events.groupBy("run_id").agg(F.min("position").alias("lowest")).collect()
    }

    def may_hold(file: dict[str, Any]) -> bool:
        if any(file.get(name) is None for name in ("min.run_id", "max.run_id", "max.position")):
            return True
        return any(
            is_within(run, file["min.run_id"], file["max.run_id"])
            and file["max.position"] >= position
            for run, position in lowest.items()
        )

    files = lake.files_where("events", may_hold)
    if not files:
        return events
    known = lake.read(events.sparkSession, "events", files=files).select(*IDENTITY_COLUMNS)
    return events.join(known, list(IDENTITY_COLUMNS), "left_anti")


def land_trace(lake: Lake, application: str) -> Land:
    """Make the function that puts a micro-batch of trace records into `events` and `dests`.

    `dests` is derived from the events as they were committed, so a crash between the two commits
    is made good by the replay.
    """

    def land(messages: DataFrame, batch: int) -> None:
        spark = messages.sparkSession
        with trace_lock(lake):
            last = lake.recorded("events", application)
            if last is None or last < batch:
                with _deduplicated(lake, event_rows(messages)) as events:
                    files = lake.append_batch("events", events, application, batch).files
                _add_dests(spark, lake, application, batch, files)
            else:  # a replay: a compaction may have replaced the batch's files
                _rebuild_dests(spark, lake, application, batch)

    return land


@contextmanager
def _deduplicated(lake: Lake, events: DataFrame) -> Iterator[DataFrame]:
    if not lake.rows("events"):
        yield events
        return
    events.persist()
    try:
        yield new_events(lake, events)
    finally:
        events.unpersist()


def _add_dests(
    spark: SparkSession, lake: Lake, application: str, batch: int, files: Iterable[str]
) -> int:
    """Commit the destinations of the events in these files; return the rows added."""
    if chosen := list(files):
        dests = dest_rows(lake.read(spark, "events", files=chosen))
        return lake.append_batch("dests", dests, application, batch).rows
    return lake.append_table("dests", TABLES["dests"].schema.empty_table(), application, batch).rows


def _rebuild_dests(spark: SparkSession, lake: Lake, application: str, batch: int) -> int:
    """Derive `dests` from all events again; return by how many rows it grew."""
    before = lake.rows("dests")
    dests = dest_rows(lake.read(spark, "events"))
    return max(0, lake.append_batch("dests", dests, application, batch, replace=True).rows - before)


class Traces(RawMessages):
    """The destination of traces. `events` holds the position, and `dests` follows its commits."""

    table = EVENTS

    def open(self, planner: Planner) -> None:
        """See `Destination.open`."""
        super().open(planner)
        with trace_lock(self.lake):
            self._finish_last_batch()

    def add_topics(self, plans: Mapping[str, Resume]) -> None:
        """Derive `dests` again if one of the tables was changed."""
        if any(plan.rebuild_dests for plan in plans.values()):
            planner = self.planner
            with trace_lock(self.lake):
                planner.refresh()
                planner.commit(planner.plan({}), planner.journal.claim(), self.appender(None))
                self._finish_last_batch()

    def land_frame(self, batch: IngestBatch, messages: DataFrame | None) -> None:
        """See `RawMessages.land_frame`."""
        planner = self.planner
        lake = self.lake
        skip_bad = self.planner.recovery.skip_bad_records
        with trace_lock(lake), ExitStack() as held:
            self._finish_last_batch()
            number = planner.journal.claim()
            held.enter_context(described(self.spark, f"batch {number}; store events"))
            events = None
            if messages is not None:
                for topic in batch.topics if skip_bad else ():
                    bad = self._save_bad_records(topic, number, messages)
                    planner.include(batch, topic, skipped=batch.states[topic].skipped + bad)
                decoded = event_rows(messages, skip_bad=skip_bad)
                events = held.enter_context(_deduplicated(lake, decoded))
            files = planner.commit(batch, number, self.appender(events)).files
            planner.totals.rows[DESTS] += _add_dests(self.spark, lake, APPLICATION, number, files)

    def _finish_last_batch(self) -> None:
        """Give `dests` the last commit of `events`, if it lacks it."""
        self.planner.refresh()
        lake = self.lake
        journal = self.planner.journal
        number = journal.records.newest()
        held = lake.recorded(DESTS, APPLICATION)
        if number == held:
            return
        if number is None or (held is not None and held > number):  # `events` has lost commits
            number = journal.claim()
            journal.commit(self.appender(None), number, {})
        last = journal.last
        files = lake.batch_files(EVENTS, APPLICATION, number)
        if last and last.previous == held and 0 < len(files) == len(last.files):
            added = _add_dests(self.spark, lake, APPLICATION, number, files)
        else:
            added = _rebuild_dests(self.spark, lake, APPLICATION, number)
        self.planner.totals.rows[DESTS] += added

    def _save_bad_records(self, topic: str, batch: int, messages: DataFrame) -> tuple[Skipped, ...]:
        """Write a topic's records that are not traces to a folder of their own."""
        home = Path(REJECTED, self.planner.journal.log(topic).name)
        place = home / f"{batch}-{uuid.uuid4().hex[:8]}"
        schema = spark_schema(RAW).add("error", "string")
        own = raw_rows(messages).where(F.col("topic") == topic)
        files = write_parquet(own.mapInArrow(bad_trace_records, schema), self.lake.root / place)
        if not files:
            remove_folder(self.lake.root / place)
            return ()
        saved = read_parquet(messages.sparkSession, TABLES[RAW].schema, [*map(str, files)])
        ranges = saved.groupBy("partition").agg(
            F.min("offset").alias("start"),
            (F.max("offset") + 1).alias("end"),
            F.count("offset").alias("records"),
        )
        return tuple(
            Skipped(topic=topic, reason="bad_record", saved_in=str(place), **row.asDict())
            for row in sorted(ranges.collect())
        )
