"""The search for a tag table's first and last readings, compared with sorting all of them."""

from collections import defaultdict
from random import Random

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from orderwire.pipeline.decoding.formats.tags.columns import STORED
from orderwire.pipeline.storage import extremes, row_groups
from orderwire.pipeline.storage.extremes import Extremes, read_extremes
from orderwire.pipeline.storage.row_groups import Selection

COLUMNS = pa.schema([STORED.field(name) for name in ("topic", "tag", "_time", "_offset")])
EVERYTHING = Selection({}, None)


def write(path, readings, unit="us", **options):
    rows = pa.Table.from_pylist(readings, COLUMNS)
    times = rows["_time"].cast(pa.timestamp(unit, "UTC"))
    pq.write_table(rows.set_column(2, "_time", times), path, **options)
    return str(path)


def found_offsets(files, selection, wanted):
    indexes = [pa.record_batch({"id": range(len(files))})]
    batches = read_extremes(indexes, files, COLUMNS, selection, wanted)
    return {offset for batch in batches for offset in batch["_offset"].to_pylist()}


def is_selected(reading, selection):
    if not all(reading[column] in values for column, values in selection.names.items()):
        return False
    time, limits = reading["_time"], selection.times_us
    return limits is None or (time is not None and limits[0] <= time <= limits[1])


def needed_offsets(readings, wanted):
    needed, series = set(), defaultdict(list)
    for each in readings:
        if each["_time"] is None:
            needed.add(each["_offset"])
        else:
            series[tuple(each[column] for column in wanted.per)].append(each)
    for own in series.values():
        for end in wanted.ends:
            times = sorted((each["_time"] for each in own), reverse=end == "last")[: wanted.rows]
            needed |= {each["_offset"] for each in own if each["_time"] in times}
    return needed


@pytest.mark.parametrize("seed", range(4))
def test_all_extremes_are_found_and_no_unselected_row(tmp_path, monkeypatch, seed):
    random, files, readings = Random(seed), [], []
    monkeypatch.setattr(extremes, "SERIES_MAX", [3, 100][seed % 2])
    for number in range(6):
        start = random.randrange(-20, 20)
        own = [
            {
                "topic": random.choice(["a", "b", "é", f"only {number}", None]),
                "tag": random.choice(["x", "y", None]),
                "_time": None if random.random() < 0.03 else 1_000 * (start + random.randrange(9)),
                "_offset": len(readings) + at,
            }
            for at in range(40)
        ]
        if number % 2:
            own.sort(key=lambda each: (str(each["topic"]), str(each["tag"])))
        unit = ("us", "ms", "ns")[number % 3] if number > 3 else "us"
        options = {"row_group_size": 10, "write_statistics": number != 3}
        files.append(write(tmp_path / f"{number}.parquet", own, unit, **options))
        readings += own
    for _ in range(12):
        names = random.choice([{}, {"topic": ["a"]}, {"topic": ["b", "é"], "tag": ["x", "z"]}])
        selection = Selection(names, random.choice([None, None, (-5_000, 12_000)]))
        per = random.choice([[], ["topic"], ["tag"], ["tag", "topic"]])
        ends = random.choice([["last"], ["first"], ["first", "last"]])
        wanted = Extremes(per, ends, random.choice([1, 1, 3]))
        selected = [each for each in readings if is_selected(each, selection)]
        found = found_offsets(files, selection, wanted)
        assert needed_offsets(selected, wanted) <= found <= {each["_offset"] for each in selected}


def test_older_files_are_read_only_as_far_as_they_matter(tmp_path, monkeypatch):
    files, read = [], []
    for day in range(3):
        readings = [
            {"topic": topic, "tag": "x", "_time": 10 * day + at, "_offset": 10 * day + at}
            for topic in (["a", "silent"] if day == 0 else ["a"])
            for at in range(4)
        ]
        files.append(write(tmp_path / f"{day}.parquet", readings, row_group_size=4))
    whole = row_groups.TagFile._whole

    def counted(self, group, column, default):
        read.append((group.first_us // 10, column))
        return whole(self, group, column, default)

    monkeypatch.setattr(row_groups.TagFile, "_whole", counted)
    assert found_offsets(files, EVERYTHING, Extremes([], ["last"], 2)) == {22, 23}
    assert read == [(2, "_time")]
    read.clear()
    assert found_offsets(files, EVERYTHING, Extremes(["topic"], ["last"], 1)) == {3, 23}
    assert [day for day, column in read if column == "_time"] == [2, 0]
