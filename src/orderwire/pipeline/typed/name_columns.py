"""The columns that say which topic and robot a record is from. Needs no Spark."""

import pyarrow as pa
import pyarrow.compute as pc

from orderwire.persistence.enrolled import is_own, owner_of
from orderwire.persistence.names import split_key, topic_name
from orderwire.persistence.records import PREFIX_HEADER
from orderwire.pipeline.typed.kinds import NAME_COLUMNS


def header_arrays(records: pa.RecordBatch, name: str) -> tuple[pa.Array, pa.Array]:
    """Return the row and the value of each header with this name."""
    keys, values = records["headers"].flatten().flatten()
    wanted = pc.and_(pc.equal(keys, name), values.is_valid())
    rows = pc.list_parent_indices(records["headers"]).filter(wanted)
    return rows, values.filter(wanted)


def _owners(records: pa.RecordBatch) -> pa.Array:
    """Return for each record the source for which its Kafka topic is reserved, or null."""
    topics = records["topic"].dictionary_encode()
    return pa.array(map(owner_of, topics.dictionary.to_pylist()), pa.string()).take(topics.indices)


def forbidden_names(records: pa.RecordBatch) -> pa.Array:
    """Return which records of enrolled sources have a key outside their owner's prefix."""
    owners = _owners(records)
    if owners.null_count == len(owners):
        return owners.is_valid()
    pairs = zip(owners.to_pylist(), records["key"].to_pylist(), strict=True)
    return pa.array([owner is not None and _own_name(owner, key) is None for owner, key in pairs])


def _own_name(owner: str, key: bytes | None) -> str | None:
    name, _ = split_key(key)
    return name if is_own(owner, name) else None


def name_columns(
    records: pa.RecordBatch, stream_topics: pa.Array, *, shared: bool
) -> dict[str, pa.Array]:
    """Return `NAME_COLUMNS` for records of one Kafka topic. In a `shared` one, keys are names."""
    log = records["topic"][0].as_py() if len(records) else ""
    plain = None if shared else topic_name(log) or log
    names = [
        name if name and "*" not in name else split_key(key)[0] or None
        for name, key in zip(
            stream_topics.fill_null(plain or "").to_pylist(),
            records["key"].to_pylist(),
            strict=True,
        )
    ]
    robots: list[str | None] = [None] * len(names)
    rows, prefixes = header_arrays(records, PREFIX_HEADER)
    for row, encoded in zip(rows.to_pylist(), prefixes.to_pylist(), strict=True):
        prefix = encoded.decode(errors="replace")
        if (names[row] or "").startswith(f"{prefix}/"):  # the header can outlast the prefix
            robots[row] = prefix
    if (owners := _owners(records)).null_count < len(owners):
        pairs = zip(owners.to_pylist(), records["key"].to_pylist(), strict=True)
        for row, (owner, key) in enumerate(pairs):
            if owner is not None:
                names[row] = _own_name(owner, key)
                robots[row] = owner if names[row] else None
    return {
        column.name: pa.array(values, column.type)
        for column, values in zip(NAME_COLUMNS, (names, robots), strict=True)
    }
