"""Batches of records, as the decoders receive them."""

from collections.abc import Iterable

import pyarrow as pa

from orderwire.pipeline.decoding.name_columns import header_arrays
from orderwire.pipeline.log.arrow import RAW_RECORD

KEPT = ("topic", "partition", "offset", "timestamp_ms", "key", "headers")
"""The columns that a row copies from its record."""
RECORD = pa.schema(map(RAW_RECORD.field, (*KEPT, "value")))
REFUSAL = "refusal"
"""Records with this further column become dead letters, with its values as their reasons."""


def with_values(records: pa.RecordBatch, values: pa.Array) -> pa.RecordBatch:
    """Return the records with other values."""
    return records.set_column(RECORD.get_field_index("value"), "value", values)


def header_values(records: pa.RecordBatch, name: str) -> Iterable[tuple[int, bytes]]:
    """Return the row and the value of each header with this name."""
    return zip(*(each.to_pylist() for each in header_arrays(records, name)), strict=True)
