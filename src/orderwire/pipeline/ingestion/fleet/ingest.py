"""Ingests the topics of many robots into one typed table per topic or type, exactly once."""

from collections.abc import Callable, Iterable
from threading import Event
from typing import Literal

import msgspec
from pyspark.sql import SparkSession

from orderwire.pipeline.decoding.options import TypeFiles
from orderwire.pipeline.ingestion.fleet.destination import FleetDestination
from orderwire.pipeline.ingestion.loop import IngestLoop
from orderwire.pipeline.ingestion.options import IngestOptions
from orderwire.pipeline.ingestion.progress import Progress
from orderwire.pipeline.ingestion.resume import Recovery
from orderwire.pipeline.ingestion.topic_source import TopicSource
from orderwire.pipeline.journal.state import Skipped
from orderwire.pipeline.maintenance.settings import Maintenance
from orderwire.pipeline.storage.lake import Lake


class FleetIngested(msgspec.Struct, frozen=True):
    """What `ingest_fleet` did."""

    rows: dict[str, int]
    """Rows added, by table, including dead-letter tables."""
    skipped: tuple[Skipped, ...]
    """The gaps that it skipped on request."""


def ingest_fleet(
    spark: SparkSession,
    source: TopicSource,
    lake: Lake,
    *,
    topics: Iterable[str] | str = (),
    table_per: Literal["topic", "type"] = "topic",
    topic_pattern: str | None = None,
    interval_s: float | Literal["auto"] | None = None,
    stop: Event | None = None,
    recovery: Recovery | None = None,
    retry_dead_letters: bool = False,
    types: TypeFiles = (),
    charset: str | None = None,
    time_field: Iterable[str] | str = (),
    time_zone: Iterable[str] | str | None = None,
    maintenance: Maintenance | None = None,
    on_progress: Callable[[Progress], None] | None = None,
    exclude: Iterable[str] | str = (),
    alarm_topics: Iterable[str] | str = (),
    trim_headers: bool = False,
) -> FleetIngested:
    """Decode the records that the lake lacks into a table per topic or type, each exactly once.

    A topic's name is taken without its bridge's prefix, which becomes the column `_robot`.

    Args:
        spark: A session with its own JVM, not Spark Connect.
        source: The brokers.
        lake: The lake that holds the tables. It has one such ingest.
        topics: Names, or patterns such as `fleet/**`, which also match topics that appear later.
        table_per: With `topic`, `imu/data` becomes table `imu.data`. With `type`, it becomes
            `sensor_msgs.msg.Imu`, if it has a schema.
        topic_pattern: Also the topics that match this regular expression.
        interval_s: Keep running, also through outages, and look for new records at this
            interval. By default, return after the records that exist now.
            With `"auto"`, commit when there is enough data, after five minutes, or soon after an
            alarm or a window.
        stop: Once set, return after the current batch. With `"auto"`, first commit the records
            that wait.
        recovery: Conditions under which to continue instead of failing.
        retry_dead_letters: First decode the topics' dead letters again, in all tables.
        types: As for `ingest_table`.
        charset: As for `ingest_table`.
        time_field: As for `ingest_table`.
        time_zone: As for `ingest_table`.
        maintenance: As for `ingest_table`.
        on_progress: As for `ingest_table`.
        exclude: As for `ingest_table`.
        alarm_topics: As for `ingest_table`.
        trim_headers: As for `ingest_table`.

    Raises:
        PipelineError: An argument is invalid, or a topic cannot be continued exactly once.
        Py4JJavaError: A task failed; `spark.failures.cause_of` extracts the cause.
    """
    return run_fleet(spark, lake, IngestOptions.from_arguments(locals()))


def run_fleet(spark: SparkSession, lake: Lake, options: IngestOptions) -> FleetIngested:
    """Internal: `ingest_fleet`, with its options as one value."""
    options.check_typed(spark)
    loop = IngestLoop(spark, options)
    loop.run((options.wanted(may_appear=True), FleetDestination(spark, lake, options)))
    return FleetIngested(dict(+loop.totals.rows), tuple(loop.totals.skipped))
