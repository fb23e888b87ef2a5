"""The tag table as a payload format."""

from collections.abc import Collection, Container
from dataclasses import dataclass

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from msgspec.structs import replace

from orderwire.base.tabular.locations import Location
from orderwire.pipeline.decoding.formats.base import DecodedRows
from orderwire.pipeline.decoding.formats.by_schema import value_groups
from orderwire.pipeline.decoding.formats.fixed import Expanded, FixedColumns
from orderwire.pipeline.decoding.formats.sparkplug import store
from orderwire.pipeline.decoding.formats.sparkplug.births import NAMESPACE, origin_of
from orderwire.pipeline.decoding.formats.sparkplug.format import Sparkplug
from orderwire.pipeline.decoding.formats.sparkplug.payloads import ForeignPayloadError
from orderwire.pipeline.decoding.formats.sparkplug.rows import MetricRows
from orderwire.pipeline.decoding.formats.tags.batches import TagBatch
from orderwire.pipeline.decoding.formats.tags.bulk import BulkRecords, TagBulkReader
from orderwire.pipeline.decoding.formats.tags.columns import READING, STORED
from orderwire.pipeline.decoding.formats.tags.metrics import read_metrics
from orderwire.pipeline.decoding.formats.tags.payloads import read_payload
from orderwire.pipeline.decoding.formats.tags.settings import TagSettings
from orderwire.pipeline.decoding.formats.tags.thingsboard import GATEWAY_TOPIC, is_device_topic
from orderwire.pipeline.decoding.formats.tags.topics import with_names
from orderwire.pipeline.decoding.formats.tags.typed import read_typed
from orderwire.pipeline.decoding.kinds import Kind, Notation
from orderwire.pipeline.decoding.name_columns import header_arrays
from orderwire.pipeline.decoding.notes import NoteKind, Remark
from orderwire.pipeline.decoding.options import PayloadOptions
from orderwire.pipeline.decoding.values import UndecodableError
from orderwire.pipeline.log.client import TopicClient
from orderwire.records.names import topic_name
from orderwire.records.records import SCHEMA_HEADER


@dataclass(kw_only=True)
class Tags(FixedColumns):
    """A row per reading. A record is refused only if its birth or its schema is missing."""

    columns = READING
    table_columns = STORED
    libraries = Sparkplug.libraries
    needs_context = True
    context_delay_s = Sparkplug.context_delay_s
    mixes_topics = True

    def __post_init__(self) -> None:
        self._settings = TagSettings.of(self.decoder.kind.notation)
        self._bulk = TagBulkReader(self._settings)

    @classmethod
    def with_options(cls, declared: Kind, options: PayloadOptions) -> Kind:
        """Check the further lists, and add them to the notation."""
        if not options.tag_list:
            return declared
        notation = replace(declared.notation or Notation(), tag_lists=options.tag_list)
        TagSettings.of(notation)
        return replace(declared, notation=notation)

    @classmethod
    def expects_context(cls, folder: Location) -> bool:
        """Return whether the table has had Sparkplug messages.

        Only such a table waits for births, and reads them.
        """
        return (folder / store.FOLDER).is_dir()

    @classmethod
    def may_need_context(cls, topic: str, shared: Container[str]) -> bool:
        """Return whether a Kafka topic can have Sparkplug messages."""
        return topic in shared or NAMESPACE in (topic_name(topic) or NAMESPACE)

    @classmethod
    def read_contexts(
        cls, client: TopicClient, folder: Location, topics: Collection[str], shared: Container[str]
    ) -> dict[str, MetricRows]:
        """See `Sparkplug.read_contexts`."""
        return Sparkplug.read_contexts(client, folder, topics, shared)

    def decode(self, records: pa.RecordBatch) -> DecodedRows | None:
        """See `PayloadFormat.decode`."""
        return super().decode(with_names(records, shared=self.shared))

    def expand(self, records: pa.RecordBatch) -> Expanded | None:
        """See `FixedColumns.expand`. Each step takes some of the records that are left."""
        batch = TagBatch(records, self._settings, self.decoder.notes)
        is_sparkplug = batch.by_topic(lambda topic: NAMESPACE in topic and bool(origin_of(topic)))
        if is_sparkplug.any() and not self.contexts:
            self.decoder.notes[Remark(NoteKind.NO_CONTEXT)] += 1
            return None
        self._read_sparkplug(batch, np.flatnonzero(is_sparkplug))
        self._read_typed(batch)
        if self.grouper.missing:
            return None
        wanted = batch.is_left & ~_needs_topic(batch)
        settings = self._settings
        zones = batch.by_topic(settings.zone_for) if settings.topic_zones else settings.time_zone
        given = BulkRecords(
            records["value"], batch.topics, batch.recorded_us, batch.waits_us, zones
        )
        if leaves := self._bulk.read(given, wanted, batch.notes):
            batch.add_leaves(leaves)
        self._read_singly(batch, np.flatnonzero(batch.is_left))
        return batch.expanded()

    def _read_sparkplug(self, batch: TagBatch, rows: np.ndarray) -> None:
        records = batch.records.select(["topic", "timestamp_ms", "key", "headers", "value"])
        for row, record in zip(rows.tolist(), records.take(rows).to_pylist(), strict=True):
            if not record["value"]:
                continue
            message = batch.new_message(row)
            decoder = self.contexts[record["topic"]] or MetricRows(None)
            try:
                read_metrics(message, decoder, record)
            except ForeignPayloadError:
                continue
            except UndecodableError as error:
                batch.refuse(row, str(error))
            else:
                batch.add(row, message)

    def _read_typed(self, batch: TagBatch) -> None:
        records = batch.records
        if not len(header_arrays(records, SCHEMA_HEADER)[0]):
            return
        for reader, rows, _ in value_groups(self.grouper, records, framing=""):
            left = rows[batch.is_left[rows]]
            if isinstance(reader, str):
                for row in left.tolist():
                    batch.refuse(row, reader)
            elif reader.schema is not None and reader.schema.encoding != "json":
                payloads = records["value"].take(left).to_pylist()
                for row, payload in zip(left.tolist(), payloads, strict=True):
                    message = batch.new_message(row)
                    read_typed(message, payload, reader.definitions or [reader.schema], reader.fit)
                    batch.add(row, message)

    def _read_singly(self, batch: TagBatch, rows: np.ndarray) -> None:
        for row, topic, payload, recorded_us, wait_us, is_replayed in zip(
            rows.tolist(),
            batch.topics.take(rows).cast(pa.string()).to_numpy(False),
            batch.records["value"].take(rows).to_numpy(False),
            batch.recorded_us[rows].tolist(),
            batch.waits_us[rows].tolist(),
            batch.is_replayed[rows].tolist(),
            strict=True,
        ):
            message = read_payload(
                topic,
                payload,
                self._settings,
                recorded_us,
                is_replayed=is_replayed,
                wait_us=wait_us,
            )
            batch.add(row, message)


def _needs_topic(batch: TagBatch) -> np.ndarray:
    """Return a mask of the payloads whose tags may depend on their topic, which `bulk` ignores."""
    mask = batch.by_topic(is_device_topic)
    if mask.any():
        mask &= ~pc.starts_with(batch.records["value"], "{").fill_null(False).to_numpy(False)
    mask |= batch.by_topic(lambda topic: topic.endswith(GATEWAY_TOPIC))
    return mask
