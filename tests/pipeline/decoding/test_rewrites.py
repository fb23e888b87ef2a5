"""Widening, upserts and partitions on real Delta tables. The tasks run in this process."""

import random
from datetime import date

import pyarrow as pa
import pytest
from deltalake import write_deltalake
from lake_filters import append, wrong_filters

from orderwire.pipeline.decoding import kinds
from orderwire.pipeline.decoding.decoder import RecordDecoder
from orderwire.pipeline.errors import InterferenceError, LakeError, OptionError
from orderwire.pipeline.ingestion.typed.target import TargetTable
from orderwire.pipeline.ingestion.typed.upserts import Upserts
from orderwire.pipeline.maintenance.operations import optimize, repair, vacuum
from orderwire.pipeline.storage.lake import Lake
from orderwire.pipeline.storage.parts import PartitionWriter


def run(task, items):
    return [task(list(group)) for group in (items[::2], items[1::2]) if group]


def write(folder, rows, partition_by=()):
    writer = PartitionWriter(folder, partition_by)
    writer.write(rows)
    return [folder / name for name in writer.close()]


def ingest(lake, batch, *texts, runner=run):
    target = TargetTable(lake, "t", runner, (), False)
    values = pa.array([f'{{"id": {batch}, "a": {text}}}' for text in texts], pa.binary())
    rows, reasons = RecordDecoder(target.stored_kind()).decode(values)
    assert not reasons
    if not (inexact := target.widen(rows.schema)):
        append(lake, "t", rows, batch)
    return inexact


@pytest.fixture
def lake(tmp_path):
    (lake := Lake(tmp_path)).declare("t")
    return lake


def column(lake, name="a"):
    return lake.delta("t").to_pyarrow_dataset().to_table().sort_by("id")[name].to_pylist()


@pytest.mark.parametrize(
    ("old", "new", "stored"),
    [
        ("20", "20.5", [20.0, None, 20.5]),
        (
            '[{"b": 1, "c": [2]}, null]',
            '[{"c": [2.5]}]',
            [[{"b": 1, "c": [2.0]}, None], None, [{"b": None, "c": [2.5]}]],
        ),
    ],
)
def test_widening_keeps_the_stored_values(lake, old, new, stored):
    for batch, text in enumerate([old, "null", new]):
        assert ingest(lake, batch, text) == ()
    assert column(lake) == stored
    assert (wrong_filters(lake, "t"), lake.removals("t", 0)) == ([], ([], True))
    assert ingest(lake, 3, old, new) == ()
    assert lake.recorded("t", "widen") == 1
    optimize(lake, "t")
    vacuum(lake, "t", 0)
    assert column(lake)[:3] == stored


def test_an_integer_that_a_double_would_change_is_reported(lake):
    ingest(lake, 0, '{"b": [9007199254740993]}')
    assert ingest(lake, 1, '{"b": [0.5]}') == ("a", "b")
    assert column(lake) == [{"b": [2**53 + 1]}]


def test_widening_does_not_drop_rows_that_were_added_meanwhile(lake):
    def late(task, items):
        ingest(lake, 1, "2")
        return run(task, items)

    ingest(lake, 0, "1")
    with pytest.raises(InterferenceError, match="changed while its files were rewritten"):
        ingest(lake, 2, "2.5", runner=late)
    ingest(lake, 2, "2.5")
    assert column(lake) == [1.0, 2.0, 2.5]


def test_the_columns_of_another_program_count_as_declared(lake):
    write_deltalake(lake.path("t"), pa.table({"ID": [1]}))
    decoder = RecordDecoder(TargetTable(lake, "t", run, (), False).stored_kind())
    rows, reasons = decoder.decode(pa.array([b'{"id": 2}', b'{"ID": 2.5}']))
    assert (rows.to_pylist(), list(reasons)) == ([{"ID": 2, "_raw": None}], [1])


def test_partitions_survive_widening_and_maintenance(lake):
    places = ["a/b=c %20é", None, "x", "x"]
    rows = pa.table({"id": range(4), "place": places, "day": [date(2024, 3, 9)] * 4, "a": range(4)})
    target = TargetTable(lake, "t", run, ("place", "day"), False)
    target.create(rows.schema, kinds.EMPTY)
    for batch in range(2):
        lake.append_files(
            "t", rows.schema, lambda f: write(f, rows, target.partition_by), "j", batch
        )
    assert len(lake.delta("t").file_uris(file_pruning_predicate="place = 'x'")) == 2
    for step in (optimize, repair, lambda *_: target.widen(pa.schema([("a", pa.float64())]))):
        step(lake, "t")
        vacuum(lake, "t", 0)
        for read in (lake.read_arrow("t"), pa.table(lake.delta("t").scan())):
            assert sorted(read.to_pylist(), key=lambda row: row["id"])[::2] == rows.to_pylist()
        assert (lake.rows("t"), wrong_filters(lake, "t")) == (8, [])
    with pytest.raises(LakeError, match="3 values of partition column place"):
        append(lake, "t", rows.drop_columns("a"), 0)
    with pytest.raises(OptionError, match="partitioned by place, day, not by id"):
        TargetTable(lake, "t", run, ("id",), False)


@pytest.mark.parametrize("partition_by", [(), ("place",)])
def test_upserts_leave_the_last_value_of_each_key(lake, partition_by):
    schema = pa.schema([("place", pa.string()), *kinds.METADATA])
    target, rng, expected = TargetTable(lake, "t", run, partition_by, True), random.Random(1), {}
    target.create(schema, kinds.EMPTY)
    for batch in range(8):
        topic, records = "ab"[batch % 2], []
        for offset in range(10 * batch, 10 * batch + 6):
            key, place = rng.randrange(5), rng.choice(["x", "a/b=c %20é+", None])
            expected[topic, b"%d" % key] = place and (place, offset)
            records.append(
                {"place": place, "_topic": topic, "_key": b"%d" % key, "_tombstone": not place}
                | {"_partition": key % 2, "_offset": offset, "_timestamp_ms": -offset}
            )
        rng.shuffle(records)
        halves = (pa.Table.from_pylist(half, schema) for half in (records[:3], records[3:]))
        staged = tuple(str(file) for half in halves for file in write(lake.root / "in", half))
        Upserts(target, topic, staged, retried=False).commit(None, "j", batch)
        if batch % 3 == 1:
            optimize(lake, "t")
        rows = lake.delta("t").to_pyarrow_dataset().to_table().to_pylist()
        found = sorted(((r["_topic"], r["_key"]), (r["place"], r["_offset"])) for r in rows)
        assert found == sorted((key, value) for key, value in expected.items() if value)
    assert TargetTable(lake, "t", run, (), False).upsert


@pytest.mark.parametrize("field", ["id", "_causes", "_stream_topic"])
def test_an_older_table_gains_the_causes_unless_a_field_has_their_name(lake, field):
    metadata = [each for each in kinds.METADATA if each.name not in ("_causes", "_stream_topic")]
    lake.create("t", pa.schema([(field, pa.int64()), *metadata]))
    for _ in range(2):
        target = TargetTable(lake, "t", run, (), False)
        assert [*target.stored_kind().fields] == [field]
        target.create(kinds.row_schema(target.stored_kind()), kinds.EMPTY)
    added = lake.schema("t").names[1 + len(metadata) :]
    assert added == (["_stream_topic", "_causes"] if field == "id" else [])
