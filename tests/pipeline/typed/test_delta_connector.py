"""Delta's Spark connector and Orderwire change one table alternately, and agree on its rows.

unit/pipeline/test_foreign_files.py checks the same faults without the connector.
"""

import json
from datetime import datetime
from pathlib import Path

import pyarrow as pa
import pytest
from confluent_kafka import Producer
from lake_filters import append, counters, fill_as_released
from lake_harness import queries
from lake_harness.foreign_tables import CITIES, MOMENTS, Cities
from polling import DEADLINE_S

from orderwire.pipeline import Lake, TopicSource, ingest_table
from orderwire.pipeline.maintenance.operations import optimize, repair, vacuum
from orderwire.pipeline.storage.checkpoints import checkpoint

pytestmark = pytest.mark.spark


def check(table, delta_sql):
    table.check()
    columns = "id, city, count, valid_to, inner.by.k"
    found = delta_sql(f"select {columns} from delta.`{table.lake.path('t')}` order by id")
    assert [
        (row["id"], row["city"], row["count"], *map(datetime.fromisoformat, [*row.values()][3:]))
        for row in found
    ] == [(r["id"], r["city"], r["count"], *[r["valid_to"]] * 2) for r in table.rows.values()]


def test_every_change_after_the_connectors(tmp_path, delta_sql):
    table = Cities(lake := Lake(tmp_path))
    name = f"delta.`{lake.path('t')}`"
    delta_sql(f"alter table {name} set tblproperties ('delta.checkpointInterval' = 1)")
    delta_sql(f"optimize {name}")
    check(table, delta_sql)
    table.update()
    check(table, delta_sql)

    delta_sql(f"update {name} set count = 5 where id >= 200")
    table.rows = {n: row | {"count": 5} if n >= 200 else row for n, row in table.rows.items()}
    repair(lake, "t")
    check(table, delta_sql)
    table.update(widen=True)
    check(table, delta_sql)

    delta_sql(f"delete from {name} where id between 100 and 103")
    table.rows = {n: row for n, row in table.rows.items() if not 100 <= n <= 103}
    assert lake.removals("t", 0) == (["DELETE", "UPDATE"], True)
    table.append()
    optimize(lake, "t")
    check(table, delta_sql)

    table.append()
    delta_sql(f"optimize {name}")
    vacuum(lake, "t", 0)
    assert sorted(map(str, lake.path("t").rglob("part-*"))) == lake.files("t")
    delta_sql(f"vacuum {name} retain 0 hours")
    for commit in sorted((lake.path("t") / "_delta_log").glob("*.json"))[:-1]:
        commit.unlink()
    table.update()
    check(table, delta_sql)


@pytest.mark.parametrize("zone", ["UTC", "Europe/Berlin", "America/New_York"])
def test_the_connectors_statistics_hide_no_row(tmp_path, delta_sql, spark, zone):
    """In these zones, a bound lies in the year 10000 or 0, and has an offset with seconds."""
    table = Cities(lake := Lake(tmp_path), ["São Paulo"])
    delta_sql(f"set time zone '{zone}'")
    try:
        delta_sql(f"optimize delta.`{lake.path('t')}`")
    finally:
        delta_sql("set time zone 'UTC'")
    table.check()
    expected = {f"valid_to = '{moment}'": [100 * at] for at, moment in enumerate(MOMENTS)}
    assert queries.ids(lake.read(spark, "t"), expected) == expected
    table.update()
    check(table, delta_sql)


@pytest.mark.parametrize("log", ["commits", "checkpoint"])
def test_the_legacy_time_parser_finds_every_row_after_a_repair(tmp_path, delta, log):
    fill_as_released(Lake(tmp_path), "t")
    repair(lake := Lake(tmp_path), "t")
    if log == "checkpoint":
        checkpoint(lake.path("t"), lake.version("t"))
    Path(lake.files("t")[2]).unlink()  # the file with a long text must be skipped
    condition = "_time between '2026-01-01 00:00:00.900001Z' and '2026-01-01 00:00:01.900001Z'"
    delta.conf.set("spark.sql.legacy.timeParserPolicy", "LEGACY")
    try:
        found = lake.read(delta, "t").where(condition).select("text").collect()
    finally:
        delta.conf.unset("spark.sql.legacy.timeParserPolicy")
    assert sorted(row.text for row in found) == ["a", "b"]


@pytest.mark.parametrize("reader", ["spark", "delta"])
def test_the_vectorised_reader_decodes_deltas(tmp_path, spark, delta, reader):
    lake, rows = Lake(tmp_path), counters()
    append(lake, "t", rows[:4_500], 0)
    append(lake, "t", rows[4_500:], 1)
    optimize(lake, "t")
    append(lake, "t", rows, 2)
    found = lake.read(spark if reader == "spark" else delta, "t").toArrow()
    assert found.cast(rows.schema).sort_by("id") == pa.concat_tables([rows, rows]).sort_by("id")


def test_upserts_continue_after_the_connectors_optimize(
    tmp_path, delta_sql, spark, servers, new_topic
):
    lake, topic, rows = Lake(tmp_path), new_topic("cities", 1), {}
    producer = Producer({"bootstrap.servers": servers, "log_level": 0})

    def upsert(prefix, moment, count):
        for number, city in enumerate(CITIES):
            rows[key := f"{prefix}{number}".encode()] = city, moment, count
            value = {"city": city, "valid_to": moment.isoformat(), "count": count}
            producer.produce(topic, json.dumps(value), key)
        assert producer.flush(DEADLINE_S) == 0
        options = {"schema": "valid_to timestamp", "partition_by": ["city"], "upsert": True}
        ingest_table(
            spark, TopicSource(bootstrap=servers), lake, topics=topic, table="t", **options
        )
        found = lake.read(spark, "t").select("_key", "city", "valid_to", "count").toArrow()
        assert sorted(tuple(row.values()) for row in found.to_pylist()) == [
            (key, *rows[key]) for key in sorted(rows)
        ]

    upsert("a", MOMENTS[0], 1)
    upsert("b", MOMENTS[1], 2)
    delta_sql(f"optimize delta.`{lake.path('t')}`")
    upsert("a", MOMENTS[2], 3)
    assert delta_sql(f"select count(*) n from delta.`{lake.path('t')}`") == [{"n": len(rows)}]
