"""Ingests a trace topic into the lake and audits it live, in one query that reads it once."""

from pyspark.sql import DataFrame

from orderwire.pipeline.analysis.audit.live import LiveAudit, RunningAudit
from orderwire.pipeline.ingestion.checkpoints import (
    CHECKPOINTS,
    application_of,
    check_topic,
    start_checked,
)
from orderwire.pipeline.ingestion.traces import land_trace
from orderwire.pipeline.log.topic_probe import TopicProbe
from orderwire.pipeline.spark.shipping import prepare_executors
from orderwire.pipeline.storage.hadoop import hadoop_path
from orderwire.pipeline.storage.lake import Lake


def start_audited_ingest(
    records: DataFrame, audit: LiveAudit, lake: Lake, *, every: str, probe: TopicProbe | None = None
) -> RunningAudit:
    """Start a query over a stream of trace records; `every` is the time between micro-batches.

    The audit and the lake each record the batches that they have processed, so a replayed batch
    counts once in both, even if a crash left one of them behind. With the `probe` of the records'
    topic, the query fails if that topic is recreated.
    """
    prepare_executors(records.sparkSession, "scipy")
    checkpoint = lake.root / CHECKPOINTS / "audited"

    def take(batch_records: DataFrame, batch: int) -> None:
        kept = batch_records.persist()
        try:
            if probe is not None:
                kept.count()  # read the records before the topic's id is checked
                check_topic(checkpoint, probe)
            land_trace(lake, application_of(checkpoint))(kept, batch)
            audit.take(kept, batch)
        finally:
            kept.unpersist()

    writer = (
        records.writeStream.queryName("audited ingest")
        .foreachBatch(take)
        .option("checkpointLocation", hadoop_path(records.sparkSession, checkpoint))
        .trigger(processingTime=every)
    )
    return RunningAudit(
        audit, start_checked(lake, ("events", "dests"), checkpoint, writer.start, probe)
    )
