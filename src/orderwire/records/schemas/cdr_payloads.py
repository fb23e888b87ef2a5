"""Decides whether a CDR payload is a message of a type.

ROS 2 ignores the bytes after the last field. Without a type hash, however, they are often the only
sign of a wrong definition, so they must have the length that ROS 2 gives them.
"""

import struct
from collections.abc import Callable, Iterator
from functools import cache
from typing import Any, NamedTuple

import numpy as np
from rosbags.interfaces import Nodetype
from rosbags.serde import SerdeError

from orderwire.records.schemas import wide_strings
from orderwire.records.schemas.fields import Fit, SchemaError

ROOT = "generated/msg/Root"
"""The message's name in a type store."""
STRING = "generated/msg/String"
WSTRING = "generated/msg/WString"
"""These two name the strings that rosbags reads as sequences."""
_HEADER_BYTES = 4
_BODY_START = 0
"""Positions count from the end of the header."""
PADDING_MAX = 3
_MISFIT = (SerdeError, struct.error, ValueError)


class Strings(NamedTuple):
    """How a type store reads strings."""

    wide: wide_strings.SequenceLayout = wide_strings.ROS
    to_text: Callable[[Any], str] | None = None
    """Converts the bytes of a `string`. By default, they must be terminated UTF-8."""


def _any_text(units: Any) -> str:
    """Decode a CDR string that may lack its terminator, or be invalid UTF-8.

    Fast CDR needs no terminator. Invalid bytes are escaped, so that their number is known.
    """
    return bytes(units).removesuffix(b"\0").decode(errors="surrogateescape")


def _terminated_text(units: Any) -> str:
    if not len(units) or units[-1]:
        raise ValueError("a string lacks its terminator")
    return _any_text(units)


class Payloads:
    """Reads the payloads of one type, given a function that builds its type stores."""

    def __init__(self, store_for: Callable[[Strings], Any]) -> None:
        self._store_for = cache(store_for)
        self._store = self._store_for(Strings())
        self._is_wide = WSTRING in self._store.types

    def read(self, payload: bytes, fit: Fit) -> tuple[Any, bool]:
        """See `Codec.read`."""
        if len(payload) < _HEADER_BYTES or payload[0] or payload[1] > 1:
            raise SchemaError("invalid or unsupported CDR encapsulation")
        first_fit = fit
        if self._is_wide:  # only a payload's length shows how its writer encodes a `wstring`
            payload = payload[: max(_HEADER_BYTES, len(payload) - (payload[3] & PADDING_MAX))]
            first_fit = Fit.ESTIMATED if fit is Fit.VERIFIED else fit
        try:
            message, is_complete = _read(self._store, payload, first_fit)
        except _MISFIT:
            if found := self._read_unusual(payload, fit):
                return found
            raise
        return message, is_complete or fit is Fit.VERIFIED

    def _read_unusual(self, payload: bytes, fit: Fit) -> tuple[Any, bool] | None:
        for strings, own_fit in self._alternatives(payload, fit):
            try:
                message, is_complete = _read(self._store_for(strings), payload, own_fit)
            except _MISFIT:
                continue
            return (_repaired(message), False) if strings.to_text else (message, is_complete)
        return None

    def _alternatives(self, payload: bytes, fit: Fit) -> Iterator[tuple[Strings, Fit]]:
        if self._is_wide:
            for layout in wide_strings.layouts(little_endian=bool(payload[1]))[1:]:
                yield Strings(layout), Fit.EXACT
            if fit is Fit.VERIFIED:
                yield Strings(), fit
        if fit is not Fit.EXACT:
            to_text = _any_text if fit is Fit.VERIFIED else _terminated_text
            yield Strings(wide_strings.REPAIRED_ROS, to_text), fit


def without_spare_bytes(store: Any, payload: bytes) -> bytes:
    """Return a payload without the bytes that ROS 2 has left after its last field."""
    try:
        message, body, end = _deserialized(store, payload)
    except Exception:  # rosbags raises many kinds, and such a payload stays as it is
        return payload
    if len(body) - end > PADDING_MAX and _has_estimated_size(store, message, body):
        return payload[: _HEADER_BYTES + end]
    return payload


def _deserialized(store: Any, payload: bytes) -> tuple[Any, memoryview, int]:
    """Return the message, the payload without its header, and where the message ends in that."""
    root = store.get_msgdef(ROOT)
    deserialize = root.deserialize_cdr_le if payload[1] else root.deserialize_cdr_be
    body = memoryview(payload)[_HEADER_BYTES:]
    message, end = deserialize(body, _BODY_START, root.cls, store)
    return message, body, end


def _read(store: Any, payload: bytes, fit: Fit) -> tuple[Any, bool]:
    message, body, end = _deserialized(store, payload)
    if len(body) - end <= PADDING_MAX or fit is Fit.VERIFIED:
        return message, True
    if fit is Fit.ESTIMATED and _has_estimated_size(store, message, body):
        return message, not any(body[end:])
    raise SchemaError(f"{len(body) - end} bytes follow its last field")


def _has_estimated_size(store: Any, message: Any, body: memoryview) -> bool:
    estimate = _estimated_end(store, (Nodetype.NAME, ROOT), message, _BODY_START)
    return len(body) in (estimate, _aligned(estimate, 4))


def _estimated_end(store: Any, description: Any, value: Any, start: int) -> int:
    """Return where a value ends for `get_serialized_size` of rosidl_typesupport_fastrtps.

    `rmw_serialize` returns an uninitialized buffer of that size. Unlike the serializer, the
    estimate aligns the items of an empty sequence, and counts a terminator for a `wstring`.
    """
    node, argument = description
    if argument == WSTRING:
        return _aligned(start, 4) + 4 + 4 * (len(wide_strings.ros_units(value)) + 1)
    if isinstance(value, str):
        return _aligned(start, 4) + 4 + len(value.encode(errors="surrogateescape")) + 1
    if node == Nodetype.BASE:
        return _numbers_end(argument[0], 1, start)
    end = start
    if node == Nodetype.NAME:
        fields = store.fielddefs[argument][1]
        for (_, field), each in zip(fields, value.values() or [0], strict=True):
            end = _estimated_end(store, field, each, end)
        return end
    if node == Nodetype.SEQUENCE:
        end = _aligned(start, 4) + 4
    item = argument[0]
    if item[0] == Nodetype.BASE and item[1][0] != "string":
        return _numbers_end(item[1][0], len(value), end)
    for each in value:
        end = _estimated_end(store, item, each, end)
    return end


def _numbers_end(kind: str, count: int, start: int) -> int:
    size = np.dtype(kind).itemsize
    return _aligned(start, size) + count * size


def _aligned(position: int, size: int) -> int:
    return position + -position % size


def _repaired(value: Any) -> Any:
    """Replace the escaped bytes of all strings with U+FFFD, as rclpy does."""
    match value:
        case str():
            return value.encode(errors="surrogateescape").decode(errors="replace")
        case dict():
            return {name: _repaired(each) for name, each in value.items()}
        case list():
            return [_repaired(each) for each in value]
    return value
