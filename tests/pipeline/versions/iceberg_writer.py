"""Streams a topic into an Iceberg table, for `test_iceberg.py` to kill.

It takes the brokers, the topic and a folder. At the end of its input it catches up with the topic,
and prints the table's rows as JSON.
"""

import json
import sys
from pathlib import Path

import pyspark
from maven import iceberg_jars
from process_harness.jvms import extra_class_path

from orderwire.pipeline import SessionSettings, spark_session


def main(servers, topic, folder):
    more = {
        "spark.driver.extraClassPath": extra_class_path(iceberg_jars(pyspark.__version__)),
        "spark.sql.catalog.ice": "org.apache.iceberg.spark.SparkCatalog",
        "spark.sql.catalog.ice.type": "hadoop",
        "spark.sql.catalog.ice.warehouse": folder,
        "spark.sql.catalog.ice.cache-enabled": "false",
    }
    with spark_session(SessionSettings(scratch=str(Path(folder, "scratch")), more=more)) as spark:
        reader = spark.readStream.format("orderwire").option("kafka.bootstrap.servers", servers)
        rows = reader.options(topics=topic, decode="json", schema="n long").load()
        writer = rows.writeStream.option("checkpointLocation", f"{folder}/checkpoint")
        query = writer.format("iceberg").toTable("ice.plant.readings")
        sys.stdin.read()
        query.processAllAvailable()
        query.stop()
        stored = spark.sql("SELECT _offset, n, string(_raw) FROM ice.plant.readings")
        print(json.dumps(stored.collect()))


if __name__ == "__main__":
    main(*sys.argv[1:])
