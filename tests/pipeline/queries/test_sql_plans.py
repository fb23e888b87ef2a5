"""Which files and rows of a table a query reads, and what Spark assumes about its size."""

from datetime import UTC, datetime, timedelta
from functools import partial

import numpy as np
import pyarrow as pa
import pytest
from lake_filters import append

from orderwire.pipeline import Lake
from orderwire.pipeline.queries.statements import run_statement

pytestmark = pytest.mark.spark
LOCAL = "from_utc_timestamp(_time, 'Europe/Berlin')"
FIRST = datetime(2026, 10, 22, 1, 15, tzinfo=UTC)
"""Each file has the quarter hours of 24 hours. The third ends just as Berlin's clocks go back."""


def files_and_rows(run, condition, zone="Europe/Berlin"):
    result = run(f"SELECT 1 FROM t WHERE {condition}", zone)
    rows = len(result.collect())
    scan = result._jdf.queryExecution().executedPlan().collectLeaves().head()
    return scan.metrics().apply("numFiles").value(), rows


def test_a_local_day_opens_only_its_files(spark, tmp_path):
    lake = Lake(tmp_path)
    for day in range(8):
        times = [FIRST + timedelta(days=day, minutes=15 * n) for n in range(96)]
        append(lake, "t", pa.table({"_time": times}), day)
    run = partial(run_statement, spark, lake)
    assert files_and_rows(run, f"to_date({LOCAL}) = '2026-10-25'", "UTC") == (2, 100)
    # Both files have a 02:45, although the first ends at 02:00.
    assert files_and_rows(run, f"{LOCAL} = '2026-10-25 02:45'", "UTC") == (2, 2)
    for condition, expected in {
        "date(_time) IN ('2026-10-25', '2027-01-01')": (2, 100),
        "date_trunc('DAY', _time) = '2026-10-25'": (2, 100),
        "date(convert_timezone('Asia/Tokyo', _time)) = '2026-10-28'": (2, 96),
        "date_format(_time, 'yyyy-MM-dd HH:mm') = '2026-10-25 02:45'": (2, 2),
        f"unix_timestamp(_time) <= {FIRST.timestamp():.0f}": (1, 1),
        "year(_time) = 2025": (0, 0),
        "date_format(_time, 'HH') = '12' AND hour(_time) = 12": (8, 32),
    }.items():
        assert files_and_rows(run, condition) == expected, condition


def test_a_table_that_is_small_only_on_disk_is_not_broadcast(spark, tmp_path):
    lake = Lake(tmp_path)
    append(lake, "big", pa.table({"n": np.arange(4_000_000)}), 0)
    append(lake, "small", pa.table({"n": [1]}), 0)
    run = partial(run_statement, spark, lake)
    for other, is_broadcast in (("big", False), ("small", True)):
        plan = run(f"EXPLAIN SELECT * FROM big a JOIN {other} b USING (n)").collect()
        assert ("Broadcast" in str(plan)) == is_broadcast
