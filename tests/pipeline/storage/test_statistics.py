"""Filters find every row: statistics are exact, and those of earlier releases are repaired."""

import json
from concurrent.futures import ThreadPoolExecutor

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from click.testing import CliRunner
from deltalake import DeltaTable, Schema, write_deltalake
from lake_filters import BIG, append, fill, wrong_filters
from released import unpack

from orderwire.cli.main import main
from orderwire.pipeline.errors import LakeError
from orderwire.pipeline.maintenance.operations import optimize, repair
from orderwire.pipeline.storage import statistics
from orderwire.pipeline.storage.lake import Lake
from orderwire.server.console.tables import lakes
from orderwire.server.console.tables.view import View


@pytest.mark.parametrize("engines", [False, True])
def test_filters_on_every_type_before_and_after_optimize(tmp_path, engines):
    fill(lake := Lake(tmp_path), "t")
    assert wrong_filters(lake, "t", engines=engines) == []
    assert len(lake.delta("t").file_uris(file_pruning_predicate="id = 20")) == 1
    assert optimize(lake, "t").files_added == 1
    assert wrong_filters(lake, "t", engines=engines) == []


def test_a_table_may_have_no_column_with_bounds(tmp_path):
    lake = Lake(tmp_path)
    for batch in range(2):
        append(lake, "t", pa.table({"price": [batch + 0.5]}), batch)
    assert (lake.version("t"), wrong_filters(lake, "t")) == (2, [])
    optimize(lake, "t")
    assert wrong_filters(lake, "t") == []


def logged_statistics(lake, name):
    """Return the newest statistics of each live file, as the log spells them."""
    lines = [
        json.loads(line)
        for file in sorted((lake.path(name) / "_delta_log").glob("*.json"))
        for line in file.read_text().splitlines()
    ]
    added = {
        str(lake.path(name) / e["add"]["path"]): e["add"]["stats"] for e in lines if "add" in e
    }
    return [json.loads(added[file]) for file in lake.files(name)]


@pytest.mark.parametrize(("zone", "suffix"), [("UTC", "Z"), (None, "")])
def test_bounds_of_times_are_rounded_outwards_to_milliseconds(tmp_path, zone, suffix):
    expected = {
        "2024-05-01T10:00:00": ("2024-05-01T10:00:00.000", "2024-05-01T10:00:00.000"),
        "2024-05-01T10:00:00.900001": ("2024-05-01T10:00:00.900", "2024-05-01T10:00:00.901"),
        "1969-12-31T23:59:59.999999": ("1969-12-31T23:59:59.999", "1970-01-01T00:00:00.000"),
        "0001-01-01T00:00:00.000001": ("0001-01-01T00:00:00.000", "0001-01-01T00:00:00.001"),
        "9999-12-31T23:59:59.999999": ("9999-12-31T23:59:59.999", "9999-12-31T23:59:59.999"),
    }
    lake = Lake(tmp_path)
    for batch, text in enumerate(expected):
        times = pa.array([text + suffix]).cast(pa.timestamp("us", zone))
        append(lake, "t", pa.table({"at": times}), batch)
    found = [(it["minValues"]["at"], it["maxValues"]["at"]) for it in logged_statistics(lake, "t")]
    assert found == [(low + suffix, high + suffix) for low, high in expected.values()]
    assert wrong_filters(lake, "t") == []


@pytest.mark.parametrize(
    "texts",
    [
        ["a", None, "z" * 5_000],
        ["a" * 5_000, "z"],
        ["\x00" * 5_000, "\uffff" * 5_000, "😀" * 5_000],
        ["\U0010ffff" * 70 + "é" * 5_000],
    ],
    ids=["greatest", "least", "unicode", "last character"],
)
def test_a_long_text_costs_no_column_its_bounds(tmp_path, monkeypatch, texts):
    monkeypatch.setattr("orderwire.pipeline.storage.parts.ROW_GROUP_ROWS", 2)
    columns = {
        "id": range(len(texts)),
        "text": texts,
        "data": pa.array(texts, pa.binary()),
        "inner": [{"text": text} for text in texts],
    }
    lake = Lake(tmp_path)
    for batch in range(2):
        append(lake, "t", pa.table(columns), batch)
    written = logged_statistics(lake, "t")
    optimize(lake, "t")
    for file in written + logged_statistics(lake, "t"):
        low, high = file["minValues"], file["maxValues"]
        assert (low["id"], high["id"]) == (0, len(texts) - 1)
        assert all(low["text"] <= text <= high["text"] for text in filter(None, texts))
        assert len(low["text"] + high["text"]) < 150
    assert wrong_filters(lake, "t") == []


@pytest.mark.parametrize("ending", ["", "\ufffd", "\U0010ffff"])
def test_a_text_may_continue_another_writers_upper_bound(ending):
    cut = "m" * 32
    assert statistics.is_within(f"{cut}😀", cut, cut + ending)
    assert not statistics.is_within("n", cut, cut + ending)
    assert not statistics.is_within("heat10", "heat1", "heat1")


@pytest.mark.parametrize("upper", [".001Z", ".001500Z", ".002Z"], ids=["foreign", "old", "new"])
def test_the_tables_page_is_exact_with_any_rounding_of_bounds(tmp_path, upper):
    rows = pa.table({"_time": pa.array([1_500], pa.timestamp("us", "UTC"))})
    append(lake := Lake(tmp_path), "t", rows, 0)
    commit = lake.path("t") / "_delta_log" / f"{1:020}.json"
    commit.write_text(commit.read_text().replace(".002Z", upper))
    root = str(tmp_path)
    views = [View(lake=root, table="t", start=ms, end=ms + 1) for ms in range(3)]
    assert lakes.read([root], "extent", views[0]) == {"start": 1, "end": 2}
    assert [lakes.read([root], "history", view)["rows"] for view in views] == [0, 1, 0]


def test_a_repair_gives_bounds_to_times_that_spark_wrote_as_int96(tmp_path):
    rows = pa.table({"at": pa.array([1_500, None], pa.timestamp("us", "UTC"))})
    append(lake := Lake(tmp_path), "t", rows, 0)
    (file,) = lake.files("t")
    pq.write_table(rows, file, use_deprecated_int96_timestamps=True, store_schema=False)
    expected = logged_statistics(lake, "t")
    repair(lake, "t")
    assert logged_statistics(lake, "t") == expected


@pytest.mark.parametrize(
    "action", [repair, optimize, lambda lake, name: append(lake, name, pa.table({"id": [3]}), 0)]
)
def test_rounded_decimal_bounds_are_removed(tmp_path, action):
    lake, uids = Lake(tmp_path), pa.array([BIG, BIG + 1], pa.decimal128(20, 0))
    write_deltalake(tmp_path / "t", pa.table({"id": [1, 2], "uid": uids}))
    action(lake, "t")
    assert {key for file in logged_statistics(lake, "t") for key in file["maxValues"]} == {"id"}
    assert wrong_filters(lake, "t") == []


def lacking_bounds(lake, name):
    """Return the columns whose bounds readers use, although a file with values has none."""
    listed = statistics.listed_columns(lake.existing(name))
    columns = lake.schema(name).names if listed is None else listed
    return {
        column
        for file in logged_statistics(lake, name)
        for column in columns
        if column not in file["maxValues"] and file["nullCount"].get(column) != file["numRecords"]
    }


@pytest.mark.parametrize(
    ("fixture", "release", "table"), [("files", "0.1.0", "dests"), ("typed", "0.2.0", "sales")]
)
def test_the_command_repairs_the_tables_of_earlier_releases(tmp_path, fixture, release, table):
    lake = Lake(unpack(fixture, tmp_path, release) / "lake")
    before = {name: (lake.files(name), lake.read_arrow(name)) for name in lake.tables()}
    assert lacking_bounds(lake, table)  # deltalake 1.6 then skips files with matching rows
    result = CliRunner().invoke(main, ["lake", "repair", "--lake", str(lake.root), "--json"])
    for name, (files, rows) in before.items():
        assert json.loads(result.stdout)["tables"][name] == {"files": len(files)}
        assert (lake.files(name), lake.read_arrow(name)) == (files, rows)
        assert wrong_filters(lake, name) == []
        assert not lacking_bounds(lake, name)
        assert lake.removals(name, 0) == ([], True)


def test_a_repair_does_not_revive_files_that_were_merged_meanwhile(tmp_path, monkeypatch):
    for number in range(2):
        write_deltalake(tmp_path / "t", pa.table({"id": [number]}), mode="append")

    def after_a_compaction(threads):
        monkeypatch.undo()
        DeltaTable(tmp_path / "t").optimize.compact()
        return ThreadPoolExecutor(threads)

    monkeypatch.setattr("orderwire.pipeline.storage.lake.ThreadPoolExecutor", after_a_compaction)
    assert (lake := Lake(tmp_path)).repair("t") == 1
    assert sorted(lake.read_arrow("t")["id"].to_pylist()) == [0, 1]
    assert statistics.listed_columns(lake.delta("t")) == ["id"]


def field(name, kind, nullable=True, **metadata):
    return {"name": name, "type": kind, "nullable": nullable, "metadata": metadata}


def struct(*fields):
    return {"type": "struct", "fields": fields}


INVARIANT = {"delta.invariants": json.dumps({"expression": {"expression": "c > 0"}})}
REQUIRED = struct(field("x", "long", nullable=False))


@pytest.mark.parametrize("name", ["t", "raw_messages"])
@pytest.mark.parametrize(
    ("column", "rule"),
    [
        (field("c", "long", **INVARIANT), "c delta.invariants"),
        (field("c", struct(field("x", "long", **INVARIANT))), "c.x delta.invariants"),
        (field("c", "long", **{"delta.generationExpression": "id + 1"}), "c delta.generation"),
        (field("c", "string", __CHAR_VARCHAR_TYPE_STRING="varchar(2)"), "c __CHAR_VARCHAR"),
        (field("c", REQUIRED), "c.x NOT NULL"),
        (field("c", {"type": "array", "elementType": "long", "containsNull": False}), "c[] NOT"),
        (field("c", {"type": "array", "elementType": REQUIRED, "containsNull": True}), "c[].x NOT"),
        (
            field(
                "c",
                {
                    "type": "map",
                    "keyType": "string",
                    "valueType": "long",
                    "valueContainsNull": False,
                },
            ),
            "c[] NOT NULL",
        ),
    ],
)
def test_column_rules_of_another_program_are_refused(tmp_path, name, column, rule):
    schema = Schema.from_json(json.dumps(struct(field("id", "long"), column)))
    DeltaTable.create(tmp_path / name, schema)
    with pytest.raises(LakeError, match="cannot enforce") as refused:
        append(lake := Lake(tmp_path), name, pa.table({"id": [1]}), 0)
    assert rule in str(refused.value)
    assert lake.version(name) == 0
