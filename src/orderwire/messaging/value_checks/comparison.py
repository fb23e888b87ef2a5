"""Compares a written value with what readers would decode.

`==` does not suffice: a class may ignore fields in it or lack it, and a conversion to the declared
type, such as of a tuple to a list, loses nothing. Messages name no values, which may be secrets.
"""

import dataclasses
import math
from collections import deque
from collections.abc import Iterable, Mapping
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from itertools import count
from numbers import Real
from types import NoneType
from typing import Any, TypeAlias
from uuid import UUID

import msgspec
from msgspec import UNSET, inspect

from orderwire.base.imported import imported, is_instance_of
from orderwire.records.schemas.python_types.classes import is_model

_SCALARS = frozenset({NoneType, bool, int, float, str, bytes, date, datetime, Decimal, UUID})
_WRITTEN_AS_TEXT = (date, time, timedelta, Decimal, UUID)
_SETS = (set, frozenset)
_COLLECTIONS = (list, tuple, deque, *_SETS)

_Parts: TypeAlias = Iterable[tuple[Any, Any, Any]]
"""The name, key or index of each part, with its written and its received value."""
_Path: TypeAlias = "tuple[_Path, Any, Any] | None"
"""The path of the parent, the received parent, and the name, key or index in it."""


class _Key(msgspec.Struct):
    """In a path: a dictionary's key itself, rather than its value."""

    key: Any


def require_whole(written: Any, received: Any) -> None:
    """Raise ValueError if `received` lacks or changes any part of `written`."""
    pending: list[tuple[Any, Any, _Path]] = [(written, received, None)]
    seen = {}  # attributes that are not sent may form a cycle; the values keep the ids in use
    while pending:
        written, received, path = pending.pop()
        if (ids := (id(written), id(received))) in seen:
            continue
        seen[ids] = written, received
        if (parts := _parts(written, received, path)) is None:
            raise ValueError(_describe(written, received, path))
        for step, ours, theirs in parts:
            if type(ours) is not type(theirs) or type(ours) not in _SCALARS or ours != theirs:
                pending.append((ours, theirs, (path, received, step)))


def _parts(written: Any, received: Any, path: _Path) -> _Parts | None:
    """Return the parts of two values that remain to be compared, or None if the values differ."""
    if type(written) is msgspec.Raw or type(received) is msgspec.Raw:
        return _parts(_parsed(written), _parsed(received), path)
    ours = _fields(written)
    theirs = _fields(received)
    if ours is not None and theirs is not None:
        return _by_key(ours, theirs) if type(written) is type(received) else None
    if ours is not None and not _is_declared(path):
        return None
    if isinstance(written, _COLLECTIONS) and isinstance(received, _COLLECTIONS):
        return _items(written, received, path)
    if ours is not None:
        return _by_key(_json_keys(written, ours), received) if type(received) is dict else None
    if isinstance(written, Mapping):
        if theirs is not None:
            return _by_key(written, _json_keys(received, theirs))
        return _entries(written, received) if isinstance(received, Mapping) else None
    return () if _is_same_scalar(written, received, path) else None


def _parsed(value: Any) -> Any:
    return msgspec.json.decode(value) if type(value) is msgspec.Raw else value


def _fields(value: Any) -> dict[str, Any] | None:
    if (names := _field_names(value.__class__)) is None:
        return None
    fields = {name: getattr(value, name, UNSET) for name in names}
    if extra := getattr(value, "__pydantic_extra__", None):
        fields |= extra
    return fields


@lru_cache(4_096)
def _field_names(cls: Any) -> tuple[str, ...] | None:
    if issubclass(cls, msgspec.Struct):
        return tuple(cls.__struct_fields__)
    if is_model(cls):
        return (*cls.model_fields, *cls.__private_attributes__)
    if dataclasses.is_dataclass(cls):
        return tuple(field.name for field in dataclasses.fields(cls))
    if hasattr(cls, "__attrs_attrs__"):
        return tuple(field.name for field in cls.__attrs_attrs__)
    return getattr(cls, "_fields", None) if issubclass(cls, tuple) else None


def _json_keys(record: Any, fields: dict[str, Any]) -> dict[str, Any]:
    """Return a record's fields as the dictionary that can take its place."""
    if not isinstance(record, msgspec.Struct):
        return fields
    config = record.__struct_config__
    renamed = {each.encode_name: fields[each.name] for each in msgspec.structs.fields(record)}
    return renamed if config.tag_field is None else renamed | {config.tag_field: config.tag}


def _by_key(written: Mapping[Any, Any], received: Mapping[Any, Any]) -> _Parts:
    return [(key, item, received.get(key, UNSET)) for key, item in written.items()]


def _entries(written: Mapping[Any, Any], received: Mapping[Any, Any]) -> _Parts | None:
    if len(received) > len(written):
        return None
    if len(received) < len(written) or written.keys() == received.keys():
        return _by_key(written, received)
    # The keys were converted, which keeps their order.
    keys = zip(map(_Key, written), written, received, strict=True)
    return [*zip(written, written.values(), received.values(), strict=True), *keys]


def _items(written: Any, received: Any, path: _Path) -> _Parts | None:
    if len(written) != len(received):
        return None
    if isinstance(received, _SETS):
        if written == received:
            equals = {each: each for each in received}
            return zip(count(), written, map(equals.get, written))
        return zip(count(), sorted(written, key=_sort_key), sorted(received, key=_sort_key))
    if isinstance(written, _SETS) and not _is_declared(path):
        return None
    if _SCALARS.issuperset(map(type, written)) and written == received:
        return ()
    return zip(count(), written, received)


def _sort_key(item: Any) -> bytes:
    return msgspec.json.encode(item, enc_hook=repr)


def _is_same_scalar(written: Any, received: Any, path: _Path) -> bool:
    if (ndarray := imported("numpy", "ndarray")) is not None:
        if isinstance(written, ndarray) or isinstance(received, ndarray):
            array_equal = imported("numpy", "array_equal")
            return bool(array_equal(written, received))  # a model's own serializer
        if is_instance_of(written, "numpy", "generic"):
            written = written.item()
    if type(written) is memoryview:
        written = written.tobytes()
    if written == received or (written != written and received != received):
        return True
    if isinstance(written, datetime) and isinstance(received, datetime):
        # In the hour that daylight saving repeats, times of different zones are never equal.
        return written.isoformat() == received.isoformat()
    if not _is_declared(path):
        return False
    if written is UNSET:  # it selects the field's default
        return True
    return _is_json_form(written, received) or _is_json_form(received, written)


def _is_json_form(plain: Any, rich: Any) -> bool:
    """Return whether a string or number represents an enum member, a time, a decimal or a UUID."""
    if isinstance(rich, Enum):
        return bool(rich.value == plain)
    if not (isinstance(rich, _WRITTEN_AS_TEXT) and isinstance(plain, str | float)):
        return False
    return bool(msgspec.convert(plain, type(rich)) == rich)


def _is_declared(path: _Path) -> bool:
    """Return whether the enclosing field has a full type, which is then what readers expect."""
    while path is not None:
        path, parent, step = path
        if _field_names(parent.__class__) is not None:
            return step in _declared_fields(parent.__class__)
    return False


@lru_cache(4_096)
def _declared_fields(cls: Any) -> set[str]:
    """Return the names of a class's fields that have a full type.

    A pydantic model has none, because it converts its fields when it is created.
    """
    try:
        fields = getattr(inspect.type_info(cls), "fields", ())
    except (TypeError, NameError):  # a class that only pydantic can convert
        return set()
    return {field.name for field in fields if not _holds_any(field.type, set())}


def _holds_any(info: inspect.Type, seen: set[int]) -> bool:
    inner: Iterable[inspect.Type]
    match info:
        case inspect.Metadata(type=item) | inspect.CollectionType(item_type=item):
            inner = [item]
        case inspect.UnionType(types=items) | inspect.TupleType(item_types=items):
            inner = items
        case inspect.DictType():
            inner = info.key_type, info.value_type
        case inspect.TypedDictType() if id(info) not in seen:
            seen.add(id(info))
            inner = [field.type for field in info.fields]
        case _:
            return isinstance(info, inspect.AnyType | inspect.CustomType)
    return any(_holds_any(each, seen) for each in inner)


def _describe(written: Any, received: Any, path: _Path) -> str:
    subject = f"the {type(written).__name__} at `{_path_text(path)}`"
    if received is UNSET:
        return f"{subject} would not arrive; declare it in the type, or remove it"
    if received is None and isinstance(written, Real) and not math.isfinite(written):
        return f"{subject} is {written}, which JSON writes as null; write None or a finite number"
    if type(written) is type(received):
        return (
            f"{subject} would arrive with another value; it must not be excluded, private or "
            "secret, and decoding (validators, __post_init__) must not change it"
        )
    remedy = "declare its type there, or convert it before writing"
    if _fields(written) is not None and _fields(received) is not None:
        members = (
            "models with a Literal field each" if is_model(type(written)) else "tagged structs"
        )
        remedy = f"write the declared class, or declare a union of {members}"
    return f"{subject} would arrive as {type(received).__name__}; {remedy}"


def _path_text(path: _Path) -> str:
    steps = []
    while path is not None:
        path, parent, step = path
        if isinstance(step, _Key):
            steps.append(f"[key {step.key!r:.40}]")
        else:
            steps.append(f"[{step!r:.40}]" if _fields(parent) is None else f".{step}")
    return "$" + "".join(reversed(steps))
