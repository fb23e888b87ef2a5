"""The driver's part of `live_edge`, which executors import without the lake's libraries."""

from functools import partial

from pyspark.sql import SparkSession

from orderwire.pipeline.ingestion.history.live_edge import (
    LIVE_MS,
    RECORD_TIME,
    Edges,
    latest_readings,
)
from orderwire.pipeline.maintenance import operations
from orderwire.pipeline.maintenance.old_rows import bounds_ms
from orderwire.pipeline.spark.jobs import map_tasks
from orderwire.pipeline.storage.features import check_readable
from orderwire.pipeline.storage.lake import Lake

_US_PER_MS = 1_000


def find_edges(spark: SparkSession, lake: Lake, name: str) -> Edges:
    """Return the edges of a table, which has none if only imports write it."""
    if lake.snapshot(name) is None:
        return {}
    with operations.exclusively(lake, name):  # a running ingest postpones its vacuum
        table = lake.existing(name)
        bounds = {path: bounds_ms(file, RECORD_TIME) for path, file in table.files.items()}
        ends_ms = {path: own[1] for path, own in bounds.items() if own}
        newest_ms = max(ends_ms.values(), default=0)
        files = [path for path, end_ms in ends_ms.items() if end_ms >= newest_ms - LIVE_MS]
        check_readable(table, files)
        found = map_tasks(spark, partial(latest_readings, newest_ms - LIVE_MS), files)
    edges: dict[str, int] = {}
    for latest in found:
        for topic, time_us in latest.items():  # a device's clock may be ahead of the log's
            edges[topic] = max(time_us, edges.get(topic, (newest_ms + 1) * _US_PER_MS - 1))
    return edges
