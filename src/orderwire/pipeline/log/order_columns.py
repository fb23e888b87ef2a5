"""The columns that hold a persistent record's ordering metadata. Needs no Spark."""

from collections.abc import Iterable
from itertools import accumulate, chain, count
from operator import attrgetter, itemgetter
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.pipeline.log.arrays import by_row, distinct_rows
from orderwire.records.enrolled import believed_stream_name, owner_of
from orderwire.records.records import HEADER, RecordHeader, decode_headers

_CAUSE = pa.struct(
    [
        ("stream", pa.int64()),
        ("sequence", pa.int64()),
        ("topic", pa.string()),
        ("stamp_ns", pa.int64()),
    ]
)
CAUSAL = pa.schema(
    [("_stream_topic", pa.string()), ("_causes", pa.list_(pa.field("element", _CAUSE)))]
)
"""Older tables lack these. `_causes` is null exactly if readers treat the record as plain."""
ORDER = pa.schema(
    [
        ("_source", pa.string()),
        ("_stream", pa.int64()),
        ("_sequence", pa.int64()),
        ("_stamp_ns", pa.int64()),
        *CAUSAL,
    ]
)
_IDENTIFYING = attrgetter("version", "kafka_topic", "source", "topic")
"""The fields of a header on which `_identity` depends."""


def order_columns(topics: pa.Array, partitions: pa.Array, headers: pa.Array) -> dict[str, pa.Array]:
    """Return the `ORDER` columns of records, given their Kafka topics, partitions and headers."""
    entries = headers.flatten()
    keys, values = entries.flatten()
    wanted = pc.equal(keys, HEADER)
    rows = pc.list_parent_indices(headers).filter(wanted)
    decoded = decode_headers(values.filter(wanted).to_numpy(zero_copy_only=False))
    valid = list(filter(None, decoded))
    if not valid:
        return {field.name: pa.nulls(len(topics), field.type) for field in ORDER}

    if len(valid) < len(decoded):
        rows = rows.filter([each is not None for each in decoded])
    sources, names, is_plain = _identities(valid, topics.take(rows), partitions.take(rows))
    numbers = [_integers(map(attrgetter(name), valid)) for name in ("stream", "sequence", "stamp")]
    arrays = sources, *numbers, names, _causes(valid, is_plain)
    columns = (by_row(len(topics), rows, each) for each in arrays)
    return dict(zip(ORDER.names, columns, strict=True))


def _identities(
    headers: list[RecordHeader], topics: pa.Array, partitions: pa.Array
) -> list[pa.Array]:
    """Return the columns of `_identity`, which is called only once for each stream."""
    _, places = distinct_rows([topics, partitions])
    keys = zip(places.tolist(), map(_IDENTIFYING, headers), strict=True)
    first_rows: dict[Any, int] = {}
    firsts = np.fromiter(map(first_rows.setdefault, keys, count()), np.int64, len(headers))
    examples = np.array(list(first_rows.values()))
    values = map(
        _identity,
        (headers[row] for row in first_rows.values()),
        topics.take(examples).to_pylist(),
        partitions.take(examples).to_pylist(),
    )
    arrays = map(pa.array, zip(*values, strict=True), [pa.string(), pa.string(), pa.bool_()])
    indexes = pa.array(examples.searchsorted(firsts))
    return [each.take(indexes) for each in arrays]


def _identity(header: RecordHeader, topic: str, partition: int) -> tuple[str, str, bool]:
    """Return `_source`, `_stream_topic`, and whether readers treat the record as plain."""
    is_plain = not header.belongs(topic, partition)
    if owner := owner_of(topic):
        return owner, believed_stream_name(owner, header.topic), is_plain
    return header.source, header.topic, is_plain


def _causes(headers: list[RecordHeader], is_plain: pa.Array) -> pa.Array:
    lists = list(map(attrgetter("causes"), headers))
    for row in pc.indices_nonzero(is_plain).to_pylist():
        lists[row] = ()
    causes = list(chain.from_iterable(lists))
    fields = [pa.array(list(map(itemgetter(at), causes)), f.type) for at, f in enumerate(_CAUSE)]
    items = pa.StructArray.from_arrays(fields, fields=list(_CAUSE))
    offsets = _integers(accumulate(map(len, lists), initial=0))
    return pa.ListArray.from_arrays(offsets, items, CAUSAL.field("_causes").type, mask=is_plain)


def _integers(values: Iterable[int]) -> pa.Array:
    return pa.array(np.fromiter(values, np.int64))
