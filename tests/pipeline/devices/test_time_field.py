"""`--time-field` from the command to the table, which remembers it."""

from datetime import UTC, date, datetime

import pytest
from pyspark.sql import types

NOON = datetime(2024, 7, 1, 12, tzinfo=UTC)
TASMOTA, SHELLY = '{"Time":"2024-07-01T14:00:00"}', '{"params":{"ts":1719835200.00}}'


def test_a_table_remembers_its_time_fields(table, caplog):
    options = {"time_field": ["Time", "params.ts"], "time_zone": "Europe/Berlin"}
    table.ingest(TASMOTA, partition_by="_date", **options)
    table.ingest(SHELLY, TASMOTA, '{"Time":"1970-01-01T00:00:05"}', '{"a":1}', '{"a":2}')
    table.ingest(TASMOTA, bad_fields="null")
    assert [each == NOON for each in table.column("_time")] == [1, 1, 1, 0, 0, 0, 1]
    assert table.column("_date") == [each.date() for each in table.column("_time")]
    assert "1 times in 'Time' are unreadable" in caplog.text
    assert "2 rows have no time in 'Time or params.ts'" in caplog.text

    caplog.clear()
    table.ingest(TASMOTA, time_field="")
    table.ingest(TASMOTA)
    recorded_ms = table.column("_timestamp_ms")[-2:]
    assert [round(each.timestamp() * 1000) for each in table.column("_time")[-2:]] == recorded_ms
    assert "no time" not in caplog.text


def test_stored_dates_with_dots_can_be_declared_later(table):
    table.ingest('{"day":"31.01.2024"}')
    schema = types.StructType([types.StructField("day", types.DateType())])
    assert table.ingest('{"day":"01.02.2024"}', schema=schema) == (1, 0)
    assert table.column("day") == [date(2024, 1, 31), date(2024, 2, 1)]


@pytest.mark.spark
@pytest.mark.parametrize("target", ["--table=t", "--table-per=topic"])
def test_the_command_takes_several_fields(table, spark, target):
    table.publish(TASMOTA, SHELLY, '{"Time":"soon"}', '{"a":1}')
    fields = ("--time-field=Time", "--time-field=params.ts", "--time-zone=Europe/Berlin")
    printed = table.command(spark, "--topic", table.topic, target, *fields)
    (name,) = [name for name in table.lake.tables() if table.lake.rows(name)]
    times = table.lake.read_arrow(name)["_time"].to_pylist()
    assert [each == NOON for each in times] == [True, True, False, False]
    assert f"{name}: 2 rows have no usable --time-field" in printed
