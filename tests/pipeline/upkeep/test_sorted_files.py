"""Merges leave a tag table with few files of one day each, sorted by topic, tag and time."""

import random
import time
from collections import Counter
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from lake_filters import append

from orderwire.pipeline import Lake, optimize
from orderwire.pipeline.decoding.formats.tags.columns import STORED
from orderwire.pipeline.maintenance import compaction, sorting
from orderwire.pipeline.maintenance.upkeep import Upkeep

DAY_MS = 86_400_000
NOON_MS = (int(time.time() * 1_000) // DAY_MS - 2) * DAY_MS + DAY_MS // 2
"""Two days ago."""


@pytest.fixture
def lake(tmp_path):
    lake = Lake(tmp_path)
    lake.declare("t")
    return lake


def reading(time_ms, **others):
    row = {"topic": "a", "tag": "b", "_time": time_ms * 1_000, "_timestamp_ms": time_ms}
    return row | others


def add(lake, rows):
    append(lake, "t", pa.Table.from_pylist(rows, STORED), (lake.version("t") or 0) + 1)


def contents(lake):
    return Counter(map(repr, lake.read_arrow("t").to_pylist()))


def files(lake):
    return [pq.read_table(path) for path in sorted(lake.files("t"))]


def is_sorted(rows):
    times = rows["_time"].cast(pa.int64()).fill_null(-1)
    keys = list(
        zip(*(each.to_pylist() for each in (rows["topic"], rows["tag"], times)), strict=True)
    )
    return keys == sorted(keys)


def maintain(lake):
    """Run an ingest's maintenance until it has no more work."""
    steps = iter(range(50))
    Upkeep().run([(lake, "t")], has_time=lambda: next(steps) is not None)


@pytest.mark.parametrize("seed", range(4))
def test_rows_are_kept_and_sorted_within_their_day(lake, seed):
    chance = random.Random(seed)
    values = {
        "topic": ["hall 1", "Hall", "häll", "", "😀"],
        "tag": ["a", "a.b", "z"],
        "number": [None, 0.0, -0.0, 1.5],
        "text": [None, "", "ON"],
        "bytes": [None, b"\xff"],
        "_time": [None, 0, NOON_MS * 1_000, 4_070_908_800 * 10**6],
        "_key": [None, b"", b"k"],
        "_stream": [None, 7, 2**63 - 1],
    }
    for _ in range(6):
        own = {name: chance.sample(each, chance.randint(1, 2)) for name, each in values.items()}
        times = [NOON_MS - at % 3 * DAY_MS for at in range(30)]
        add(lake, [reading(t, **{n: chance.choice(v) for n, v in own.items()}) for t in times])
    before = contents(lake)
    optimize(lake, "t")
    assert contents(lake) == before
    assert [len(rows["_timestamp_ms"].unique()) for rows in files(lake)] == [1, 1, 1]
    assert all(map(is_sorted, files(lake)))


def test_a_file_has_no_name_from_another_day(lake, monkeypatch):
    """An erasure rewrites only the files that have the device's rows."""
    monkeypatch.setattr("orderwire.pipeline.storage.encodings.COMPRESSION", "none")
    others = [reading(NOON_MS, topic=f"other{at % 9}") for at in range(3_000)]
    add(lake, [reading(NOON_MS - DAY_MS, topic="secret", _key=b"secret"), *others])
    optimize(lake, "t")
    assert [b"secret" in Path(f).read_bytes() for f in sorted(lake.files("t"))] == [True, False]


def test_late_rows_join_their_day_once_the_table_is_quiet(lake, monkeypatch):
    add(lake, [reading(NOON_MS + 2), reading(NOON_MS + DAY_MS)])
    optimize(lake, "t")
    add(lake, [reading(NOON_MS + 1, _timestamp_ms=None)])
    maintain(lake)
    assert len(files(lake)) == 3
    monkeypatch.setattr(compaction, "QUIET_S", -1)
    maintain(lake)
    assert [(len(rows), is_sorted(rows)) for rows in files(lake)] == [(2, True), (1, True)]


def test_a_large_file_is_sorted_at_once(lake, monkeypatch):
    monkeypatch.setattr(sorting, "FILE_ROWS", 4)
    add(lake, [reading(NOON_MS - at) for at in range(9)])
    maintain(lake)
    assert [(len(rows), is_sorted(rows)) for rows in files(lake)] == [(9, True)]


def test_wrong_clocks_add_no_files(lake):
    days = [*range(-5, 100), *range(40_000, 40_100)]
    add(lake, [reading(day * DAY_MS) for day in days])
    optimize(lake, "t")
    assert [len(rows) for rows in files(lake)] == [len(days)]


def test_years_of_daily_readings_share_a_file(lake, monkeypatch):
    monkeypatch.setattr(compaction, "QUIET_S", -1)
    add(lake, [reading(NOON_MS - day * DAY_MS, _timestamp_ms=None) for day in range(3_650)])
    maintain(lake)
    assert (lake.rows("t"), len(files(lake))) == (3_650, sorting.DAYS_APART + 1)


def test_rows_beyond_the_memory_limit_are_not_merged_again_and_again(lake, monkeypatch):
    monkeypatch.setattr(compaction, "QUIET_S", -1)
    monkeypatch.setattr(sorting, "MEMORY_BYTES", 25_000)
    for at in range(7):
        add(lake, [reading(NOON_MS - at, bytes=bytes(10_000))])
    maintain(lake)
    assert sorted(map(len, files(lake))) == [1, 3, 3]
    assert all(map(is_sorted, files(lake)))
