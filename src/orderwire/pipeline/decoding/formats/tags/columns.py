"""The columns of a tag table."""

from collections.abc import Collection

import pyarrow as pa

from orderwire.pipeline.decoding import kinds
from orderwire.pipeline.decoding.kinds import Kind

READING = kinds.struct_of(
    {
        "topic": Kind("string"),
        "tag": Kind("string"),
        "number": Kind("double"),
        "text": Kind("string"),
        "bytes": Kind("binary"),
        "quality": Kind("string"),
    }.items()
)
"""The fields of a row. Its time is the metadata column `_time`."""
METADATA = pa.schema(
    kinds.METADATA.field(name)
    for name in (
        *("_topic", "_partition", "_offset", "_timestamp_ms", "_key"),
        *("_source", "_stream_topic", "_stream", "_sequence"),
    )
)
"""What the account, retention and erasure need of a row's record.

They are null in an imported row, except where `_offset` orders readings of the same time.
`_source` is the bridge's prefix if it has one. `_stream` is null if the record counts as plain.
"""
STORED = pa.schema([kinds.TIME, *kinds.arrow_fields(READING), *METADATA])
SORT_ORDER = ("topic", "tag", kinds.TIME.name)
"""The order of the rows in a merged file."""


def is_tag_table(columns: Collection[str]) -> bool:
    """Return whether a table with these column names has one row per reading."""
    is_wide = "_headers" in columns  # its payloads may have fields of the same names
    return not is_wide and all(name in columns for name in (*READING.fields, kinds.TIME.name))
