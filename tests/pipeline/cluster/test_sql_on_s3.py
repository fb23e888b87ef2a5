"""`orderwire lake sql` and the SQL service on a real object store."""

from contextlib import nullcontext

import pytest
from click.testing import CliRunner
from lake_filters import append
from lake_harness.sql_service import fetch, serving
from web_harness.lakes import tag_rows

from orderwire.cli.main import main
from orderwire.pipeline import Lake
from orderwire.pipeline.spark import session
from orderwire.pipeline.storage import scans

pytestmark = pytest.mark.needs("seaweedfs")


@pytest.mark.spark
def test_a_table_on_s3_is_found_by_name(spark, bucket, monkeypatch):
    monkeypatch.setattr(session, "spark_session", lambda _: nullcontext(spark))
    lake = Lake(bucket / "sql")
    lake.append_batch("imu.data", spark.range(10), "test", 0)
    query = "SELECT sum(id) AS total FROM imu.data WHERE id > 6"
    result = CliRunner().invoke(main, ["lake", "sql", query, f"--lake={lake.root}", "--format=csv"])
    assert result.stdout == "total\n24\n", result.output


@pytest.mark.spark
def test_the_service_finds_a_tags_new_readings_on_s3(spark, bucket, monkeypatch):
    monkeypatch.setattr(scans, "LOOKUP_ROWS_MIN", 0)
    lake = Lake(bucket / "served")
    query = "SELECT max(number) FROM plant WHERE topic = 'boiler' AND tag = 'bar'"
    with serving(spark, lake.root) as service, service.connect() as client:
        for batch in range(2):
            rows = tag_rows([(batch, "boiler", "bar", batch), (batch, "pump", "bar", 9)])
            append(lake, "plant", rows, batch)
            assert fetch(client, query) == [(batch,)]
        assert fetch(client, "SELECT DISTINCT topic FROM plant ORDER BY 1") == [
            ("boiler",),
            ("pump",),
        ]
