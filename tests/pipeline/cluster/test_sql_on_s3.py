"""`orderwire lake sql` on a real object store."""

from contextlib import nullcontext

import pytest
from click.testing import CliRunner

from orderwire.cli.main import main
from orderwire.pipeline import Lake
from orderwire.pipeline.spark import session

pytestmark = pytest.mark.needs("seaweedfs")


@pytest.mark.spark
def test_a_table_on_s3_is_found_by_name(spark, bucket, monkeypatch):
    monkeypatch.setattr(session, "spark_session", lambda _: nullcontext(spark))
    lake = Lake(bucket / "sql")
    lake.append_batch("imu.data", spark.range(10), "test", 0)
    query = "SELECT sum(id) AS total FROM imu.data WHERE id > 6"
    result = CliRunner().invoke(main, ["lake", "sql", query, f"--lake={lake.root}", "--format=csv"])
    assert result.stdout == "total\n24\n", result.output
