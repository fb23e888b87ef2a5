"""Checks of `Lake.read` that hold wherever the lake is."""

from datetime import date
from functools import reduce

import pyarrow as pa
from lake_filters import append
from pyspark.sql import functions as F

from lake_harness.delta_spark import optimize_as_spark
from lake_harness.foreign_tables import CITIES, Cities
from orderwire.base.tabular.locations import locate


def ids(frame, filters):
    """Return the ids that match each filter, from one job in which each has its own scan."""
    scans = [frame.where(each).select("id", F.lit(at)) for at, each in enumerate(filters)]
    rows = reduce(type(frame).union, scans).collect()
    return {str(f): sorted(row[0] for row in rows if row[1] == at) for at, f in enumerate(filters)}


def files_that_cannot_match_are_not_opened(spark, lake):
    """`inner` precedes the other columns, which hides their statistics from deltalake."""
    for n in range(4):
        rows = {"inner": [{"a": n}], "id": [n], "part": [f"p{n}"], "a.b": [n], "name": [f"n{n}x"]}
        rows |= {"day": [date(2024, 1, 1 + n)], "rare": pa.array([1 if n == 2 else None], "int8")}
        append(lake, "t", pa.table(rows), n, ["part"])
    frame = lake.read(spark, "t")
    for file, values in lake.partitions("t").items():
        if values != {"part": "p2"}:
            locate(file).unlink()
    filters = [
        "upper(PART) = 'P2'",
        "id > 1 and 3 > id and `a.b` = 2",
        "name like 'n2%' or id in (7, 8)",
        f"id in {(2, *range(10, 30))}",
        "day = '2024-01-03'",
        "rare is not null",
    ]
    assert ids(frame, filters) == {each: [2] for each in filters}
    assert frame.where("part = 'p2'").count() == 1


def one_version_is_read_after_spark_has_rewritten_it(spark, lake):
    table = Cities(lake)
    optimize_as_spark(lake, "t")
    frame, rows = lake.read(spark, "t"), lake.read_arrow("t").sort_by("id")
    table.update(widen=True)
    assert frame.toArrow().sort_by("id").to_pylist() == rows.to_pylist()
    last = len(CITIES) - 1
    expected = {
        "city = '日本𠮷' and valid_to > '9999-12-31 23:59:59.9995'": [2],
        "city is null and valid_to < '0002-01-01'": [100 + CITIES.index(None)],
        "city like 'x#%' and valid_to = '2024-03-09 16:00:00.123456'": [200 + last],
        "city = 'nowhere'": [],
    }
    assert ids(frame, expected) == expected


def partitions_of_every_type_are_joined_and_filtered(spark, lake):
    days = [date(1, 1, 1), date(9999, 12, 31), None]
    rows = {
        "id": range(60),
        "flag": [[True, False, None][n % 3] for n in range(60)],
        "day": [days[n // 20] for n in range(60)],
        "n": pa.array([n % 20 - 1 for n in range(60)], "int8"),
        "text": [["__HIVE_DEFAULT_PARTITION__", None, "", " 1"][n % 4] for n in range(60)],
    }
    append(lake, "t", pa.table(rows), 0, ["text", "n", "flag", "day"])
    frame, stored = lake.read(spark, "t"), lake.read_arrow("t").sort_by("id")
    assert frame.toArrow().sort_by("id").to_pylist() == stored.to_pylist()
    plain = spark.createDataFrame(stored)
    filters = [
        "flag and day < '1582-10-10'",
        "not flag or text is null",
        "text <=> null and n != 0",
        "n != 0 and 6 / n = 2",
        "n = 3 or id = 50",
        "text not in (' 1', null)",
        "n = (select max(id) from range(3))",
        "n in (select id from range(2))",
        "rand(1) < 2 and n < 0",
        F.udf(lambda n: n == 4, "boolean", useArrow=False)("n"),
    ]
    assert ids(frame, filters) == ids(plain, filters)
    counts = [frame.where(f"n = {n}").groupBy("day").agg(F.sum("id")) for n in (1, 2)]
    joined = counts[0].join(counts[1], "day").orderBy("day").collect()
    assert joined == [(days[0], 2, 3), (days[1], 22, 23)]
    assert lake.read(spark, "t", files=lake.files("t")[:2]).count() == 2


CHECKS = [
    files_that_cannot_match_are_not_opened,
    one_version_is_read_after_spark_has_rewritten_it,
    partitions_of_every_type_are_joined_and_filtered,
]
