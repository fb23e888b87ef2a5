"""A Spark Connect client, in a process of its own, as `test_connect.py` starts it.

Arguments: TOPIC@HOST:PORT, a trace in Parquet, a folder for the live audit, a topic of JSON.  Its
session is at the address in SPARK_REMOTE.  It prints what it found as a line of JSON.
"""

import json
import sys
from pathlib import Path

from polling import DEADLINE_S
from pyspark.sql import SparkSession

from orderwire.pipeline import Lake, causal_past, gaps, replay_order
from orderwire.pipeline.analysis.audit.jobs import audit_frame
from orderwire.pipeline.analysis.audit.live import LiveAudit, start_live_audit
from orderwire.pipeline.ingestion.topic_source import TopicSource


def typed_rows(
    spark: SparkSession, servers: str, topic: str, checkpoint: str
) -> list[list[object]]:
    options = {"kafka.bootstrap.servers": servers, "topics": topic, "decode": "json"}
    rows = spark.readStream.format("orderwire").options(**options).load()
    writer = rows.withWatermark("_time", "1 minute").writeStream.trigger(availableNow=True)
    writer = writer.format("memory").queryName("typed").option("checkpointLocation", checkpoint)
    writer.start().awaitTermination()
    return [list(row) for row in spark.sql("select n, string(_raw) from typed").collect()]


def gaps_found(spark: SparkSession, servers: str, topic: str, folder: str) -> list[list[object]]:
    """Return the gaps of an empty lake, and of the table `typed` without its first row."""
    Path(folder).mkdir()
    table = spark.table("typed").where("_offset > 0")
    results = gaps(spark, Lake(folder)), gaps(spark, table, log=servers, topics=topic)
    return [sorted(row.state for row in each.collect()) for each in results]


def main(topic_at: str, trace: str, folder: str, json_topic: str) -> None:
    topic, _, servers = topic_at.partition("@")
    spark = SparkSession.builder.getOrCreate()
    source = TopicSource(bootstrap=servers)
    records = source.batch(spark, topic)
    with audit_frame(spark.read.parquet(trace)) as found:
        framed = found.report
    live = LiveAudit(Path(folder))
    streamed = start_live_audit(source.stream(spark, topic), live).finish(DEADLINE_S)
    chain = spark.range(1, 5).selectExpr(
        *("'t' _topic", "0 _partition", "-id _offset", "'t' _stream_topic", "-id _stamp_ns"),
        *("id _stream", "string(id) _source", "1L _sequence"),
        "array(named_struct('stream', id - 1, 'sequence', 1L)) _causes",
    )
    past = replay_order(causal_past(chain, chain["_stream"] == 3))
    told = {
        "typed": typed_rows(spark, servers, json_topic, f"{folder}-typed"),
        "gaps": gaps_found(spark, servers, json_topic, f"{folder}-lake"),
        "past": [row["_stream"] for row in past.collect()],
        "session": type(spark).__module__,
        "records": records.count(),
        "frame": framed.verdict.value,
        "frame_accounting": framed.runs[0].accounting,
        "live": streamed.verdict.value,
        "live_accounting": streamed.runs[0].accounting,
    }
    print(json.dumps(told))
    spark.stop()


if __name__ == "__main__":
    main(*sys.argv[1:])
