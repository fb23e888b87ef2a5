"""The list of tags follows a table's changes, and reads each file once."""

import time

import pytest
from deltalake import DeltaTable, WriterProperties, write_deltalake
from web_harness.lakes import CLOCKS, delete_by_vector, tag_rows, write_tags

from orderwire.pipeline.storage.reader import extremes
from orderwire.server.console.tables import lakes, tags
from orderwire.server.console.tables.view import View


@pytest.fixture
def table(tmp_path, monkeypatch):
    monkeypatch.setattr(tags, "UPDATE_S", 3_600)
    return tmp_path / "the lake" / "t"


def listed(table, **view):
    return lakes.read([str(table.parent)], "tags", View(lake=str(table.parent), table="t", **view))


def numbers(table, **view):
    return {f"{row['topic']}.{row['tag']}": row["number"] for row in listed(table, **view)["rows"]}


def test_each_tag_has_its_last_reading_and_age(table):
    readings = [
        (9, "Küche/a", "state", "ON"),
        (9, "Küche/a", "state", "OFF"),
        (8, "Küche/a", "state", "late"),
        (None, "Küche/a", "state", "stale", "replayed", 7),
        (None, "b", "retained", 4, "replayed", 1),
        (1, "b", "n", 1),
        (2, "b", "n", 2, "Bad"),
        (3, "c", "image", b"\xff" * 999),
        (4, "c", "log", "x" * 999),
    ]
    write_tags(table, readings, writer_properties=WriterProperties(max_row_group_size=4))
    before, rows = time.time(), listed(table)["rows"]
    keys = "tag", "time_ms", "number", "text", "size_bytes", "quality"
    assert [tuple(map(row.get, keys)) for row in rows] == [
        ("state", 9, None, "OFF", None, None),
        ("n", 2, 2, None, None, "Bad"),
        ("retained", 1, 4, None, None, "replayed"),
        ("image", 3, None, None, 999, None),
        ("log", 4, None, "x" * 100 + "…", None, None),
    ]
    assert before - 1 < rows[0]["age_s"] < time.time()
    assert list(numbers(table, q=" STATE kÜche")) == ["Küche/a.state"]
    assert listed(table, q=".*")["total"] == 0
    assert list(numbers(table, sort="age_s", size=2, page=1)) == ["c.image", "b.n"]


def test_a_changed_retained_value_is_the_last_one_and_as_old_as_its_arrival(table):
    write_tags(table, [(1, "relay", "value", "ON"), (2, "meter", "value", 7)])
    write_tags(table, [(None, "relay", "value", "OFF", "replayed", 3)])
    rows = listed(table, sort="age_s")["rows"]
    assert [(row["text"], row["time_ms"], row["is_arrival"]) for row in rows] == [
        ("OFF", 3, True),
        (None, 2, False),
    ]


def test_a_sparkplug_metric_with_rows_under_its_births_topic_is_one_tag(table):
    birth, data = (f"spBv1.0/hall/{kind}/edge/pump" for kind in ("DBIRTH", "DDATA"))
    write_tags(table, [(1, birth, "rpm", 1), (1, birth, "serial", 42), (2, data, "rpm", 2)])
    assert numbers(table) == {f"{data}.rpm": 2, f"{data}.serial": 42}


@pytest.mark.parametrize("case", CLOCKS)
def test_a_reading_from_the_future_is_not_the_last_value(table, case):
    now, (times, last) = int(time.time()), CLOCKS[case]
    readings = [((now + at) * 1_000, "boiler", "bar", n) for n, (at, _) in enumerate(times)]
    arrivals = [None if at is None else (now + at) * 1_000 for _, at in times]
    rows = tag_rows([*readings, (now * 1_000, "boiler", "other", 9)]).drop_columns("_timestamp_ms")
    write_deltalake(table, rows.append_column("_timestamp_ms", [[*arrivals, now * 1_000]]))
    assert numbers(table) == {"boiler.bar": last, "boiler.other": 9}
    assert listed(table)["rows"][0]["time_ms"] == readings[last][0]


def test_files_are_read_once_and_the_newest_first(table, monkeypatch):
    monkeypatch.setattr(tags, "UPDATE_S", 1e-9)
    monkeypatch.setattr(extremes, "STEP_ROWS", 1)
    for day in (2, 3, 1):
        write_tags(table, [(day, "a", "n", day), (day, "a", f"day{day}", day)])
    assert numbers(table) == {"a.n": 3, "a.day3": 3}
    assert [listed(table)["unread_files"] for _ in range(2)] == [1, 0]
    for file in table.glob("*.parquet"):
        file.unlink()
    write_tags(table, [(4, "a", "n", 4)])
    assert numbers(table, q="n") == {"a.n": 4}
    assert listed(table, size=1, sort="age_s")["total"] == 4


def test_the_list_follows_erasures_and_merges(table):
    write_tags(table, [(1, "a", "n", 1), (1, "b", "n", 1)])
    write_tags(table, [(2, "a", "n", 2), (2, "c", "n", 2), (2, "b", "n", 3)])
    assert numbers(table) == {"a.n": 2, "b.n": 3, "c.n": 2}
    DeltaTable(table).delete("number = 2")
    assert numbers(table) == {"a.n": 1, "b.n": 3}
    DeltaTable(table).optimize.compact()
    assert numbers(table) == {"a.n": 1, "b.n": 3}
    DeltaTable(table).delete()
    assert numbers(table) == {}


def test_a_deletion_vector_removes_readings(table):
    readings = [(n, "a", "n", n) for n in range(9)] + [(1, "b", "n", 1)]
    write_tags(table, readings, writer_properties=WriterProperties(max_row_group_size=2))
    assert numbers(table) == {"a.n": 8, "b.n": 1}
    delete_by_vector(table, [0, 1, 2])
    assert numbers(table) == {"a.n": 6}


def test_ever_new_tags_displace_no_other_topic_and_can_be_found(table, monkeypatch):
    monkeypatch.setattr(tags, "TAGS_MAX", 4)
    write_tags(table, [(1, "boiler", "bar", 1), (1, "boiler", "celsius", 2)])
    write_tags(table, [(n, "sun", f"at{n}", n) for n in range(10, 100)])
    assert list(numbers(table)) == ["boiler.bar", "boiler.celsius", "sun.at98", "sun.at99"]
    assert listed(table)["more"]
    assert numbers(table, q="at17") == {"sun.at17": 17}


def test_tags_without_room_in_memory_are_announced_and_can_be_found(table, monkeypatch):
    monkeypatch.setattr(extremes, "STEP_ROWS", 1)
    monkeypatch.setattr(extremes, "BYTES_MAX", 1_000)
    write_tags(table, [(n, "sun", f"at{n}", n) for n in range(10, 100)])
    write_tags(table, [(100, "boiler", "bar", 1)])
    assert (numbers(table), listed(table)["more"]) == ({"boiler.bar": 1}, True)
    assert numbers(table, q="at17") == {"sun.at17": 17}


def test_another_writers_partitioned_table_with_an_odd_name_is_listed(table):
    folder = table.with_name("Küche 1")
    write_tags(folder, [(1, "a/b", "n", 1), (2, "a/b", "n", 2)], partition_by=["topic"])
    view = View(lake=str(table.parent), table=folder.name)
    (row,) = lakes.read([view.lake], "tags", view)["rows"]
    assert (row["topic"], row["number"]) == ("a/b", 2)


def test_of_equal_times_and_positions_the_last_written_reading_wins(table):
    topics = [f"t{n}" for n in range(20)]
    for number in range(3):
        rows = tag_rows(
            [(n, it, "n", 2 * number + k) for k in (0, 1) for n, it in enumerate(topics)]
        )
        write_deltalake(table, rows.drop_columns("_offset"), mode="append")
    assert numbers(table) == {f"{topic}.n": 5 for topic in topics}
