"""Decoded Python objects to Arrow arrays, one field of all records at a time.

The loops over values run inside `map`, NumPy and Arrow, which is several times faster than
converting record by record.
"""

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from decimal import Decimal
from itertools import chain, compress, repeat
from operator import is_not, itemgetter
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.base.timestamps import EPOCH_MICROSECONDS
from orderwire.pipeline.decoding import kinds
from orderwire.pipeline.decoding.kinds import DEPTH_MAX, FIELDS_MAX, SCALARS, Kind
from orderwire.records.schemas import Schema, json_text
from orderwire.records.schemas.fields import Fit

UNNAMED = ""
"""For `Nesting.expands`: a type without a name, which cannot refer to itself."""
_MICROSECONDS = (-62_135_596_800_000_000, 253_402_300_799_999_999)
"""The years 1 to 9999, which every reader of a table can represent."""
_DAY = 86_400_000_000
_INTEGERS = {
    "int8": "byte",
    "int16": "short",
    "int32": "int",
    "int64": "long",
    "uint8": "short",
    "uint16": "int",
    "uint32": "long",
}
_NAMES = _INTEGERS | {"bool": "boolean", "float32": "float", "float64": "double", "bytes": "binary"}


class ValueRows(NamedTuple):
    """The records that a list of values belongs to."""

    of_value: np.ndarray
    lossy: np.ndarray
    """For each record, whether its columns lack a part of it. It is then kept in `_raw`."""

    def lose(self, values: Any) -> None:
        """Mark the records of the values that an index or a mask selects."""
        self.lossy[self.of_value[values]] = True


Build = Callable[[list[Any], ValueRows], pa.Array]


class Column(NamedTuple):
    """A type in a writer's schema, and how its values become an array."""

    kind: Kind
    build: Build
    takes_none: bool = False


class PayloadReader(NamedTuple):
    """Decodes the payloads of one schema."""

    kind: Kind
    read: Callable[[pa.Array, ValueRows], pa.Array] | None = None
    """Returns a struct array, or raises if any payload is invalid. None for JSON."""
    note: str = ""
    """Added to the reason of a dead letter."""
    name: str = ""
    """The full name of the records' type, if it has one."""
    branch_names: tuple[tuple[bytes, str], ...] = ()
    """For a union: how the payloads of each named type begin, and its full name."""
    defaults: Callable[[], Mapping[str, Any]] = dict
    """Returns the default of each field as a JSON value, by its path such as `.to.city`."""
    schema_id: str = ""
    """How the records name their schema."""
    definitions: tuple[Schema, ...] = ()
    """For a ROS 2 type: the reader's definition, then others for the payloads that it rejects."""
    is_ros: bool = False
    """See `SchemaType.is_ros`."""
    schema: Schema | None = None
    fit: Fit = Fit.ESTIMATED
    """From what a `Grouper` has made the reader."""


class _TooWideError(Exception):
    pass


class Nesting:
    """Decides which nested types become structs. The others become JSON text."""

    def __init__(self, depth_max: int) -> None:
        self._depth_max = depth_max
        self._fields = 0

    def expands(self, name: str, above: tuple[str, ...], fields: int) -> bool:
        """Return whether a record type inside these types is a struct, and count its fields."""
        if not fields or name in above or len(above) >= self._depth_max:
            return False
        self._fields += fields
        if self._fields > FIELDS_MAX and self._depth_max > 1:
            raise _TooWideError
        return True


def deepest(translate: Callable[[Nesting], Column]) -> Column:
    """Translate a schema to the greatest depth at which a table can hold its fields."""
    for depth in range(DEPTH_MAX, 1, -1):
        with suppress(_TooWideError):
            return translate(Nesting(depth))
    return translate(Nesting(1))


def scalar(name: str) -> Column:
    """Return the column of one of `SCALARS`, or of a number type such as `uint16`."""
    if name == "uint64":
        unsigned = Kind("decimal", digits=(20, 0))
        return Column(
            unsigned,
            lambda v, _: pa.array(v, pa.uint64()).cast(pa.decimal128(20, 0)),
            takes_none=True,
        )
    name = _NAMES.get(name, name)
    return Column(Kind(name), lambda values, _: pa.array(values, SCALARS[name]), takes_none=True)


def each(kind: Kind, convert: Callable[[Any], Any]) -> Column:
    """Return a column that converts its values one by one.

    A value that raises ValueError or ArithmeticError becomes null.
    """

    def build(values: list[Any], rows: ValueRows) -> pa.Array:
        converted = []
        for at, value in enumerate(values):
            try:
                converted.append(convert(value))
            except (ValueError, ArithmeticError, RecursionError):
                converted.append(None)
                rows.lose(at)
        return pa.array(converted, kinds.arrow_type(kind))

    return Column(kind, build)


def as_json(plain: Callable[[Any], Any] = lambda value: value) -> Column:
    """Return a column of JSON text."""
    return each(kinds.JSON, lambda value: json_text(plain(value)))


def mapped(function: Callable[[Any], Any], column: Column) -> Column:
    """Return a column that applies a function to each value before `column` receives it."""
    return Column(column.kind, lambda values, rows: column.build(list(map(function, values)), rows))


def where(present: Callable[[list[Any]], Iterable[object]], column: Column) -> Column:
    """Make the values null for which `present` yields a false value."""

    def build(values: list[Any], rows: ValueRows) -> pa.Array:
        flags = list(present(values))
        if all(flags):
            return column.build(values, rows)
        mask = np.array(flags, bool)
        built = column.build(
            list(compress(values, flags)), ValueRows(rows.of_value[mask], rows.lossy)
        )
        return built.take(pa.array(mask.cumsum() - 1, mask=~mask))

    return Column(column.kind, build, takes_none=True)


def optional(column: Column) -> Column:
    """Return a column that also accepts None, as null."""
    return column if column.takes_none else where(lambda v: map(is_not, v, repeat(None)), column)


def struct(fields: Mapping[str, Column]) -> Column:
    """Return a struct of columns that each take the whole value."""

    def build(values: list[Any], rows: ValueRows) -> pa.Array:
        children = [column.build(values, rows) for column in fields.values()]
        return pa.StructArray.from_arrays(children, list(fields))

    return Column(kinds.struct_of((name, column.kind) for name, column in fields.items()), build)


def record(fields: Mapping[str, Column]) -> Column:
    """Return a struct of the items of dicts."""
    return struct({name: mapped(itemgetter(name), column) for name, column in fields.items()})


def array(element: Column) -> Column:
    """Return a column of sequences."""

    def build(values: list[Any], rows: ValueRows) -> pa.Array:
        offsets, inside = _offsets(values, rows)
        items = element.build(list(chain.from_iterable(values)), inside)
        return pa.ListArray.from_arrays(offsets, items)

    return Column(Kind("array", element.kind), build)


def mapping(key: Column, item: Column) -> Column:
    """Return a column of mappings, whose keys become strings."""

    def build(values: list[Any], rows: ValueRows) -> pa.Array:
        offsets, inside = _offsets(values, rows)
        keys = key.build(list(chain.from_iterable(values)), inside).cast(pa.string())
        items = item.build([value[name] for value in values for name in value], inside)
        return pa.MapArray.from_arrays(offsets, keys, items)

    return Column(Kind("map", item.kind), build)


def _offsets(values: list[Any], rows: ValueRows) -> tuple[pa.Array, ValueRows]:
    lengths = np.fromiter(map(len, values), np.int64, len(values))
    offsets = pa.array(np.concatenate([[0], lengths.cumsum()]), pa.int32())
    return offsets, ValueRows(rows.of_value.repeat(lengths), rows.lossy)


def since_epoch(name: str, unit: str) -> Column:
    """Return a date or timestamp column for integers in a unit of `EPOCH_MICROSECONDS`."""

    def build(values: list[Any], rows: ValueRows) -> pa.Array:
        counts = np.array(values, np.int64)
        if unit != "ns":
            unit_us = int(EPOCH_MICROSECONDS[unit])
            return moments(name, counts, unit_us, nanos=0, rows=rows)
        return moments(name, counts // 1_000, unit_us=1, nanos=counts % 1_000, rows=rows)

    return Column(Kind(name, unit=unit), build)


def moments(name: str, counts: np.ndarray, unit_us: int, nanos: Any, rows: ValueRows) -> pa.Array:
    """Convert times since 1970. Those outside the years 1 to 9999 become null."""
    low, high = (bound // unit_us for bound in _MICROSECONDS)
    outside = (counts < low) | (counts > high) | (nanos < 0) | (nanos >= 10**9)
    rows.lose(outside | (nanos % 1_000 != 0))
    micros = np.where(outside, 0, counts) * unit_us + nanos // 1_000
    stored = (micros // _DAY).astype(np.int32) if name == "date" else micros
    return pa.array(stored, mask=outside).cast(SCALARS[name])


def unscaled(precision: int, scale: int) -> Column:
    """Return a column for big-endian unscaled integers; text beyond Spark's 38 digits."""
    if precision > kinds.DECIMAL_DIGITS:
        return each(Kind("string"), lambda value: format(decimal_of(value, scale), "f"))

    def build(values: list[Any], rows: ValueRows) -> pa.Array:
        numbers = [int.from_bytes(value, signed=True) for value in values]
        try:
            whole = pa.array(numbers, pa.int64()).cast(pa.decimal128(38, 0))
        except OverflowError:
            fitting = [each if abs(each) < 10**precision else None for each in numbers]
            whole = pa.array(fitting, pa.decimal128(38, 0))
        fits = pc.less_equal(pc.abs(whole), pa.scalar(10**precision - 1, whole.type))
        whole = pc.if_else(fits, whole, None)
        rows.lose(whole.is_null().to_numpy(zero_copy_only=False))
        return whole.view(pa.decimal128(precision, scale))

    return Column(Kind("decimal", digits=(precision, scale), unit=f"1e{-scale}"), build)


def decimal_of(big_endian: bytes, scale: int) -> Decimal:
    """Return a decimal from its unscaled bytes, exactly."""
    return Decimal(f"{int.from_bytes(big_endian, signed=True)}E{-scale}")
