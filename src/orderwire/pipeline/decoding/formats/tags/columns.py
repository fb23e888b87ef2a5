"""The columns of a tag table."""

from collections.abc import Iterable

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
SORT_ORDER = ("topic", "tag", kinds.TIME.name)
"""The order of the rows in a merged file."""


def is_tag_table(columns: Iterable[str]) -> bool:
    """Return whether a table with these column names has one row per reading."""
    return {*READING.fields, kinds.TIME.name} <= set(columns)
