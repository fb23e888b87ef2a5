"""A mirror's own columns, and Debezium's placeholders for the values that an event lacks."""

import hashlib
from base64 import b64encode
from typing import Any
from uuid import UUID

import pyarrow as pa

from orderwire.pipeline.decoding.kinds import Kind

INEXACT = pa.field("_inexact", pa.map_(pa.string(), pa.string()))
"""By column, why it does not hold the source's value. Null in most rows."""
UNAVAILABLE = "unavailable"
"""The event left the value out, because it is the same as in the key's previous row."""
MOVED = f"{UNAVAILABLE}, key changed at "
"""Followed by a position in the source's log: the value is that of the row deleted there."""
OR_NULL = " or null"
"""Follows either mark for an array that has no placeholder. Debezium sends null instead."""
WHOLE_ROW = ""
"""In place of a column: the mark of the delete that belongs to a key change."""
CHANGE = pa.field(
    "_source_change",
    pa.struct(
        [
            ("op", pa.string()),
            ("transaction", pa.string()),
            ("position", pa.int64()),
            ("displacing", pa.bool_()),
        ]
    ),
)
"""A row's event, and its place in the source's log; see `ingestion.typed.debezium.duplicate_keys`.
The transaction is empty if it is unknown, and null if the event cannot belong to a duplicate key.
"""
START_AGAIN = (
    "Nothing of this batch was committed. Ingest into a new table with --starting-offsets latest, "
    "and then let the connector take a new snapshot"
)

_NAMED_ITEMS = ("io.debezium.data.Json", "io.debezium.data.Uuid", "io.debezium.time.Date")
_TEXT = "__debezium_unavailable_value"
_BYTES = _TEXT.encode()
_TEXTS = {_TEXT, b64encode(_BYTES).decode(), f'{{"{_TEXT}":"{_TEXT}"}}'}
_UUID = UUID(bytes=hashlib.md5(_BYTES, usedforsecurity=False).digest(), version=3)
_OTHERS = (
    _BYTES,
    list(_BYTES),
    {_TEXT: _TEXT},
    *([each] for each in (*_TEXTS, _BYTES, str(_UUID))),
)


def lacks_placeholder(kind: Kind, item_name: str | None) -> bool:
    """Return whether a column is an array for which Debezium sends null instead of a placeholder.

    `item_name` is the name of its items' Connect schema.
    """
    if kind.name != "array" or not kind.element:
        return False
    if item_name:
        return item_name not in _NAMED_ITEMS
    return kind.element.name not in ("string", "int", "long", "binary", "date")


def is_placeholder(value: Any) -> bool:
    """Return whether a value is Debezium's default `unavailable.value.placeholder` for its type."""
    if (python := type(value)) is str:
        return value in _TEXTS
    return python in (bytes, list, dict) and value in _OTHERS
