"""What Spark learns from a table's log: the files of a local day, and the size of the table."""

from datetime import UTC, datetime, timedelta
from itertools import product

import numpy as np
import pyarrow as pa
import pytest
from lake_filters import append

from orderwire.pipeline import Lake
from orderwire.pipeline.decoding.formats.tags.columns import STORED
from orderwire.pipeline.queries.statements import LakeSession
from orderwire.pipeline.storage import parts, scans

pytestmark = [pytest.mark.spark, pytest.mark.extended]
LOCAL = "from_utc_timestamp(_time, 'Europe/Berlin')"
FIRST = datetime(2026, 10, 22, 1, 15, tzinfo=UTC)
"""Each file has the quarter hours of 24 hours. The third ends just as Berlin's clocks go back."""


def files_and_rows(session, condition, zone="Europe/Berlin"):
    result = session.run(f"SELECT 1 FROM t WHERE {condition}", zone)
    rows = len(result.collect())
    scan = result._jdf.queryExecution().executedPlan().collectLeaves().head()
    return scan.metrics().apply("numFiles").value(), rows


def test_a_local_day_opens_only_its_files(spark, tmp_path):
    lake = Lake(tmp_path)
    for day in range(8):
        times = [FIRST + timedelta(days=day, minutes=15 * n) for n in range(96)]
        append(lake, "t", pa.table({"_time": times}), day)
    session = LakeSession(spark, lake)
    assert files_and_rows(session, f"to_date({LOCAL}) = '2026-10-25'", "UTC") == (2, 100)
    # Both files have a 02:45, although the first ends at 02:00.
    assert files_and_rows(session, f"{LOCAL} = '2026-10-25 02:45'", "UTC") == (2, 2)
    for condition, expected in {
        "date(_time) IN ('2026-10-25', '2027-01-01')": (2, 100),
        "date_trunc('DAY', _time) = '2026-10-25'": (2, 100),
        "date(convert_timezone('Asia/Tokyo', _time)) = '2026-10-28'": (2, 96),
        "date_format(_time, 'yyyy-MM-dd HH:mm') = '2026-10-25 02:45'": (2, 2),
        f"unix_timestamp(_time) <= {FIRST.timestamp():.0f}": (1, 1),
        "year(_time) = 2025": (0, 0),
        "date_format(_time, 'HH') = '12' AND hour(_time) = 12": (8, 32),
    }.items():
        assert files_and_rows(session, condition) == expected, condition


def test_a_table_that_is_small_only_on_disk_is_not_broadcast(spark, tmp_path):
    lake = Lake(tmp_path)
    append(lake, "big", pa.table({"n": np.arange(4_000_000)}), 0)
    append(lake, "small", pa.table({"n": [1]}), 0)
    session = LakeSession(spark, lake)
    for other, is_broadcast in (("big", False), ("small", True)):
        plan = session.run(f"EXPLAIN SELECT * FROM big a JOIN {other} b USING (n)").collect()
        assert ("Broadcast" in str(plan)) == is_broadcast


def test_looking_up_names_returns_the_rows_of_sparks_own_reader(spark, tmp_path, monkeypatch):
    monkeypatch.setattr(scans, "LOOKUP_ROWS_MIN", 0)
    monkeypatch.setattr(parts, "ROW_GROUP_ROWS", 7)
    lake = Lake(tmp_path)
    keys = product(["a", "b", "é🤖", None], ["x", "y", None], [1, 2, 3, None])
    readings = [
        {"topic": topic, "tag": tag, "_time": time, "number": number}
        for number, (topic, tag, time) in enumerate(keys)
    ]
    rows = pa.Table.from_pylist(readings, STORED)
    shuffled = rows.take(np.random.default_rng(0).permutation(len(rows)))
    for batch, file in enumerate([rows, shuffled, rows.drop_columns(["tag", "_time"])]):
        append(lake, "t", file, batch)
    one, three = "timestamp_micros(1)", "timestamp_micros(3)"
    conditions = [
        "topic = 'a'",
        "topic = 'b'",
        f"TOPIC = 'é🤖' AND tag = 'y' AND _time > {one} AND _time <= {three}",
        f"tag IN ('x', NULL, 'y') AND tag IN ('y', 'z') AND _time >= {one} AND _time < {three}",
        f"topic IN {tuple('bcdefghijklm')} AND tag IS NOT NULL AND _time IS NULL AND number > 15",
        f"topic = 'a' AND tag = 'x' AND _time > {one} OR topic = 'b'",
        "topic = '🤖'",
    ]
    numbers = "sort_array(collect_list(concat_ws(' ', tag, number)))"
    selects = [f"SELECT {numbers} FROM t WHERE {each}" for each in conditions]
    query = " UNION ALL ".join([*selects, "SELECT array(string(count(*))) FROM t WHERE tag = 'x'"])
    looked_up = LakeSession(spark, lake, lookups=True).run(query)
    assert looked_up.collect() == LakeSession(spark, lake).run(query).collect()
    assert "FileScan" not in looked_up._jdf.queryExecution().executedPlan().toString()
