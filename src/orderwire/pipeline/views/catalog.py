"""The names and columns of the views. The guide to everyday answers describes them."""

from typing import NamedTuple

import pyarrow as pa

from orderwire.pipeline.decoding.formats.tags.columns import STORED, is_tag_table
from orderwire.pipeline.decoding.kinds import TIME
from orderwire.pipeline.errors import PipelineError
from orderwire.pipeline.storage.catalog import TableCatalog
from orderwire.pipeline.views.calendar import FIELDS


def _columns(*stored: str, **derived: pa.DataType) -> pa.Schema:
    fields = [STORED.field(name).remove_metadata() for name in (TIME.name, *stored)]
    return pa.schema([*fields, *derived.items(), *FIELDS])


_READING = ("topic", "tag", "number", "text")
VIEWS = {
    "readings": _columns(*_READING, "bytes", "quality", "_offset"),
    "last": _columns(*_READING, "bytes", "quality"),
    "held": _columns(
        *_READING, "quality", end_time=TIME.type, seconds=pa.float64(), reading_time=TIME.type
    ),
    "increases": _columns(
        *("topic", "tag", "number", "quality"),
        previous_time=TIME.type,
        increase=pa.float64(),
        doubt=pa.string(),
    ),
    "gaps": _columns(
        "topic",
        end_time=TIME.type,
        seconds=pa.float64(),
        source=pa.string(),
        state=pa.string(),
        messages=pa.int64(),
        reason=pa.string(),
        explanation=pa.string(),
    ),
}
"""By the end of their names."""


class TagView(NamedTuple):
    """One of the `VIEWS` of a tag table."""

    table: str
    kind: str

    @property
    def name(self) -> str:
        """The name in SQL."""
        return f"{self.table}_{self.kind}"

    @property
    def schema(self) -> pa.Schema:
        """The columns."""
        return VIEWS[self.kind]


def has_views(lake: TableCatalog, table: str) -> bool:
    """Return whether this names a tag table that can be opened."""
    try:
        lake.declare(table)
        return is_tag_table(lake.existing(table).columns.names)
    except PipelineError:
        return False
