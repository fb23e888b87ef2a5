"""Uses each part of the pipeline that depends on Spark's version, and checks the results.

As a program, it takes the expected version, the brokers, two empty topics and a folder. It imports
nothing from the tests, so that it also runs where only the extra `pipeline` is installed.
"""

import sys
from collections import Counter
from pathlib import Path

from deltalake import DeltaTable
from pyspark.sql import functions as F

from orderwire.pipeline import (
    Lake,
    TopicSource,
    causes,
    gaps,
    ingest_table,
    replay_order,
    spark_session,
)
from orderwire.pipeline.queries.statements import run_statement
from orderwire.pipeline.spark import compat
from orderwire.pipeline.spark.janino import compiled_class
from orderwire.pipeline.storage.lake_files import write_parquet
from orderwire.records.records import HEADER, Cause, RecordHeader, encode_header

START_NS = 1_790_000_000 * 10**9
RECORD = "value string, headers array<struct<key: string, value: binary>>"


def record(topic, n, stream, sequence, *causes):
    header = RecordHeader(1, stream, sequence, topic, topic, f"w{stream}", START_NS + n, causes)
    return f'{{"n": {n}}}', [(HEADER, encode_header(header))]


def check_source_and_sink(spark, servers, topic, copy, folder):
    """One writer has sent 1, 2 and 3, and another has answered 2 with 4."""
    brokers = {"kafka.bootstrap.servers": servers}
    answer = record(topic, 4, 2, 1, Cause(1, 2, topic, START_NS + 2))
    records = [answer, *(record(topic, n, 1, n) for n in (1, 2, 3))]
    rows = spark.createDataFrame(records, RECORD).coalesce(1)
    rows.write.format("orderwire").options(**brokers, topic=topic).mode("append").save()

    stream = spark.readStream.format("orderwire").options(**brokers, subscribe=topic)
    writer = stream.option("startingOffsets", "earliest").load().writeStream.format("orderwire")
    writer = writer.options(**brokers, topic=copy, checkpointLocation=str(folder / "checkpoint"))
    writer.trigger(availableNow=True).start().awaitTermination()

    reader = spark.read.format("orderwire").options(**brokers, topics=copy, decode="json")
    assert [row.n for row in reader.load().collect()] == [4, 1, 2, 3]


def check_ingest(spark, servers, topic, lake):
    def doubled(rows):
        return rows.withColumn("n", rows.n * 2)

    source = TopicSource(bootstrap=servers, rows_max=2)
    ingest_table(spark, source, lake, topics=topic, table="t", schema="n long")
    other = Lake(lake.root.with_name("transformed"))
    source = TopicSource(bootstrap=servers)
    ingest_table(spark, source, other, topics=topic, table="t", transform=doubled)
    assert sorted(other.read_arrow("t")["n"].to_pylist()) == [2, 4, 6, 8]


def check_sparks_writer(spark, folder):
    files = write_parquet(spark.range(4, numPartitions=2), folder, small_rows=True)
    assert len(files) == 2


def check_queries(spark, lake):
    rows = lake.read(spark, "t")
    assert "LakeScan" in compat.explanation(rows, "formatted")
    assert run_statement(spark, lake, "SELECT sum(n) FROM t WHERE n > 1").first()[0] == 9
    assert [row.n for row in replay_order(rows).collect()] == [1, 2, 3, 4]
    found = causes(spark, lake, "t", "n = 4").where("hops = 1")
    assert [row[0] for row in found.select(F.get_json_object("row", "$.n")).collect()] == ["2"]


def check_java_sources(spark):
    """Some of them have a slower fallback, which would hide an error."""
    for file in Path(compat.__file__).parents[1].rglob("*.java"):
        compiled_class(compat.jvm(spark), file)


def check_gaps(spark, lake):
    def found():
        return Counter(map(tuple, gaps(spark, Lake(lake.root)).select("state", "count").collect()))

    without_status = Counter({("unknown", None): 2})  # neither writer logs any
    assert found() == without_status
    DeltaTable(lake.path("t")).delete("n = 2")
    assert found() == without_status + Counter({("lost", 1): 1})


def check_partitions(spark):
    rows = compat.repartition_by_id(spark.range(-1, 20), 7, F.col("id").cast("int"))
    found = rows.select("id", F.spark_partition_id()).collect()
    assert dict(found) == {n: n % 7 for n in range(-1, 20)}


def check_quantiles(spark):
    window = spark.range(101).agg(*compat.quantile_aggregates("id", {"median": 0.5}))
    median, sketch = window.select(compat.quantile("median", 0.5), "sketch").first()
    assert (median, sketch is None) == (50, spark.version.startswith("4.0."))


def check_all(spark, version, servers, topic, copy, folder):
    assert spark.version == version
    lake = Lake(Path(folder, "lake"))
    check_source_and_sink(spark, servers, topic, copy, Path(folder))
    check_ingest(spark, servers, topic, lake)
    check_sparks_writer(spark, Path(folder, "written"))
    check_queries(spark, lake)
    check_java_sources(spark)
    check_gaps(spark, lake)
    check_partitions(spark)
    check_quantiles(spark)


if __name__ == "__main__":
    with spark_session() as session:
        check_all(session, *sys.argv[1:])
