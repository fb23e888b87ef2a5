"""Record keys as JSON text, which does not depend on the version of their schema.

An encoded key contains its schema's id, so equal keys can have different bytes. `_key_json` is the
decoded key, with sorted fields and without null ones. Upserts compare `_key_identity`: the name of
the key's type, and its JSON without the fields that are at their default. A key therefore keeps its
row when its schema gains such a field. Both are null for a key that cannot be decoded in full.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.pipeline.decoding import kinds
from orderwire.pipeline.decoding.conversion import plain
from orderwire.pipeline.decoding.encodings.columns import PayloadReader
from orderwire.pipeline.decoding.encodings.framing import type_columns
from orderwire.pipeline.decoding.encodings.payloads import PayloadDecoder, SchemaGroup
from orderwire.pipeline.decoding.json_text import to_sorted_json
from orderwire.pipeline.decoding.kinds import Kind

KEY_COLUMNS = (kinds.KEY_JSON.name, kinds.KEY_IDENTITY.name)
"""The columns that the functions for upserts read, if the rows have them."""


def identities(rows: pa.Table) -> pa.Array:
    """Return bytes that are equal for equal decoded keys; null if a key was not decoded."""
    text, identity = _stored(rows)
    return pc.coalesce(identity, text)


def is_untyped(rows: pa.Table) -> pa.Array:
    """Return which rows have only `_key_json`: those of 0.3.0, or of a transform that keeps it."""
    text, identity = _stored(rows)
    return pc.and_(text.is_valid(), identity.is_null())


def legacy_identities(rows: pa.Table, *, defaults: bool = True) -> pa.Array:
    """Like `identities`, to compare a record with a row that `is_untyped`.

    The row may be older than a field of the key. So it is also the record's key if the results
    without `defaults` are equal.
    """
    text, identity = _stored(rows)
    if defaults:
        return text
    return pc.coalesce(pc.replace_substring_regex(identity, "^[^{]+", ""), text)


def _stored(rows: pa.Table) -> list[pa.Array]:
    present = rows.schema.names if kinds.KEY_JSON.name in rows.schema.names else ()
    return [
        rows[name].cast(pa.large_binary()).combine_chunks()
        if name in present
        else pa.nulls(len(rows), pa.large_binary())
        for name in KEY_COLUMNS
    ]


def key_columns(
    keys: pa.Array, groups: Sequence[SchemaGroup], defaults: Mapping[str, str]
) -> list[pa.Array]:
    """Return `KEY_COLUMNS`. The given defaults take precedence over those of the schemas."""
    texts: list[Any] = [None] * len(keys)
    shortened: list[Any] = [None] * len(keys)
    for group in groups:
        if isinstance(reader := group.reader, str) or reader.note:
            continue
        decoder = PayloadDecoder(kinds.EMPTY)
        table, reasons = decoder.decode_groups(keys, [group])
        rows = np.setdiff1d(group.rows, list(reasons)).tolist()
        own = {path: defaults.get(path, text) for path, text in defaults_of(reader).items()}
        used = {path: text.encode() for path, text in own.items() if text != "null"}
        for row, key in zip(rows, table.to_pylist(), strict=True):
            if key["_raw"] is None:
                value = plain(key, decoder.kind)
                texts[row] = shortened[row] = to_sorted_json(value)
                if used:
                    shortened[row] = to_sorted_json(
                        _shortened(value, decoder.kind, reader.name, used)
                    )
    names = pc.replace_substring(type_columns(keys, groups)[0].fill_null(""), "{", "\\u007b")
    identity = pc.binary_join_element_wise(names, pa.array(shortened, pa.string()), "")
    return [pa.array(texts, pa.string()), identity]


def defaults_of(reader: PayloadReader) -> dict[str, str]:
    """Return the default of each `TYPE.FIELD` as JSON."""
    return {reader.name + path: to_sorted_json(v).decode() for path, v in reader.defaults().items()}


def _shortened(value: Any, kind: Kind, path: str, defaults: Mapping[str, bytes]) -> Any:
    """Return a key's value without the fields that are at their default.

    A null then differs from another default.
    """
    if value is None:
        return None
    if kind.name == "array" and kind.element:
        return [_shortened(each, kind.element, path, defaults) for each in value]
    if not kind.fields:
        return value
    return {
        name: _shortened(value.get(name), each, inner, defaults)
        for name, (_, each) in kind.fields.items()
        if to_sorted_json(value.get(name)) != defaults.get(inner := f"{path}.{name}", b"null")
    }
