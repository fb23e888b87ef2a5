"""The writer's fast path: recognises values that certainly survive JSON, without decoding them.

Such a value has exactly the declared classes, and decoding it runs no code of the application.
False means only that the value must be decoded and compared.
"""

import operator
import re
from collections.abc import Callable, Collection
from datetime import UTC, date, datetime
from decimal import Decimal
from functools import partial, reduce
from inspect import getattr_static, isdatadescriptor, ismemberdescriptor
from math import isfinite
from types import NoneType
from typing import Any
from uuid import UUID

from msgspec import UNSET, inspect
from msgspec.structs import replace

from orderwire.records.schemas.python_types.classes import class_of

Check = Callable[[Any], bool]

_SCALARS: list[tuple[inspect.Type, type]] = [
    (inspect.NoneType(), NoneType),
    (inspect.BoolType(), bool),
    (inspect.IntType(), int),
    (inspect.FloatType(), float),
    (inspect.StrType(), str),
    (inspect.BytesType(), bytes),
    (inspect.DateType(), date),
    (inspect.UUIDType(), UUID),
    (inspect.DecimalType(), Decimal),
]
"""Without constraints. Every value of these classes survives, except a float that is not finite."""
_CONSTRAINTS: dict[str, Callable[[Any, Any], bool]] = {
    "gt": operator.lt,
    "ge": operator.le,
    "lt": operator.gt,
    "le": operator.ge,
    "min_length": lambda limit, value: len(value) >= limit,
    "max_length": lambda limit, value: len(value) <= limit,
    "pattern": lambda pattern, value: re.search(pattern, value) is not None,
}
"""Each takes the limit first, and then the value."""
_JSON_SCALARS = frozenset({NoneType, bool, int, str})
_FLOAT_INTEGER_MAX = 1 << 53
_UNTYPED_DEPTH_MAX = 16


def exactness_check(kind: Any) -> Check:
    """Return the check for the values of one class."""
    try:
        return _Checks().of(inspect.type_info(kind))
    except (TypeError, ValueError):  # msgspec decodes more types than it can inspect
        return _undecided


class _Checks:
    def __init__(self) -> None:
        self._known: dict[int, tuple[inspect.Type, Check]] = {}
        """By the id of a type, which the entry keeps alive."""

    def of(self, info: inspect.Type) -> Check:
        if id(info) not in self._known:
            self._known[id(info)] = info, _undecided  # for a recursive reference
            self._known[id(info)] = info, self._constrained(info)
        return self._known[id(info)][1]

    def _constrained(self, info: inspect.Type) -> Check:
        names = [name for name in _CONSTRAINTS if getattr(info, name, None) is not None]
        if not names:
            return self._unconstrained(info)
        check = self._unconstrained(replace(info, **dict.fromkeys(names)))
        for name in names:
            check = _both(check, partial(_CONSTRAINTS[name], getattr(info, name)))
        return check

    def _unconstrained(self, info: inspect.Type) -> Check:
        if (scalar := _scalar_class(info)) is not None:
            return _is_exact_float if scalar is float else lambda value: type(value) is scalar
        match info:
            case inspect.Metadata():
                return self.of(info.type)
            case inspect.AnyType():
                return _is_json
            case inspect.DateTimeType(tz=None):
                return lambda value: type(value) is datetime and value.tzinfo in (None, UTC)
            case inspect.LiteralType():
                literals = {(type(each), each) for each in info.values}
                return lambda value: (
                    type(value) in _JSON_SCALARS and (type(value), value) in literals
                )
            case inspect.EnumType(cls=cls):
                members = frozenset(cls)
                return lambda value: type(value) is cls and value in members
            case inspect.UnionType():
                return self._union(info)
            case inspect.ListType() | inspect.VarTupleType():
                items = self._each(info.item_type)
                return lambda value: type(value) in (list, tuple) and items(value)
            case inspect.TupleType():
                return partial(_is_exact_tuple, [self.of(each) for each in info.item_types])
            case inspect.DictType():
                return self._dictionary(info)
            case inspect.TypedDictType():
                return self._typed_dict(info)
            case inspect.StructType() | inspect.DataclassType() if _only_stores(info):
                return self._record(info)
        return _undecided

    def _union(self, info: inspect.UnionType) -> Check:
        """Return the check for a union.

        It decides only if no member can be decoded as another, as 1 can in `Priority | float`.
        """
        others = [each for each in info.types if not isinstance(each, inspect.NoneType)]
        if len(others) > 1 and not all(
            isinstance(each, inspect.StructType) or _scalar_class(each) in (bool, int, float, str)
            for each in others
        ):
            return _undecided
        return reduce(_either, map(self.of, info.types))

    def _each(self, info: inspect.Type) -> Callable[[Collection[Any]], bool]:
        """Check the items of a collection; scalars need no Python call per item."""
        scalar = _scalar_class(info)
        check = self.of(info)

        def are_exact(items: Collection[Any]) -> bool:
            if scalar is not None and operator.countOf(map(type, items), scalar) == len(items):
                return scalar is not float or isfinite(sum(items))
            return all(map(check, items))

        return are_exact

    def _dictionary(self, info: inspect.DictType) -> Check:
        key = inspect.StrType() if isinstance(info.key_type, inspect.AnyType) else info.key_type
        if _scalar_class(key) not in (str, int):
            return _undecided
        keys = self._each(key)
        values = self._each(info.value_type)
        return lambda value: type(value) is dict and keys(value) and values(value.values())

    def _typed_dict(self, info: inspect.TypedDictType) -> Check:
        checks = {field.name: self.of(field.type) for field in info.fields}
        required = {field.name for field in info.fields if field.required}
        return lambda value: (
            type(value) is dict
            and required <= value.keys() <= checks.keys()
            and all(checks[name](item) for name, item in value.items())
        )

    def _record(self, info: inspect.StructType | inspect.DataclassType) -> Check:
        cls = class_of(info.cls)
        fields = [(each.name, _scalar_class(each.type), self.of(each.type)) for each in info.fields]

        def is_exact(value: Any) -> bool:
            if type(value) is not cls:
                return False
            for name, scalar, check in fields:
                item = getattr(value, name, UNSET)
                if type(item) is not scalar:
                    if not check(item):
                        return False
                elif scalar is float and not isfinite(item):  # type: ignore[arg-type]
                    return False
            return True

        return is_exact


def _only_stores(info: inspect.StructType | inspect.DataclassType) -> bool:
    """Return whether decoding only sets the fields, without validators or property setters."""
    cls = class_of(info.cls)
    if hasattr(cls, "__post_init__") or hasattr(cls, "__attrs_attrs__"):
        return False
    attributes = (getattr_static(cls, field.name, None) for field in info.fields)
    return all(ismemberdescriptor(each) or not isdatadescriptor(each) for each in attributes)


def _scalar_class(info: inspect.Type) -> type | None:
    return next((cls for plain, cls in _SCALARS if info == plain), None)


def _both(first: Check, second: Check) -> Check:
    return lambda value: first(value) and second(value)


def _either(first: Check, second: Check) -> Check:
    return lambda value: first(value) or second(value)


def _undecided(value: Any) -> bool:
    return False


def _is_exact_float(value: Any) -> bool:
    if isinstance(value, float):  # also numpy.float64
        return isfinite(value)
    return type(value) is int and abs(value) <= _FLOAT_INTEGER_MAX


def _is_exact_tuple(checks: list[Check], value: Any) -> bool:
    is_complete = type(value) in (list, tuple) and len(value) == len(checks)
    return is_complete and all(map(operator.call, checks, value))


def _is_json(value: Any, depth: int = 0) -> bool:
    cls = type(value)
    if cls in _JSON_SCALARS:
        return True
    if cls is float:
        return isfinite(value)
    if depth == _UNTYPED_DEPTH_MAX:
        return False
    if cls is dict:
        return all(type(key) is str and _is_json(item, depth + 1) for key, item in value.items())
    return cls in (list, tuple) and all(_is_json(item, depth + 1) for item in value)
