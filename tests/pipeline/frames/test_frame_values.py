"""A good value reaches its column, and a row that lacks a value has the reason in `_error`."""

import json

import pyarrow as pa
import pytest
from lake_harness.frames import produce, struct
from registry_harness.producers import framed_avro, record
from registry_harness.server import RegistryServer

from orderwire.pipeline.errors import PipelineError

READING = struct(id=pa.string(), celsius=pa.float64(), hum=pa.float64())


def table(rows, *names):
    return list(zip(*(rows[name].to_pylist() for name in names), strict=True))


def test_a_fraction_may_follow_whole_numbers_at_any_depth(servers, topic, load):
    def reading(n):
        return {"n": n, "s": {"n": n}, "l": [n], "ls": [{"n": n}]}

    produce(servers, topic, json.dumps(reading(21)))
    (stream := load(topic)).trigger()
    start = stream.position
    produce(servers, topic, json.dumps(reading(95.5)))
    for rows in (stream.trigger(), load(topic).replay(start, stream.position)):
        assert rows.select(stream.fields).to_pylist() == [reading(95.5)]
        assert table(rows, "_raw", "_error") == [(None, None)]


def test_a_batch_keeps_the_fractions_between_its_samples(servers, topic, load):
    night = [b'{"watt": 0}'] * 100
    produce(servers, topic, *night, b'{"watt": 512.5}', *night)
    assert max(load(topic, sampleRecords=20).read()["watt"].to_pylist()) == 512.5


def test_large_integers_stay_exact(servers, topic, load):
    round_ns = 1_700_000_000 * 10**9  # a double holds this one, but not the next
    produce(servers, topic, b'{"s": {"ns": [0]}}', json.dumps({"s": {"ns": [round_ns]}}))
    (stream := load(topic)).trigger()
    produce(servers, topic, json.dumps(later := {"s": {"ns": [round_ns + 1]}}))
    assert stream.trigger().select(["s"]).to_pylist() == [later]


@pytest.mark.parametrize("bad_fields", [None, "null"])
def test_a_bad_field_costs_no_other(servers, topic, load, bad_fields):
    good, bad = b'{"id":"a","celsius":1,"hum":2}', b'{"id":"b","celsius":22.5,"hum":"n/a"}'
    produce(servers, topic, *[b"{", None, *[good] * 200, bad] * 2)
    rows = table(
        load(topic, READING, badFields=bad_fields).read(), *READING.names, "_raw", "_error"
    )
    incomplete = "b", 22.5, None, bad, "$.hum: 'n/a' does not fit type double"
    assert rows[1:203] == rows[204:] == [(None,) * 5, *[("a", 1, 2, None, None)] * 200, incomplete]
    plain = load(topic, None, READING, badFields=bad_fields).read()
    assert table(plain, *READING.names)[-1] == ("b", 22.5, None)


def test_a_field_to_which_the_sample_gives_no_type_costs_no_other(servers, topic, load):
    produce(servers, topic, b'{"id": 1, "celsius": "n/a", "s": {"alarm": ""}, "l": [1, "x"]}')
    (stream := load(topic)).trigger()
    later = (
        b'{"id": 2, "celsius": 21.5, "l": [1]}',
        b'{"id": 3, "s": {"alarm": "hot"}}',
        b'{"id": 4, "celsius": "n/a", "s": {"alarm": ""}}',
    )
    produce(servers, topic, *later)
    assert table(stream.trigger(), "id", "celsius__text", "s", "_raw", "_error") == [
        (2, None, None, later[0], "$.celsius: the field is not in the schema"),
        (3, None, {"alarm__text": "hot"}, None, None),
        (4, "n/a", {"alarm__text": ""}, None, None),
    ]


def test_text_in_such_a_field_is_parsed_in_bulk(servers, topic, load, monkeypatch):
    produce(servers, topic, b'{"s": {"alarm": ""}}')
    (stream := load(topic)).trigger()
    produce(servers, topic, *[b'{"s": {"alarm": "hot"}}', b'{"s": {"alarm": ""}}'] * 200)
    monkeypatch.delattr("orderwire.pipeline.decoding.decoder.RecordDecoder._singly")
    assert stream.trigger()["s"].to_pylist() == [{"alarm__text": "hot"}, {"alarm__text": ""}] * 200


@pytest.mark.parametrize("fields", [None, READING], ids=["inferred", "declared"])
def test_an_empty_container_is_no_error_after_a_full_one(servers, topic, load, fields):
    produce(servers, topic, b'{"id": "a"}')
    (stream := load(topic, fields)).trigger()
    full = {"l": [1], "s": {"x": [1]}, "ls": [{"x": 1}], "n": 1}
    empty = {"l": [None], "s": {"x": []}, "ls": [{}], "n": {'"': []}}
    records = [{name: value} for name, value in (*full.items(), *empty.items(), *full.items())]
    produce(servers, topic, *map(json.dumps, [*records, {"n": {"x": ['":']}}]))
    rows = stream.trigger()
    assert rows["_error"].is_valid().to_pylist() == [True] * 4 + [False] * 4 + [True] * 5
    assert rows["_raw"].null_count == 0


def test_each_kind_of_null_has_its_reason(servers, topic, load):
    fields = struct(n=pa.int8(), s=pa.struct([("a", pa.bool_())]), l=pa.list_(pa.int64()))
    reasons = {
        b'{"n": 300}': "$.n: 300 does not fit type byte",
        b'{"s": {"a": "maybe"}}': "$.s.a: 'maybe' does not fit type boolean",
        b'{"s": {"b": true}}': "$.s.b: the field is not in the schema",
        b'{"l": [1, 1.5]}': "$.l[]: 1.5 does not fit type long",
        b'{"s": 1, "l": 2}': "$.s: 1 is not of type struct; $.l: 2 is not of type array",
        b'{"n": ovf}': "n: invalid JSON value",
        b'{"%s": 1}' % (b"x" * 300): "the record has fields that are not in the schema",
    }
    produce(servers, topic, *reasons)
    rows = table(load(topic, fields).read(), "_raw", "_error")
    assert {raw: (error or "")[: len(reasons[raw])] for raw, error in rows} == reasons


def test_a_renamed_field_is_an_error_but_a_further_one_is_not(servers, topic, load, caplog):
    produce(
        servers,
        topic,
        b'{"id": "a", "celsius": 1, "hum": 2, "battery": 3}',
        b'{"id": "a", "celsius": null, "hum": 2, "battery": 3}',
        b'{"id": "a", "hum": 2}',
        b'{"id": "a", "temp": 1, "hum": 2}',
        b'{"temp": 1}',
    )
    renamed = "$.temp: the field is not in the schema, and a declared field is missing"
    assert load(topic, READING).read()["_error"].to_pylist() == [None] * 3 + [renamed] * 2
    assert load(topic, READING, declaredOnly=True).read()["_error"].null_count == 5
    load(topic, None, READING).read()
    assert "2 records do not fit the schema" in caplog.text
    with pytest.raises(PipelineError, match=r"at offset 3 .*\$.temp"):
        load(topic, None, READING, badFields="reject").read()


def test_a_writers_schema_may_have_nulls_and_may_change(servers, topic, load):
    def write(value, **fields):
        produce(servers, topic, framed_avro(registry, record(**fields), value))

    with RegistryServer() as registry:
        options = {"decode": "avro", "schemaRegistry": registry.url}
        write({"n": None, "f": 1.5}, n=["null", "int"], f="float")
        inferred, declared = load(topic, **options), load(topic, struct(n=pa.int32()), **options)
        assert table(declared.trigger(), "n", "_error") == [(None, None)]
        write({"n": 2, "f": "high"}, n="int", f="string")
        assert table(inferred.trigger(), "n", "f", "_error") == [
            (None, 1.5, None),
            (2, None, "$.f: 'high' does not fit type float"),
        ]
        write({"count": 3}, count="int")
        assert declared.trigger()["_error"].is_valid().to_pylist() == [False, True]


def test_a_restart_takes_new_fields_at_any_depth(servers, topic, load, caplog):
    produce(servers, topic, b'{"s": {"a>`": 1}, "l": [{"a": "x"}]}')
    (first := load(topic)).trigger()
    wider = {"s": {"b": True, "a>`": 2}, "l": [{"a": "y", "c": {"a": 3}}], "new": "z"}
    produce(servers, topic, json.dumps(wider))
    (second := load(topic)).position = first.position
    assert second.trigger().select(second.fields).to_pylist() == [wider]
    assert "mergeSchema" in caplog.text


def test_a_task_does_not_hold_all_rows_of_sparse_arrays(servers, topic, load, monkeypatch):
    monkeypatch.setattr("orderwire.pipeline.decoding.decoder.ARRAY_CELLS_MAX", 500_000)
    element = pa.struct([(f"k{n}", pa.float64()) for n in range(200)])
    produce(servers, topic, *[json.dumps({"a": [{}] * 500})] * 300)
    frame = load(topic, struct(a=pa.list_(element)))
    reader, before = frame.source.reader(frame.schema), pa.total_allocated_bytes()
    (task,) = reader.partitions()
    sizes = [(batch.nbytes, pa.total_allocated_bytes() - before) for batch in reader.read(task)]
    yielded, held = zip(*sizes, strict=True)
    assert max(held) < sum(yielded) / 2
