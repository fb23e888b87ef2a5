"""Reads and ingests after delta-spark has enabled a feature. Every error's advice is followed."""

import re
import subprocess
import sys
from contextlib import closing

import pyarrow as pa
import pytest
from lake_filters import append
from lake_harness.delta_spark import SESSION_SETTINGS
from lake_harness.plant import Plant

from orderwire.pipeline import Lake, Recovery, optimize, vacuum
from orderwire.pipeline.errors import LakeError
from orderwire.pipeline.queries.statements import run_statement

pytestmark = pytest.mark.spark
ACCEPT = Recovery(accept_deleted_rows=True)
CONNECT_CLIENT = """
import sys
from pyspark.sql import SparkSession
from orderwire.pipeline import Lake

spark = SparkSession.builder.remote(sys.argv[1]).getOrCreate()
for name, value in {settings}.items():
    spark.conf.set(name, value)
print(sorted(row.id for row in Lake(sys.argv[2]).read(spark, "t").collect()))
"""


def ids(frame):
    return sorted(row[0] for row in frame.collect())


def advice(attempt):
    """Return the statement that an error ends with."""
    with pytest.raises(LakeError, match="in a session with Delta, run ") as raised:
        attempt()
    return re.search("(ALTER|REORG) TABLE .*", str(raised.value))[0]


def with_a_deletion_vector(tmp_path, delta_sql):
    lake, rows = Lake(tmp_path / "my [lake] é+#"), pa.table({"id": [1, 2, 3]})
    lake.create("t", rows.schema, properties={"delta.enableDeletionVectors": "true"})
    append(lake, "t", rows, 0)
    delta_sql(f"delete from delta.`{lake.path('t')}` where id = 2")
    return lake


@pytest.mark.parametrize("client", ["classic", "connect"])
def test_only_a_session_with_delta_reads_deletion_vectors(
    tmp_path, spark, delta, delta_sql, client
):
    lake = with_a_deletion_vector(tmp_path, delta_sql)
    before = lake.version("t") - 1
    if client == "connect":
        service = getattr(spark._jvm.org.apache.spark.sql.connect.service, "SparkConnectService$")
        address = f"sc://127.0.0.1:{getattr(service, 'MODULE$').localPort()}"
        script = CONNECT_CLIENT.format(settings=SESSION_SETTINGS)
        command = [sys.executable, "-c", script, address, str(lake.root)]
        assert subprocess.check_output(command, text=True).splitlines()[-1] == "[1, 3]"
        return
    assert (ids(lake.read(delta, "t")), lake.rows("t")) == ([1, 3], 2)
    assert ids(lake.read(delta, "t", version=before)) == [1, 2, 3]
    assert ids(lake.read(spark, "t", version=before)) == [1, 2, 3]
    assert advice(lambda: lake.read(spark, "t")).startswith("REORG")
    assert advice(lambda: run_statement(spark, lake, "select * from t")).startswith("REORG")
    assert advice(lambda: lake.read(delta, "t", files=[*lake.statistics("t")]))


def continues_without_deleted_rows(plant, delta, delta_sql):
    """Maintenance leaves a file with a deletion vector, and the vector, as they are."""
    lake, (where,) = Lake(plant.root), plant.logs
    name = f"delta.`{lake.path('plant')}`"
    delta_sql(f"alter table {name} set tblproperties ('delta.enableDeletionVectors' = true)")
    delta_sql(f"delete from {name} where n = 1")
    plant.write(where)
    with pytest.raises(LakeError, match=r"changed by DELETE.*--accept-deleted-rows"):
        plant.ingest()
    plant.ingest(recovery=ACCEPT)
    plant.write(where)
    plant.ingest()
    assert optimize(lake, "plant").files_removed == 2
    vacuum(lake, "plant", 0)
    assert ids(lake.read(delta, "plant").select("n")) == [0, 2, 3, 4]
    delta_sql(advice(plant.stored))
    plant.ingest()
    assert plant.stored() == [0, 2, 3, 4]


def stops_at_column_mapping(plant, delta, delta_sql):
    lake, (where,) = Lake(plant.root), plant.logs
    name = f"delta.`{lake.path('plant')}`"
    delta_sql(f"alter table {name} set tblproperties ('delta.columnMapping.mode' = 'name')")
    delta_sql(f"alter table {name} rename column n to m")
    assert ids(lake.read(delta, "plant").select("m")) == [0, 1, 2]
    delta_sql(f"alter table {name} rename column m to n")
    plant.write(where)
    version, statement = lake.version("plant"), advice(plant.ingest)
    assert (lake.version("plant"), advice(plant.stored)) == (version, statement)
    delta_sql(statement)
    plant.ingest()
    assert plant.stored() == [0, 1, 2, 3]


def stops_at_row_tracking(plant, delta, delta_sql):
    lake, (where,) = Lake(plant.root), plant.logs
    name = f"delta.`{lake.path('plant')}`"
    delta_sql(f"alter table {name} set tblproperties ('delta.enableRowTracking' = true)")
    plant.fields["further"] = 1
    plant.write(where)
    delta_sql(advice(plant.ingest))
    plant.ingest()
    assert ids(lake.read(delta, "plant").select("n")) == plant.stored() == [0, 1, 2, 3]


def continues_with_other_features(plant, delta, delta_sql):
    lake, (where,) = Lake(plant.root), plant.logs
    name = f"delta.`{lake.path('plant')}`"
    features = ("TypeWidening", "InCommitTimestamps", "ChangeDataFeed", "DeletionVectors")
    enabled = "".join(f"'delta.enable{each}' = true, " for each in features)
    checkpoints = "'delta.checkpointPolicy' = 'v2', 'delta.checkpointInterval' = 1"
    delta_sql(f"alter table {name} set tblproperties ({enabled}{checkpoints})")
    delta_sql(f"alter table {name} cluster by (n)")
    for commit in sorted((lake.path("plant") / "_delta_log").glob("*0000?.json"))[:-1]:
        commit.unlink()
    plant.fields["further"] = 1
    plant.write(where)
    plant.ingest()
    delta_sql(f"optimize {name}")
    plant.write(where)
    plant.ingest()
    optimize(lake, "plant")
    vacuum(lake, "plant", 0)
    assert ids(lake.read(delta, "plant").select("n")) == plant.stored() == [0, 1, 2, 3, 4]
    assert delta_sql(f"describe detail {name}")[0]["clusteringColumns"] == ["n"]


@pytest.mark.parametrize(
    "scenario",
    [
        stops_at_column_mapping,
        continues_without_deleted_rows,
        stops_at_row_tracking,
        continues_with_other_features,
    ],
)
def test_an_ingest(servers, tmp_path, delta, delta_sql, scenario):
    with closing(Plant(servers, tmp_path, "typed")) as plant:
        plant.write(plant.add_topic(), 3)
        plant.ingest()
        scenario(plant, delta, delta_sql)
