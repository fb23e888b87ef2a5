"""The list of tags follows a table's changes, and reads each file once."""

import time

import pytest
from deltalake import DeltaTable, WriterProperties
from web_harness.lakes import delete_by_vector, write_tags

from orderwire.web.tables import lakes, tag_index
from orderwire.web.tables.view import View


@pytest.fixture
def table(tmp_path, monkeypatch):
    monkeypatch.setattr(tag_index, "UPDATE_S", 3_600)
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
        (None, "Küche/a", "state", "stale", "replayed"),
        (None, "b", "retained", 4, "replayed"),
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
        ("retained", None, 4, None, None, "replayed"),
        ("image", 3, None, None, 999, None),
        ("log", 4, None, "x" * 100 + "…", None, None),
    ]
    assert before - 1 < rows[0]["age_s"] < time.time()
    assert list(numbers(table, q=" STATE kÜche")) == ["Küche/a.state"]
    assert listed(table, q=".*")["total"] == 0
    assert list(numbers(table, sort="age_s", size=2, page=1)) == ["c.image", "b.n"]


def test_files_are_read_once_and_the_newest_first(table, monkeypatch):
    monkeypatch.setattr(tag_index, "UPDATE_S", 0)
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
    monkeypatch.setattr(tag_index, "TAGS_MAX", 4)
    write_tags(table, [(1, "boiler", "bar", 1), (1, "boiler", "celsius", 2)])
    write_tags(table, [(n, "sun", f"at{n}", n) for n in range(10, 100)])
    assert list(numbers(table)) == ["boiler.bar", "boiler.celsius", "sun.at98", "sun.at99"]
    assert listed(table)["more"]
    assert numbers(table, q="at17") == {"sun.at17": 17}
