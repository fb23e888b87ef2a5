"""`Lake.read` on local files. cluster/test_object_store.py has the same checks on S3."""

from datetime import date

import pyarrow as pa
import pytest
from lake_filters import conditions, fill
from lake_harness import queries

from orderwire.pipeline.maintenance.operations import optimize
from orderwire.pipeline.storage.lake import Lake

pytestmark = pytest.mark.spark


@pytest.mark.parametrize("check", queries.CHECKS)
def test_queries(spark, tmp_path, check):
    check(spark, Lake(tmp_path / "my [lake] é+#"))


@pytest.mark.parametrize("check", queries.CHECKS[1:])  # which files Delta skips is up to it
def test_queries_with_delta(delta, tmp_path, check):
    check(delta, Lake(tmp_path / "my [lake] é+#"))


@pytest.mark.parametrize("files", ["as written", "optimized"])
def test_every_filter_finds_its_rows(spark, tmp_path, files):
    fill(lake := Lake(tmp_path), "t")
    if files == "optimized":
        optimize(lake, "t")
    rows, expected = lake.read_arrow("t"), {}
    for field, symbol, value, hits in conditions(rows):
        found = sorted(rows["id"][at].as_py() for at in hits)
        expected[f"`{field.name}` {symbol} {literal(field.type, value)}"] = found
    assert queries.ids(lake.read(spark, "t"), expected) == expected


def literal(kind, value):
    if value is None or isinstance(value, bool | int):
        return "" if value is None else repr(value)
    if isinstance(value, bytes):
        return f"x'{value.hex()}'"
    if pa.types.is_timestamp(kind):
        return f"timestamp{'' if kind.tz else '_ntz'}'{value}'"
    return f"'{value}'" if isinstance(value, str | date) else str(value)
