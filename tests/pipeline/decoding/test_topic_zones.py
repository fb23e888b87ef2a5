"""`--time-zone PATTERN=ZONE` gives some topics a zone of their own."""

from dataclasses import replace
from datetime import UTC, datetime

import msgspec
import pyarrow as pa
import pytest
from lake_harness.tag_rows import records_of
from pyspark.sql import types

from orderwire.pipeline.decoding import assembly, kinds
from orderwire.pipeline.decoding.options import PayloadOptions
from orderwire.pipeline.decoding.rows import RowMaker
from orderwire.pipeline.errors import OptionError
from orderwire.pipeline.source.options import parse_options

ZONES = ("tele/old one/+=UTC", "Europe/Berlin", "tele/#=-02:00")
HOURS = {"hall/a": 5, "tele/old one/SENSOR": 6, "tele/new/SENSOR": 8}
LOCAL = "2026-03-02 06:00:00"
PAYLOAD = f'{{"ts":"{LOCAL}","v":1}}'


def schema(time_type):
    return types.StructType().add("ts", time_type).add("v", types.DoubleType())


def decoded(records, shared=True, **options):
    chosen = PayloadOptions(time_zone=ZONES, **options)
    chosen.check()
    decoding = assembly.without_table(chosen, assembly.schema_sources(chosen, {}))
    (table,) = RowMaker(replace(decoding, shared=shared)).decode(records)
    return table


@pytest.mark.parametrize("copies", [1, 30])
@pytest.mark.parametrize(
    ("payload", "options", "columns"),
    [
        (PAYLOAD, {"payload_format": "tags"}, ["_time"]),
        (PAYLOAD, {"payload_format": "tags", "epoch_unit": "s"}, ["_time"]),
        (PAYLOAD.replace("-", "\\u002d"), {"payload_format": "tags"}, ["_time"]),
        (f'{{"ts":"{LOCAL}","values":{{"v":1}}}}', {"payload_format": "tags"}, ["_time"]),
        (PAYLOAD, {}, ["_time"]),
        (PAYLOAD, {"schema": schema(types.TimestampNTZType())}, ["_time"]),
        (PAYLOAD, {"schema": schema(types.TimestampType())}, ["_time", "ts"]),
        (
            f"{LOCAL},1",
            {"payload_format": "csv", "schema": schema(types.TimestampType())},
            ["_time", "ts"],
        ),
    ],
)
def test_a_topic_has_the_zone_of_its_first_pattern(payload, options, columns, copies):
    records = records_of([(topic, payload) for topic in HOURS] * copies)
    table = decoded(records, time_field=("ts",), **options)
    expected = [datetime(2026, 3, 2, hour, tzinfo=UTC) for hour in HOURS.values()] * copies
    for column in columns:
        assert table[column].to_pylist() == expected


@pytest.mark.parametrize("payload_format", ["json", "tags"])
def test_a_kafka_topic_that_is_not_shared(payload_format):
    records = records_of([("hall/a", PAYLOAD)]).set_column(0, "topic", pa.array(["tele.new"]))
    table = decoded(records, shared=False, payload_format=payload_format, time_field=("ts",))
    assert [each.hour for each in table["_time"].to_pylist()] == [8]


def test_a_table_remembers_its_patterns_until_it_gets_other_zones():
    content = b'{"name":"struct","notation":{"time_zone":"+02:00","topic_zones":["a/#=UTC"]}}'
    stored = msgspec.json.decode(content, type=kinds.Kind)

    def zones(*given):
        declared = assembly.declarations(PayloadOptions(payload_format="tags", time_zone=given))
        notation = kinds.declare(stored, declared).notation
        return notation.time_zone, *notation.topic_zones

    assert zones() == ("+02:00", "a/#=UTC")
    assert zones("b=UTC") == ("+02:00", "b=UTC")
    assert zones("+02:00") == ("+02:00",)


def test_the_sources_option_is_a_list():
    given = {"kafka.bootstrap.servers": "localhost:9092", "subscribe": "t", "decode": "tags"}
    assert parse_options(given | {"timeZone": ",".join(ZONES)}).decode.time_zone == ZONES


@pytest.mark.parametrize(
    ("zones", "message"),
    [
        (("a/#=Berlin",), "unknown time zone 'Berlin'"),
        (("UTC=a/#",), "unknown time zone 'a/#'"),
        (("=UTC",), "has no pattern"),
        (("UTC", "+01:00"), "apply to the same topics"),
        (("a(=UTC",), "not a regular expression"),
    ],
)
def test_wrong_zones_are_refused(zones, message):
    with pytest.raises(OptionError, match=message):
        assembly.declarations(PayloadOptions(payload_format="tags", time_zone=zones))
