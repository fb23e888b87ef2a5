"""Commits the batches of any number of topics to one typed table."""

import uuid
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import pyarrow as pa
from pyspark.errors import AnalysisException
from pyspark.sql import DataFrame

from orderwire.base.tabular.locations import Location, parquet_dataset, remove_folder
from orderwire.pipeline.decoding import assembly, evolution, kinds
from orderwire.pipeline.decoding.conversion import ColumnPath
from orderwire.pipeline.decoding.declarations import with_partition_columns
from orderwire.pipeline.decoding.kinds import Kind
from orderwire.pipeline.decoding.notes import NoteKind, Notes, Remark
from orderwire.pipeline.errors import DeadLetterLimitError, LakeError, OptionError
from orderwire.pipeline.ingestion.brokers import NativeBrokers
from orderwire.pipeline.ingestion.loop import BATCH_ROWS_PER_CORE, Destination, admit_per_topic
from orderwire.pipeline.ingestion.options import IngestOptions
from orderwire.pipeline.ingestion.planner import IngestBatch, Planner
from orderwire.pipeline.ingestion.replaced_commits import commit_again
from orderwire.pipeline.ingestion.resume import Resume
from orderwire.pipeline.ingestion.selection import TopicSelection
from orderwire.pipeline.ingestion.shares import make_folder
from orderwire.pipeline.ingestion.typed import dead_letters
from orderwire.pipeline.ingestion.typed.debezium.mirror import Mirror, advise_format, mirror_of
from orderwire.pipeline.ingestion.typed.inputs import TaskInput, letters_of
from orderwire.pipeline.ingestion.typed.landing import Landing, StagedRows, add_to_totals
from orderwire.pipeline.ingestion.typed.late_definitions import LateDefinitions
from orderwire.pipeline.ingestion.typed.latest.choice import Chooser, admit_by_time
from orderwire.pipeline.ingestion.typed.target import TargetTable
from orderwire.pipeline.ingestion.typed.task import DEAD_LETTERS, DecodeTask, Part
from orderwire.pipeline.ingestion.typed.transforms import with_trimmed_headers
from orderwire.pipeline.ingestion.typed.upserts import Upserts
from orderwire.pipeline.journal.journal import Append
from orderwire.pipeline.journal.key_order import KeyOrder
from orderwire.pipeline.journal.records import APPLICATION
from orderwire.pipeline.journal.state import TypedBatch
from orderwire.pipeline.log import shares
from orderwire.pipeline.log.kafka_client import KafkaClient
from orderwire.pipeline.log.offsets import OffsetRange, Offsets
from orderwire.pipeline.sequences.arrivals import Parcel
from orderwire.pipeline.spark.jobs import described
from orderwire.pipeline.spark.shipping import prepare_executors
from orderwire.pipeline.spark.steps import Steps
from orderwire.pipeline.storage.lake import Lake
from orderwire.pipeline.storage.lake_files import arrow_columns, read_parquet, write_parquet
from orderwire.pipeline.storage.parts import UPSERT_FILE_ROWS

STAGING = "_staging"
"""A folder in the table's, for decoded records that are not yet its rows."""
UPSERT_ROWS = 2_000_000
"""Default size of a batch of upserts. Every task holds its keys."""


@dataclass
class _Rows:
    """The files and counts that a batch, or one topic's part of it, adds to the table."""

    kind: Kind
    schema: pa.Schema
    files: list[Location]
    dead_letters: dict[str, int]
    """See `StagedRows.dead_letters`."""
    upserts: list[Upserts] = field(default_factory=list)
    keys: dict[str, KeyOrder] = field(default_factory=dict)
    """By Kafka topic; empty without upserts."""
    arrivals: list[Parcel] = field(default_factory=list)
    notes: list[Notes] = field(default_factory=list)


@dataclass(kw_only=True)
class TypedTable(Landing, Destination):
    """The destination of `ingest_table`."""

    options: IngestOptions
    planner: Planner = field(init=False)
    committed: Kind = kinds.EMPTY
    """The type of the records that a transform has received so far."""
    mirror: Mirror | None = None
    advised: bool = False
    """Whether `advise_format` has given its advice, which a run does only once."""

    def __post_init__(self) -> None:
        self.declared = assembly.declarations(self.options.payload)
        self.retry = self.options.retry_dead_letters
        """Whether the requested retry of dead letters is still to be done."""
        self._client = tuple(self.options.source.native_settings().items())
        self._staged_letters = 0
        """The dead letters of the batch's topics so far, as upserts decode one at a time."""
        self._format = assembly.format_of(self.options.payload)
        self._reads_contexts = False
        """Whether tasks get the format's contexts. It stays set once a record has needed one."""

    @property
    def title(self) -> str:
        """See `Destination.title`."""
        return f"table {self.table}"

    def lock(self, selection: TopicSelection, held: ExitStack) -> tuple[Lake, str]:
        """See `Destination.lock`."""
        held.enter_context(self.locked())
        return self.lake, self.table

    def open(self, planner: Planner) -> None:
        """See `Destination.open`. It also applies new declarations."""
        self.planner = planner
        self._late = LateDefinitions(self)
        self._open_target()
        journal = planner.journal
        accept = planner.recovery.accept_deleted_rows
        added = dead_letters.resume(journal, accept_deleted_rows=accept)
        planner.totals.rows[self.dead_table] += added
        commit_again(journal)
        remove_folder(self.lake.path(self.table) / STAGING)
        self.use(self._initial_kind([journal.last.kind if journal.last else None]))
        self.apply_freezing(self.options.freeze_types)
        if self.declared.fields and self.options.transform is None and self.target.columns:
            self.prepare(kinds.row_schema(self.kind, self.target.occupied_names()), self.kind)
        elif self._format.table_columns and self.options.transform is None and self.target.columns:
            # The views get a new zone or new shifts even if no batch follows.
            self.target.create(self._format.table_columns, kinds.declared_part(self.kind))

    def add_topics(self, plans: Mapping[str, Resume]) -> None:
        """Match the topics' dead letters to their positions, and retry them on request."""
        planner = self.planner
        states = {topic: plan.state for topic, plan in plans.items()}
        with self.lake.files_lock(self.dead_table):
            planner.totals.rows[self.dead_table] += dead_letters.reconcile_topics(
                planner.journal, states, accept_deleted_rows=planner.recovery.accept_deleted_rows
            )
        if self.options.transform is not None:  # up to 0.4.0, each topic recorded its own type
            self.use(self._initial_kind(s.typed.record for s in states.values() if s.typed))
        if self.retry and (files := dead_letters.files_by_topic(self.lake, self.table, plans)):
            self._commit(planner.plan({}), files)
        self.retry = False

    def retry_defined(self) -> None:
        """See `Destination.retry_defined`."""
        if self.target.upsert and self.options.transform is not None:
            return  # the table does not show whether a dead letter is outdated
        planner = self.planner
        arrived = self.sources.arrived(self._late.awaited(planner.totals.rows[self.dead_table]))
        topics = self._late.take_topics(arrived, planner.states)
        if topics and (files := dead_letters.files_by_topic(self.lake, self.table, topics)):
            self._commit(planner.plan({}), files)

    def admit(self, starts: Offsets, ends: Offsets) -> Offsets:
        """See `Destination.admit`."""
        rows_max = self.options.source.rows_max
        if not self.target.upsert:
            return admit_per_topic(starts, ends, rows_max, BATCH_ROWS_PER_CORE * self._cores)
        by_time = partial(admit_by_time, first_from=self._kafka.offsets_for_times)
        return admit_per_topic(starts, ends, rows_max, UPSERT_ROWS, by_time)

    def tables(self) -> list[tuple[Lake, str]]:
        """See `Destination.tables`."""
        return [(self.lake, self.table), (self.lake, self.dead_table)]

    def land(self, batch: IngestBatch) -> None:
        """Commit a batch. A start at offset 0 does not justify a table whose fields are unknown."""
        has_fields = self.kind.fields and not self.guessed
        is_plain = (
            self.options.source.starts_at_earliest and not self.planner.has_unrecorded_offsets
        )
        if batch.ranges or has_fields or not is_plain or self.lake.version(self.table) is not None:
            self._commit(batch, {})

    def accept(self, schema: pa.Schema, staged: StagedRows) -> Steps[ColumnPath]:
        """See `Landing.accept`. Raises DeadLetterLimitError."""
        self._check_limit(sum(staged.dead_letters.values()), staged.letters)
        if self.options.transform:
            return ()
        return (yield from super().accept(schema, staged))

    @property
    def _cores(self) -> int:
        """The number of task slots, which changes as a cluster's executors come and go."""
        return self.spark.sparkContext.defaultParallelism

    @property
    def _kafka(self) -> KafkaClient:
        brokers = self.planner.brokers
        assert isinstance(brokers, NativeBrokers)
        return brokers.client

    def _open_target(self) -> None:
        partition_by = self.options.partition_by
        if self.options.transform is None and self.lake.version(self.table) is None:
            given = self.declared.fields
            self.declared, partition_by = with_partition_columns(self.declared, partition_by)
            self.guessed |= {c for n, (c, _) in self.declared.fields.items() if n not in given}
        self.target = TargetTable(
            self.lake, self.table, self.run_tasks, partition_by, self.options.upsert
        )
        self.target.shifts = self.options.shifts
        if self.options.transform is None:
            self.target.check_layout(as_tags=self._format.table_columns is not None)
        if self._format.expects_context(self.lake.path(self.table)):
            self._begin_contexts()
        self.resume()
        self.mirror = mirror_of(self.target, self._format, transform=bool(self.options.transform))
        if self.target.upsert and self._format.columns is not None:
            raise OptionError(f"table {self.table} holds upserts; ingest into another table")
        if self.target.upsert and self.options.transform is not None and self.retry:
            raise OptionError(
                f"table {self.table} has upserts through a transform, so it does not show whether "
                "a dead letter is outdated; ingest into a new table instead of retrying"
            )

    def _initial_kind(self, recorded: Iterable[Kind | None]) -> Kind:
        if self.options.transform is not None:
            for each in filter(None, recorded):
                self.committed = evolution.joined(self.committed, self.recalled(each))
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
        return assembly.initial_kind(self.options.payload, kind)

    def _commit(self, batch: IngestBatch, retried: Mapping[str, list[str]]) -> None:
        """Commit the records of a batch, or else these files of dead letters per topic."""
        planner = self.planner
        upsert = self.target.upsert
        number = planner.journal.claim()
        topics = batch.topics or sorted(retried)
        planner.journal.check_fence()
        self._staged_letters = 0
        task = self._task(number, topics)
        with ExitStack() as held, described(self.spark, f"batch {number}"):
            if self.options.transform is not None or upsert:
                folder = self.lake.path(self.table) / STAGING / uuid.uuid4().hex
                make_folder(folder)
                held.callback(remove_folder, folder)
                task = replace(task, folder=folder)
            if upsert and topics:
                rows = self._upserted(task, batch, retried)
            else:
                task = self._for_topics(task, topics or list(batch.states))
                staged = self._stage_in_context(task, self._inputs(task, batch, retried), topics)
                rows = _Rows(
                    staged.kind, task.schema(staged.kind), staged.files, staged.dead_letters
                )
                rows.arrivals = [each for report in staged.reports for each in report.arrivals]
                rows.notes = staged.notes
            batch.arrivals = rows.arrivals
            for topic in topics:
                typed = TypedBatch(
                    number, dead_letters={}, record=None, upsert=upsert, keys=rows.keys.get(topic)
                )
                planner.include(batch, topic, typed=typed)
            planner.commit(
                batch,
                number,
                self._appender(rows),
                replaces_rows=upsert,
                dead_letters=rows.dead_letters,
                retried=tuple(retried),
                kind=rows.kind if self.options.transform else None,
            )
        self.use(rows.kind)
        self.committed = rows.kind
        add_to_totals(planner.totals, self.table, rows.notes)
        planner.totals.rows[self.dead_table] += dead_letters.publish_last(planner.journal)

    def _task(self, number: int, topics: Sequence[str]) -> DecodeTask:
        planner = self.planner
        target = self.target
        is_named = kinds.NAME_COLUMNS[0].name in target.columns.names
        is_named |= self._format.mixes_topics
        is_named |= not planner.shared.isdisjoint(planner.states)
        if not target.columns and self.options.transform is None:
            is_named |= any(column.name in target.partition_by for column in kinds.NAME_COLUMNS)
        prepare_executors(self.spark, *self._format.libraries)
        task = replace(
            self.plain_task(APPLICATION, number, kinds.NAME_COLUMNS if is_named else ()),
            partition_by=() if self.options.transform else target.partition_by,
            occupied=frozenset() if self.options.transform else target.occupied_names(),
            upsert=target.upsert,
            trim_headers=self.options.trim_headers and self.options.transform is None,
            contexts=self._contexts(topics),
        )
        return assembly.configured(task, self.options.payload, self.sources)

    def _for_topics(self, task: DecodeTask, topics: Sequence[str]) -> DecodeTask:
        """Return a task with the key framing and the other settings of these topics.

        Only upserts, which decode each topic apart, frame the keys of topics differently.
        """
        if topics:
            keys = self.sources.key_framing(topics[0], upsert=task.upsert)
            task = replace(task, key_framing=keys, shared=self.planner.shared.issuperset(topics))
        return self.mirror.task(task) if self.mirror else task

    def _inputs(
        self, task: DecodeTask, batch: IngestBatch, retried: Mapping[str, list[str]]
    ) -> list[Part]:
        new = shares.divide(self._client, batch.ranges, batch.record_bytes, self._cores)
        origins = letters_of(retried) or (new if task.upsert else self.planner.without_known(new))
        needs_names = task.extra == kinds.NAME_COLUMNS and not task.shared
        shared = self.planner.shared if needs_names else None
        apart = task.depends_on_topic
        return [TaskInput(origin, shared, apart, self.planner.record_filter) for origin in origins]

    def _upserted(
        self, task: DecodeTask, batch: IngestBatch, retried: Mapping[str, list[str]]
    ) -> _Rows:
        """Order each topic's keys. A topic is decoded again if a later one changes the types."""
        ranges = defaultdict(list)
        for each in batch.ranges:
            ranges[each.topic].append(each)
        kind = task.kind
        done = dict[str, _Rows]()
        while left := [topic for topic in ranges or retried if topic not in done]:
            self._staged_letters = sum(sum(each.dead_letters.values()) for each in done.values())
            for topic in left:
                own_task = self._for_topics(replace(task, kind=kind), [topic])
                own = replace(batch, ranges=ranges.get(topic, []))
                parts = self._inputs(own_task, own, {topic: retried[topic]} if retried else {})
                done[topic] = self._latest(own_task, topic, parts, own.ranges)
                kind = done[topic].kind
                self._staged_letters += sum(done[topic].dead_letters.values())
            done = {t: r for t, r in done.items() if not _is_outdated(r.kind, kind)}
        keys = max((self._for_topics(task, [topic]) for topic in done), key=lambda t: t.key_framing)
        merged = _Rows(kind, keys.schema(kind), [], {})
        for rows in done.values():
            merged.files += rows.files
            merged.dead_letters |= rows.dead_letters
            merged.upserts += rows.upserts
            merged.keys |= rows.keys
            merged.arrivals += rows.arrivals
            merged.notes += rows.notes
        return merged

    def _latest(
        self, task: DecodeTask, topic: str, parts: Sequence[Part], ranges: Sequence[OffsetRange]
    ) -> _Rows:
        """Decode one topic, and choose the records that replace their keys' rows."""
        chooser = Chooser(self.target, self.planner.states[topic], task.batch)
        ends = {each.partition: each.end for each in ranges}
        again = set[tuple[int, int]]()
        while True:
            rereads = chooser.rereads(self._client, again, self.planner.surveyed.bounds[topic])
            kind, reports, files, letters, dead = staged = self.stage(task, [*parts, *rereads])
            if self.mirror:
                files = self.mirror.complete(task, kind, reports, topic, files, retried=not ends)
            elif not self.advised:
                self.advised = advise_format(self.table, kind)
            chosen = chooser.choose(task.schema(kind), files, letters, ends, again)
            if not chosen.missing:
                break
            again |= chosen.missing
        rows = _Rows(
            kind, task.schema(kind), [], dead, keys={topic: chosen.state}, notes=staged.notes
        )
        rows.arrivals = [each for report in reports for each in report.arrivals]
        if len(chosen.rows):
            unindexed = not ends and not chosen.state.complete
            upserts = Upserts(self.target, topic, tuple(map(str, files)), unindexed, chosen.rows)
            rows.upserts.append(upserts)
            if self.options.transform is not None:
                rows.files = upserts.latest(task.folder / "latest", rows.schema)
        return rows

    def _stage_in_context(
        self, task: DecodeTask, parts: Sequence[Part], topics: Sequence[str]
    ) -> StagedRows:
        """Decode again if the batch has the first record that needs a context."""
        staged = self.stage(task, parts)
        if any(Remark(NoteKind.NO_CONTEXT) in notes for notes in staged.notes):
            task.discard(staged.reports)
            self._begin_contexts()
            self.options.stop.wait(self.delay_s)
            staged = self.stage(replace(task, contexts=self._contexts(topics)), parts)
        assert not any(Remark(NoteKind.NO_CONTEXT) in notes for notes in staged.notes)
        return staged

    def _begin_contexts(self) -> None:
        self._reads_contexts = True
        self.delay_s = self._format.context_delay_s

    def _contexts(self, topics: Sequence[str]) -> Mapping[str, Any]:
        if not self._reads_contexts:
            return {}
        folder = self.lake.path(self.table)
        return self._format.read_contexts(self._kafka, folder, topics, self.planner.shared)

    def _check_limit(self, count: int, files: Sequence[Location]) -> None:
        total = self.planner.totals.rows[self.dead_table] + self._staged_letters + count
        limit = self.options.dead_letters_max
        if count and limit is not None and total > limit:
            stored = parquet_dataset([str(files[0])], DEAD_LETTERS)
            (first,) = stored.head(1, ["topic", "partition", "offset", "reason"]).to_pylist()
            raise DeadLetterLimitError(
                f"{total} records are undecodable, more than the limit of {limit}, "
                f"such as {first['topic']}/{first['partition']} at offset {first['offset']} "
                f"({first['reason']}). Their batch was not committed; correct the schema, or raise "
                "--dead-letters-max"
            )

    def _appender(self, decoded: _Rows) -> Append:
        lake = self.lake
        table = self.table
        kind = decoded.kind
        schema = decoded.schema
        files = decoded.files
        upserts = None
        if decoded.upserts:
            upserts = replace(decoded.upserts[0], others=tuple(decoded.upserts[1:]))
        if self.options.transform is None:
            if upserts:
                return partial(upserts.commit, None)
            return partial(lake.append_files, table, schema, lambda _: files)
        if not files and lake.version(table) is not None:
            self.target.create(lake.schema(table), kinds.EMPTY)
            if upserts:
                return partial(upserts.commit, lambda _: ())
            return partial(lake.append_files, table, lake.schema(table), lambda _: ())
        try:
            records = read_parquet(self.spark, schema, [*map(str, files)])
            rows = self.options.transform(records)
        except AnalysisException:
            if files or self.target.partition_by:
                raise
            # No record has shown the fields that the transform uses.
            self.target.create(kinds.RECORD_METADATA, kinds.EMPTY)
            return partial(lake.append_files, table, kinds.RECORD_METADATA, lambda _: ())
        if not isinstance(rows, DataFrame):
            raise OptionError(f"the transform must return a DataFrame, not {type(rows).__name__}")
        names = [name.lower() for name in rows.columns]
        if repeated := [name for name in kinds.source_names(schema) if names.count(name) > 1]:
            raise OptionError(
                f"the transform returns two columns named {min(repeated)}; drop the ingest's own, "
                "or replace it with withColumn"
            )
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
            keys = keys.selectExpr("_topic as _key_topic", "_key as _key_bytes", identity)
            same = (rows["_topic"] == keys["_key_topic"]) & (rows["_key"] == keys["_key_bytes"])
            rows = rows.join(keys, same, "left").drop(keys["_key_topic"], keys["_key_bytes"])
        # Text in place of another type is the transform's mistake, unless the records caused it.
        to_text = kinds.conflict(self.committed, kind, columns=False) is not None
        columns = arrow_columns(rows)
        if inexact := self.target.widen(columns, to_text=to_text, kind=kind, before=self.committed):
            raise LakeError(
                f"column {'.'.join(inexact)} of table {table} has values that the transform's new "
                "type cannot hold; cast it, or declare the field in the schema"
            )
        self.target.create(columns, kinds.EMPTY)
        if self.options.trim_headers:
            rows = with_trimmed_headers(rows)
        if upserts and files:
            write = partial(
                write_parquet,
                rows,
                partition_by=self.target.partition_by,
                file_rows=UPSERT_FILE_ROWS,
            )
            return partial(upserts.commit, write)
        return partial(lake.append_batch, table, rows if files else rows.limit(0))


def _is_outdated(used: Kind, current: Kind) -> bool:
    return used != current and kinds.conflict(used, current, columns=True) is not None
