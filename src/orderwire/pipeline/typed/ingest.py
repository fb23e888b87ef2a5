"""Topics into a typed Delta table, exactly once.

The driver plans offset ranges and commits; tasks read, decode and write. The table holds the
position, so no streaming query or checkpoint is involved.
"""

import logging
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from threading import Event
from typing import Any, Literal

import msgspec
import pyarrow as pa
from pyspark.errors import AnalysisException
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql.types import StructType

from orderwire.pipeline.errors import (
    DeadLetterLimitError,
    InterferenceError,
    LakeError,
    OptionError,
)
from orderwire.pipeline.executors import prepare_executors
from orderwire.pipeline.ingest import NO_MATCH, OWN_FORMAT, TopicSource, restarting
from orderwire.pipeline.ingestion.log import IngestLog, Skipped, TypedBatch
from orderwire.pipeline.ingestion.resume import Recovery
from orderwire.pipeline.ingestion.topic_probe import TopicProbe
from orderwire.pipeline.ingestion.writer import Append, TopicWriter, Totals
from orderwire.pipeline.lake import Lake
from orderwire.pipeline.lake_files import (
    arrow_columns,
    read_parquet,
    reported_files,
    reset_folder,
    write_parquet,
)
from orderwire.pipeline.source import offsets
from orderwire.pipeline.source.kafka_client import CLIENTS
from orderwire.pipeline.source.offsets import OffsetRange, Offsets, TopicPartition
from orderwire.pipeline.typed import dead_letters, evolution, kinds
from orderwire.pipeline.typed.debezium.mirror import Mirror, advise_format, mirror_of
from orderwire.pipeline.typed.declarations import declared_kind, with_partition_columns
from orderwire.pipeline.typed.encodings.ros2_types import TypeFiles
from orderwire.pipeline.typed.encodings.sources import SchemaFiles, SchemaSources
from orderwire.pipeline.typed.kinds import Kind
from orderwire.pipeline.typed.landing import Landing, as_text, check_table_name
from orderwire.pipeline.typed.latest.choice import Chooser, admit_by_time
from orderwire.pipeline.typed.target import Target
from orderwire.pipeline.typed.task import (
    CLIENT_IDLE_MS,
    DEAD_LETTERS,
    DecodeTask,
    Expanded,
    Part,
    Retry,
)
from orderwire.pipeline.typed.upserts import Upserts
from orderwire.trace.locations import Location, parquet_dataset, remove_folder

_LOG = logging.getLogger(__name__)
BATCH_ROWS_PER_CORE = 2_000_000
"""Default size of a batch: the work that a crash can undo."""
TASK_ROWS_MIN = 100_000
UPSERT_ROWS = 2_000_000
"""Default size of a batch of upserts. Every task holds its keys."""
BIRTH_DELAY_S = 1.0
"""How much later than its node's data a Sparkplug birth may reach the log."""

Transform = Callable[[DataFrame], DataFrame]


class TableIngested(msgspec.Struct, frozen=True):
    """What `ingest_table` added to the table and its dead-letter table, and the gaps it skipped."""

    rows: int
    dead_letters: int
    skipped: tuple[Skipped, ...] = ()


def ingest_table(
    spark: SparkSession,
    source: TopicSource,
    lake: Lake,
    *,
    topics: Iterable[str] | str = (),
    table: str,
    schema: StructType | str | None = None,
    transform: Transform | None = None,
    interval_s: float | None = None,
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
    payload_format: Literal["text", "sparkplug", "debezium", "csv"] | None = None,
    types: TypeFiles = (),
    decimal_comma: bool = False,
    charset: str | None = None,
    time_zone: str | None = None,
    bad_fields: Literal["reject", "null"] | None = None,
    csv_delimiter: str | None = None,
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
        interval_s: Keep running, and look for new records at this interval. By default, return
            after the records that exist now.
        stop: Once set, return after the current batch.
        recovery: Conditions under which to continue instead of failing.
        topic_pattern: Also ingest the topics that match this regular expression, or a pattern
            such as `shop/*` or `shop/#`. New ones too.
        declared_only: Ignore the fields that no `schema` has declared for this table.
        epoch_unit: Read numbers in declared dates and timestamps as `d`, `s`, `ms`, `us` or `ns`
            since 1970. A mapping gives the unit per field (`"source.ts"`), with `""` for the rest.
        base64_decimals: Read text in declared decimals as Kafka Connect's unscaled bytes.
        dead_letters_max: Fail, without committing the batch, beyond this many in this call.
        retry_dead_letters: First decode the topics' dead letters again.
        partition_by: Columns by which to partition a new table. `_date` is the record's day.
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
        payload_format: `text` stores each payload as it is in the field `value`, or as the type
            that `schema` declares for it. `sparkplug` stores a row per metric of Sparkplug B.
            `debezium`, with `upsert`, mirrors the source table of Debezium's change events.
            `csv` reads each payload as one line with the fields of `schema`.
        types: `.msg` and `.idl` files, or folders of them. They define the ROS 2 types that were
            logged without a definition, and take precedence over a logged one.
        decimal_comma: Read text such as `23,5` and `1.234,5` in the numbers of `schema`.
        charset: The character set of JSON, CSV and text payloads, such as `cp1252`.
        time_zone: The zone of the times without an offset in `schema`, such as `Europe/Berlin`.
        bad_fields: With `null`, a value that does not fit its declared type becomes null, and the
            row has the record in `_raw`. With `reject`, the default, the record is a dead letter.
        csv_delimiter: By default a comma, or a semicolon with `decimal_comma`.

    Raises:
        PipelineError: An argument is invalid, or a topic cannot be continued exactly once.
        Py4JJavaError: A task failed; `failures.cause_of` extracts the cause.
    """
    check_table_name(lake, table)
    if source.format != OWN_FORMAT or not hasattr(spark, "_jsc"):
        raise OptionError("a typed ingest needs format orderwire and a session with its own JVM")
    for name, value in (("interval_s", interval_s), ("rows_max", source.rows_max)):
        if value is not None and not value > 0:
            raise OptionError(f"{name}={value} must be positive")
    if dead_letters_max is not None and dead_letters_max < 0:
        raise OptionError(f"dead_letters_max={dead_letters_max} must not be negative")
    if payload_format not in (None, "text", "csv", "sparkplug", "debezium"):
        raise OptionError(
            f"payload_format={payload_format!r}; expected 'text', 'csv', 'sparkplug' or 'debezium'"
        )
    if payload_format not in (None, "debezium") and (
        schema_registry or schema_file or key_schema_file
    ):
        raise OptionError(f"format {payload_format} takes no schema registry or schema file")
    if payload_format == "sparkplug" and (schema is not None or declared_only or upsert):
        raise OptionError("format sparkplug has fixed columns, and takes no schema or upserts")
    names, patterns = source.select([topics] if isinstance(topics, str) else topics)
    patterns += [] if topic_pattern is None else [topic_pattern]
    logs = [IngestLog(lake, name, trace=False, table=table) for name in names]
    if not logs and not patterns:
        raise OptionError("topics is empty; name at least one topic")
    declared = declared_kind(
        schema,
        epoch_unit,
        base64_decimals=base64_decimals,
        decimal_comma=decimal_comma,
        charset=charset,
        time_zone=time_zone,
        bad_fields=bad_fields,
        csv_delimiter=csv_delimiter,
        payload_format=payload_format,
    )
    sources = SchemaSources(
        source.native_settings(),
        schema_registry,
        schema_file,
        key_schema_file,
        message_type=message_type or "",
        unframed=unframed,
        decode_keys=decode_keys,
        types=types,
    )
    run = _Run(
        spark,
        lake,
        table,
        sources,
        source=source,
        declared=declared,
        transform=transform,
        recovery=recovery or Recovery(),
        patterns=patterns,
        declared_only=declared_only,
        dead_letters_max=dead_letters_max,
        retry=retry_dead_letters,
        partition_by=(partition_by,) if isinstance(partition_by, str) else tuple(partition_by),
        upsert=upsert,
        payload_format=payload_format,
    )
    with closing(sources), run.locked():
        restarting(partial(run.attempt, logs, interval_s, stop or Event()), run.totals)
    rows = run.totals.rows
    return TableIngested(rows[table], rows[run.dead_table], tuple(run.totals.skipped))


@dataclass(kw_only=True)
class _Run(Landing):
    source: TopicSource
    declared: Kind
    transform: Transform | None
    recovery: Recovery
    patterns: list[str]
    declared_only: bool
    dead_letters_max: int | None
    retry: bool
    partition_by: tuple[str, ...]
    upsert: bool
    payload_format: Literal["text", "sparkplug", "debezium", "csv"] | None
    totals: Totals = field(default_factory=Totals)
    shared: dict[str, bool] = field(default_factory=dict)
    """Whether a Kafka topic is keyed by topic names. That is certain once it has records."""
    committed: Kind = kinds.EMPTY
    """The type of the records that a transform has received so far."""
    mirror: Mirror | None = None
    advised: bool = False

    @cached_property
    def client(self) -> tuple[tuple[str, str], ...]:
        return tuple(self.source.native_settings().items())

    def attempt(self, logs: list[IngestLog], interval_s: float | None, stop: Event) -> None:
        self.open_target()
        with ExitStack() as held:
            opened: dict[str, tuple[TopicWriter, TopicProbe]] = {}
            matched = self.matched({log.topic for log in logs})
            for pattern in self.patterns:
                if not self.source.matching(pattern):
                    if interval_s is None and not logs and not matched:
                        raise OptionError(NO_MATCH.format(pattern))
                    _LOG.warning("so far, %s", NO_MATCH.format(pattern))
            # A topic that has appeared since the first run would otherwise lose its beginning.
            later = any(log.was_used() for log in matched)
            starts = [(log, self.source.start_of(log.topic)) for log in logs]
            starts += [(m, "earliest" if later else self.source.start_of(m.topic)) for m in matched]
            writers = self.open(starts, opened, held)
            self.use(self.initial_kind(writers))
            self.start(writers)
            self.retry = False
            while not stop.is_set():
                began = time.monotonic()
                ends = [
                    (writer, probe, {n: marks.high for n, marks in probe.bounds().items()})
                    for writer, probe in opened.values()
                ]
                if self.payload_format == "sparkplug" and any(w.offsets != e for w, _, e in ends):
                    stop.wait(BIRTH_DELAY_S)
                for writer, probe, highs in ends:
                    self.catch_up(writer, probe, highs, stop)
                if interval_s is None:
                    return
                stop.wait(began + interval_s - time.monotonic())
                if new := [(log, "earliest") for log in self.matched(opened)]:
                    self.start(self.open(new, opened, held))

    def open_target(self) -> None:
        partition_by = self.partition_by
        if self.transform is None and self.lake.version(self.table) is None:
            given = self.declared.fields
            self.declared, partition_by = with_partition_columns(self.declared, partition_by)
            self.guessed |= {c for n, (c, _) in self.declared.fields.items() if n not in given}
        self.target = Target(self.lake, self.table, self.run_tasks, partition_by, self.upsert)
        self.resume()
        self.mirror = mirror_of(self.target, self.payload_format, transform=bool(self.transform))
        if self.target.upsert and self.payload_format == "sparkplug":
            raise OptionError(f"table {self.table} holds upserts; ingest into another table")
        if self.target.upsert and self.transform is not None and self.retry:
            raise OptionError(
                f"table {self.table} has upserts through a transform, so it does not show whether "
                "a dead letter is outdated; ingest into a new table instead of retrying"
            )

    def matched(self, known: Iterable[str]) -> list[IngestLog]:
        topics = {topic for pattern in self.patterns for topic in self.source.matching(pattern)}
        new = sorted(topics.difference(known))
        return [IngestLog(self.lake, topic, trace=False, table=self.table) for topic in new]

    def open(
        self,
        starts: list[tuple[IngestLog, str]],
        opened: dict[str, tuple[TopicWriter, TopicProbe]],
        held: ExitStack,
    ) -> list[TopicWriter]:
        accept = self.recovery.accept_deleted_rows
        with self.lake.files_lock(self.table), self.lake.files_lock(self.dead_table):
            for log, starting in starts:
                probe = held.enter_context(closing(self.source.probe(self.spark, log.topic)))
                writer = TopicWriter(log, probe, starting, self.recovery, self.totals)
                added = dead_letters.reconcile(writer, accept_deleted_rows=accept)
                self.totals.rows[self.dead_table] += added
                self.lake.clean(self.dead_table, log.application)
                writer.batch = max(writer.batch, log.last_batch(self.dead_table))
                opened[log.topic] = writer, probe
        return [opened[log.topic][0] for log, _ in starts]

    def start(self, writers: list[TopicWriter]) -> None:
        """Record new starting positions and declarations, and retry dead letters."""
        for writer in writers:
            plan, exists = writer.plan, self.lake.version(self.table) is not None
            # A plain start does not justify creating a table whose fields are unknown.
            plain = self.source.starting == "earliest" and self.source.starting_ms is None
            typed = self.kind.fields and not self.guessed
            if plan.must_commit and (typed or plan.state.skipped or exists or not plain):
                self.land(writer, [], plan.state.skipped)
            if self.retry and (files := dead_letters.files_of(writer.log)):
                self.land(writer, [Retry(writer.log.topic, file) for file in files])
        if self.declared.fields and self.transform is None and self.target.columns:
            self.prepare(kinds.row_schema(self.kind), self.kind)

    def initial_kind(self, writers: list[TopicWriter]) -> Kind:
        if self.transform is not None:
            for typed in (writer.state.typed for writer in writers):
                if typed and typed.record:
                    self.committed = evolution.joined(self.committed, self.recalled(typed.record))
            kind = evolution.redeclared(self.committed, self.declared)
        else:
            try:
                kind = kinds.declare(self.recalled(self.target.stored_kind()), self.declared)
            except OptionError as error:
                raise OptionError(
                    f"the schema contradicts table {self.table}, in which ${error}; correct the "
                    "schema, or ingest into a new table"
                ) from None
        kind = self.mirror.record_kind(kind) if self.mirror else kind
        if self.payload_format == "text" and kinds.of_value(kind) == kinds.UNKNOWN:
            text = kinds.struct_of([(kinds.VALUE, Kind("string"))])
            kind = kinds.declare(kind, kinds.as_declared(text))
        if self.declared_only and not (kind := kinds.declared_part(kind)).fields:
            raise OptionError("decoding only the declared fields needs a schema")
        return kind

    def catch_up(
        self, writer: TopicWriter, probe: TopicProbe, highs: Mapping[int, int], stop: Event
    ) -> None:
        topic, cores = writer.log.topic, self.spark.sparkContext.defaultParallelism
        target = {TopicPartition(topic, n): high for n, high in highs.items()}
        if probe.topic_id() != writer.state.topic_id:
            raise InterferenceError(f"topic {topic} was recreated during the ingest; run again")
        while not stop.is_set():
            start = {name: writer.offsets.get(name.partition, 0) for name in target}
            if start == target:
                return
            if any(target[name] < offset for name, offset in start.items()):
                raise InterferenceError(f"topic {topic} was truncated during the ingest; run again")
            rows_max = UPSERT_ROWS if self.target.upsert else BATCH_ROWS_PER_CORE * cores
            end = self.admit(start, target, self.source.rows_max or rows_max)
            tasks = min(cores, (sum(end.values()) - sum(start.values())) // TASK_ROWS_MIN)
            self.land(writer, offsets.split(offsets.ranges(start, end), tasks))

    def admit(self, start: Offsets, end: Offsets, rows_max: int) -> Offsets:
        if not self.target.upsert:
            return offsets.admit(start, end, rows_max)
        client = CLIENTS.borrow(self.client)
        try:
            client.partitions([min(end).topic])  # it may not know new ones yet
            return admit_by_time(start, end, rows_max, client.offsets_for_times)
        finally:
            CLIENTS.give_back(client, CLIENT_IDLE_MS)

    def land(
        self,
        writer: TopicWriter,
        parts: Sequence[OffsetRange | Retry],
        skipped: tuple[Skipped, ...] = (),
    ) -> None:
        lake, log, batch, target = self.lake, writer.log, writer.batch + 1, self.target
        folder = lake.batch_folder(self.table, log.application, batch)
        dead_folder = lake.batch_folder(self.dead_table, log.application, batch)
        writer.check_fence()
        ends = {each.partition: each.end for each in parts if isinstance(each, OffsetRange)}
        writer.begin(ends)
        if parts and log.topic not in self.shared:
            self.shared[log.topic] = self.source.is_shared(log.topic)
        shared = self.shared.get(log.topic, False)
        named = any(self.shared.values()) or kinds.NAME_COLUMNS[0].name in target.columns.names
        with ExitStack() as held:
            if self.transform is not None or target.upsert:
                folder = lake.path(self.table) / "_staging"
                held.callback(remove_folder, folder)
            reset_folder(folder)
            partition_by = () if self.transform else target.partition_by
            text = self.payload_format == "text"
            task = DecodeTask(
                self.client, self.kind, batch, folder, dead_folder,
                self.declared_only, partition_by, target.upsert,
                value_framing="text" if text else self.sources.value_framing,
                key_framing=self.sources.key_framing(log.topic, upsert=target.upsert),
                expand=self.metric_rows(log.topic) if self.payload_format == "sparkplug" else None,
                extra=kinds.NAME_COLUMNS if named else (), shared=shared,
            )  # fmt: skip
            task = self.mirror.task(task) if self.mirror else task
            retried, upserts, keys = bool(parts) and not ends, None, None
            kind, files, dead = self.stage(task, parts, log.topic)
            if target.upsert:
                chooser, again = Chooser(target, writer), set[tuple[int, int]]()
                while True:
                    letters = [dead_folder / name for name in dead]
                    chosen = chooser.choose(task.schema(kind), files, letters, ends, again)
                    if not chosen.missing:
                        break
                    again |= chosen.missing
                    more = chooser.rereads(self.client, again)
                    kind, files, dead = self.stage(task, [*parts, *more], log.topic)
                keys, files = chosen.state, files if len(chosen.rows) else []
                if files:
                    unindexed, staged = retried and not keys.complete, tuple(map(str, files))
                    upserts = Upserts(target, log.topic, staged, unindexed, chosen.rows)
                    if self.transform is not None:
                        files = upserts.latest(folder / "latest", task.schema(kind))
            record = kind if self.transform else None
            typed = TypedBatch(batch, dead, record, retried, target.upsert, keys)
            writer.commit(
                self.appender(kind, task.schema(kind), files, upserts), ends, skipped, typed
            )
        self.use(kind)
        self.committed = kind
        self.totals.rows[self.dead_table] += dead_letters.publish(log, writer.state)

    def stage(
        self, task: DecodeTask, parts: Sequence[Part], topic: str
    ) -> tuple[Kind, list[Location], dict[str, int]]:
        """Decode a batch. Return its type, its files, and the rows per file of dead letters."""
        while True:
            kind, done = self.decode(task, parts)
            dead = {name: rows for each in done for name, rows in each.dead_letters.items()}
            letters = reported_files(task.dead_letter_folder, dead)
            self.check_limit(topic, sum(dead.values()), letters)
            if self.transform or not (inexact := self.prepare(task.schema(kind), kind)):
                break
            task = replace(task, kind=as_text(kind, inexact))
        files = reported_files(task.folder, {n: rows for d in done for n, rows in d.files.items()})
        if self.mirror:
            retried = any(isinstance(each, Retry) for each in parts)
            files = self.mirror.complete(task, kind, done, topic, files, retried=retried)
        elif self.target.upsert and not self.advised:
            self.advised = advise_format(self.table, kind)
        return kind, files, dead

    def metric_rows(self, topic: str) -> Callable[[pa.RecordBatch], Expanded]:
        from orderwire.pipeline.typed.sparkplug.rows import MetricRows
        from orderwire.pipeline.typed.sparkplug.store import read_lifecycle, read_shared

        prepare_executors(self.spark, "google.protobuf")
        client = CLIENTS.borrow(self.client)
        try:
            if self.shared.get(topic):
                return MetricRows(None, read_shared(client, self.lake.path(self.table), topic))
            return MetricRows(read_lifecycle(client, self.lake.path(self.table), topic))
        finally:
            CLIENTS.give_back(client, CLIENT_IDLE_MS)

    def check_limit(self, topic: str, count: int, files: Sequence[Location]) -> None:
        total = self.totals.rows[self.dead_table] + count
        if count and self.dead_letters_max is not None and total > self.dead_letters_max:
            stored = parquet_dataset([str(files[0])], DEAD_LETTERS)
            (first,) = stored.head(1, ["partition", "offset", "reason"]).to_pylist()
            raise DeadLetterLimitError(
                f"{total} records are undecodable, more than the limit of {self.dead_letters_max}, "
                f"such as {topic}/{first['partition']} at offset {first['offset']} "
                f"({first['reason']}). Their batch was not committed; correct the schema, or raise "
                "--dead-letters-max"
            )

    def appender(
        self, kind: Kind, schema: pa.Schema, files: Sequence[Location], upserts: Upserts | None
    ) -> Append:
        lake, table = self.lake, self.table
        if self.transform is None:
            if upserts:
                return partial(upserts.commit, None)
            return partial(lake.append_files, table, schema, lambda _: files)
        if not files and lake.version(table) is not None:
            if upserts:
                return partial(upserts.commit, lambda _: ())
            return partial(lake.append_files, table, lake.schema(table), lambda _: ())
        try:
            rows: object = self.transform(read_parquet(self.spark, schema, [*map(str, files)]))
        except AnalysisException:
            if files or self.target.partition_by:
                raise
            # No record has shown the fields that the transform uses.
            self.target.create(kinds.METADATA, kinds.EMPTY)
            return partial(lake.append_files, table, kinds.METADATA, lambda _: ())
        if not isinstance(rows, DataFrame):
            raise OptionError(f"the transform must return a DataFrame, not {type(rows).__name__}")
        needed = {
            "_topic",
            "_key",
            *{kinds.KEY_JSON.name} & {*schema.names},
            *self.target.partition_by,
        }
        if self.target.upsert and (missing := needed - set(rows.columns)):
            raise OptionError(f"the transform must keep {', '.join(sorted(missing))} for upserts")
        identity = kinds.KEY_IDENTITY.name
        if self.target.upsert and identity in schema.names and identity not in rows.columns:
            keys = read_parquet(self.spark, schema, [*map(str, files)])
            keys = keys.select(keys["_key"].alias("_key_bytes"), identity)
            rows = rows.join(keys, rows["_key"] == keys["_key_bytes"], "left").drop(
                keys["_key_bytes"]
            )
        # Text in place of another type is the transform's mistake, unless the records caused it.
        to_text = kinds.conflict(self.committed, kind, columns=False) is not None
        columns = arrow_columns(rows)
        if inexact := self.target.widen(columns, to_text=to_text, kind=kind, before=self.committed):
            raise LakeError(
                f"column {'.'.join(inexact)} of table {table} has values that the transform's new "
                "type cannot hold; cast it, or declare the field in the schema"
            )
        self.target.create(columns, kinds.EMPTY)
        if upserts and files:
            write = partial(write_parquet, rows, partition_by=self.target.partition_by)
            return partial(upserts.commit, write)
        return partial(lake.append_batch, table, rows if files else rows.limit(0))
