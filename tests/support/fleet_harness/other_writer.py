"""Another program that merges a table's files: python -m fleet_harness.other_writer TABLE"""

import sys
from types import SimpleNamespace

from lake_harness import delta_spark
from maven import delta_jars, s3a_jars

from fleet_harness.checker import open_table, read_table
from orderwire.base.tabular.locations import locate
from orderwire.pipeline.spark.session import SessionSettings, spark_session
from orderwire.pipeline.storage.hadoop import hadoop_path


def optimize(table):
    """Run delta-spark's OPTIMIZE, which commits conditionally."""
    more = delta_spark.jvm_settings(delta_jars() + s3a_jars()) | delta_spark.SESSION_SETTINGS
    with spark_session(SessionSettings(master="local[1]", more=more)) as spark:
        [done] = spark.sql(f"OPTIMIZE delta.`{hadoop_path(spark, table)}`").collect()
    assert done.metrics.numFilesRemoved > 1, done


def replace_commit(table, version):
    """Finish an OPTIMIZE that began before this commit, and writes its own without a condition.

    That is how delta-spark 4.4 loses a race on S3.
    """
    earlier = SimpleNamespace(
        path=lambda _: table,
        delta=lambda _: open_table(table, version - 1),
        read_arrow=lambda _: read_table(table, version=version - 1),
    )
    delta_spark.optimize_as_spark(earlier, table.name)


if __name__ == "__main__":
    optimize(locate(sys.argv[1]))
