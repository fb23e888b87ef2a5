"""Joins tables as of a time.

The rows of all tables are divided into time slices of about equal size. In each slice, a window
function gives every left row the closest row before or after it. A match may lie in another slice,
so each slice also receives, per key, the closest rows beyond its edges. No step compares all pairs
of rows, or gives all rows of a key to one task.
"""

import math
from collections.abc import Mapping, Sequence
from datetime import timedelta
from functools import reduce
from typing import Literal

from pyspark.sql import Column, DataFrame, Window
from pyspark.sql import functions as F

from orderwire.pipeline.errors import OptionError
from orderwire.pipeline.queries.alignment_inputs import Inputs
from orderwire.pipeline.spark import compat

TASK_ROWS = 1_000_000
SLICES_PER_TASK = 32
"""Slices are assigned by hash, so tasks are of similar size only if each has many."""
SLICES_MAX = 8_192
_BEFORE = -1
_AFTER = 1
_SIDES = {"backward": (_BEFORE,), "forward": (_AFTER,), "nearest": (_BEFORE, _AFTER)}


def align(
    left: DataFrame,
    *others: DataFrame | Mapping[str, DataFrame] | Sequence[DataFrame],
    on: str = "_time",
    by: str | Sequence[str] | None = None,
    tolerance: timedelta | str | float | None = None,
    direction: Literal["backward", "forward", "nearest"] = "backward",
    allow_exact_matches: bool = True,
) -> DataFrame:
    """Add to each row of `left` the closest row in time of each other table.

    The result has the rows of pandas' `merge_asof`, in no particular order. The inputs need not be
    sorted. A row without a time matches nothing. The call runs one Spark job, which reads `on`.

    Args:
        left: The result has each of its rows once, with nulls where there is no match.
        others: DataFrames, or a dictionary of them by name. A column whose name is taken gets the
            suffix `_NAME`, or else the table's position: `_2`, `_3` and so on. The data source's
            rows for records that did not fit its schema match nothing.
        on: The timestamp, date, integer or floating-point column of all tables.
        by: The columns that must be equal; null equals null. By default `_robot`, if the tables
            have it. `[]` matches across robots.
        tolerance: The largest distance of a match, inclusive: a `timedelta` or text such as
            `"50ms"`, or a number if `on` is one. By default there is no limit.
        direction: `backward` takes the last row at or before the time, `forward` the first at or
            after it, and `nearest` the closer of these, or the earlier if they are equally close.
        allow_exact_matches: Whether a row with the same time can match.

    Raises:
        OptionError: An argument is invalid, or a column is missing or has an unsuitable type.
    """
    if direction not in _SIDES:
        raise OptionError(f"direction must be backward, forward or nearest, not {direction!r}")
    inputs = Inputs(left, others, on, by)
    limit = inputs.distance_limit(tolerance)
    rows, tasks = _sliced(inputs.stacked())
    sides = _SIDES[direction]
    edges = [_edge_rows(rows, inputs, side) for side in sides]
    rows = reduce(_union, edges, rows.withColumn("edge", F.lit(0)))
    rows = rows.repartition(tasks, "slice", *inputs.keys)

    for side in sides:
        rows = _with_closest(rows, inputs, side, allow_exact_matches)
    matches = {
        other: _match([F.col(_closest(other, side)) for side in sides], inputs, limit)
        for other in inputs.others
    }
    return inputs.unstacked(rows.where("is_left").withColumns(matches))


def _union(first: DataFrame, second: DataFrame) -> DataFrame:
    return first.unionByName(second, allowMissingColumns=True)


def _sliced(rows: DataFrame) -> tuple[DataFrame, int]:
    """Add the column `slice`, which ascends with the time, and choose the number of tasks."""
    fractions = _doubles([at / SLICES_MAX for at in range(1, SLICES_MAX)])
    quantiles = F.percentile_approx(F.col("time").cast("double"), fractions, 4 * SLICES_MAX)
    ((count, times),) = rows.agg(F.count("*"), quantiles.alias("times")).collect()
    tasks = max(_parallelism(rows), math.ceil(count / TASK_ROWS))
    stride = max(1, SLICES_MAX // (tasks * SLICES_PER_TASK))
    starts = sorted(set((times or [])[stride - 1 :: stride])) or [0.0]

    # A binary search, which counts the starts up to the row's time.
    listed = _doubles(starts)
    steps = F.lit([1 << bit for bit in reversed(range(len(starts).bit_length()))])

    def advance(found: Column, step: Column) -> Column:
        is_reached = F.get(listed, found + step - 1) <= F.col("time").cast("double")
        return F.when(is_reached, found + step).otherwise(found)

    # Rows without a time match nothing, so they may go to any task.
    any_slice = F.pmod("position", F.lit(tasks * SLICES_PER_TASK))
    by_time = F.aggregate(steps, F.lit(0), advance)
    return rows.withColumn("slice", F.when(F.isnull("time"), any_slice).otherwise(by_time)), tasks


def _doubles(values: Sequence[float]) -> Column:
    """Return a constant array of doubles.

    As text, it takes one call of the JVM instead of one per value.
    """
    return F.split(F.lit(",".join(map(repr, values))), ",").cast("array<double>")


def _parallelism(rows: DataFrame) -> int:
    spark = rows.sparkSession
    configured = spark.conf.get("spark.sql.shuffle.partitions") or ""
    cores = spark.sparkContext.defaultParallelism if compat.has_jvm(spark) else 1
    return max(2, cores, int(configured) if configured.isdigit() else 1)


def _approaching(side: int, column: str) -> Column:
    """Sort so that the rows on this side of a row precede it."""
    return F.asc(column) if side == _BEFORE else F.desc(column)


def _edge_rows(rows: DataFrame, inputs: Inputs, side: int) -> DataFrame:
    """Return a row per key and slice, with each table's closest row on one side of the slice."""
    outermost = F.max_by if side == _BEFORE else F.min_by
    order = F.struct("time", "position")
    per_slice = rows.groupBy(*inputs.keys, "slice").agg(
        *(outermost(each, F.when(F.isnotnull(each), order)).alias(each) for each in inputs.others)
    )
    beyond = (
        Window.partitionBy(*inputs.keys)
        .orderBy(_approaching(side, "slice"))
        .rowsBetween(Window.unboundedPreceding, -1)
    )
    closest = {each: F.last(each, ignorenulls=True).over(beyond) for each in inputs.others}
    return per_slice.withColumns(closest | {"edge": F.lit(side)})


def _closest(other: str, side: int) -> str:
    return f"{other}_before" if side == _BEFORE else f"{other}_after"


def _with_closest(rows: DataFrame, inputs: Inputs, side: int, exact: bool) -> DataFrame:
    """Add each table's closest row on one side. Spark is linear only for a frame that grows."""
    passed = (
        Window.partitionBy("slice", *inputs.keys)
        .orderBy(
            _approaching(side, "edge"),
            _approaching(side, "time"),
            F.asc("is_left") if exact else F.desc("is_left"),
            _approaching(side, "position"),
        )
        .rowsBetween(Window.unboundedPreceding, Window.currentRow)
    )
    return rows.withColumns(
        {
            _closest(each, side): F.last(each, ignorenulls=True).over(passed)
            for each in inputs.others
        }
    )


def _match(candidates: Sequence[Column], inputs: Inputs, limit: float | None) -> Column:
    """Return the closer of one or two candidates, if it is within the limit."""

    def distance(candidate: Column) -> Column:
        return F.abs(F.col("time").cast(inputs.distance_type) - candidate["time"])

    chosen = candidates[0]
    for later in candidates[1:]:
        is_closer = chosen.isNull() | (distance(later) < distance(chosen))
        chosen = F.when(is_closer, later).otherwise(chosen)
    return F.when(F.isnotnull("time") if limit is None else distance(chosen) <= limit, chosen)
