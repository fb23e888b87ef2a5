"""No repetition, crash or other writer doubles or loses a reading."""

import gzip
import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from pathlib import Path
from random import Random

import pytest
from lake_harness.inline_spark import inline_spark

from orderwire.pipeline import Lake, LakeError, import_history, optimize, vacuum
from orderwire.pipeline.ingestion.history import blocks, ingest, matching

LEDGER = Path(__file__).parents[2] / "compat" / "imports-1.json"
DATES = "time,a\n24/10/2024 08:00,1\n03/04/2024 08:00,2\n"


def log(numbers):
    return "time,a\n" + "".join(f"{1_700_000_000 + each},{each}\n" for each in numbers)


def numbers_in(plant):
    return [number for (number,) in plant.rows("number")]


@pytest.fixture
def small_rounds(monkeypatch):
    monkeypatch.setattr(blocks, "BLOCK_CHARACTERS", 300)
    monkeypatch.setattr(ingest, "ROUND_BYTES_PER_CORE", 300)
    monkeypatch.setattr(matching, "PERIOD_BYTES", 600)


def test_a_repeated_renamed_or_grown_file(plant):
    assert plant.load(log(range(5))).rows == 5
    version = plant.lake.version("plant")
    again = plant.load(gzip.compress(log(range(5)).encode()), "copy.gz")
    assert (again.rows, again.duplicates, plant.lake.version("plant")) == (0, 5, version)
    assert plant.load(log(range(8))).rows == 3
    assert numbers_in(plant) == [*range(8)]


def test_overlapping_files_in_any_order(plant, small_rounds):
    random, expected = Random(1), set()
    for _ in range(3):
        numbers = random.choices(range(150), k=80)
        done = plant.load(log(numbers))
        assert (done.rows, done.rows + done.duplicates) == (len({*numbers} - expected), 80)
        expected.update(numbers)
        optimize(plant.lake, "plant")
    assert numbers_in(plant) == sorted(expected)


def test_only_equal_values_are_duplicates(plant):
    values = ["1", "1.0", "01", "2", "ON", "OFF", str(2**60), str(2**60 + 1)]
    content = "time,a\n" + "".join(f"1700000000,{each}\n" for each in values)
    assert [plant.load(content).rows for _ in range(2)] == [6, 0]


def test_a_value_that_returns_within_one_time_is_kept_in_order(plant):
    lines = ["ON,Good", "ON,Good", "OFF,Good", "ON,Good", "ON,Bad"]

    def states(count):
        rows = "".join(f"1700000000,pump,{each}\n" for each in lines[:count])
        return "time,tag,value,quality\n" + rows

    copies = [plant.file(states(3), name) for name in ("a.csv", "b.csv")]
    assert import_history(inline_spark(), plant.lake, copies, "plant", topic="t").rows == 2
    assert [plant.load(states(count)).rows for count in (5, 5, 4)] == [2, 0, 0]
    assert set(plant.rows("_offset", "text", "quality")) == {
        (None, "ON", None),
        (1, "OFF", None),
        (2, "ON", None),
        (3, "ON", "Bad"),
    }


def test_readings_of_one_time_may_span_two_commits(plant, small_rounds):
    content = "time,a\n" + "".join(f"{1_700_000_000 + n // 7},{n % 2}\n" for n in range(100))
    first, second = (plant.load(content) for _ in range(2))
    assert (first.rows, first.duplicates, second.rows, second.duplicates) == (100, 0, 0, 100)
    rows = sorted(plant.rows("_time", "_offset", "number"), key=lambda it: (it[0], it[1] or 0))
    assert [number for _, _, number in rows] == [0, 1] * 50


def test_corrected_options_add_only_the_refused_lines(plant):
    assert plant.load(DATES, time_zone="UTC").refused_lines == 1
    done = plant.load(DATES, date_order="dmy", time_zone="UTC")
    assert (done.rows, done.errors) == (1, [])
    assert plant.rows("_time") == [("2024-04-03 08:00:00",), ("2024-10-24 08:00:00",)]


def test_another_zone_applies_to_a_line_only_after_its_readings_are_gone(plant):
    plant.load(DATES, time_zone="UTC")
    options = {"date_order": "dmy", "time_zone": "+02:00"}
    (error,) = plant.load(DATES + "25/10/2024 08:00Z,3\n", "renamed.csv", **options).errors
    assert "line 2: the table has this line" in error
    assert numbers_in(plant) == [2, 1, 3]
    plant.lake.delta("plant").restore(0)
    for _ in range(2):
        assert plant.load(DATES, **options).errors == []
    assert plant.rows("_time") == [("2024-04-03 06:00:00",), ("2024-10-24 06:00:00",)]


def test_version_1_of_the_ledger(plant):
    plant.load(DATES, date_order="mdy", time_zone="Europe/Berlin")
    (stored,) = (plant.lake.path("plant") / "_imports").iterdir()
    shutil.copy(LEDGER, stored)
    vacuum(plant.lake, "plant", 0, override_retention=True)
    (error,) = plant.load(DATES, date_order="dmy", time_zone="UTC").errors
    assert "--time-zone Europe/Berlin --date-order mdy" in error
    stored.write_text(LEDGER.read_text().replace('"version":1', '"version":3'))
    with pytest.raises(LakeError, match="later release"):
        plant.load(DATES)


@pytest.mark.parametrize("is_committed", [False, True])
def test_a_crash_in_the_middle(plant, small_rounds, is_committed):
    commit = Lake.commit_actions

    def crashing(lake, *arguments):
        if not lake.rows("plant"):
            return commit(lake, *arguments)
        if is_committed:
            commit(lake, *arguments)
        raise KeyboardInterrupt

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Lake, "commit_actions", crashing)
        with pytest.raises(KeyboardInterrupt):
            plant.load(log(range(100)))
    assert 0 < plant.load(log(range(100))).rows < 100
    assert numbers_in(plant) == [*range(100)]
    assert {*map(str, plant.lake.root.rglob("*.parquet"))} == {*plant.lake.files("plant")}


def test_a_truncated_archive_and_then_the_whole(plant):
    whole = gzip.compress(log(range(4_000)).encode())
    done = plant.load(whole[:-1_000])
    assert f"from line {done.rows + 2} on: it is truncated" in done.errors[0]
    plant.load(whole)
    assert numbers_in(plant) == [*range(4_000)]


def test_a_line_that_is_being_written_waits(plant, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(ingest, "prepare_executors", lambda _: plant.file(log([1, 234])[:-2]))
        assert "still being written" in plant.load(log([1]).encode()).errors[0]
    plant.load(log([1, 234]))
    assert numbers_in(plant) == [1, 234]


def test_two_imports_at_a_time(plant):
    def load(start):
        path = plant.file(log(range(start, start + 10)), f"{start}.csv")
        return import_history(inline_spark(), Lake(plant.lake.root), path, "plant", topic="t").rows

    with ThreadPoolExecutor(2) as pool:
        assert sorted(pool.map(load, [0, 5])) == [5, 10]
    assert numbers_in(plant) == [*range(15)]


def test_an_import_that_has_lost_its_lock_commits_nothing(plant, monkeypatch):
    monkeypatch.setattr(Lake, "lock", lambda *_: nullcontext())
    monkeypatch.setattr(Lake, "clean", lambda *_: [])  # as in an object store
    reported = ingest.reported_files

    def overtaken(*arguments):
        monkeypatch.setattr(ingest, "reported_files", reported)
        plant.load(log(range(3)))
        return reported(*arguments)

    monkeypatch.setattr(ingest, "reported_files", overtaken)
    with pytest.raises(LakeError, match="not committed"):
        plant.load(log(range(3)))
    assert numbers_in(plant) == [0, 1, 2]
