"""Converts decoded columns from one type to another without changing a value."""

from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from decimal import Decimal
from typing import Any, NamedTuple

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.base.timestamps import EPOCH_MICROSECONDS
from orderwire.pipeline.decoding import evolution, kinds
from orderwire.pipeline.decoding.encodings import columns
from orderwire.pipeline.decoding.json_text import to_json
from orderwire.pipeline.decoding.kinds import (
    INTEGERS,
    JSON,
    TEMPORAL,
    Kind,
    arrow_fields,
    arrow_type,
)
from orderwire.pipeline.decoding.values import Converter, UndecodableError, parse

ColumnPath = tuple[str, ...]
"""The column names from the table down to a nested field."""
FROM_STRAYS = "stray"
"""In `Rewritten.narrowed`, the old type of the values that came from stray columns."""
_ANY = ("struct", "json")
"""The types that keep the branches of a union apart."""


class InexactError(ValueError):
    """A conversion would change a value. The arguments are its column and the new type's name."""


class Narrowing(NamedTuple):
    """Collects the rows with a value that a narrower type does not hold."""

    rows: columns.ValueRows
    counts: Counter[tuple[ColumnPath, str, bool]]

    def inside(self, lists: pa.Array) -> "Narrowing":
        """Return the collector for the items of these lists."""
        of_item = self.rows.of_value.repeat(np.diff(lists.offsets))
        return Narrowing(columns.ValueRows(of_item, self.rows.lossy), self.counts)


def converted(
    values: pa.Array, old: Kind, new: Kind, path: ColumnPath, narrowing: Narrowing | None = None
) -> pa.Array:
    """Convert values to another type. Raises InexactError."""
    wanted = arrow_type(new)
    if old == new and values.type == wanted:
        return values
    if values.null_count == len(values):
        return pa.nulls(len(values), wanted)
    if old.union and (new == evolution.UNWRAPPED or (new.declared and new.name not in _ANY)):
        texts = (
            converted(each, kind, JSON, path) for each, kind in _children(values, old).values()
        )
        return converted(pc.coalesce(*texts), JSON, new, path, narrowing)
    if old.name != new.name and old.name != "json" and new.name in ("json", "string"):
        if pa.types.is_integer(values.type):
            return values.cast(wanted)
        stored = values.to_pylist()
        return pa.array([v if v is None else to_json(plain(v, old)) for v in stored], wanted)
    if old.name == new.name and old.element and new.element:
        values = pa.concat_arrays([values])  # the constructors refuse a slice with a mask
        items = values.items if old.name == "map" else values.values
        inside = narrowing and narrowing.inside(values)
        items = converted(items, old.element, new.element, path, inside)
        if old.name == "map":
            return pa.MapArray.from_arrays(
                values.offsets, values.keys, items, wanted, mask=values.is_null()
            )
        return pa.ListArray.from_arrays(values.offsets, items, wanted, mask=values.is_null())
    if old.name == new.name == "struct" or (new.fields and new.union and old.name != "json"):
        return _struct(values, old, new, path, narrowing)
    same = (old.name, old.digits) == (new.name, new.digits)
    if not same and (old.name == "json" or (new.declared and not kinds.holds(new, old))):
        if not new.declared and old.branch != "null":
            raise InexactError(path, new.name)
        return _narrowed(values, old, new, path, narrowing)
    try:
        return _scalars(values, old, new)
    except (pa.ArrowInvalid, OverflowError):
        raise InexactError(path, new.name) from None


def _children(values: pa.Array, struct: Kind) -> dict[str, tuple[pa.Array, Kind]]:
    fields = [(name, kind) for name, (_, kind) in struct.fields.items() if kinds.is_stored(kind)]
    return {name: (each, kind) for (name, kind), each in zip(fields, values.flatten(), strict=True)}


def _struct(
    values: pa.Array, old: Kind, new: Kind, path: ColumnPath, narrowing: Narrowing | None
) -> pa.Array:
    if new.union and not evolution.is_union(old, new):
        ((name, _),) = evolution.branches(old, new).values()
        children = {name: (values, old)}
    else:
        children = _children(values, old)
    if new.union and evolution.is_union(old, new):
        targets = evolution.branches(msgspec.structs.replace(old, union=True), new)
        children = {targets[name][0]: child for name, child in children.items()}
    arrays = [
        with_strays(
            converted(*children[name], kind, (*path, column), narrowing),
            children,
            name,
            kind,
            (*path, column),
            narrowing,
        )
        if name in children
        else pa.nulls(len(values), stored)
        for name, (column, kind) in new.fields.items()
        if (stored := arrow_type(kind)) is not None
    ]
    return pa.StructArray.from_arrays(arrays, fields=arrow_fields(new), mask=values.is_null())


def with_strays(
    values: pa.Array,
    siblings: Mapping[str, tuple[pa.Array, Kind]],
    name: str,
    new: Kind,
    path: ColumnPath,
    narrowing: Narrowing | None,
) -> pa.Array:
    """Fill a column whose type the user has changed with the field's strays that fit it."""
    if not new.declared or new.name == siblings[name][1].name:
        return values
    for key, (strays, kind) in siblings.items():
        if key != name and kinds.split_key(key)[0] == name:
            if (kind.name, new.name) == ("double", "string"):  # 4711, not 4711.0
                numbers = strays.to_pylist()
                texts = [n if n is None else repr(n).removesuffix(".0") for n in numbers]
                strays = pa.array(texts, pa.string())
                kind = new
            unused = columns.ValueRows(np.arange(len(strays)), np.zeros(len(strays), bool))
            fitting = _narrowed(strays, kind, new, path, Narrowing(unused, Counter()))
            values = pc.coalesce(values, fitting)
            if narrowing:
                narrowing.counts[path, FROM_STRAYS, True] += len(fitting) - fitting.null_count
    return values


def _scalars(values: pa.Array, old: Kind, new: Kind) -> pa.Array:
    """Convert a column of scalars to another type.

    Raises ArrowInvalid or OverflowError unless the conversion is exact.
    """
    if new.unit and old.name in INTEGERS and new.name in TEMPORAL:
        micros = _rescaled(values.cast(pa.int64()), old.unit or new.unit, "us")
        values = micros.cast(kinds.SCALARS["timestamp_ntz"])
        pc.min_max(values).as_py()  # raises OverflowError outside the years 1 to 9999
    elif new.unit and old.name in TEMPORAL and new.name in INTEGERS:
        micros = values.cast(kinds.SCALARS["timestamp_ntz"]).cast(pa.int64())
        values = _rescaled(micros, "us", new.unit)
    elif new.unit and old.name in INTEGERS and new.name in INTEGERS:
        values = _rescaled(values.cast(pa.int64()), evolution.unit_of(old) or new.unit, new.unit)
    elif new.unit and (old.name, new.name) == ("binary", "decimal"):
        scale = -Decimal(new.unit).adjusted()
        stored = values.to_pylist()
        numbers = [each if each is None else columns.decimal_of(each, scale) for each in stored]
        return pa.array(numbers, arrow_type(new))
    elif new.name == "decimal" and old.name != "decimal":
        values = values.cast(pa.decimal128(38, 0))
    return values.cast(arrow_type(new))


def _rescaled(counts: pa.Array, old: str, new: str) -> pa.Array:
    ratio = Decimal(EPOCH_MICROSECONDS[old]) / EPOCH_MICROSECONDS[new]
    if ratio >= 1:
        return pc.multiply_checked(counts, int(ratio))
    divisor = int(Decimal(EPOCH_MICROSECONDS[new]) / EPOCH_MICROSECONDS[old])
    if not pc.multiply(whole := pc.divide(counts, divisor), divisor).equals(counts):
        raise OverflowError
    return whole


def _narrowed(
    values: pa.Array, old: Kind, new: Kind, path: ColumnPath, narrowing: Narrowing | None
) -> pa.Array:
    """Convert values as if records had them. Those that do not fit become null."""
    converter = Converter(kinds.struct_of([(path[-1], new)]), "raw")

    def attempt(value: Any) -> tuple[Any, bool] | None:
        with suppress(UndecodableError):
            if old.name == "string":  # either a string, or the JSON of another value
                with suppress(UndecodableError):
                    return converter.convert({path[-1]: value})
            text = value.encode() if old.name in ("json", "string") else to_json(plain(value, old))
            return converter.convert({path[-1]: parse(text)})
        return None

    stored = values.to_pylist()
    results = {at: attempt(value) for at, value in enumerate(stored) if value is not None}
    for at, result in results.items():
        stored[at] = result and result[0][path[-1]]
    lossy = [at for at, result in results.items() if not (result and result[1])]
    if narrowing:
        narrowing.rows.lose(lossy)
        narrowing.counts.update((path, old.name, bool(each)) for each in results.values())
    elif lossy:
        raise InexactError(path, new.name)
    return pa.array(stored, arrow_type(new))


def plain(value: Any, kind: Kind) -> Any:
    """Convert a stored value back to JSON. Null and missing fields are indistinguishable."""
    if value is None:
        return None
    if kind.element:
        if kind.name == "map":
            return {key: plain(each, kind.element) for key, each in value}
        return [plain(each, kind.element) for each in value]
    if kind.fields:
        fields = ((name, value.get(column), each) for name, (column, each) in kind.fields.items())
        return {kinds.split_key(n)[0]: plain(v, each) for n, v, each in fields if v is not None}
    if isinstance(value, float):
        return Decimal(repr(value))  # which keeps NaN
    return msgspec.Raw(value) if kind.name == "json" else value
