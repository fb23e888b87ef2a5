"""Which files and rows of a table a query reads, and what Spark assumes about its size."""

import re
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

pytestmark = pytest.mark.spark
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


@pytest.fixture
def tags(tmp_path, monkeypatch):
    """A lake with a sorted file, a shuffled one, and one that lacks two columns."""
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
    return lake


def without_lookups(spark, lake):
    session = LakeSession(spark, lake)
    session._session.conf.set(scans.LOOKUPS, "false")
    return session


def test_looking_up_names_returns_the_rows_of_sparks_own_reader(spark, tags):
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
    looked_up = LakeSession(spark, tags).run(query)
    assert looked_up.collect() == without_lookups(spark, tags).run(query).collect()
    assert "FileScan" not in looked_up._jdf.queryExecution().executedPlan().toString()


def test_a_table_whose_times_are_text_is_not_searched(spark, tags):
    rows = pa.Table.from_pylist([{"topic": "a"}], STORED)
    at = rows.schema.get_field_index("_time")
    append(tags, "changed", rows.set_column(at, "_time", [["noon"]]), 0)
    assert LakeSession(spark, tags).run("SELECT DISTINCT topic FROM changed").collect() == [("a",)]


EXTREMES = {
    "SELECT DISTINCT topic FROM t": '[["topic"],["last"],1]',
    "SELECT DISTINCT upper(tag) FROM t WHERE topic LIKE '%a' AND _time < timestamp_micros(3)": (
        '[["tag","topic"],["last"],1]'
    ),
    "SELECT count(DISTINCT tag), min(_time), max(_time) FROM t": '[["tag"],["first","last"],1]',
    "SELECT tag, max(struct(_time, number)), min_by(number, struct(_time, number)) FROM t "
    "WHERE topic IN ('a', 'b') GROUP BY 1": '[["tag"],["first","last"],1]',
    "SELECT _time AS at, number FROM t ORDER BY 1 DESC, 2 LIMIT 4 OFFSET 1": '[[],["last"],5]',
    "SELECT number FROM t WHERE tag = 'y' ORDER BY _time, 1 LIMIT 14": '[[],["first"],14]',
    # These need other rows too.
    "SELECT topic, max(_time), count(*) FROM t GROUP BY 1": None,
    "SELECT topic, max(number) FROM t GROUP BY 1": None,
    "SELECT max(struct(number, _time)) FROM t": None,
    "SELECT max(_time) FILTER (WHERE number = 0) FROM t": None,
    "SELECT max(_time) FROM t WHERE tag = 'x' AND number < 2": None,
    "SELECT DISTINCT string(number) AS topic FROM t": None,
    "SELECT timestamp_micros(-int(number)) AS _time FROM t ORDER BY 1 DESC LIMIT 1": None,
    "SELECT number FROM t ORDER BY 1, _time DESC LIMIT 2": None,
    "SELECT number FROM t ORDER BY _time DESC LIMIT 0": None,
}


def test_only_queries_that_need_no_other_rows_read_the_first_or_last_ones(spark, tags):
    searching, plain = LakeSession(spark, tags), without_lookups(spark, tags)
    for query, extremes in EXTREMES.items():
        plan = searching.run(query)._jdf.queryExecution().optimizedPlan().collectLeaves().head()
        described = plan.relation().toString() if plan.nodeName() == "LogicalRelation" else ""
        found = re.search(r'"extremes":(\[.*\])', described)
        assert (found and found[1]) == extremes, query
    rows = "SELECT sort_array(collect_list(string(struct(*)))) FROM ({})"
    union = " UNION ALL ".join(map(rows.format, EXTREMES))
    assert searching.run(union).collect() == plain.run(union).collect()
