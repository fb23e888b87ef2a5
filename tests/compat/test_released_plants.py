"""Tag tables and their imports continue. See `capture_plant.py`."""

import json
from datetime import UTC, datetime

import pytest
from bridge_harness.released_robots import start_broker
from deltalake import DeltaTable
from release_harness import plant
from released import digest, expected, releases_with, run, unpack

from orderwire.pipeline import Lake

pytestmark = pytest.mark.parametrize("release", releases_with("plant"))


def logged_at(second):
    return datetime.fromtimestamp(plant.START_MS / 1_000 + second, UTC)


STORED = [
    (datetime(2023, 10, 24, 6, 15, tzinfo=UTC), "celsius", 61.5, None, None),
    (datetime(2023, 10, 24, 6, 15, tzinfo=UTC), "pump", "ON", None, None),
    (datetime(2023, 11, 3, 7, 15, tzinfo=UTC), "celsius", 58, None, None),
    (datetime(2023, 11, 3, 7, 15, tzinfo=UTC), "pump", "OFF", None, None),
    (logged_at(0), "celsius", 60, None, None),
    (logged_at(0), "pump", "ON", None, None),
    (logged_at(1), "value", 23.5, None, None),
    (logged_at(2), "flow", 3.5, None, "stale"),
    (logged_at(3), "value", None, b"\xff\0\1", None),
]


def readings(folder):
    """Return each row's time, tag, number or else text, bytes and quality."""
    rows = Lake(folder / "lake").read_arrow("plant").to_pylist()
    assert {row["topic"] for row in rows} == {"boiler"}
    return sorted(
        (row["_time"], row["tag"], row["number"] or row["text"], row["bytes"], row["quality"])
        for row in rows
    )


def test_a_tag_table_has_its_formats_and_its_readings(release, tmp_path):
    folder = unpack("plant", tmp_path, release)
    table = DeltaTable(folder / "lake/plant")
    assert table.metadata().configuration["orderwire.statisticsVersion"] == "2"
    is_sorted = {"/plant/day-" in path for path in table.file_uris()}
    assert is_sorted == {True, False}
    (record,) = folder.glob("lake/plant/_imports/*.json")
    assert json.loads(record.read_text())["version"] == 1
    assert readings(folder) == STORED
    for name, wanted in expected("plant", release)["lake"].items():
        assert digest(Lake(folder / "lake").read_arrow(name), wanted["columns"]) == wanted


def test_an_ingest_continues_once_with_the_remembered_options(release, tmp_path):
    folder = unpack("plant", tmp_path, release)
    listed = json.dumps({"points": [{"id": "level", "val": 2, "q": "good"}]})
    with start_broker(folder / "broker") as broker:
        plant.produce(broker.address, "boiler", "24,5", listed, first=4)
        for _ in range(2):
            plant.ingest(broker.address, folder)
    added = [(logged_at(4), "value", 24.5, None, None), (logged_at(5), "level", 2, None, None)]
    assert readings(folder) == STORED + added
    for action in "optimize", "gaps":
        run("lake", action, "--lake", folder / "lake")
    assert readings(folder) == STORED + added


def test_a_repeated_import_adds_only_new_lines(release, tmp_path):
    folder = unpack("plant", tmp_path, release)
    plant.import_file(folder, zone="UTC", status=1)  # only the stored options can reveal this
    plant.import_file(folder)
    assert readings(folder) == STORED
    (folder / "boiler.csv").write_text(plant.HISTORY + "04/11/2023 08:15;57;\n")
    plant.import_file(folder)
    added = datetime(2023, 11, 4, 7, 15, tzinfo=UTC), "celsius", 57, None, None
    assert readings(folder) == sorted([*STORED, added])
