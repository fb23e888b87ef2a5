"""Reads a trace's events as a DataFrame, from files, a lake or a topic."""

from pyspark.sql import DataFrame, SparkSession

from orderwire.base.tabular.locations import Location
from orderwire.pipeline.analysis.named_source import EVENTS, Named, NamedTopic, named_source
from orderwire.pipeline.ingestion.topic_source import TopicSource
from orderwire.pipeline.ingestion.trace_records import read_trace_files
from orderwire.pipeline.ingestion.traces import decoded_events, event_rows
from orderwire.pipeline.spark.shipping import prepare_executors
from orderwire.pipeline.storage.lake import Lake, spark_schema
from orderwire.trace.errors import TraceError
from orderwire.trace.reader import trace_files
from orderwire.trace.schema import IDENTITY_COLUMNS


def open_events(spark: SparkSession, source: str | Named) -> DataFrame:
    """Return a source's events, deduplicated and unordered, with the columns of `events`.

    The source is a trace file (.arrow, .parquet) or a folder of them, a lake or its table `events`,
    or TOPIC@HOST:PORT. Raises TraceError for anything else.
    """
    match named_source(source):
        case NamedTopic() as named:
            return event_rows(topic_source(named).batch(spark, named.topic))
        case Lake() as lake:
            return lake.read(spark, EVENTS)
        case path:
            files = trace_files(path)
            events = file_events(spark, files)
            return events.dropDuplicates(list(IDENTITY_COLUMNS)) if len(files) > 1 else events


def file_events(spark: SparkSession, files: list[Location]) -> DataFrame:
    """Return the events of trace files, including duplicates."""
    prepare_executors(spark)
    paths = spark.createDataFrame([(str(file.absolute()),) for file in files], "path string")
    return paths.repartition(len(files)).mapInArrow(read_trace_files, spark_schema("events"))


def stream_events(spark: SparkSession, source: str | Named) -> DataFrame:
    """Return the events of TOPIC@HOST:PORT as a stream, including duplicates.

    Raises TraceError if the source is not a topic.
    """
    named = named_source(source)
    if not isinstance(named, NamedTopic):
        raise TraceError(f"{source} is not TOPIC@HOST:PORT: only a topic can be followed")
    return decoded_events(topic_source(named).stream(spark, named.topic))


def topic_source(named: NamedTopic) -> TopicSource:
    """Return the source that reads TOPIC@HOST:PORT."""
    return TopicSource(bootstrap=named.servers, client=named.more)
