"""The settings of a decoder, which the driver sends to the executors."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import pyarrow as pa

from orderwire.pipeline.decoding.encodings.framing import Framing, SchemaReference
from orderwire.pipeline.decoding.formats.base import PayloadFormat
from orderwire.pipeline.decoding.formats.by_schema import BySchema
from orderwire.pipeline.decoding.kinds import (
    DATE,
    KEY_IDENTITY,
    KEY_JSON,
    NAME_COLUMNS,
    Kind,
    row_schema,
)
from orderwire.records.schemas import Schema


@dataclass(frozen=True)
class Decoding:
    """How records become rows, in a table or in a DataFrame."""

    kind: Kind
    declared_only: bool = False
    partition_by: tuple[str, ...] = ()
    upsert: bool = False
    """Records need a key, and are divided into partitions later."""
    schemas: Mapping[SchemaReference, Schema | str] = field(default_factory=dict)
    value_framing: Framing = ""
    key_framing: Framing = ""
    extra: tuple[pa.Field, ...] = ()
    format: type[PayloadFormat] = BySchema
    contexts: Mapping[str, Any] = field(default_factory=dict)
    """See `PayloadFormat.read_contexts`."""
    shared: bool = False
    """Whether the Kafka topic is keyed by topic names."""
    key_defaults: Mapping[str, str] = field(default_factory=dict)
    """See `KeyDecoding.defaults`."""
    occupied: frozenset[str] = frozenset()
    """See `TargetTable.occupied_names`."""

    @property
    def decodes_keys(self) -> bool:
        """Whether rows have the columns `KEY_JSON` and `KEY_IDENTITY`."""
        return bool(self.key_framing) or self.format.is_change_feed

    @property
    def depends_on_topic(self) -> bool:
        """Whether a batch of records must not mix Kafka topics."""
        has_own_context = self.format.needs_context and not self.format.mixes_topics
        has_subjects = "confluent" in (self.value_framing, self.key_framing)
        return has_own_context or has_subjects or self.format.is_change_feed

    def schema(self, record: Kind) -> pa.Schema:
        """Return the columns that records of this type are written with."""
        if self.format.table_columns is not None:
            added = [column for column in self.extra if column not in NAME_COLUMNS]
            return pa.schema([*self.format.table_columns, *added])
        columns = row_schema(record, self.occupied)
        columns = columns.append(KEY_JSON).append(KEY_IDENTITY) if self.decodes_keys else columns
        columns = columns.append(DATE) if DATE.name in self.partition_by else columns
        return pa.schema([*columns, *self.extra])
