"""Streams a running trace's metrics into the lake, one row per metric and closed window.

The lake keeps sums and a KLL sketch per window, so that any set of windows can be merged: means
come from sums, variances from sums of squares, and quantiles from sketches.
"""

from pyspark.sql import DataFrame
from pyspark.sql import functions as F
from pyspark.sql.streaming.query import StreamingQuery

from orderwire.base.tabular.locations import Location, locate
from orderwire.pipeline.analysis.metrics import event_steps, window_columns, with_quantiles
from orderwire.pipeline.ingestion.checkpoints import (
    application_of,
    applications_of,
    check_topic,
    start_checked,
)
from orderwire.pipeline.log.topic_probe import TopicProbe
from orderwire.pipeline.spark import compat
from orderwire.pipeline.storage.hadoop import hadoop_path
from orderwire.pipeline.storage.lake import Lake
from orderwire.trace.schema import IDENTITY_COLUMNS

_METRICS = (
    ("messages", "1", "messages", "messages"),
    ("copies", "1", "copies", "messages"),
    ("control_bytes", "B", "control_bytes", "messages"),
    ("payload_bytes", "B", "payload_bytes", "messages"),
    ("delivered", "1", "delivered", "delivered"),
    ("late", "1", "late", "late"),
    ("expired", "1", "expired", "expired"),
    ("overtaken", "1", "overtaken", "overtaken"),
    ("delay_sum", "us", "delay_sum", "delays"),
    ("delay_squares", "us²", "delay_squares", "delays"),
    ("delay_min", "us", "delay_min", "delays"),
    ("delay_max", "us", "delay_max", "delays"),
    ("delay_p50", "us", "delay_p50_us", "delays"),
    ("delay_p99", "us", "delay_p99_us", "delays"),
)
"""Metric, unit, column of the value, column of the number of samples."""
_SKETCHED = "delay_p50"
"""The metric whose row carries the window's sketch."""


def closed_windows(events: DataFrame, *, window: str, lateness: str) -> DataFrame:
    """Aggregate a stream of events per run and window, counting every event once.

    A window closes when the stream's event time is `lateness` past its end. Events that arrive
    later are dropped. The state consists of the open windows and the deduplication keys of the same
    period.
    """
    compat.require_sketches("a stream of window metrics (metrics --follow)")
    once = (
        events.withColumn("at", F.timestamp_micros(F.expr("time_ns div 1000")))
        .withWatermark("at", lateness)
        .dropDuplicatesWithinWatermark(list(IDENTITY_COLUMNS))
    )
    delay = F.col("delay_us")
    delays = [
        F.sum(delay).alias("delay_sum"),
        F.sum(delay.cast("double") * delay).alias("delay_squares"),
        F.min(delay).alias("delay_min"),
        F.max(delay).alias("delay_max"),
    ]
    sums = (
        event_steps(once, "at")
        .groupBy("run_id", F.window("at", window).alias("window"))
        .agg(*window_columns(), *delays)
    )
    return with_quantiles(sums)


def window_rows(windows: DataFrame) -> DataFrame:
    """Closed windows as rows of the lake's table `metrics`."""
    values = F.array(
        *(
            F.struct(
                F.lit(metric).alias("metric"),
                F.lit(unit).alias("unit"),
                F.col(value).cast("double").alias("value"),
                F.col(samples).alias("samples"),
                (F.col("sketch") if metric == _SKETCHED else F.lit(None).cast("binary")).alias(
                    "sketch"
                ),
            )
            for metric, unit, value, samples in _METRICS
        )
    )
    start_us = F.unix_micros("window.start")
    end_us = F.unix_micros("window.end")
    return (
        windows.select(
            "run_id",
            F.lit(None).cast("int").alias("member"),
            (start_us * 1_000).alias("window_start_ns"),
            ((end_us - start_us) * 1_000).alias("window_ns"),
            F.inline(values),
        )
        .where(F.col("value").isNotNull())
        .select(
            "run_id", "member", "window_start_ns", "window_ns",
            "metric", "unit", "value", "samples", "sketch",
        )
    )  # fmt: skip


def start_window_metrics(
    events: DataFrame,
    lake: Lake,
    checkpoint: Location | str,
    *,
    window: str = "1 second",
    lateness: str = "5 seconds",
    every: str | None = None,
    probe: TopicProbe | None = None,
) -> StreamingQuery:
    """Start the query that writes each closed window to the lake exactly once.

    `every` is the interval between micro-batches. With None, the query ends when it has read the
    existing events. With the `probe` of the events' topic, the query fails if that topic is
    recreated.
    """
    folder = locate(checkpoint)

    def check(_files: object) -> dict[str, str]:
        check_topic(folder, probe)
        return {}

    def land(windows: DataFrame, batch: int) -> None:
        application = application_of(folder)
        rows = window_rows(windows)
        if set(applications_of(lake, "metrics", folder.name)) - {application}:
            # The checkpoint was replaced, so the stream repeats windows that the table holds.
            known = lake.read(windows.sparkSession, "metrics").where(F.col("member").isNull())
            rows = rows.join(
                known, ["run_id", "window_start_ns", "window_ns", "metric", "unit"], "left_anti"
            )
        lake.append_batch("metrics", rows, application, batch, describe=check)

    writer = (
        closed_windows(events, window=window, lateness=lateness)
        .writeStream.queryName("window metrics")
        .foreachBatch(land)
        .outputMode("append")
        .option("checkpointLocation", hadoop_path(events.sparkSession, folder))
    )
    if every is None:
        compat.require_available_now(events.sparkSession)
        writer = writer.trigger(availableNow=True)
    else:
        writer = writer.trigger(processingTime=every)
    return start_checked(lake, ["metrics"], folder, writer.start, probe)
