"""A team's job that streams a plant into a catalog table, for `test_plant_catalog.py`.

It takes the brokers, a folder, the number of readings and a condition. Once the table has that many
rows, it deletes those that match, and saves the rows and the gaps before and after that.
"""

import sys
from pathlib import Path

import pyarrow.parquet as pq
import pyspark
from lake_harness import delta_spark
from lake_harness.reference_plant import NAMED_TIME
from maven import delta_jars

from orderwire.pipeline import SessionSettings, gaps, spark_session

TABLE = "plant.readings"


def stream(spark, servers, folder, readings):
    spark.sql("create schema plant")
    rows = (
        spark.readStream.format("orderwire")
        .option("kafka.bootstrap.servers", servers)
        .options(topics="#", decode="tags")
        .options(timeField=",".join(NAMED_TIME["time_field"]), timeZone=NAMED_TIME["time_zone"])
        .load()
    )
    writer = rows.writeStream.format("delta").trigger(processingTime="1 second")
    writer = writer.options(checkpointLocation=f"{folder}/checkpoint", path=f"{folder}/table")
    query = writer.toTable(TABLE)
    while not (folder / "published").exists() or spark.table(TABLE).count() < readings:
        query.awaitTermination(1)
    query.processAllAvailable()
    query.stop()


def save(spark, servers, folder):
    folder.mkdir()
    pq.write_table(spark.table(TABLE).toArrow(), folder / "rows")
    found = gaps(spark, spark.table(TABLE), log=servers, caught_up=True)
    pq.write_table(found.toArrow(), folder / "gaps")


def main(servers, folder, readings, condition):
    more = delta_spark.jvm_settings(delta_jars(pyspark.__version__)) | delta_spark.SESSION_SETTINGS
    with spark_session(SessionSettings(scratch=str(folder / "scratch"), more=more)) as spark:
        stream(spark, servers, folder, int(readings))
        save(spark, servers, folder / "before")
        spark.sql(f"delete from {TABLE} where {condition}")
        save(spark, servers, folder / "after")


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]), *sys.argv[3:])
