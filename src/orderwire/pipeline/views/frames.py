"""A view as a DataFrame. A filter on `topic` and `tag` reaches the table's scan."""

import time
from collections.abc import Callable
from functools import partial

import pyarrow as pa
from pyspark.sql import Column, DataFrame, SparkSession, Window
from pyspark.sql import functions as F

from orderwire.pipeline.account.report import GapReport
from orderwire.pipeline.decoding.formats.tags.columns import STORED
from orderwire.pipeline.errors import OptionError
from orderwire.pipeline.spark import compat
from orderwire.pipeline.spark.shipping import prepare_executors
from orderwire.pipeline.storage.lake import Lake
from orderwire.pipeline.storage.reader.versions import LakeVersion
from orderwire.pipeline.views import counters, series, tasks
from orderwire.pipeline.views.accounts import account_of, gap_rows, known_until
from orderwire.pipeline.views.calendar import EARLIEST_US, FIELDS, LATEST_US, PlantCalendar
from orderwire.pipeline.views.catalog import VIEWS, TagView, has_views
from orderwire.pipeline.views.holding import NEVER_US

CHUNK_CHANGES = 20_000
"""A task judges this many changes of a counter at once."""
_SERIES = ("topic", "tag")


def read_view(spark: SparkSession, lake: Lake, name: str) -> DataFrame:
    """Return a view of a tag table. Except for the gaps, this needs PySpark 4.1.

    Args:
        spark: The session.
        lake: The table's lake.
        name: The view's name in SQL, such as `plant_held`.

    Raises:
        OptionError: The lake has no such view.
    """
    table, _, kind = name.rpartition("_")
    if kind not in VIEWS or not has_views(lake, table):
        ends = ", ".join(f"_{each}" for each in VIEWS)
        raise OptionError(f"no view {name!r}; give a tag table's name followed by one of {ends}")
    return view_frame(spark, lake, TagView(table, kind))


def view_frame(
    spark: SparkSession, lake: Lake, view: TagView, version: int | None = None
) -> DataFrame:
    """Return a view of a version of its table, with today's gaps. Raises PipelineError."""
    snapshot = lake.existing(view.table, version)
    table = LakeVersion(snapshot, snapshot.columns, None)
    calendar = PlantCalendar.of(snapshot.metadata().configuration, view.table)
    if view.kind == "gaps":
        return spark.createDataFrame(gap_rows(lake, account_of(lake, view.table, table), calendar))
    compat.require_arrow_functions(f"the view {view.name}")
    prepare_executors(spark)
    rows = _rows(lake.read(spark, view.table, version=snapshot.version()))
    dated = F.col("micros")
    if view.kind == "last":
        rows = _last(rows)
    else:
        rows = rows.where(dated.between(EARLIEST_US, LATEST_US - 1))
    if view.kind == "readings":
        rows = rows.where("is_usable")
    elif view.kind == "held":
        report = account_of(lake, view.table, table)
        rows = _held(rows, calendar, report, known_until(report, table))
    elif view.kind == "increases":
        rows = _increases(rows)
        dated -= 1
    periods = _function(partial(tasks.periods, calendar), pa.struct(FIELDS))
    rows = rows.withColumns({"_time": F.timestamp_micros("micros"), "period": periods(dated)})
    return rows.select("*", "period.*").select(*view.schema.names)


def _function(task: Callable[..., pa.Array], result: pa.DataType) -> Callable[..., Column]:
    def call(*arrays: pa.Array) -> pa.Array:
        return task(*arrays).cast(result)

    kind = compat.spark_schema(pa.schema({"result": result}))[0].dataType
    return F.arrow_udf(call, kind)  # type: ignore[attr-defined, no-any-return]


def _rows(stored: DataFrame) -> DataFrame:
    """Add the columns of `TagRows`. The bare `topic` of most rows lets a filter skip files."""
    lacking = (each for each in compat.spark_schema(STORED) if each.name not in stored.columns)
    stored = stored.withColumns({it.name: F.lit(None).cast(it.dataType) for it in lacking})
    is_birth = F.col("topic").contains("BIRTH/")
    births = stored.where(is_birth).withColumn(
        "topic", F.regexp_replace("topic", series.BIRTH, "$1DATA/")
    )
    return (
        stored.where(~is_birth)
        .union(births)
        .selectExpr(
            *("topic", "tag", "number", "text", "bytes", "quality", "_offset", "_timestamp_ms"),
            "coalesce(unix_micros(timestamp(_time)), _timestamp_ms * 1000) AS micros",
            f"{series.position('_offset', 'quality')} AS position",
            f"{series.is_usable('quality')} AS is_usable",
        )
    )


def _last(rows: DataFrame) -> DataFrame:
    discounted = series.is_discounted("micros", "_timestamp_ms", "quality", time.time_ns() // 1_000)
    best = F.max_by(
        F.struct("micros", "number", "text", "bytes", "quality"),
        F.struct(~F.expr(discounted), "micros", "position"),
    )
    return rows.groupBy(*_SERIES).agg(best.alias("best")).select(*_SERIES, "best.*")


def _held(rows: DataFrame, calendar: PlantCalendar, report: GapReport, known_us: int) -> DataFrame:
    rows = rows.where(f"NOT {series.is_superseded('quality')}")
    deaths_of = _function(tasks.deaths, pa.list_(pa.string()))
    metrics = rows.where(F.col("topic").contains("DATA/")).select(*_SERIES).distinct()
    deaths = rows.where(F.col("topic").contains("DEATH/")).select(
        F.col("topic").alias("death"), "micros", "position", F.lit(False).alias("is_usable")
    )
    ends = metrics.withColumn("death", F.explode(deaths_of("topic"))).join(deaths, "death")
    in_order = Window.partitionBy(*_SERIES).orderBy("micros", "position")
    pieces = _function(partial(tasks.pieces, calendar, report, known_us), tasks.PIECES)
    delivery = map(F.expr, series.delivery("_timestamp_ms", "topic", "quality").values())
    return (
        rows.unionByName(ends, allowMissingColumns=True)
        .withColumn("next", F.lead("micros", default=NEVER_US).over(in_order))
        .where("is_usable")
        .withColumn("piece", F.explode(pieces("topic", "micros", "next", *delivery)))
        .withColumn("reading_time", F.timestamp_micros("micros"))
        .withColumn("micros", F.col("piece.start"))
        .withColumn("end_time", F.timestamp_micros("piece.end"))
        .withColumn("seconds", F.expr("(piece.end - piece.start) / 1e6"))
    )


def _increases(rows: DataFrame) -> DataFrame:
    """Judge the changes in chunks, each with the neighbours that decide its steps."""
    in_order = Window.partitionBy(*_SERIES).orderBy("micros", "position")
    rows = rows.where(f"is_usable AND {counters.is_count('number')}").select(
        *(*_SERIES, "micros", "position", "number", "quality"),
        F.timestamp_micros(F.lag("micros").over(in_order)).alias("previous_time"),
        F.col("number").eqNullSafe(F.lag("number").over(in_order)).alias("is_repeat"),
    )
    context = counters.CONTEXT_CHANGES
    chunks = f"sequence((n - {context}) DIV {CHUNK_CHANGES}, (n + {context}) DIV {CHUNK_CHANGES})"
    change = F.struct("n", "micros", "number", "quality", "previous_time")
    steps = _function(tasks.steps, tasks.STEPS)
    changes = (
        rows.where("NOT is_repeat")
        .withColumn("n", F.row_number().over(in_order))
        .withColumn("chunk", F.explode(F.expr(chunks)))
        .groupBy(*_SERIES, "chunk")
        .agg(F.sort_array(F.collect_list(change)).alias("change"))
        .withColumn("step", steps("change.number"))
        .select(*_SERIES, "chunk", F.inline(F.arrays_zip("change", "step")))
        .where(f"change.n DIV {CHUNK_CHANGES} = chunk AND change.n > 1")
        .select(*_SERIES, "change.*", "step.*")
    )
    repeats = rows.where("is_repeat").withColumn("increase", F.lit(0.0))
    return changes.unionByName(repeats, allowMissingColumns=True)
