"""CDR straight to Arrow, one field of all payloads at a time.

This reader accepts only valid little-endian payloads without wide strings or empty messages. It
declines everything else, and `Schema.reader` then decides on the values and the errors.
"""

from collections.abc import Mapping
from functools import cached_property, partial
from typing import Any

import numpy as np
import pyarrow as pa
from rosbags.interfaces import Nodetype

from orderwire.pipeline.decoding.encodings.columns import Column, ValueRows
from orderwire.pipeline.decoding.encodings.cursors import (
    Cursors,
    DeclinedError,
    Lists,
    Read,
    list_array,
    record,
    require,
)
from orderwire.records.schemas import Schema, cdr
from orderwire.records.schemas.cdr_payloads import PADDING_MAX, ROOT
from orderwire.records.schemas.definitions import Fields
from orderwire.records.schemas.fields import Fit

BYTES_PER_STEP = 200
"""A step over all cursors costs about as much as rosbags needs for this many bytes."""
PAYLOADS_MIN = 32
_SEQUENCE = 0
"""The `length` of a sequence, whose actual length is in the payload."""
_LITTLE_ENDIAN = 1
"""The first two of the four bytes of a payload's header."""


class CdrBulkReader:
    """Reads many CDR payloads of one schema at once.

    It gives the same arrays as a column that is built from decoded messages.
    """

    def __init__(self, schema: Schema, column: Column, fit: Fit) -> None:
        self._schema = schema
        self._column = column
        self._fit = fit

    def read(self, payloads: pa.Array, rows: ValueRows) -> "pa.Array | None":
        """Return a struct per payload, or None."""
        if payloads.null_count or payloads.type != pa.binary() or len(payloads) < PAYLOADS_MIN:
            return None
        if self._read_message is None:
            return None
        cursors = Cursors(payloads, rows, BYTES_PER_STEP)
        active = np.arange(len(payloads))
        try:
            require(cursors.numbers(active, ">u4") >> 16 == _LITTLE_ENDIAN)
            cursors.set_origins()
            messages = self._read_message(cursors, active)
            require(cursors.unread() >= 0)
            require(self._fit is Fit.VERIFIED or cursors.unread() <= PADDING_MAX)
        except (DeclinedError, IndexError, pa.ArrowInvalid):
            return None
        return messages

    @cached_property
    def _read_message(self) -> Read | None:
        schema = self._schema
        types = cdr.layout(schema.name, schema.schema_encoding, schema.definition)
        stored = self._column.build([], ValueRows(np.arange(0), np.zeros(0, bool))).type
        try:
            return _reader(types, (Nodetype.NAME, ROOT), stored)
        except DeclinedError:
            return None


def _reader(types: Mapping[str, Fields], description: Any, stored: pa.DataType) -> Read:
    node, argument = description
    if stored == pa.string():
        require(node == Nodetype.BASE and argument[0] == "string")  # not JSON or a wide string
        return _strings
    if node == Nodetype.BASE:
        return partial(_scalars, argument[0], stored)
    if node == Nodetype.NAME:
        fields = zip(stored, types[argument], strict=True)
        return record({field.name: _reader(types, own, field.type) for field, (_, own) in fields})
    item, length = argument
    if stored == pa.binary():
        return lambda cursors, active: cursors.binaries(active, _counts(length, cursors, active))
    if item[0] == Nodetype.BASE and item[1][0] != "string":
        return partial(_number_lists, item[1][0], stored.value_type, length)
    return partial(_lists, _reader(types, item, stored.value_type), length)


def _dtype(kind: str) -> np.dtype[Any]:
    return np.dtype("uint8" if kind == "bool" else kind).newbyteorder("<")


def _numbers(kind: str, cursors: Cursors, active: np.ndarray) -> np.ndarray:
    dtype = _dtype(kind)
    cursors.align(active, dtype.itemsize)
    return cursors.numbers(active, dtype.str)


def _as_stored(numbers: np.ndarray, stored: pa.DataType) -> pa.Array:
    values = pa.array(numbers)
    return values if values.type == stored else values.cast(stored)


def _scalars(kind: str, stored: pa.DataType, cursors: Cursors, active: np.ndarray) -> pa.Array:
    return _as_stored(_numbers(kind, cursors, active), stored)


def _counts(length: int, cursors: Cursors, active: np.ndarray) -> np.ndarray:
    """Return the length of an array, or read that of a sequence, whose `length` is 0."""
    if length:
        return np.full(len(active), length)
    return _numbers("uint32", cursors, active).astype(np.int64)


def _strings(cursors: Cursors, active: np.ndarray) -> pa.Array:
    texts = cursors.binaries(active, _counts(_SEQUENCE, cursors, active) - 1)
    require(cursors.numbers(active, "u1") == 0)
    return texts.cast(pa.string())


def _number_lists(
    kind: str, stored: pa.DataType, length: int, cursors: Cursors, active: np.ndarray
) -> pa.Array:
    dtype = _dtype(kind)
    counts = _counts(length, cursors, active)
    cursors.align(active[counts > 0], dtype.itemsize)
    _, _, joined = cursors.binaries(active, counts * dtype.itemsize).buffers()
    numbers = np.frombuffer(joined or b"", dtype, counts.sum())
    return list_array(counts, _as_stored(numbers, stored))


def _lists(item: Read, length: int, cursors: Cursors, active: np.ndarray) -> pa.Array:
    lists = Lists(item, cursors, active)
    lists.extend(np.arange(len(active)), _counts(length, cursors, active))
    return lists.finish()
