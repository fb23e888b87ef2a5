"""The audit of replication histories on Spark. Each partition is checked in one task.

Tasks run the kernel of `audit`. The driver receives only counts and a few example violations.
"""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import msgspec
import pyarrow as pa
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F

from orderwire.audit.replicated.audit import CountedFindings, HistoryReport, conclude, judge_rows
from orderwire.audit.replicated.history import history_files, read_history_file
from orderwire.audit.report import EXAMPLES_MAX
from orderwire.base.tabular.locations import Location, S3Path
from orderwire.pipeline.analysis.audit.replication_source import one_run
from orderwire.pipeline.analysis.named_source import Named, NamedTopic, named_source
from orderwire.pipeline.ingestion.topic_source import TopicSource
from orderwire.pipeline.spark import compat
from orderwire.pipeline.spark.shipping import prepare_executors
from orderwire.pipeline.storage.lake_files import read_parquet
from orderwire.trace.errors import TraceError
from orderwire.trace.replication_schema import (
    PARTITION_COLUMNS,
    history_ddl,
    history_schema,
    read_history_record,
)

_FINDINGS = pa.schema(
    [
        ("run_id", pa.string()),
        ("topic", pa.string()),
        ("partition", pa.int32()),
        ("invariant", pa.string()),
        ("examined", pa.int64()),
        ("promised", pa.bool_()),
        ("sentences", pa.list_(pa.string())),
        ("missing", pa.list_(pa.string())),
    ]
)
_DDL = history_ddl().replace(" NOT NULL", "")
_NULLABLE = pa.schema([field.with_nullable(True) for field in history_schema()])
_ROWS_MAX = 512
"""Most rows per Arrow batch sent to the checker, since a row may hold thousands of messages."""


def findings_of(frame: DataFrame) -> DataFrame:
    """Check each partition in a frame of history rows; return a row per partition and invariant."""

    def check_rows(table: pa.Table) -> pa.Table:
        found = judge_rows(table)
        return pa.Table.from_pylist([msgspec.structs.asdict(each) for each in found], _FINDINGS)

    return frame.groupBy(*PARTITION_COLUMNS).applyInArrow(
        check_rows, compat.spark_schema(_FINDINGS)
    )


def report_of(findings: DataFrame) -> HistoryReport:
    """Count the violations, and combine the partitions' verdicts into a report."""
    rows = findings.select(
        *PARTITION_COLUMNS,
        "invariant",
        "examined",
        "promised",
        F.size("sentences").alias("violations"),
        F.slice("sentences", 1, EXAMPLES_MAX).alias("examples"),
        "missing",
    ).collect()
    return conclude(
        sorted(
            (CountedFindings(*row) for row in rows),
            key=lambda each: (each.run_id, each.topic, each.partition),
        )
    )


def violations_of(findings: DataFrame) -> DataFrame:
    """Return one row per violation."""
    return findings.select(
        *PARTITION_COLUMNS, "invariant", F.explode("sentences").alias("sentence")
    )


@contextmanager
def history_frame(
    spark: SparkSession, source: str | Named, clients: str | Named | None = None
) -> Iterator[DataFrame]:
    """Yield a source's rows, valid within the context. Raises TraceError.

    The rows of `clients` are added as in `read_histories`.
    """
    with ExitStack() as stack:
        frame = stack.enter_context(_frame(spark, source))
        if clients is None:
            yield frame
            return
        own = stack.enter_context(_frame(spark, clients))
        run_id = one_run(
            [row[0] for row in own.select("run_id").distinct().limit(2).collect()], clients
        )
        told = [row[0] for row in own.select("topic").distinct().collect()]
        frame = frame.where(F.col("topic").isin(told)).withColumn("run_id", F.lit(run_id))
        yield frame.unionByName(own)


@contextmanager
def _frame(spark: SparkSession, source: str | Named) -> Iterator[DataFrame]:
    spark.conf.set("spark.sql.execution.arrow.maxRecordsPerBatch", str(_ROWS_MAX))
    match named_source(source):
        case NamedTopic() as named:
            yield _from_topic(spark, named)
        case Path() | S3Path() as path:
            yield _from_files(spark, history_files(path.absolute()))
        case lake:
            raise TraceError(f"{lake.root} is a lake: it holds no replication history")


def _from_topic(spark: SparkSession, named: NamedTopic) -> DataFrame:
    topic = named.topic
    reader = TopicSource(bootstrap=named.servers, client=named.more)
    records = reader.batch(spark, topic).select("value")

    def decode(batches: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        for batch in batches:
            for value in batch.column(0):
                table = read_history_record(value.as_buffer(), f"a record of {topic}")
                yield from table.cast(_NULLABLE).to_batches()

    return records.mapInArrow(decode, _DDL)


def _from_files(spark: SparkSession, files: list[Location]) -> DataFrame:
    if all(file.suffix == ".parquet" for file in files):
        return read_parquet(spark, _NULLABLE, list(map(str, files)))

    def read(indexes: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        for batch in indexes:
            for at in batch.column(0).to_pylist():
                yield from read_history_file(files[at]).cast(_NULLABLE).to_batches(_ROWS_MAX)

    prepare_executors(spark)
    return spark.range(len(files), numPartitions=len(files)).mapInArrow(read, _DDL)
