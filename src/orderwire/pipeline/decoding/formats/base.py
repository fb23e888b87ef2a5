"""The interface of a payload format."""

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Collection, Container, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, ClassVar, NamedTuple, Self

import numpy as np
import pyarrow as pa

from orderwire.base.tabular.locations import Location
from orderwire.pipeline.decoding.encodings.framing import Framing, Grouper
from orderwire.pipeline.decoding.encodings.payloads import PayloadDecoder
from orderwire.pipeline.decoding.kinds import Kind
from orderwire.pipeline.decoding.notes import Notes
from orderwire.pipeline.decoding.options import PayloadOptions
from orderwire.pipeline.decoding.source_columns import Sourced
from orderwire.pipeline.log.arrays import repeated
from orderwire.pipeline.log.client import TopicClient
from orderwire.pipeline.spark.sizes import BATCH_BYTES

EXPANDED_BYTES = 1 << 20
"""`batch_bytes` of a format with several rows per record. Each row may come from a few bytes."""


class RefusedRecords(NamedTuple):
    """Records that have no row."""

    records: pa.RecordBatch
    reasons: list[str]

    @classmethod
    def among(cls, records: pa.RecordBatch, reasons: Mapping[int, str]) -> Self | None:
        """Select records, given their reasons by index. Return None if there are none."""
        return cls(records.take(list(reasons)), list(reasons.values())) if reasons else None


@dataclass(frozen=True, kw_only=True)
class DecodedRows:
    """A decoded batch, without the metadata columns. Each record has rows, or is refused."""

    fields: pa.Table
    """The columns of the decoder's type, followed by `_raw`."""
    records: pa.RecordBatch
    """The records, followed by the format's `extra_columns`. A null value is a tombstone."""
    record_of_row: np.ndarray | None = None
    """The index of each row's record, unless each record has one row."""
    types: list[pa.Array]
    """The values of `kinds.TYPE_COLUMNS`."""
    keys: list[pa.Array]
    """The values of `kinds.KEY_JSON` and `kinds.KEY_IDENTITY`, if keys are decoded."""
    refused: RefusedRecords | None = None
    sourced: Sourced | None = None
    notes: Notes = field(default_factory=Counter)
    """Counts for the driver."""

    def by_row(self, of_records: pa.Array) -> pa.Array:
        """Repeat each record's value for its rows."""
        return repeated(of_records, self.record_of_row)

    def refusing(self, reasons: Mapping[int, str]) -> Self:
        """Move the records with these indexes to `refused`. `fields` already lacks them."""
        if not reasons:
            return self
        kept = np.delete(np.arange(len(self.records)), list(reasons))
        return replace(
            self,
            records=self.records.take(kept),
            types=[each.take(kept) for each in self.types],
            keys=[each.take(kept) for each in self.keys],
            refused=RefusedRecords.among(self.records, reasons),
        )


@dataclass(kw_only=True)
class PayloadFormat(ABC):
    """Turns payloads into the fields of rows.

    The driver uses the class attributes and class methods. Each task creates an instance, and calls
    `decode` for its batches. Most formats extend `BySchema` or `FixedColumns`.
    """

    columns: ClassVar[Kind | None] = None
    """The fields of every row, if the format fixes them. Such rows cannot be upserted."""
    table_columns: ClassVar[pa.Schema | None] = None
    """With `columns`: all columns of a row, if it has only some of the usual metadata."""
    extra_columns: ClassVar[tuple[pa.Field, ...]] = ()
    """Metadata columns that only this format has."""
    is_change_feed: ClassVar[bool] = False
    """Whether a record is an event about the row of its key. Keys are then always decoded."""
    libraries: ClassVar[tuple[str, ...]] = ()
    """Modules that an ingest must send to a cluster's executors."""
    batch_bytes: ClassVar[int] = BATCH_BYTES
    """The most bytes of payload that `decode` takes at once."""
    needs_context: ClassVar[bool] = False
    """Whether decoding depends on other records; see `read_contexts`."""
    context_delay_s: ClassVar[float] = 0.0
    """How much later than a record its context may reach the log."""
    mixes_topics: ClassVar[bool] = False
    """Whether `decode` takes several topics at once despite `needs_context`, with their names."""

    decoder: PayloadDecoder
    """Fits values into the table's columns, and extends these as the values require."""
    grouper: Grouper
    """Finds the schemas that records name."""
    # The rest is copied from the task's `Decoding`.
    upsert: bool
    value_framing: Framing
    key_framing: Framing
    key_defaults: Mapping[str, str]
    contexts: Mapping[str, Any]
    shared: bool = False

    @classmethod
    def with_options(cls, declared: Kind, options: PayloadOptions) -> Kind:
        """Add the format's own options to the user's declarations. Raises OptionError."""
        return declared

    @classmethod
    def with_defaults(cls, kind: Kind) -> Kind:
        """Give types to the fields that neither the user nor the table has given one."""
        return kind

    @classmethod
    def expects_context(cls, folder: Location) -> bool:
        """Return whether an ingest reads contexts even before a task has noted `NO_CONTEXT`."""
        return cls.needs_context

    @classmethod
    def may_need_context(cls, topic: str, shared: Container[str]) -> bool:
        """Return False if no record of this Kafka topic depends on another."""
        return cls.needs_context

    @classmethod
    def read_contexts(
        cls, client: TopicClient, folder: Location, topics: Collection[str], shared: Container[str]
    ) -> Mapping[str, Any]:
        """With `needs_context`: return a picklable value for each Kafka topic of the next batch.

        Tasks receive the result as `contexts`, and decode each topic separately.

        Args:
            client: Reads the log.
            folder: For state that must outlast the log's retention.
            topics: The batch's Kafka topics.
            shared: The Kafka topics that are keyed by topic names.
        """
        raise NotImplementedError

    @abstractmethod
    def decode(self, records: pa.RecordBatch) -> DecodedRows | None:
        """Decode at least one record. Return None if a schema or the contexts are missing."""
