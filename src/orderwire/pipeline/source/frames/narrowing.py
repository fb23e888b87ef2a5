"""Removes the columns that a decoder has added to a DataFrame's, and reports what each row loses.

The decoder adds a column for each new field and for each stray value, as it does in an ingest. A
declared schema may leave fields out. That is an error only in an object that also lacks a declared
field, which is how a renamed field looks.
"""

import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from functools import cached_property

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.pipeline.decoding import kinds
from orderwire.pipeline.decoding.evolution import SchemaType
from orderwire.pipeline.decoding.formats.base import DecodedRows
from orderwire.pipeline.decoding.kinds import Kind

_Columns = list[tuple[pa.Field, pa.Array]]
"""The fields of some objects. An argument `rows` has the row of each object."""
_EMPTY_JSON = r'^(?:[\[\]{},]|null|"(?:[^"\\]|\\.)*":)*$'
"""Compact JSON with only brackets, names and nulls."""


class BatchNarrowing:
    """Narrows the fields of one batch, which has a row per record.

    Attributes:
        is_lossy (np.ndarray): Whether each row has lost a value.
    """

    def __init__(self, fixed: Kind, decoded: DecodedRows, writers: Sequence[SchemaType]) -> None:
        self._fixed = fixed
        self._decoded = decoded
        self._writers = writers
        self._is_inferred = fixed.frozen
        self.is_lossy = np.zeros(len(decoded.fields), bool)
        self._reasons: list[str | None] = [None]
        self._reason_of_row = np.zeros(len(decoded.fields), int)

    def columns(self, oversized: Collection[int]) -> list[pa.Array]:
        """Return the DataFrame's fields. The `oversized` rows have fields that got no column."""
        table = self._decoded.fields.drop_columns("_raw")
        wanted = kinds.arrow_fields(self._fixed)
        given = [(field, table[field.name].combine_chunks()) for field in table.schema]
        rows = np.arange(len(self.is_lossy))
        kept = self._chosen(given, wanted, rows, "$")
        is_error = self._needs_all(kept, rows, np.isin(rows, list(oversized)))
        self._report(rows[is_error], "the record has fields that are not in the schema")
        return [values for _, values in kept]

    def errors(self) -> pa.Array:
        """Return the first error that `columns` has found in each row, or null."""
        return pa.array(self._reasons, pa.string()).take(self._reason_of_row)

    def _report(self, rows: np.ndarray, reason: str) -> None:
        self._reason_of_row[rows[self._reason_of_row[rows] == 0]] = len(self._reasons)
        self._reasons.append(reason)

    def _chosen(
        self, given: _Columns, wanted: Iterable[pa.Field], rows: np.ndarray, path: str
    ) -> _Columns:
        left = {field.name: (field, values) for field, values in given}
        kept: _Columns = []
        for field in wanted:
            _, values = left.pop(field.name)
            kept.append((field, self._narrowed(values, field.type, rows, f"{path}.{field.name}")))
        removed = [each for each in left.values() if each[1].null_count < len(each[1])]
        if removed:
            self._report_removed(kept, removed, rows, path)
        return kept

    def _report_removed(
        self, kept: _Columns, removed: _Columns, rows: np.ndarray, path: str
    ) -> None:
        typed = {kinds.field_name(field) for field, _ in kept if not kinds.is_stray(field)}
        unknown = []
        has_unknown = np.zeros(len(rows), bool)
        for field, values in removed:
            name = kinds.field_name(field)
            is_set = _is_valid(values)
            self.is_lossy[rows[is_set]] = True
            if name in typed:
                reason = f"{path}.{name}: the value has another type than its column"
                self._report(rows[is_set], reason)
            else:
                has_content = _has_content(field, values)
                unknown.append((name, has_content))
                has_unknown |= has_content
        needs_all = self._needs_all(kept, rows, has_unknown)
        hint = "" if self._is_inferred else ", and a declared field is missing"
        for name, has_content in unknown:
            reason = f"{path}.{name}: the field is not in the schema{hint}"
            self._report(rows[has_content & needs_all], reason)

    def _narrowed(
        self, values: pa.Array, wanted: pa.DataType, rows: np.ndarray, path: str
    ) -> pa.Array:
        if values.type == wanted:
            return values
        mask = values.is_null()
        if pa.types.is_struct(wanted):
            given = list(zip(values.type, values.flatten(), strict=True))
            children = [child for _, child in self._chosen(given, wanted, rows, path)]
            return pa.StructArray.from_arrays(children, fields=list(wanted), mask=mask)
        values = pa.concat_arrays([values])  # a slice's offsets cannot be combined with a mask
        item_rows = rows.repeat(np.diff(values.offsets))
        if pa.types.is_map(wanted):
            items = self._narrowed(values.items, wanted.item_type, item_rows, f"{path}[]")
            return pa.MapArray.from_arrays(values.offsets, values.keys, items, wanted, mask=mask)
        items = self._narrowed(values.values, wanted.value_type, item_rows, f"{path}[]")
        return pa.ListArray.from_arrays(values.offsets, items, wanted, mask=mask)

    def _needs_all(self, kept: _Columns, rows: np.ndarray, among: np.ndarray) -> np.ndarray:
        """Return a mask of the objects in which a field without a column is an error."""
        if self._is_inferred or not among.any():
            return among
        is_incomplete = np.zeros(len(rows), bool)
        for field, values in kept:
            if (is_null := among & ~is_incomplete & ~_is_valid(values)).any():
                distinct, indexes = np.unique(rows[is_null], return_inverse=True)
                has_field = self._states_null(kinds.field_name(field), distinct)
                is_incomplete[is_null] = ~has_field[indexes]
        return is_incomplete

    def _states_null(self, name: str, rows: np.ndarray) -> np.ndarray:
        """Return whether these records have a field of this name, although it has no value."""
        payloads = self._decoded.records["value"].take(rows)
        found = pc.match_substring_regex(payloads, rf'(?i)"{re.escape(name)}"\s*:\s*null')
        if name.lower() in self._written_names:
            _, schema_ids = self._decoded.types
            found = pc.or_(found, schema_ids.take(rows).is_valid())
        return np.asarray(found.fill_null(False))

    @cached_property
    def _written_names(self) -> set[str]:
        """The names that the schemas of all writers have."""
        names = [set(_names(writer.kind)) for writer in self._writers]
        return set.intersection(*names) if names else set()


def _has_content(field: pa.Field, values: pa.Array) -> np.ndarray:
    """Return a mask of the values with more than nulls and empty arrays and objects.

    The others give a field no column, so they are no error even if another record has added one.
    """
    if pa.types.is_struct(field.type):
        children = map(_has_content, field.type, values.flatten())
        return np.asarray(np.logical_or.reduce(list(children)))
    if pa.types.is_list(field.type):
        items = _has_content(field.with_type(field.type.value_type), values.values)
        items_before = np.concatenate([[0], items.cumsum()])
        return np.asarray((np.diff(items_before[values.offsets]) > 0) & _is_valid(values))
    if kinds.is_json(field) and pa.types.is_string(field.type):
        return ~np.asarray(pc.match_substring_regex(values, _EMPTY_JSON).fill_null(True))
    return _is_valid(values)


def _names(kind: Kind) -> Iterator[str]:
    if kind.element:
        yield from _names(kind.element)
    for name, (_, field) in kind.fields.items():
        yield name.lower()
        yield from _names(field)


def _is_valid(values: pa.Array) -> np.ndarray:
    return np.asarray(values.is_valid())
