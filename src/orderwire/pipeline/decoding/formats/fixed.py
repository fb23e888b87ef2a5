"""The base of the formats with fixed columns, in which a record may have several rows."""

from abc import abstractmethod
from typing import ClassVar, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.pipeline.decoding.formats.base import (
    EXPANDED_BYTES,
    DecodedRows,
    PayloadFormat,
    RefusedRecords,
)
from orderwire.pipeline.decoding.kinds import Kind
from orderwire.pipeline.decoding.records import RECORD, with_values
from orderwire.pipeline.decoding.source_columns import Sourced


class Expanded(NamedTuple):
    """The rows of a batch of records."""

    values: pa.Array
    """A struct per row, with the format's `columns`."""
    records: np.ndarray
    """The index of each row's record, ascending."""
    lossy: list[int]
    """The rows that keep their record in `_raw`."""
    reasons: dict[int, str]
    """Why a record has no rows."""
    sourced: Sourced | None = None


class FixedColumns(PayloadFormat):
    """A format with fixed columns. A subclass sets `columns`, and implements `expand`."""

    columns: ClassVar[Kind]
    batch_bytes = EXPANDED_BYTES

    @abstractmethod
    def expand(self, records: pa.RecordBatch) -> Expanded | None:
        """Return at least one row or a reason for each record, or None as `decode` does.

        The first columns are those of `RECORD`.
        """

    def decode(self, records: pa.RecordBatch) -> DecodedRows | None:
        """See `PayloadFormat.decode`."""
        names = [*RECORD.names, *records.schema.names[len(RECORD) :]]
        if (expanded := self.expand(records.rename_columns(names))) is None:
            return None
        is_complete = np.ones(len(expanded.records), bool)
        is_complete[expanded.lossy] = False
        raw = records["value"].take(pa.array(expanded.records, mask=is_complete))
        # A record's value is repeated for each row, and only has to show a tombstone.
        emptied = with_values(records, pc.binary_slice(records["value"], 0, 0))
        nulls = pa.nulls(len(expanded.records), pa.string())
        return DecodedRows(
            fields=self.decoder.conform(expanded.values, self.columns, raw),
            records=emptied,
            record_of_row=expanded.records,
            types=[nulls, nulls],
            keys=[nulls, nulls] if self.key_framing else [],
            refused=RefusedRecords.among(records, expanded.reasons),
            sourced=expanded.sourced,
        )
