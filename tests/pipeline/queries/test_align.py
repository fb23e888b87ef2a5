"""`align` gives the rows of pandas' `merge_asof`, in tasks of similar size."""

import random
from datetime import timedelta
from itertools import product

import pandas as pd
import pyarrow as pa
import pytest
from pyspark.sql import functions as F

from orderwire.pipeline import OptionError, align
from orderwire.pipeline.queries import alignment

pytestmark = pytest.mark.spark
START = 1_700_000_000_000_000
TYPES = [pa.timestamp("us", "UTC"), pa.int64(), pa.float64(), pa.timestamp("us")]
CASES = list(product(("nearest", "backward", "forward"), (True, False)))


def random_table(rng, count, time_type):
    """Unsorted rows with many equal times, a rare robot, and nulls in keys and values."""
    start = START * 1_000 if time_type == pa.int64() else START  # beyond a double's integers
    robots = rng.choices(["r1", "r2", None, "rare", f"only {count}"], [30, 9, 5, 1, 1], k=count)
    times = [start + rng.randrange(rng.choice([20, 300, 3_000])) for _ in range(count)]
    return pa.table(
        {
            "id": pa.array(range(count), pa.int64()),
            "_time": pa.array(times, pa.int64()).cast(time_type),
            "_robot": pa.array(robots, pa.string()),
            "arm": pa.array(rng.choices([1, 2], k=count), pa.int32()),
            "a.`b": pa.array(rng.choices([None, "x", "y"], k=count), pa.string()),
        }
    )


@pytest.mark.parametrize("seed", range(24))
def test_the_result_is_that_of_pandas(spark, seed):
    rng = random.Random(seed)
    direction, exact = CASES[seed % len(CASES)]
    time_type = TYPES[seed // len(CASES)]
    by = [["_robot"], [], ["_robot", "arm"], ["_robot"], ["arm"]][seed % 5]
    tolerance = [150, None, 3, None, 40, None, 0][seed % 7]
    if tolerance is not None and pa.types.is_timestamp(time_type):
        tolerance = timedelta(microseconds=tolerance)
    options = {"tolerance": tolerance, "direction": direction, "allow_exact_matches": exact}
    tables = [random_table(rng, count, time_type) for count in (600, 900, 25)]

    wanted, *others = (each.to_pandas().sort_values("_time", kind="stable") for each in tables)
    for other, suffix in zip(others, ("_odom", "_3"), strict=True):
        wanted = pd.merge_asof(
            wanted, other, on="_time", by=by or None, suffixes=("", suffix), **options
        )
    left, odom, third = map(spark.createDataFrame, tables)
    found = align(left, {"odom": odom}, third, by=None if by == ["_robot"] else by, **options)

    def rows(table):
        numbered = table.set_column(1, "_time", table["_time"].cast(pa.int64()))
        return sorted(numbered.to_pylist(), key=lambda row: row["id"])

    assert found.columns == list(wanted.columns)
    assert rows(found.toArrow()) == rows(pa.Table.from_pandas(wanted, preserve_index=False))


def task_rows(spark, group):
    """Return the rows that each task of a group of jobs has read from a shuffle."""
    context = spark.sparkContext._jsc.sc()
    context.listenerBus().waitUntilEmpty()
    tracker = spark.sparkContext.statusTracker()
    for job in tracker.getJobIdsForGroup(group):
        for stage in tracker.getJobInfo(job).stageIds:
            tasks = context.statusStore().taskList(stage, 0, 1_000)
            for at in range(tasks.size()):
                yield tasks.apply(at).taskMetrics().get().shuffleReadMetrics().recordsRead()


def test_one_robots_burst_is_divided_among_the_tasks(spark, monkeypatch):
    monkeypatch.setattr(alignment, "TASK_ROWS", 5_000)
    burst = f"timestamp_micros(if(id = 0, 0, {START} + id * 10)) as _time"
    left = spark.range(30_000).selectExpr("id", "'r1' as _robot", burst)
    spark.sparkContext.setLocalProperty("spark.jobGroup.id", "align")
    try:
        assert align(left, left.where("id % 3 = 0")).where("id_2 = id - id % 3").count() == 30_000
    finally:
        spark.sparkContext.setLocalProperty("spark.jobGroup.id", None)
    sizes = list(task_rows(spark, "align"))
    assert 40_000 <= sum(sizes) < 42_000
    assert max(sizes) < 7_500


@pytest.mark.parametrize("direction", ["backward", "forward", "nearest"])
def test_rows_without_a_time_and_empty_tables_match_nothing(spark, direction):
    rows = spark.sql(
        "select *, map('k', array(n)) m from values (1, null), (2, date'1900-01-01') t(n, _time)"
    )
    empty = rows.limit(0)
    found = align(rows, [rows, empty], direction=direction).orderBy("n").select("n", "m_2", "n_3")
    assert list(map(tuple, found.collect())) == [(1, None, None), (2, {"k": [2]}, None)]
    assert align(empty, empty, tolerance="1 day").count() == 0


def test_the_last_of_equal_times_follows_the_tables_order(spark):
    rows = spark.range(100).selectExpr("id", "id % 2 as _time")
    found = align(rows.where("id < 2"), rows.orderBy(F.desc("id")))
    assert sorted(row.id_2 for row in found.collect()) == [0, 1]


def test_invalid_arguments_are_named(spark):
    rows = spark.sql("select now() _time, 'r1' _robot, 1 n")
    for other, options, message in [
        ({}, {}, "at least two"),
        ("odom", {}, "lake.read"),
        (rows, {"direction": "back"}, "not 'back'"),
        (rows, {"tolerance": 0.05}, "'50ms', not 0.05"),
        (rows, {"tolerance": "5"}, "not '5'"),
        (rows, {"tolerance": "-1s"}, "not '-1s'"),
        (rows, {"tolerance": "1s", "on": "n"}, "a number"),
        (rows, {"on": "_robot"}, "has type string"),
        ({"odom": rows.drop("_time")}, {}, "odom needs exactly one column '_time'"),
        (rows.drop("_robot"), {}, r"by=\[\]"),
        (rows.withColumn("_time", F.lit(1)), {}, "timestamp, int"),
        (rows.withColumn("N_2", F.lit(1)), {}, "would become 'n_2'"),
    ]:
        with pytest.raises(OptionError, match=message):
            align(rows, other, **options)
