"""The SQL service in MySQL's dialect on a real object store."""

import pytest
from lake_filters import append
from lake_harness.sql_service import fetch, refusal, serving
from web_harness.lakes import tag_rows

from orderwire.pipeline import Lake

pytestmark = pytest.mark.needs("seaweedfs")


def test_the_service_finds_new_readings_and_nothing_else_in_the_bucket(bucket):
    lake, other = Lake(bucket / "mysql"), Lake(bucket / "other")
    append(other, "secret", tag_rows([(0, "boiler", "bar", 0)]), 0)
    query = "SELECT max(number) FROM lake.plant WHERE topic = 'boiler' AND tag = 'bar'"
    with serving(lake.root) as service, service.connect() as client:
        assert refusal(fetch, client, query).startswith("1146")
        for batch in range(2):
            rows = tag_rows([(batch, "boiler", "bar", batch), (batch, "pump", "bar", 9)])
            append(lake, "plant", rows, batch)
            assert fetch(client, query) == [(batch,)]
        tables = "SELECT table_name FROM information_schema.tables WHERE table_type <> 'VIEW'"
        assert fetch(client, tables) == [("plant",)]
        assert fetch(client, query.replace("plant", "plant_held")) == [(1,)]
        [file] = other.files("secret")
        for table in ("`../other/secret`", f"`{file}`", f"read_parquet('{file}')"):
            assert refusal(fetch, client, f"SELECT * FROM {table}")[:4] in ("1064", "1146")
