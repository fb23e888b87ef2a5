"""What an ingest says about devices' payloads, and that following its advice works."""

import json
from datetime import UTC, datetime

import pytest
from click.testing import CliRunner
from pyspark.sql import types

from orderwire.cli.main import main

DOUBLE = types.DoubleType()


def struct(**fields):
    return types.StructType([types.StructField(*field) for field in fields.items()])


def warnings(caplog, text):
    return [each for each in caplog.messages if text in each]


def test_text_that_has_only_numbers_is_reported_and_can_be_converted(table, caplog):
    table.ingest(
        '{"temp":"9.5","zip":"01067","name":"1","tags":[{"v":"2,5"}]}', '{"temp":"34.9","name":"a"}'
    )
    (warning,) = warnings(caplog, "only numbers")
    assert "the text in 'tags.v', 'temp' has" in warning
    caplog.clear()
    schema = struct(temp=DOUBLE, tags=types.ArrayType(struct(v=DOUBLE)))
    assert table.ingest('{"temp":"7"}', schema=schema, decimal_comma=True) == (1, 0)
    assert (table.column("temp"), table.column("tags")[0]) == ([9.5, 34.9, 7], [{"v": 2.5}])
    assert warnings(caplog, "only numbers") == []


def test_tags_of_mixed_types_keep_their_numbers(table, caplog):
    tags = {"speed": 630, "count": 1200, "state": "RUN"}
    payload = json.dumps({"values": [{"id": name, "v": v} for name, v in tags.items()]}).encode()
    table.ingest(payload)
    assert "--bad-fields null" in warnings(caplog, "'values.v__text'")[0]
    assert table.ingest(payload, schema=struct(values=types.ArrayType(struct(v=DOUBLE)))) == (0, 1)
    assert table.reasons() == ["$.values[].v: 'RUN' does not fit type double"]
    assert "--bad-fields null" in warnings(caplog, "undecodable")[0]
    assert table.ingest(bad_fields="null", retry_dead_letters=True) == (1, 0)
    stored = [{tag["id"]: tag["v"] for tag in row} for row in table.column("values")]
    assert stored == [tags | {"state": None}] * 2
    assert table.column("_raw")[1] == payload
    assert len(warnings(caplog, "1 values of 'values[].v' are unreadable")) == 1


def test_a_table_remembers_how_its_payloads_are_written(table, caplog):
    payload = '{"t":"23,5","unit":"°C","at":"2024-10-27 02:30","h":ovf}'.encode("latin-1")
    assert table.ingest(payload) == (0, 1)
    assert table.ingest(charset="latin-1", retry_dead_letters=True) == (1, 0)
    schema = struct(t=DOUBLE, at=types.TimestampType())
    table.ingest(schema=schema, decimal_comma=True, time_zone="Europe/Berlin")
    caplog.clear()
    assert table.ingest(payload) == (1, 0)
    assert (table.column("t"), table.column("unit")) == ([23.5] * 2, ["°C"] * 2)
    assert table.column("at") == [datetime(2024, 10, 27, 0, 30, tzinfo=UTC)] * 2
    assert len(warnings(caplog, "1 local times in 'at' were repeated")) == 1
    assert len(warnings(caplog, "1 values of 'h' are unreadable")) == 1


def test_csv_and_json_share_a_table(table):
    assert table.ingest("1.5,2") == (0, 1)
    assert "--format csv" in table.reasons()[0]
    table.ingest(schema=struct(b=DOUBLE, a=DOUBLE), payload_format="csv", retry_dead_letters=True)
    table.ingest('{"a":3}')
    assert (table.column("a"), table.column("b"), table.reasons()) == ([2, 3], [1.5, None], [])


def test_a_lone_header_in_another_order_is_reported(table, caplog):
    options = {"schema": struct(temp=DOUBLE, humidity=DOUBLE), "payload_format": "csv"}
    table.ingest("Temp,Humidity", "21,40", **options)
    assert warnings(caplog, "wrong columns") == []
    table.ingest("junk", "humidity,temp", "40,21", **options)
    (warning,) = warnings(caplog, "wrong columns")
    assert "'humidity,temp'" in warning
    assert "--file" in warning
    assert any("another order than --schema" in reason for reason in table.reasons())


def write(table, text):
    line = ["topic", "write", table.topic, "--address", table.servers]
    result = CliRunner().invoke(main, line, text, catch_exceptions=False)
    assert f"{len(text.splitlines())} messages, {len(text.encode())} bytes" in result.output


def test_the_header_of_a_written_file_orders_its_lines(table, caplog):
    options = {"schema": struct(temp=DOUBLE, humidity=DOUBLE), "payload_format": "csv"}
    write(table, '\ufeff"Humidity",temp\r\n40,21\r\n41,n/a\r\n')
    write(table, "temp,humidity\n22,42\n")
    write(table, "23,43\n")
    assert table.ingest(**options) == (3, 3)
    table.ingest(bad_fields="null", retry_dead_letters=True, **options)
    rows = zip(table.column("humidity"), table.column("temp"), strict=True)
    assert sorted(rows) == [(40, 21), (41, None), (42, 22), (43, 23)]
    assert warnings(caplog, "wrong columns") == []


def test_a_written_header_that_only_renames_a_field_changes_nothing(table):
    write(table, "a,b,other\n1,2,3\n")
    table.ingest(schema=struct(a=DOUBLE, b=DOUBLE, c=DOUBLE), payload_format="csv")
    assert table.column("c") == [3]


def test_each_line_of_csv_is_a_row_or_a_dead_letter(table):
    options = {"schema": struct(t=DOUBLE, unit=types.StringType()), "payload_format": "csv"}
    lines = 'Unit,T\r\n°C,1\r\n"a\nb",2\r\nK,n/a\r\n'.encode("cp1252")
    assert table.ingest(lines, "4,K\n5", None, charset="cp1252", **options) == (3, 2)
    table.ingest(bad_fields="null", retry_dead_letters=True, **options)
    rows = zip(*map(table.column, ("_offset", "t", "unit")), strict=True)
    assert set(rows) == {(0, 1, "°C"), (0, 2, "a\nb"), (0, None, "K"), (2, None, None)}
    assert table.lake.read_arrow("t_dead_letters")["value"].to_pylist() == [b"4,K\n5"]


@pytest.mark.spark
def test_the_command_takes_the_options(table, spark):
    table.publish("2024-07-01 12:00|23,5|°C\n2024-07-01 12:00|---|°C".encode("cp1252"))
    table.command(
        spark,
        *("--topic", table.topic, "--table=t", "--schema=at timestamp, t double, unit string"),
        *("--format=csv", "--csv-delimiter=|", "--decimal-comma", "--charset=cp1252"),
        *("--time-zone=Europe/Berlin", "--bad-fields=null"),
    )
    assert (table.column("t"), table.column("unit")) == ([23.5, None], ["°C"] * 2)
    assert table.column("at") == [datetime(2024, 7, 1, 10, tzinfo=UTC)] * 2


def test_a_table_remembers_each_topics_share_of_the_columns(table, new_topic, monkeypatch, caplog):
    monkeypatch.setattr("orderwire.pipeline.decoding.column_limit.TABLE_FIELDS_MAX", 40)
    for run in range(4):
        table.ingest(json.dumps({f"key{10 * run + n}": n for n in range(10)}))
    assert sum(name.startswith("key") for name in table.lake.schema("t").names) == 20
    assert table.topic in warnings(caplog, "--format tags")[0]
    table.topic = new_topic("compressor", 1)
    table.ingest('{"bar": 7.25}')
    assert 7.25 in table.column("bar")


def test_large_documents_of_two_tasks_leave_columns(table, caplog):
    for partition, name in enumerate(("info", "definitions")):
        table.publish(json.dumps({name: dict.fromkeys(range(510), 1)}), partition=partition)
    table.ingest()
    table.ingest('{"temperature":21.5}')
    assert table.column("temperature") == [None, 21.5, None]
    assert len(warnings(caplog, "1 records have more fields than the table has room for")) == 1
