"""Takes a declared type apart, without importing optional libraries."""

import dataclasses
from types import UnionType
from typing import Annotated, Any, Union, get_args, get_origin

import msgspec

from orderwire.base.imported import imported


def members_of(kind: Any) -> list[Any]:
    """Return the members of a union, or else the type itself, without annotations and aliases."""
    if type(kind).__name__ == "TypeAliasType":  # of typing or typing_extensions
        return members_of(kind.__value__)
    if get_origin(kind) is Annotated:
        return members_of(get_args(kind)[0])
    if get_origin(kind) in (Union, UnionType):
        return [member for each in get_args(kind) for member in members_of(each)]
    return [kind]


def class_of(kind: Any) -> Any:
    """Return a type without its generic arguments."""
    return get_origin(kind) or kind


def is_model(cls: Any) -> bool:
    """Return whether this is a pydantic model class."""
    base = imported("pydantic.main", "BaseModel")
    return base is not None and isinstance(cls, type) and issubclass(cls, base)


def is_typed_dict(cls: Any) -> bool:
    """Return whether a class is a TypedDict.

    Unlike `typing.is_typeddict`, this also recognises those of typing_extensions.
    """
    return isinstance(cls, type) and issubclass(cls, dict) and hasattr(cls, "__total__")


def is_message_class(cls: Any) -> bool:
    """Return whether a topic can carry this class as JSON."""
    return isinstance(cls, type) and (
        issubclass(cls, msgspec.Struct)
        or dataclasses.is_dataclass(cls)
        or is_typed_dict(cls)
        or is_model(cls)
    )
