"""A lake gives the same results with and without `trim_headers`, and with both kinds of rows."""

from contextlib import closing

import pytest
from lake_harness.plant import Plant
from lake_harness.recorders import Recorder, listed, totals
from pyspark.sql import functions as F

from orderwire.pipeline import Lake, optimize, replay_order
from orderwire.pipeline.account.lakes import combined, table_reports
from orderwire.pipeline.erasure.device import Device
from orderwire.pipeline.erasure.erase import erase
from orderwire.pipeline.queries.causality.messages import as_messages

CASES = {
    "fleet": ("fleet", {"shared": True}, {}),
    "spread": ("typed", {"partitions": 2}, {}),
    "partitioned": ("typed", {"shared": True}, {"partition_by": ["_source", "_stream"]}),
    "upsert": ("upsert", {"partitions": 2}, {}),
}


def two_lakes(plant, robots, **options):
    """Return a lake with whole headers, and one whose second batch is trimmed."""
    whole, mixed = plant.root / "whole", plant.root / "mixed"
    for numbers, trim in ((1, 2), False), ((3, 5, 6), True):
        for robot in robots:
            robot.write(*numbers, dds=10 * numbers[0])
        for plant.root in whole, mixed:
            plant.ingest(trim_headers=trim and plant.root == mixed, **options)
    return Lake(whole), Lake(mixed)


def account(lake):
    report = combined(table_reports(lake, recompute=True))
    return listed(report), totals(report)


def rows_of(lake, table):
    lake.declare(table)
    return lake.read_arrow(table).sort_by([("n", "ascending"), ("_stream", "ascending")])


@pytest.mark.parametrize("case", CASES)
def test_rows_gaps_and_erasure(servers, tmp_path, case):
    kind, recording, options = CASES[case]
    table = "heat" if kind == "fleet" else "plant"
    with closing(Plant(servers, tmp_path, kind)) as plant:
        robots = [Recorder(plant, name, **recording) for name in ("r1", "r2")]
        whole, mixed = two_lakes(plant, robots, **options)
    rows = rows_of(mixed, table)
    assert rows.drop_columns("_headers") == rows_of(whole, table).drop_columns("_headers")
    assert not {"orderwire", "dds-sample"} & {it["key"] for it in rows["_headers"][-1].as_py()}
    assert account(mixed) == account(whole)
    optimize(mixed, table)
    device = Device([], [], [("n", "5")])
    assert erase(mixed, [table], device) == erase(whole, [table], device)
    assert account(mixed) == account(whole)


@pytest.mark.spark
@pytest.mark.parametrize("query", ["messages", "order"])
def test_queries(servers, tmp_path, spark, query):
    with closing(Plant(servers, tmp_path, "typed")) as plant:
        lakes = two_lakes(plant, [Recorder(plant, shared=True)])

    def result(lake):
        rows = lake.read(spark, "plant")
        if query == "order":
            return replay_order(rows).drop("_headers").collect()
        return sorted(as_messages(rows, "plant").drop("row").collect())

    assert result(lakes[1]) == result(lakes[0])


@pytest.mark.spark
def test_a_transform_sees_all_headers_and_keeps_those_whose_columns_it_drops(
    servers, tmp_path, spark
):
    def transform(rows):
        return rows.withColumn("seen.count", F.size("_headers")).drop("_publisher")

    with closing(Plant(servers, tmp_path, "typed", spark)) as plant:
        Recorder(plant, shared=True).write(1, dds=1)
        plant.ingest(trim_headers=True, transform=transform)
    (row,) = rows_of(Lake(tmp_path), "plant").to_pylist()
    assert row["seen.count"] == 3
    assert {"orderwire", "dds-sample"} & {it["key"] for it in row["_headers"]} == {"dds-sample"}
