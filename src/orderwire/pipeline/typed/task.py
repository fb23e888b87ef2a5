"""What an executor runs: a range of offsets to Parquet files, without passing through the JVM."""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple, Protocol

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.persistence.enrolled import FORBIDDEN_NAME
from orderwire.persistence.records import SCHEMA_HEADER
from orderwire.pipeline.account.arrivals import Parcel
from orderwire.pipeline.account.numbering import Collector
from orderwire.pipeline.errors import LakeError
from orderwire.pipeline.lake_files import NOT_SHARED
from orderwire.pipeline.order.columns import order_columns
from orderwire.pipeline.source.arrow import BATCH_BYTES, UNREADABLE_HEADERS, record_batches, sliced
from orderwire.pipeline.source.client import ReadLimits, fewer_collections
from orderwire.pipeline.source.kafka_client import CLIENTS
from orderwire.pipeline.source.offsets import OffsetRange
from orderwire.pipeline.storage.parts import PartitionWriter, PartWriter, file_batches
from orderwire.pipeline.tables import TABLES
from orderwire.pipeline.typed.encodings.framing import Framing, Grouper, Reference, type_columns
from orderwire.pipeline.typed.encodings.keys import key_columns
from orderwire.pipeline.typed.encodings.payloads import Group, PayloadDecoder
from orderwire.pipeline.typed.evolution import Writer
from orderwire.pipeline.typed.kinds import (
    DATE,
    KEY_IDENTITY,
    KEY_JSON,
    NAME_COLUMNS,
    Kind,
    Notation,
    row_schema,
)
from orderwire.pipeline.typed.name_columns import forbidden_names, header_arrays, name_columns
from orderwire.pipeline.typed.source_columns import Sourced, source_columns
from orderwire.pipeline.typed.text_values import csv_payloads
from orderwire.schemas import Schema
from orderwire.trace.locations import Location

CLIENT_IDLE_MS = 60_000
EXPANDED_BYTES = 1 << 20
"""Records that are expanded at once. Each of their rows may come from a few bytes."""
_YEAR_10000_MS = 253_402_300_800_000
_VIA = "orderwire-via"
"""The header in which a bridge names the system that a record came from."""
_KEPT = ("topic", "partition", "offset", "timestamp_ms", "key", "headers")
RECORD = pa.schema(map(TABLES["raw_messages"].schema.field, (*_KEPT, "value")))
_READ = RECORD.set(_KEPT.index("timestamp_ms"), pa.field("timestampMs", pa.int64()))
DEAD_LETTERS = pa.schema([*RECORD, ("reason", pa.string()), ("batch", pa.int64())])
REFUSAL = "refusal"
"""Records with this further column become dead letters, with its values as their reasons."""


class Retry(NamedTuple):
    """The dead letters of a topic in one file."""

    topic: str
    file: str


class Stored(Protocol):
    """A part of another source than a topic, such as a file. It is picklable and hashable."""

    def records(self) -> Iterator[pa.RecordBatch]:
        """Yield batches with the columns of `RECORD`. `SCHEMA_HEADER` names each schema.

        Further columns replace the metadata columns or `DecodeTask.extra` columns of their names.
        """
        ...


Part = OffsetRange | Retry | Stored


class Expanded(NamedTuple):
    """The rows of records that may each have several."""

    kind: Kind
    values: pa.Array
    """A struct per row."""
    records: np.ndarray
    """The index of each row's record, ascending."""
    lossy: list[int]
    """The rows that keep their record in `_raw`."""
    reasons: dict[int, str]
    """Why a record has no rows."""
    sourced: Sourced | None = None


class Changed(NamedTuple):
    """The rows that change events leave."""

    records: pa.RecordBatch
    """With a null value for each delete, and with `DecodeTask.extra`."""
    fields: pa.Table
    reasons: dict[int, str]
    keys: pa.Array
    types: list[pa.Array]
    declared: bool
    notes: Counter[str]
    sourced: Sourced | None = None


@dataclass(frozen=True)
class Decoded:
    """A task's report."""

    kinds: list[Kind]
    """The types that its records were decoded as, in order."""
    declared: bool
    """Whether a writer's schema contributed to them."""
    files: dict[str, int]
    dead_letters: dict[str, int]
    missing: frozenset[Reference] = frozenset()
    """Schemas that the task lacked. It must run again with them."""
    writers: tuple[Writer, ...] = ()
    """The types in the writers' schemas."""
    inexact: frozenset[tuple[tuple[str, ...], str]] = frozenset()
    """The columns, with their types, that would have changed a value of such a writer."""
    notes: Counter[str] = field(default_factory=Counter)
    """What the decoder and `DecodeTask.changes` have counted."""
    arrivals: list[Parcel] = field(default_factory=list)
    """The numbers of its records, if the part has a true attribute `is_new`."""


@dataclass(frozen=True)
class DecodeTask:
    """Decodes the ranges of one batch."""

    client: tuple[tuple[str, str], ...]
    kind: Kind
    batch: int
    folder: Location
    dead_letter_folder: Location
    declared_only: bool = False
    partition_by: tuple[str, ...] = ()
    upsert: bool = False
    """Records need a key, and are divided into partitions later."""
    schemas: Mapping[Reference, Schema | str] = field(default_factory=dict)
    value_framing: Framing = ""
    key_framing: Framing = ""
    extra: tuple[pa.Field, ...] = ()
    expand: Callable[[pa.RecordBatch], Expanded] | None = None
    """Decodes records with the columns of `RECORD`, instead of their schemas."""
    shared: bool = False
    """Whether the Kafka topic is keyed by topic names."""
    key_defaults: Mapping[str, str] = field(default_factory=dict)
    """See `KeyDecoding.defaults`."""
    changes: Callable[[pa.RecordBatch, Grouper, PayloadDecoder], Changed | None] | None = None
    """Decodes keys and values as change events; None if the grouper lacks a schema."""
    occupied: frozenset[str] = frozenset()
    """See `Target.occupied_names`."""

    def schema(self, record: Kind) -> pa.Schema:
        """Return the columns that records of this type are written with."""
        columns = row_schema(record, self.occupied)
        columns = columns.append(KEY_JSON).append(KEY_IDENTITY) if self.key_framing else columns
        columns = columns.append(DATE) if DATE.name in self.partition_by else columns
        return pa.schema([*columns, *self.extra])

    def __call__(self, wanted: Part) -> Decoded:
        """Write each record of a range as a row or as a dead letter."""
        if isinstance(self.folder, Path) and not self.folder.is_dir():
            raise LakeError(f"an executor cannot see {self.folder}. {NOT_SHARED}")
        decoder, kinds = PayloadDecoder(self.kind, declared_only=self.declared_only), [self.kind]
        grouper, declared, notes = Grouper(self.schemas), False, Counter[str]()
        rows = PartitionWriter(self.folder, () if self.upsert else self.partition_by)
        dead, arrivals = PartWriter(self.dead_letter_folder), Collector()
        notation = self.kind.notation or Notation()
        bytes_max = EXPANDED_BYTES if self.expand or notation.csv_fields else BATCH_BYTES
        for batch in (part for each in self._read(wanted) for part in sliced(each, bytes_max)):
            if getattr(wanted, "is_new", False):
                arrivals.add(batch)
            if REFUSAL in batch.schema.names:
                dead.write(self._dead_letters(batch, batch[REFUSAL].to_pylist()))
                continue
            if not len(allowed := self._without_forbidden_names(batch, dead)):
                continue
            records = self._with_tombstones(allowed)
            if notation.csv_fields and not self.upsert:
                records = _one_per_line(records, notation)
            grouper.topic = records["topic"][0].as_py() or ""
            changed = self.changes(records, grouper, decoder) if self.changes else None
            groups, keys = (
                ([], []) if self.expand or self.changes else self._groups(grouper, records)
            )
            if grouper.missing and not self.schemas:
                break  # usually the first records name the only schema
            if grouper.missing:
                continue  # find all others, so that one more run suffices
            declared |= any(not isinstance(g.reader, str) and g.reader.kind.fields for g in groups)
            if expanded := self.expand and self.expand(records.rename_columns(RECORD.names)):
                declared, reasons = True, expanded.reasons
                fields = decoder.conform(expanded.values, expanded.kind, _raw(records, expanded))
            elif changed:
                records, fields, reasons = changed.records, changed.fields, changed.reasons
                declared, notes = declared or changed.declared, notes + changed.notes
            else:
                fields, reasons = _decode(decoder, records, groups, keyed=self.upsert)
            if changed:
                decoded_keys, types = [changed.keys, pa.nulls(len(records))], changed.types
            else:
                decoded_keys = (
                    key_columns(records["key"], keys, self.key_defaults) if self.key_framing else []
                )
                types = type_columns(records["value"], groups)
            if decoder.kind is not kinds[-1]:
                kinds.append(decoder.kind)
            if reasons:
                dead.write(self._dead_letters(records.take(list(reasons)), [*reasons.values()]))
            if expanded:
                # The metadata is repeated for each row, and a value only shows a tombstone.
                cut = pc.binary_slice(records["value"], 0, 0)
                records = _with_values(records, cut).take(expanded.records)
                types = [each.take(expanded.records) for each in types]
            elif reasons:
                records = records.take(kept := np.delete(np.arange(len(records)), list(reasons)))
                decoded_keys = [each.take(kept) for each in decoded_keys]
                types = [each.take(kept) for each in types]
            *own, raw = fields.columns
            schema = self.schema(decoder.kind)
            order = order_columns(records["topic"], records["partition"], records["headers"])
            given = {name: records[name] for name in records.schema.names[len(RECORD) :]}
            if self.extra == NAME_COLUMNS and not given:
                given = name_columns(records, order["_stream_topic"], shared=self.shared)
            extra = [given.pop(column.name) for column in self.extra]
            order = {**order, **given}
            ordering = [order[name] for name in schema.names[len(own) :] if name in order]
            timestamps_ms = records.column(_KEPT.index("timestamp_ms"))
            special = expanded or changed
            sourced = special.sourced if special else None
            metadata = [
                *records.columns[: len(_KEPT)],
                *ordering,
                *types,
                *source_columns(records, fields, order["_stamp_ns"], timestamps_ms, sourced),
                records["value"].is_null(),
            ]
            for name in set(self.partition_by) & set(fields.schema.names):
                if fields[name].type == pa.string():  # Delta reads an empty partition value as null
                    empty = pc.fill_null(pc.equal(fields[name], ""), False)
                    raw = pc.if_else(empty, records["value"], raw)
            day = [_day(timestamps_ms)] if DATE.name in self.partition_by else []
            rows.write(pa.table([*own, *metadata, raw, *decoded_keys, *day, *extra], schema))
        found = frozenset(grouper.missing), tuple(decoder.writers), frozenset(decoder.inexact)
        return Decoded(
            kinds,
            declared,
            rows.close(),
            dead.close(),
            *found,
            notes + decoder.notes,
            arrivals.parcels(),
        )

    def _dead_letters(self, records: pa.RecordBatch, reasons: list[str]) -> pa.Table:
        columns = [*records.columns[: len(RECORD)], reasons, [self.batch] * len(reasons)]
        return pa.table(columns, DEAD_LETTERS)

    def _without_forbidden_names(self, records: pa.RecordBatch, dead: PartWriter) -> pa.RecordBatch:
        """Write the records that claim another source's name as dead letters."""
        forbidden = forbidden_names(records)
        if not forbidden.true_count:
            return records
        reasons = [FORBIDDEN_NAME] * forbidden.true_count
        dead.write(self._dead_letters(records.filter(forbidden), reasons))
        return records.filter(pc.invert(forbidden))

    def _with_tombstones(self, records: pa.RecordBatch) -> pa.RecordBatch:
        """Make empty values without a schema null, as MQTT clears a retained message with one.

        Only from MQTT do they delete an upserted row, or replace a record with a schema id.
        """
        empty = pc.equal(pc.binary_length(records["value"]), 0).fill_null(False)
        if self.value_framing == "unframed" or not empty.true_count:
            return records
        cleared = np.full(len(records), not self.upsert and self.value_framing != "confluent")
        cleared[[row for row, via in _header(records, _VIA) if b"mqtt://" in via]] = True
        for name in (SCHEMA_HEADER, "__value_schema_id"):
            cleared[[row for row, _ in _header(records, name)]] = False
        return _with_values(records, pc.if_else(pc.and_(empty, cleared), None, records["value"]))

    def _groups(self, grouper: Grouper, records: pa.RecordBatch) -> tuple[list[Group], list[Group]]:
        """Divide the values and the keys by schema."""
        rows, names = header_arrays(records, SCHEMA_HEADER)
        named = {
            name.as_py(): rows.filter(pc.equal(names, name)).unique().to_numpy()
            for name in names.unique()
        }
        in_headers = dict(_header(records, "__value_schema_id")) if self.value_framing else {}
        values = grouper.groups(records["value"], "value", self.value_framing, named, in_headers)
        if not self.key_framing:
            return values, []
        in_headers = dict(_header(records, "__key_schema_id"))
        return values, grouper.groups(records["key"], "key", self.key_framing, {}, in_headers)

    def _read(self, wanted: Part) -> Iterator[pa.RecordBatch]:
        if isinstance(wanted, Retry):
            for stored in file_batches(wanted.file, RECORD):
                if len(ours := stored.filter(pc.equal(stored["topic"], wanted.topic))):
                    yield ours
            return
        if isinstance(wanted, OffsetRange):
            yield from read_range(self.client, wanted)
        else:
            yield from filter(len, wanted.records())


def read_range(
    settings: tuple[tuple[str, str], ...], wanted: OffsetRange
) -> Iterator[pa.RecordBatch]:
    """Yield the records of a range, with the columns of `RECORD` in that order."""
    client, limits = CLIENTS.borrow(settings), ReadLimits()
    try:
        with fewer_collections(limits):
            for messages in client.read(wanted, limits):
                yield from record_batches(wanted.topic, wanted.partition, messages, _READ)
    finally:
        CLIENTS.give_back(client, CLIENT_IDLE_MS)


def _decode(
    decoder: PayloadDecoder, records: pa.RecordBatch, groups: list[Group], *, keyed: bool
) -> tuple[pa.Table, dict[int, str]]:
    values = records["value"]
    refused = {
        row: "a header's name is not UTF-8" for row, _ in _header(records, UNREADABLE_HEADERS)
    }
    if keyed:
        keyless = pc.indices_nonzero(records["key"].is_null()).to_pylist()
        refused |= dict.fromkeys(keyless, "an upsert needs a record with a key")
    if refused:
        others = [group._replace(rows=np.setdiff1d(group.rows, list(refused))) for group in groups]
        groups = [group for group in others if len(group.rows)]
    fields, reasons = decoder.decode_groups(values, groups)
    return fields, reasons | refused


def _with_values(records: pa.RecordBatch, values: pa.Array) -> pa.RecordBatch:
    return records.set_column(RECORD.get_field_index("value"), "value", values)


def _one_per_line(records: pa.RecordBatch, notation: Notation) -> pa.RecordBatch:
    """Repeat each record without a schema for its lines of CSV."""
    described = {row for row, _ in _header(records, SCHEMA_HEADER)}
    payloads = [
        [value] if row in described else csv_payloads(value, notation)
        for row, value in enumerate(records["value"].to_pylist())
    ]
    lines = pa.array(payloads, pa.list_(pa.binary()))
    without_values = _with_values(records, pa.nulls(len(records), pa.binary()))
    return _with_values(without_values.take(lines.value_parent_indices()), lines.flatten())


def _raw(records: pa.RecordBatch, expanded: Expanded) -> pa.Array:
    complete = np.ones(len(expanded.records), bool)
    complete[expanded.lossy] = False
    return records["value"].take(pa.array(expanded.records, mask=complete))


def _day(timestamps_ms: pa.Array) -> pa.Array:
    known = pc.and_(pc.greater_equal(timestamps_ms, 0), pc.less(timestamps_ms, _YEAR_10000_MS))
    days = pc.divide(pc.if_else(known, timestamps_ms, None), 86_400_000)
    return days.cast(pa.int32()).cast(DATE.type)


def _header(records: pa.RecordBatch, name: str) -> Iterable[tuple[int, bytes]]:
    """Return the row and the value of each header with this name."""
    return zip(*(each.to_pylist() for each in header_arrays(records, name)), strict=True)
