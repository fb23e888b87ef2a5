"""Avro's binary encoding straight to Arrow, one field of all payloads at a time.

This reader accepts only valid and ordinary input. It declines everything else, and fastavro then
decides on the values and the errors.
"""

from collections.abc import Mapping, Sequence

import numpy as np
import pyarrow as pa

from orderwire.pipeline.decoding.encodings.columns import Build, ValueRows
from orderwire.pipeline.decoding.encodings.cursors import (
    Cursors,
    DeclinedError,
    Lists,
    Read,
    record,
    require,
)

BYTES_PER_STEP = 400
"""A step over all cursors costs about as much as fastavro needs for this many bytes. Input that
needs more steps, such as a few payloads with long arrays, is declined."""
PAYLOADS_MIN = 128


def read_all(read: Read, payloads: pa.Array, rows: ValueRows) -> "pa.Array | None":
    """Return a value per payload, or None without changing `rows`."""
    if payloads.null_count or payloads.type != pa.binary() or len(payloads) < PAYLOADS_MIN:
        return None
    cursors = Cursors(payloads, ValueRows(rows.of_value, rows.lossy.copy()), BYTES_PER_STEP)
    try:
        values = read(cursors, np.arange(len(payloads)))
        require(cursors.unread() == 0)
    except (DeclinedError, IndexError, pa.ArrowInvalid):
        return None
    rows.lossy[:] = cursors.rows.lossy
    return values


def _boolean(cursors: Cursors, active: np.ndarray) -> pa.Array:
    flags = cursors.numbers(active, "u1")
    require(flags <= 1)
    return pa.array(flags.view(bool))


def _bytes(cursors: Cursors, active: np.ndarray) -> pa.Array:
    return cursors.binaries(active, cursors.longs(active))


PRIMITIVES: dict[str, Read] = {
    "boolean": _boolean,
    "int": lambda cursors, active: pa.array(cursors.longs(active), pa.int32()),
    "long": lambda cursors, active: pa.array(cursors.longs(active)),
    "float": lambda cursors, active: pa.array(cursors.numbers(active, "<f4")),
    "double": lambda cursors, active: pa.array(cursors.numbers(active, "<f8")),
    "bytes": _bytes,
    "string": lambda cursors, active: _bytes(cursors, active).cast(pa.string()),
}


def fixed(size: int) -> Read:
    """Read values of this many bytes."""
    return lambda cursors, active: cursors.binaries(active, size)


def enum(symbols: Sequence[str]) -> Read:
    """Read symbols as text."""
    texts = pa.array(symbols, pa.string())
    return lambda cursors, active: texts.take(cursors.indexes(active, len(texts)))


def logical(underlying: Read, build: Build) -> Read:
    """Apply the conversion of a logical type to integers or bytes."""

    def read(cursors: Cursors, active: np.ndarray) -> pa.Array:
        values = underlying(cursors, active).to_numpy(zero_copy_only=False)
        return build(values, ValueRows(cursors.rows.of_value[active], cursors.rows.lossy))

    return read


def union(count: int, branches: Mapping[str, tuple[int, Read]]) -> Read:
    """Read a union of `count` types, given the index of each that is not null.

    A single branch is a nullable value, and several are the fields of a struct.
    """

    def read(cursors: Cursors, active: np.ndarray) -> pa.Array:
        indexes = cursors.indexes(active, count)
        children = []
        is_null = np.ones(len(active), bool)
        for index, branch in branches.values():
            chosen = indexes == index
            values = branch(cursors, active[chosen])
            if len(values) < len(active):
                values = values.take(pa.array(chosen.cumsum() - 1, mask=~chosen))
            children.append(values)
            is_null &= ~chosen
        if len(children) == 1:
            return children[0]
        return pa.StructArray.from_arrays(children, list(branches), mask=pa.array(is_null))

    return read


def array(item: Read) -> Read:
    """Read lists."""

    def read(cursors: Cursors, active: np.ndarray) -> pa.Array:
        lists = Lists(item, cursors, active)
        unfinished = np.arange(len(active))
        while len(unfinished):
            counts = cursors.longs(active[unfinished])  # of a block; negative if a size follows
            require(counts >= 0)
            unfinished = unfinished[counts > 0]
            counts = counts[counts > 0]
            lists.extend(unfinished, counts)
        return lists.finish()

    return read


def mapping(item: Read) -> Read:
    """Read maps. One with a repeated key is declined."""
    read_entries = array(record({"key": PRIMITIVES["string"], "value": item}))

    def read(cursors: Cursors, active: np.ndarray) -> pa.Array:
        entries = read_entries(cursors, active)
        keys, items = entries.values.flatten()
        owner = entries.value_parent_indices().to_numpy()
        pairs = owner * len(keys) + keys.dictionary_encode().indices.to_numpy()
        require(len(np.unique(pairs)) == len(keys))
        return pa.MapArray.from_arrays(entries.offsets, keys, items)

    return read
