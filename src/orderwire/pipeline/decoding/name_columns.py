"""The columns that say which topic and robot a record is from. Needs no Spark."""

from collections.abc import Callable
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from orderwire.pipeline.decoding.kinds import NAME_COLUMNS
from orderwire.pipeline.log.arrays import by_row, distinct_rows
from orderwire.records.enrolled import is_own, owner_of
from orderwire.records.names import split_key, topic_name
from orderwire.records.records import PREFIX_HEADER


def header_arrays(records: pa.RecordBatch, name: str) -> tuple[pa.Array, pa.Array]:
    """Return the row and the value of each header with this name."""
    keys, values = records["headers"].flatten().flatten()
    wanted = pc.and_(pc.equal(keys, name), values.is_valid())
    rows = pc.list_parent_indices(records["headers"]).filter(wanted)
    return rows, values.filter(wanted)


def topic_keys(records: pa.RecordBatch, *, shared: bool) -> pa.Array:
    """Return for each record a key in which `split_key` finds the name of its topic."""
    names = kafka_topics = records["topic"].cast(pa.binary())
    if NAME_COLUMNS[0].name in records.schema.names:
        names = records[NAME_COLUMNS[0].name].cast(pa.binary())
    elif shared:
        names = records["key"]
    return pc.coalesce(names, kafka_topics, b"") if names.null_count else names


def _owners(records: pa.RecordBatch) -> pa.Array:
    """Return for each record the source for which its Kafka topic is reserved, or null."""
    topics = records["topic"].dictionary_encode()
    return pa.array(map(owner_of, topics.dictionary.to_pylist()), pa.string()).take(topics.indices)


def forbidden_names(records: pa.RecordBatch) -> pa.Array:
    """Return which records of enrolled sources have a key outside their owner's prefix."""
    owners = _owners(records)
    if owners.null_count == len(owners):
        return owners.is_valid()
    return pc.and_(owners.is_valid(), _own_names(owners, records["key"]).is_null())


def _own_names(owners: pa.Array, keys: pa.Array) -> pa.Array:
    """Return the name in each key, if it is below its owner's prefix."""
    return _map_pairs(_own_name, owners, keys)


def _own_name(owner: str | None, key: bytes | None) -> str | None:
    name, _ = split_key(key)
    return name if owner is not None and is_own(owner, name) else None


def _map_pairs(function: Callable[[Any, Any], str | None], *columns: pa.Array) -> pa.Array:
    """Return a function's text for each row, calling it once per distinct pair of values."""
    examples, indexes = distinct_rows(columns)
    texts = map(function, *(column.take(examples).to_pylist() for column in columns))
    return pa.array(texts, pa.string()).take(indexes)


def enrolled_names(records: pa.RecordBatch) -> dict[str, pa.Array] | None:
    """Return `NAME_COLUMNS` if all records are of enrolled sources, which needs no headers."""
    owners = _owners(records)
    return None if owners.null_count else _enrolled_names(owners, records["key"])


def _enrolled_names(owners: pa.Array, keys: pa.Array) -> dict[str, pa.Array]:
    names = _own_names(owners, keys)
    return _as_columns(names, pc.if_else(names.is_valid(), owners, None))


def _as_columns(names: pa.Array, robots: pa.Array) -> dict[str, pa.Array]:
    return dict(zip((column.name for column in NAME_COLUMNS), (names, robots), strict=True))


def name_columns(
    records: pa.RecordBatch, stream_topics: pa.Array, *, shared: bool
) -> dict[str, pa.Array]:
    """Return `NAME_COLUMNS` for records of one Kafka topic. In a `shared` one, keys are names."""
    log = records["topic"][0].as_py() if len(records) else ""
    plain = None if shared else topic_name(log) or log
    known = stream_topics.fill_null(plain or "")
    is_name = pc.and_not(pc.not_equal(known, ""), pc.match_substring(known, "*"))
    keys = pc.if_else(is_name, None, records["key"]).dictionary_encode()
    in_keys = [split_key(key)[0] or None for key in keys.dictionary.to_pylist()]
    names = pc.if_else(is_name, known, pa.array(in_keys, pa.string()).take(keys.indices))
    columns = _as_columns(names, _robots(records, names))
    if (owners := _owners(records)).null_count < len(owners):
        for name, own in _enrolled_names(owners, records["key"]).items():
            columns[name] = pc.if_else(owners.is_valid(), own, columns[name])
    return columns


def _robots(records: pa.RecordBatch, names: pa.Array) -> pa.Array:
    """Return the prefix that a bridge has given each record's name, or null."""
    rows, prefixes = header_arrays(records, PREFIX_HEADER)
    if not len(rows):
        return pa.nulls(len(names), pa.string())
    robots = _map_pairs(_robot, prefixes, names.take(rows))
    return by_row(len(names), rows.filter(robots.is_valid()), robots.drop_null())


def _robot(header: bytes, name: str | None) -> str | None:
    """Return the prefix in a header if the record's name starts with it, or else None.

    The header can outlast the prefix.
    """
    prefix = header.decode(errors="replace")
    return prefix if (name or "").startswith(f"{prefix}/") else None
