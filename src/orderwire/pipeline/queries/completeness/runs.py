"""Reduces numbered rows to runs, in Spark SQL.

A run has the fields of a `Span`. Runs are merged within blocks of numbers first, so that many tasks
share one long stream, and then across the blocks.
"""

from collections.abc import Sequence

from pyspark.sql import Column, DataFrame, Row, Window
from pyspark.sql import functions as F

from orderwire.pipeline.sequences.spans import Span

BLOCK_NUMBERS = 2**18


def in_blocks(rows: DataFrame, keys: Sequence[str], number: str, tasks: int) -> DataFrame:
    """Add the column `block`, and shuffle once for all later steps within a block."""
    block = F.expr(f"{number} div {BLOCK_NUMBERS}")
    return rows.withColumn("block", block).repartition(tasks, *keys, "block")


def single_runs(rows: DataFrame, number: str, records: str = "1") -> DataFrame:
    """Make each row a run, given expressions for its number and its count."""
    values = number, number, "time_ms", "time_ms", "offset", "offset", records
    return rows.withColumns(dict(zip(Span._fields, map(F.expr, values), strict=True)))


def hull() -> list[Column]:
    """Return the aggregates that make one run of several."""
    return [
        F.expr(each)
        for each in (
            "min(first) as first",
            "max(last) as last",
            "min_by(first_ms, first) as first_ms",
            "max_by(last_ms, last) as last_ms",
            "min_by(first_offset, first) as first_offset",
            "max_by(last_offset, last) as last_offset",
            "sum(records) as records",
        )
    ]


def consecutive(runs: DataFrame, keys: Sequence[str]) -> DataFrame:
    """Merge the runs of each key that have no number between them."""
    for group in ([*keys, "block"], [*keys]):
        order = Window.partitionBy(*group).orderBy("first")
        is_apart = F.col("first") - 1 > F.lag("last").over(order)
        marked = runs.withColumn("is_new", is_apart)
        numbered = marked.withColumn("run", F.count_if("is_new").over(order))
        runs = numbered.groupBy(*group, "run").agg(*hull())
    return runs


def alike(runs: DataFrame, keys: Sequence[str]) -> DataFrame:
    """Merge each key's successive runs that have the same `fault`, and keep the first `error`."""
    for group in ([*keys, "block"], [*keys]):
        order = Window.partitionBy(*group).orderBy("first")
        marked = runs.withColumn("is_new", F.col("fault") != F.lag("fault").over(order))
        numbered = marked.withColumn("run", F.count_if("is_new").over(order))
        error = F.min_by("error", "first").alias("error")
        runs = numbered.groupBy(*group, "run", "fault").agg(*hull(), error)
    return runs


def span_of(run: Row) -> Span:
    """Convert a collected run."""
    return Span(*(run[name] for name in Span._fields))
