"""Ingests topics into a typed Delta table, exactly once; see `ingestion.loop`."""

from collections.abc import Callable, Iterable, Mapping
from contextlib import closing
from threading import Event
from typing import Any, Literal

import msgspec
from pyspark.sql import SparkSession
from pyspark.sql.types import StructType

from orderwire.pipeline.decoding import assembly
from orderwire.pipeline.decoding.options import SchemaFiles, TypeFiles
from orderwire.pipeline.ingestion.loop import IngestLoop
from orderwire.pipeline.ingestion.options import IngestOptions, Transform
from orderwire.pipeline.ingestion.progress import Progress
from orderwire.pipeline.ingestion.resume import Recovery
from orderwire.pipeline.ingestion.topic_source import TopicSource
from orderwire.pipeline.ingestion.typed.destination import TypedTable
from orderwire.pipeline.ingestion.typed.landing import check_table_name
from orderwire.pipeline.journal.state import Skipped
from orderwire.pipeline.maintenance.settings import Maintenance
from orderwire.pipeline.storage.lake import Lake


class TableIngested(msgspec.Struct, frozen=True):
    """What `ingest_table` added to the table and its dead-letter table, and the gaps it skipped."""

    rows: int
    dead_letters: int
    skipped: tuple[Skipped, ...] = ()
    strays: int = 0
    """Values that are stored beside their field's column, such as `""` in `power__text`."""


def ingest_table(
    spark: SparkSession,
    source: TopicSource,
    lake: Lake,
    *,
    topics: Iterable[str] | str = (),
    table: str,
    schema: StructType | str | None = None,
    transform: Transform | None = None,
    interval_s: float | Literal["auto"] | None = None,
    stop: Event | None = None,
    recovery: Recovery | None = None,
    topic_pattern: str | None = None,
    declared_only: bool = False,
    epoch_unit: Mapping[str, str] | str | None = None,
    base64_decimals: bool = False,
    dead_letters_max: int | None = None,
    retry_dead_letters: bool = False,
    partition_by: Iterable[str] | str = (),
    upsert: bool = False,
    schema_registry: Mapping[str, Any] | str | None = None,
    schema_file: SchemaFiles | None = None,
    key_schema_file: SchemaFiles | None = None,
    message_type: str | None = None,
    unframed: bool = False,
    decode_keys: bool = False,
    payload_format: str | None = None,
    types: TypeFiles = (),
    decimal_comma: bool = False,
    charset: str | None = None,
    time_zone: Iterable[str] | str | None = None,
    bad_fields: Literal["reject", "null"] | None = None,
    csv_delimiter: str | None = None,
    time_field: Iterable[str] | str = (),
    freeze_types: bool | None = None,
    maintenance: Maintenance | None = None,
    on_progress: Callable[[Progress], None] | None = None,
    exclude: Iterable[str] | str = (),
    alarm_topics: Iterable[str] | str = (),
    trim_headers: bool = False,
    tag_list: Iterable[str] | str = (),
    shifts: Iterable[str] | str = (),
) -> TableIngested:
    """Decode the records that a table lacks and append them, each exactly once.

    Records are JSON, or have a schema: that of an Orderwire topic, a registry or a file. Those that
    cannot be decoded or violate a declared type go to the table `<table>_dead_letters`.

    Args:
        spark: A session with its own JVM, not Spark Connect.
        source: The brokers.
        lake: The lake that holds the table.
        topics: One or more topics, by their names in Kafka, Orderwire, MQTT or ROS 2, or
            patterns with wildcards.
        table: Name of the table. It is created if necessary, and gains new fields as columns.
        schema: Types of fields, such as `"id long, price decimal(9, 2)"`. The types of other
            fields come from the table, then from a typed topic's writers, then from the values.
        transform: Maps each batch of decoded rows, with their metadata columns, to the rows to
            store. After a failure it runs again for the same records.
        interval_s: Keep running, also through outages of the brokers and the object store, and
            look for new records at this interval. By default, return after those that exist now.
            With `"auto"`, commit when there is enough data, after five minutes, or soon after an
            alarm or a window.
        stop: Once set, return after the current batch. With `"auto"`, first commit the records
            that wait.
        recovery: Conditions under which to continue instead of failing.
        topic_pattern: Also ingest the topics that match this regular expression, or a pattern
            such as `shop/*` or `shop/#`. New ones too.
        declared_only: Ignore the fields that no `schema` has declared for this table.
        epoch_unit: Read numbers in declared dates and timestamps as `d`, `s`, `ms`, `us` or `ns`
            since 1970. A mapping gives the unit per field (`"source.ts"`), with `""` for the rest.
        base64_decimals: Read text in declared decimals as Kafka Connect's unscaled bytes.
        dead_letters_max: Fail, without committing the batch, beyond this many in this call.
        retry_dead_letters: First decode the topics' dead letters again.
        partition_by: Columns by which to partition a new table. `_date` is the record's day, or
            that of `_time` with `time_field`.
        upsert: Keep one row per topic and record key. A tombstone deletes it. A transform
            receives the last record of each key, and its rows replace those of the key.
        schema_registry: The URL of a registry, or the settings of confluent-kafka's client for it.
        schema_file: The writers' schema (`.avsc`, `.proto`, a descriptor set or a JSON Schema), or
            a file per schema id. Files take precedence over the registry. A `.msg` or `.idl` file
            acts like `types`, and also describes `unframed` records.
        key_schema_file: The same for keys. It implies `decode_keys`.
        message_type: The full name of the message in a Protobuf file. By default, the record's
            message indexes select it; without framing, it is the file's first message.
        unframed: Records are bare payloads of `schema_file`, without Confluent's schema id.
        decode_keys: Add the column `_key_json`. Upserts do so if the registry has the topic's key.
        payload_format: A format of `orderwire ingest --format`, such as `tags` for a row per
            reading. By default, a record is decoded with its schema, or else as JSON.
        types: `.msg` and `.idl` files, or folders of them. They define the ROS 2 types that were
            logged without a definition, and take precedence over a logged one.
        decimal_comma: Read text such as `23,5` and `1.234,5` in the numbers of `schema`.
        charset: The character set of JSON, CSV and text payloads, such as `cp1252`.
        time_zone: The zone of the times without an offset in `schema` and `time_field`, such as
            `Europe/Berlin`. A list may add zones for some topics, such as `tele/#=UTC`, of which
            the first that matches applies.
        bad_fields: With `null`, a value that does not fit its declared type becomes null, and the
            row has the record in `_raw`. With `reject`, the default, the record is a dead letter.
        csv_delimiter: By default a comma, or a semicolon with `decimal_comma`.
        time_field: The field, such as `params.ts`, whose value becomes `_time`: ISO 8601, or
            seconds to nanoseconds since 1970. Of several, the first with a plausible time counts.
            A row without one has the record's time, and is reported. The table remembers them.
        freeze_types: Never change a stored type, so that no record rewrites the table. New
            numeric fields start as `double`. The table remembers the setting.
        maintenance: With `interval_s`, how to compact the tables and delete their old versions.
            Its `keep_days` also applies without `interval_s`.
        on_progress: Called on the ingest's thread after each batch and poll, also in an outage.
        exclude: Names or patterns of topics to leave out, also within a shared Kafka topic.
        alarm_topics: With `interval_s="auto"`, the names or patterns, below any prefix, of the
            topics whose records are alarms. A bridge's triggers are alarms anyway.
        trim_headers: Leave out of `_headers` what the row's other columns hold. A transform still
            receives all headers.
        tag_list: With the format `tags`, further lists of named readings, each described like
            `path=data.points,name=id,value=val,time=ts,quality=q`. The table remembers them.
        shifts: With the format `tags`, when the plant's shifts start in `time_zone`, such as
            `06:00` or `Early=06:00`. The table remembers them for its views.

    Raises:
        PipelineError: An argument is invalid, or a topic cannot be continued exactly once.
        Py4JJavaError: A task failed; `spark.failures.cause_of` extracts the cause.
    """
    return run_table(spark, lake, IngestOptions.from_arguments(locals()))


def run_table(spark: SparkSession, lake: Lake, options: IngestOptions) -> TableIngested:
    """Internal: `ingest_table`, with its options as one value."""
    table = options.table
    check_table_name(lake, table)
    options.check_typed(spark)
    loop = IngestLoop(spark, options)
    sources = assembly.schema_sources(options.payload, options.source.native_settings())
    with closing(sources):
        destination = TypedTable(spark, lake, table, sources, options=options)
        loop.run((options.wanted(), destination))
    return TableIngested(
        rows=loop.totals.rows[table],
        dead_letters=loop.totals.rows[destination.dead_table],
        skipped=tuple(loop.totals.skipped),
        strays=loop.totals.strays[table],
    )
