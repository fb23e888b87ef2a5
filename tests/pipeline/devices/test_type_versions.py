"""Robots with different versions of one ROS 2 type share a table."""

import math
from itertools import product

import pytest
from lake_harness.robots import Robots, version
from pyspark.sql.types import IntegerType, StructType

from orderwire.pipeline import ingest_table

VALUES = {
    "bool": True,
    "int8": -128,
    "int32": 2**31 - 1,
    "int64": 2**63 - 1,
    "uint64": 2**64 - 1,
    "float32": -math.inf,
    "float64": 0.1,
    "string": "1234",
    "uint8[]": b"\xff\0",
    "int32[]": [7],
    "float64[2]": [0.1, 2.0],
    "string[]": [],
    "Part": {"a": 1},
    "Part[]": [{"a": 2}],
}
OLD = version("float32 x, int32 gone, int16 n, Part[] parts", "int32 id, bool on")
NEW = version("Part[] parts, float64 n, string added, float32[] x", "string id, int8 more, bool on")
OLD_VALUE = {"x": 1.5, "gone": 2, "n": 3, "parts": [{"id": 4, "on": True}]}
NEW_VALUE = {"x": [2.5], "added": "a", "n": 0.1, "parts": [{"id": "5", "more": 6, "on": False}]}
NEW_ROW = {
    "x__float_array": [2.5],
    "added": "a",
    "n": 0.1,
    "parts": [{"id__text": "5", "more": 6, "on": False}],
}


@pytest.fixture
def robots(servers, tmp_path):
    return Robots(servers, tmp_path)


@pytest.mark.parametrize("is_one_batch", [False, True])
def test_a_retyped_field_gets_a_column_beside_the_old_one(robots, is_one_batch, caplog):
    robots.log("r1", OLD, OLD_VALUE)
    if not is_one_batch:
        robots.ingest()
    robots.log("r1", NEW, NEW_VALUE)
    robots.ingest()
    robots.log("r1", NEW, NEW_VALUE)
    robots.log("r2", OLD, OLD_VALUE)
    assert robots.ingest() == {"state": 2}
    assert robots.rows() == [OLD_VALUE, NEW_ROW, NEW_ROW, OLD_VALUE]
    assert "x__float_array" in caplog.text


@pytest.mark.parametrize("is_one_batch", [False, True])
def test_every_pair_of_types_keeps_both_values(robots, is_one_batch):
    pairs = {f"f{number}": pair for number, pair in enumerate(product(VALUES, repeat=2))}
    sent = []
    for side in (0, 1, 0):
        fields = ", ".join(f"{pair[side]} {name}" for name, pair in pairs.items())
        sent.append({name: VALUES[pair[side]] for name, pair in pairs.items()})
        robots.log(f"r{side + 1}", version(fields, "int32 a"), sent[-1])
        if not is_one_batch:
            robots.ingest()
    robots.ingest()
    rows = robots.rows()
    assert [{name.split("__")[0]: each for name, each in row.items()} for row in rows] == sent
    assert is_one_batch or rows[0] == rows[2] == sent[0]


def test_tasks_that_see_the_versions_in_another_order_agree(robots, monkeypatch):
    monkeypatch.setattr("orderwire.pipeline.log.shares.ONE_TASK_ROWS_MAX", 0)
    monkeypatch.setattr("orderwire.pipeline.log.shares.ONE_TASK_BYTES_MAX", 0)
    monkeypatch.setattr("orderwire.pipeline.log.shares.TASK_ROWS_MIN", 1)
    monkeypatch.setattr("orderwire.pipeline.ingestion.fleet.destination.TASK_BYTES_MAX", 0)
    for robot, kind in (("r1", "bool"), ("r1", "string"), ("r2", "string"), ("r2", "bool")):
        robots.log(robot, version(f"{kind} x"), {"x": VALUES[kind]})
    robots.ingest()
    assert [[*row.values()] for row in robots.rows()] == [[True], ["1234"], ["1234"], [True]]
    assert sum(name.startswith("x") for name in robots.lake.schema("state").names) == 2


@pytest.mark.parametrize("kind", ["float32", "uint64"])
def test_another_robots_stamp_type_does_not_change_the_time(robots, kind):
    usual = version("Part stamp", "int32 sec, uint32 nanosec")
    stamp = {"stamp": {"sec": 1_700_000_000, "nanosec": 500_000_000}}
    robots.log("r1", usual, stamp)
    robots.ingest()
    odd = version("Part stamp", f"{kind} sec, uint32 nanosec")
    robots.log("r2", odd, {"stamp": {"sec": VALUES[kind]}})
    robots.log("r1", usual, stamp)
    robots.ingest()
    assert [time.timestamp() for time in robots.column("_time")[::2]] == [1_700_000_000.5] * 2


def test_frozen_numbers_do_not_widen(robots):
    for kind in ("float32", "float64"):
        robots.log("r1", version(f"{kind} x"), {"x": VALUES[kind]})
        robots.flush()
        ingest_table(*robots.given, topics=robots.topics["r1"], table="state", freeze_types=True)
    assert robots.rows() == [{"x": -math.inf}, {"x__double": 0.1}]


def test_a_declared_column_does_not_pull_a_stray_into_the_old_column(robots):
    binary = version("uint8[] x, string n")
    payload = binary.encode({"x": b"abc", "n": "2"})
    robots.log("r1", version("string x, int32 n"), {"x": "a", "n": 1})
    robots.log("r1", binary, payload)
    robots.flush()
    declared = StructType().add("n", IntegerType())
    ingest_table(*robots.given, topics=robots.topics["r1"], table="state", schema=declared)
    assert robots.rows() == [{"x": "a", "n": 1}, {"n": 2, "_raw": payload}]
