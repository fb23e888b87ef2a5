"""Chooses the JSON format of a type."""

from collections.abc import Callable
from functools import lru_cache
from typing import Any, Protocol

import msgspec

from orderwire.records.schemas import json_schema
from orderwire.records.schemas.python_types.classes import class_of, is_model, members_of
from orderwire.records.schemas.python_types.structs import (
    NativeFormat,
    UntaggedUnionFormat,
    is_tagged,
)


class JsonFormat(Protocol):
    """Converts the values of one type. `encode` does not check that they survive."""

    encode: Callable[[Any], bytes]
    decode: Callable[[bytes], Any]

    def json_schema(self) -> dict[str, Any]:
        """Describe the payloads. Raises TypeError and ValueError."""


@lru_cache(4_096)
def format_of(kind: Any) -> JsonFormat:
    """Return a type's format. Raises TypeError, and NameError for an unresolved annotation."""
    members = members_of(kind)
    if any(map(is_model, members)):
        if not all(map(is_model, members)):
            raise TypeError("a union with a pydantic model may hold only pydantic models")
        from orderwire.records.schemas.python_types.models import ModelFormat  # imports pydantic

        return ModelFormat(kind)
    if len(members) == 1 or all(is_tagged(class_of(each)) for each in members):
        return NativeFormat(kind)
    return UntaggedUnionFormat(members)


def name_of(kind: Any) -> str:
    """Return the name of a type's schema, such as `DepositOrWithdraw` for a union."""
    return "Or".join(sorted(each.__name__ for each in members_of(kind)))


def schema_definition(kind: Any) -> bytes:
    """Return a type's JSON Schema. Raises TypeError and ValueError."""
    document = format_of(kind).json_schema()
    if len(members_of(kind)) > 1:
        document |= {"title": name_of(kind), json_schema.UNION_KEYWORD: True}
    return msgspec.json.encode(document)
