"""Removes from a typed row's `_headers` the values that other columns hold, and restores them.

A row is *trimmed* if it has `_causes` but no header `orderwire`. Trimming builds each header from
the columns as `restored` does, and removes it only if the bytes are equal. Only the order among
headers of different names is lost. A trimmed row may gain the headers `REST` and `ABSENT`.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.pipeline.log.arrays import as_mask
from orderwire.pipeline.log.arrow import HEADERS_TYPE
from orderwire.pipeline.log.order_columns import ORDER
from orderwire.records.bridged import PUBLISHER_DIGITS, number_headers
from orderwire.records.records import HEADER, PREFIX_HEADER, SCHEMA_HEADER
from orderwire.records.schema_topic import ID_DIGITS, REFERENCE_PREFIX

REST = "orderwire.rest"
"""The header `orderwire` without its stream, sequence, topics, time and causes.

It is left out if it equals `[1,"SOURCE","",0,-1,0]`, where SOURCE is the row's `_source`.
"""
ABSENT = "orderwire.absent"
"""Names a header that the record did not have, although the columns imply one."""
PUBLISHER_PATTERN = f"^[0-9a-f]{{{PUBLISHER_DIGITS}}}$"
_REQUIRED = pa.schema([("_headers", HEADERS_TYPE), ("_topic", pa.string()), *ORDER])
_OPTIONAL = pa.schema(
    [
        ("_schema_id", pa.string()),
        ("_robot", pa.string()),
        ("_publisher", pa.string()),
        ("_publisher_sequence", pa.int64()),
    ]
)
_QUOTES_BEFORE_SOURCE = 5


class _Entries(NamedTuple):
    """Some headers of a batch."""

    rows: np.ndarray
    keys: pa.Array
    values: pa.Array

    @classmethod
    def of(cls, headers: pa.Array) -> "_Entries":
        counts = pc.list_value_length(headers).fill_null(0).to_numpy()
        return cls(np.repeat(np.arange(len(headers)), counts), *headers.flatten().flatten())

    @classmethod
    def new(cls, name: str, values: pa.Array, is_wanted: np.ndarray) -> "_Entries":
        """Return a header for some rows, given a value for each row."""
        rows = np.flatnonzero(is_wanted)
        return cls(rows, pa.repeat(name, len(rows)), values.take(rows))

    def where(self, mask: np.ndarray) -> "_Entries":
        at = np.flatnonzero(mask)
        return _Entries(self.rows[at], self.keys.take(at), self.values.take(at))

    def find(self, name: str, row_count: int) -> tuple[np.ndarray, pa.Array]:
        """Return each row's number of headers with this name, and the index of its only one."""
        at = np.flatnonzero(as_mask(pc.equal(self.keys, name)))
        counts = np.bincount(self.rows[at], minlength=row_count)
        indexes = np.zeros(row_count, np.int64)
        indexes[self.rows[at]] = at
        return counts, pa.array(indexes, mask=counts != 1)


def header_columns(schema: pa.Schema) -> list[pa.Field]:
    """Return the columns that `restored` needs; none if such rows cannot be trimmed."""

    def is_present(column: pa.Field) -> bool:
        at = schema.get_field_index(column.name)
        return bool(at >= 0 and schema.field(at).type == column.type)

    if not all(map(is_present, _REQUIRED)):
        return []
    return [*_REQUIRED, *filter(is_present, _OPTIONAL)]


def trimmed(rows: pa.Table) -> pa.Table:
    """Return the rows without the headers that their columns hold."""
    names = [column.name for column in header_columns(rows.schema)]
    if not names or rows["_causes"].null_count == len(rows):
        return rows
    batches = filter(len, rows.select(names).to_batches())
    headers = pa.chunked_array([_trimmed_headers(batch) for batch in batches])
    at = rows.schema.get_field_index("_headers")
    return rows.set_column(at, rows.field(at), headers)


def restored(rows: pa.RecordBatch) -> pa.Array:
    """Return `_headers` as the records had them, whether or not the rows are trimmed."""
    headers = rows["_headers"]
    names = [column.name for column in header_columns(rows.schema)]
    if not names:
        return headers
    rows = rows.select(names)
    entries = _Entries.of(headers)
    counts, _ = entries.find(HEADER, len(rows))
    is_trimmed = (counts == 0) & as_mask(pc.and_(rows["_causes"].is_valid(), headers.is_valid()))
    if not is_trimmed.any():
        return headers

    _, indexes = entries.find(REST, len(rows))
    rests = pc.coalesce(entries.values.take(indexes), _usual_rests(rows))
    is_note = _is_note(entries) & is_trimmed[entries.rows]
    notes = entries.where(is_note)
    parts = [_Entries.new(HEADER, _own_headers(rows, rests), is_trimmed), entries.where(~is_note)]
    for name, implied in _implied_headers(rows).items():
        counts, _ = entries.find(name, len(rows))
        is_left_out = is_trimmed & (counts == 0) & as_mask(implied.is_valid())
        is_left_out[notes.rows[as_mask(pc.equal(notes.values, name.encode()))]] = False
        parts.append(_Entries.new(name, implied, is_left_out))
    return _assembled(parts, headers)


def _trimmed_headers(rows: pa.RecordBatch) -> pa.Array:
    entries = _Entries.of(rows["_headers"])
    _, indexes = entries.find(HEADER, len(rows))
    own = entries.values.take(indexes)
    rests = _rests(own)
    is_trimmed = as_mask(pc.equal(own, _own_headers(rows, rests)))
    is_trimmed[entries.rows[_is_note(entries)]] = False  # an application's headers of these names

    is_kept = np.ones(len(entries.rows), bool)
    is_kept[indexes.filter(is_trimmed).to_numpy()] = False
    is_usual = as_mask(pc.equal(rests, _usual_rests(rows)))
    notes = [_Entries.new(REST, rests, is_trimmed & ~is_usual)]
    for name, implied in _implied_headers(rows).items():
        counts, indexes = entries.find(name, len(rows))
        is_implied = as_mask(pc.equal(entries.values.take(indexes), implied))
        is_kept[indexes.filter(is_trimmed & is_implied).to_numpy()] = False
        is_absent = is_trimmed & (counts == 0) & as_mask(implied.is_valid())
        if is_absent.any():
            notes.append(_Entries.new(ABSENT, pa.repeat(name.encode(), len(rows)), is_absent))
    return _assembled([*notes, entries.where(is_kept)], rows["_headers"])


def _rests(own: pa.Array) -> pa.Array:
    """Cut `REST` out of each header `orderwire`. Another spelling gives a wrong result."""
    version = pc.binary_slice(own, 1, 2)
    quoted = pc.split_pattern(own, '"', max_splits=_QUOTES_BEFORE_SOURCE + 1)
    source = _item(quoted, _QUOTES_BEFORE_SOURCE)
    after_causes = _item(pc.split_pattern(own, '],"', max_splits=1, reverse=True), 1)
    return filled('[%,"%","%', version, source, after_causes)


def _usual_rests(rows: pa.RecordBatch) -> pa.Array:
    return filled('[1,"%","",0,-1,0]', rows["_source"])


def _own_headers(rows: pa.RecordBatch, rests: pa.Array) -> pa.Array:
    """Build each row's header `orderwire`. It is wrong if JSON escapes a character of a name."""
    causes = rows["_causes"]
    counts = pc.list_value_length(causes).fill_null(0).to_numpy()
    cited = filled('[%,%,"%",%]', *causes.flatten().flatten())
    listed = pa.ListArray.from_arrays(_offsets(counts), cited, mask=causes.is_null())
    around_source = pc.split_pattern(rests, '"', max_splits=2)
    return filled(
        '%%,%,"%","%","%",%,[%]%',
        _item(around_source, 0),
        rows["_stream"],
        rows["_sequence"],
        rows["_stream_topic"],
        rows["_topic"],
        _item(around_source, 1),
        rows["_stamp_ns"],
        pc.binary_join(listed, b","),
        _item(around_source, 2),
    )


def _implied_headers(rows: pa.RecordBatch) -> dict[str, pa.Array]:
    """Build the other headers that have columns. A value is null if a row implies none."""
    names = {name for name in rows.schema.names if rows[name].null_count < len(rows)}
    implied = {}
    if "_schema_id" in names:
        ids = _matching(rows["_schema_id"], f"^[0-9a-f]{{{ID_DIGITS}}}$")
        implied[SCHEMA_HEADER] = filled(REFERENCE_PREFIX.decode() + '%"}', ids)
    if {"_publisher", "_publisher_sequence"} <= names:
        publishers = _matching(rows["_publisher"], PUBLISHER_PATTERN)
        implied[number_headers()[0]] = filled("%:%", publishers, rows["_publisher_sequence"])
    if "_robot" in names:
        implied[PREFIX_HEADER] = rows["_robot"].cast(pa.binary())
    return implied


def _assembled(parts: Sequence[_Entries], original: pa.Array) -> pa.Array:
    """Return a list of headers per row, in the order of the parts."""
    rows = np.concatenate([part.rows for part in parts])
    keys = pa.concat_arrays([part.keys for part in parts])
    values = pa.concat_arrays([part.values for part in parts])
    entries = pa.StructArray.from_arrays([keys, values], fields=list(original.type.value_type))
    ordered = entries.take(np.argsort(rows, kind="stable"))
    offsets = _offsets(np.bincount(rows, minlength=len(original)))
    return pa.ListArray.from_arrays(offsets, ordered, original.type, mask=original.is_null())


def filled(template: str, *columns: pa.Array) -> pa.Array:
    """Replace each `%` by a column's value. The result is null if one of the values is."""
    first, *literals = (pa.scalar(text, pa.binary()) for text in template.split("%"))
    pieces = [first]
    for column, literal in zip(columns, literals, strict=True):
        text = column.cast(pa.string()) if pa.types.is_integer(column.type) else column
        pieces += [text.view(pa.binary()), literal]
    return pc.binary_join_element_wise(*pieces, b"")


def _item(lists: pa.Array, index: int) -> pa.Array:
    """Return one item of each list, or null if the list is too short."""
    offsets = lists.offsets.to_numpy()
    at = offsets[:-1] + index
    return lists.values.take(pa.array(at, mask=at >= offsets[1:]))


def _matching(texts: pa.Array, pattern: str) -> pa.Array:
    """Replace the texts that do not match a pattern by null.

    Few texts are distinct, and usually all match.
    """
    distinct = texts.unique()
    others = distinct.filter(pc.invert(pc.match_substring_regex(distinct, pattern)))
    return pc.if_else(pc.is_in(texts, others), None, texts) if len(others) else texts


def _is_note(entries: _Entries) -> np.ndarray:
    return as_mask(pc.or_(pc.equal(entries.keys, REST), pc.equal(entries.keys, ABSENT)))


def _offsets(counts: np.ndarray) -> pa.Array:
    return pa.array(np.concatenate([[0], np.cumsum(counts)]), pa.int32())
