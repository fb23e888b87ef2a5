"""Which records a typed DataFrame has, and what happens to those that its columns do not hold."""

import json
from contextlib import closing

import pyarrow as pa
import pytest
from confluent_kafka import TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic
from lake_harness.frames import produce, struct
from polling import DEADLINE_S
from pyspark.sql.types import StructType, VariantType

from orderwire.pipeline.errors import DataLossError, OptionError, PipelineError, UnknownTopicError
from orderwire.pipeline.log import offsets
from orderwire.pipeline.log.kafka_client import KafkaClient

CELSIUS = struct(celsius=pa.float64())


def column(rows, name):
    return rows[name].to_pylist()


def test_a_misfit_is_a_row_with_its_bytes_and_the_reason(servers, topic, load):
    values = b'{"celsius": 20}', b'{"celsius": "hot"}', b"\xff{", b'{"celsius": 21}'
    produce(servers, topic, *values)
    rows = load(topic, CELSIUS).read()
    assert column(rows, "celsius") == [20, None, None, 21]
    assert column(rows, "_raw") == [None, *values[1:3], None]
    assert column(rows, "_error")[:2] == [None, "$.celsius: 'hot' does not fit type double"]


def test_a_single_value_does_not_fit_a_schema_of_fields(servers, topic, load):
    produce(
        servers, topic, *(values := [b"Online", b"7", b'{"rpm": 7}', b'{"celsius": 1, "value": 2}'])
    )
    rows = load(topic, CELSIUS).read()
    assert column(rows, "_raw") == values
    assert rows["_error"].is_valid().to_pylist() == [True, True, True, False]


def test_a_schema_without_columns_for_misfits_gives_nulls_and_a_warning(
    servers, topic, load, caplog
):
    produce(servers, topic, b'{"celsius": 20}', b"Online", b"{")
    assert load(topic, None, CELSIUS).read().to_pydict() == {"celsius": [20, None, None]}
    assert "2 records do not fit the schema" in caplog.text
    assert f"the first is {topic}/0" in caplog.text
    with pytest.raises(PipelineError, match=r"at offset 1 .*_raw binary, _error string"):
        load(topic, None, CELSIUS, badFields="reject").read()
    shown = struct(_RAW=pa.binary(), celsius=pa.float64())
    assert column(load(topic, None, shown, badFields="reject").read(), "_RAW") == [
        None,
        b"Online",
        b"{",
    ]


@pytest.mark.parametrize("repeats", [1, 40])  # the decoder parses many records at once
def test_a_value_without_a_column_keeps_its_record(servers, topic, load, repeats):
    inner = pa.struct([("a", pa.int64())])
    fields = struct(s=inner, l=pa.list_(inner), m=pa.map_(pa.string(), inner))
    whole = {"s": {"a": 1}, "l": [{"a": 2}, None], "m": {"k": {"a": 3}}}
    changes = [
        {},
        {"new": None},
        {"new": 1},
        {"_error": "x"},
        {"s": {"a": 1, "b": 2}},
        {"l": [{"a": 2, "b": [1]}, None]},
        {"m": {"k": {"a": 3, "b": "x"}}},
    ]
    values = [json.dumps(whole | change).encode() for change in changes]
    produce(servers, topic, *[*values, b"{}"] * repeats)
    rows = load(topic, fields).read()
    assert column(rows, "_raw") == [None, None, *values[2:], None] * repeats
    expected = [whole | {"m": [("k", {"a": 3})]}] * len(values) + [dict.fromkeys(whole)]
    assert rows.select(fields.names).to_pylist() == expected * repeats
    assert rows["_error"].null_count == len(rows)


def test_inference_samples_both_ends_and_keeps_what_it_misses(servers, topic, load):
    values = [b'{"n": 1}'] * 50
    values[0], values[-1] = b'{"n": 1, "first": true}', b'{"n": 1, "_error": 5}'
    values[20], values[21] = b'{"n": 1, "rare": 1}', b'{"n": "off"}'
    produce(servers, topic, *values)
    frame = load(topic, sampleRecords=20)
    assert frame.fields == ["n", "first", "_error_2"]
    rows = frame.read()
    assert [each for each in column(rows, "_raw") if each] == values[20:22]
    assert column(rows, "_error")[20:22] == [
        "$.rare: the field is not in the schema",
        "$.n: the value has another type than its column",
    ]
    assert column(rows, "_error_2")[-1] == 5
    assert column(load(topic).read(), "n__text")[21] == "off"


def test_a_restart_refuses_a_type_that_inference_has_changed(servers, topic, load):
    with pytest.raises(OptionError, match="no record shows the topics' fields"):
        load(topic).trigger()
    produce(servers, topic, b'{"n": 1, "s": {"a b": "x"}}')
    (first := load(topic)).trigger()
    produce(servers, topic, b'{"n": 2, "new": true}')
    (second := load(topic)).position = json.loads(json.dumps(first.position))
    assert column(second.trigger(), "new") == [True]
    produce(servers, topic, changed := b'{"n": 2.5, "s": {"a b": 7}}')
    third = load(topic, startingOffsets=json.dumps({topic: {"0": 2}}))
    third.position = second.position
    schemas = (
        f"'`n` double, `s` struct<`a b` {it}>, `new` boolean'" for it in ("double", "string")
    )
    with pytest.raises(OptionError, match=".*To keep.*".join(schemas)):
        third.trigger()
    (declared := load(topic, struct(n=pa.int64()))).position = second.position
    assert column(declared.trigger(), "_raw") == [changed]


def test_a_stored_checkpoint_with_columns_opens(servers, topic, load):
    produce(servers, topic, b'{"n": 1}', b'{"n": 1.5}')
    logs = {"version": 1, "ids": {}, "last": {}, "columns": [["n", "`n` bigint"]]}
    (stream := load(topic)).position = {topic: {"0": 1}, "#logs": logs}
    with pytest.raises(OptionError, match="`n` double, but this checkpoint's query had `n` bigint"):
        stream.trigger()


def test_a_stream_reads_the_topics_that_appear_later(site, publish, load):
    stream = load(f"{site}/#", CELSIUS, exclude=f"{site}/+/secret")
    assert len(stream.trigger()) == 0
    publish(f"{site}/hall 1/heat", b'{"celsius": 1}')
    publish(f"{site}/hall 1/secret", b'{"celsius": -1}')
    publish(f"{site}x/heat", b'{"celsius": -2}')
    assert column(stream.trigger(), "celsius") == [1]
    for name, celsius in (("heat", 2), ("secret", -3)):
        publish(f"{site}/line/{name}", b'{"celsius": %d}' % celsius, within=f"{site}/line")
    rows = stream.trigger()
    assert (column(rows, "celsius"), column(rows, "_topic_name")) == ([2], [f"{site}/line/heat"])


def test_names_select_records_of_a_shared_kafka_topic(site, publish, load):
    for number, name in enumerate(("a/heat", "a/flow", "b b/heat", "c,d")):
        publish(f"{site}/{name}", b'{"celsius": %d}' % number, within=site)
    for topics, expected in {
        f"{site}/#": [0, 1, 2, 3],
        f"all-{site}": [0, 1, 2, 3],
        f"{site}/+/heat": [0, 2],
        f"/{site}/a/*": [0, 1],
        f"/{site}/a/flow, {site}/b b/heat": [1, 2],
        json.dumps([f"{site}/c,d"]): [3],
    }.items():
        assert sorted(column(load(topics, CELSIUS).read(), "celsius")) == expected, topics
    undecoded = load(f"{site}/a/flow", None, struct(value=pa.binary()), decode=None)
    assert column(undecoded.read(), "value") == [b'{"celsius": 1}']


def test_topics_with_few_records_share_a_task(servers, new_topic, load):
    for topic in (topics := [new_topic("few", 1) for _ in range(3)]):
        produce(servers, topic, b"{}")
    assert len(load(",".join(topics), CELSIUS).tasks()) == 1
    assert len(load(",".join(topics), CELSIUS, minPartitions=3).tasks()) == 3
    assert column(load(",".join(topics), CELSIUS).read(), "_topic") == sorted(topics)


@pytest.mark.parametrize("fault", ["expired", "replaced"])
def test_lost_records_fail_the_query_unless_that_is_allowed(servers, topic, load, fault):
    produce(servers, topic, b'{"celsius": 1}')
    (first := load(topic, CELSIUS)).trigger()
    admin = AdminClient({"bootstrap.servers": servers, "log_level": 0})
    if fault == "expired":
        produce(servers, topic, b'{"celsius": 2}', b'{"celsius": 3}')
        (deleted,) = admin.delete_records([TopicPartition(topic, 0, 2)]).values()
        deleted.result(DEADLINE_S)
    else:
        admin.delete_topics([topic])[topic].result(DEADLINE_S)
        admin.create_topics([NewTopic(topic, 1, 1)])[topic].result(DEADLINE_S)
        produce(servers, topic, b'{"celsius": 2}', b'{"celsius": 3}')
    strict, lenient = load(topic, CELSIUS), load(topic, CELSIUS, failOnDataLoss=False)
    strict.position = lenient.position = first.position
    with pytest.raises(DataLossError):
        strict.trigger()
    assert column(lenient.trigger(), "celsius") == ([3] if fault == "expired" else [2, 3])


def test_missing_topics_are_named(site, load):
    with pytest.raises(UnknownTopicError, match=site):
        load(f"{site}/heat", CELSIUS).read()
    with pytest.raises(OptionError, match=f"no topic matches '{site}/#'"):
        load(f"{site}/#", CELSIUS).read()


@pytest.mark.parametrize(
    ("only", "options", "message"),
    [
        (CELSIUS, {"decode": "xml"}, "expected json, avro"),
        (CELSIUS, {"decode": "avro"}, "needs the option schemaRegistry or schemaFile"),
        (CELSIUS, {"decode": None, "timeZone": "UTC"}, "needs the option decode"),
        (CELSIUS, {"decode": "text", "schemaFile": "a.avsc"}, "takes no schema registry"),
        (CELSIUS, {"decode": "sparkplug"}, "has no column `celsius` double"),
        (CELSIUS, {"subscribe": "a"}, "exactly one of"),
        (CELSIUS, {"topics": " , "}, "is empty"),
        (CELSIUS, {"schema": "a int"}, "not both"),
        (CELSIUS, {"schemaFile": "missing.avsc"}, "cannot read the schema file"),
        (CELSIUS, {"badFields": "drop"}, "expected 'reject' or 'null'"),
        (struct(_time=pa.string()), {}, "metadata column `_time` timestamp"),
        (struct(a=pa.int64(), A=pa.int64()), {}, "twice"),
        (StructType().add("a", "long", False), {}, "without NOT NULL"),
        (StructType().add("a", VariantType()), {}, "parse_json"),
    ],
)
def test_unusable_options_are_explained(load, only, options, message):
    with pytest.raises(OptionError, match=message):
        load(only=only, **{"topics": "a"} | options).read()


def test_a_topic_has_watermarks_as_soon_as_it_is_listed(servers, site):
    """A stream without a trigger interval sees a topic in the moment of its creation."""
    admin = AdminClient({"bootstrap.servers": servers, "log_level": 0})
    with closing(KafkaClient([("bootstrap.servers", servers)])) as client:
        for name in (f"{site}.t{number}" for number in range(5)):
            created = admin.create_topics([NewTopic(name, 1, 1)])[name]
            while name not in client.topics():
                assert not created.done() or created.result() is None
            assert [*client.bounds(client.partitions([name])).values()] == [(0, 0)]
            created.result(DEADLINE_S)


def test_a_backlog_is_divided_unless_its_records_are_copied(servers, new_topic, load, monkeypatch):
    monkeypatch.setattr("orderwire.pipeline.log.shares.ONE_TASK_ROWS_MAX", 30)
    busy, *quiet = topics = [new_topic("backlog", 1) for _ in range(4)]
    produce(servers, busy, *(b'{"celsius": %d}' % number for number in range(97)))
    for topic in quiet:
        produce(servers, topic, b'{"celsius": -1}')
    typed = load(",".join(topics), CELSIUS)
    assert [offsets.size(task.work.ranges) for task in typed.tasks()] == [25] * 4
    assert sorted(column(typed.read(), "celsius")) == [-1, -1, -1, *range(97)]
    copied = load(",".join(topics), None, struct(value=pa.binary()), decode=None)
    assert sorted(offsets.size(task.work.ranges) for task in copied.tasks()) == [1, 1, 1, 97]
