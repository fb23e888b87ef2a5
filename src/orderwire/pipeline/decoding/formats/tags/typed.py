"""The readings of a payload that has its writer's schema, such as a ROS 2 message."""

from collections.abc import Sequence
from decimal import Decimal
from itertools import product
from typing import Any

import msgspec

from orderwire.pipeline.decoding.formats.tags.documents import LimitError, Numeral, at
from orderwire.pipeline.decoding.formats.tags.readings import TagMessage
from orderwire.pipeline.decoding.time_fields import SECOND, is_plausible
from orderwire.pipeline.decoding.values import UndecodableError, parse
from orderwire.records.schemas import Schema, SchemaError, jsonable
from orderwire.records.schemas.fields import Fit

UNDECODED = "(payload)"
"""The tag of a binary payload that the message's other readings do not hold completely."""


def read_typed(
    message: TagMessage, payload: bytes, definitions: Sequence[Schema], fit: Fit
) -> None:
    """Add a reading per leaf, with the first definition that fits best; or else the bytes."""
    fits = (Fit.EXACT, Fit.ESTIMATED) if len(definitions) > 1 else (fit,)
    for each, schema in product(fits, definitions):
        try:
            value, is_complete = _decoded(payload, schema, each)
        except (SchemaError, UndecodableError):
            continue
        try:
            message.add("", as_document(value))
        except (LimitError, RecursionError):
            message.readings.clear()
            break
        if not is_complete:
            message.readings_max += 1
            message.add_whole(UNDECODED, payload)
        message.finish(_stamp_of(value, message.recorded_us))
        return
    message.add_whole("", payload)
    message.finish()


def _decoded(payload: bytes, schema: Schema, fit: Fit) -> tuple[Any, bool]:
    return (parse(payload), True) if schema.encoding == "npy" else schema.reader()(payload, fit)


def as_document(value: Any) -> Any:
    """Convert a decoded value to what `documents.parse` returns. Bytes stay as they are."""
    match value:
        case None | bool() | str() | bytes():
            return value
        case int() | float() | Decimal():
            finite = jsonable(value)
            return finite if isinstance(finite, str) else Numeral(value)
        case dict():
            return {str(key): as_document(each) for key, each in value.items()}
        case list() | tuple():
            return [as_document(each) for each in value]
    return as_document(msgspec.to_builtins(jsonable(value)))


def _stamp_of(value: Any, recorded_us: int) -> int | None:
    match at(value, ("header", "stamp")) or at(value, ("stamp",)):
        case {"sec": int(seconds), "nanosec": int(nanoseconds)}:
            time_us = seconds * SECOND + nanoseconds // 1_000
            return time_us if is_plausible(time_us, recorded_us) else None
    return None
