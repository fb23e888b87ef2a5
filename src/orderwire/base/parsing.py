"""Decoding of untrusted input, with one exception type for all malformed data.

msgspec raises its own errors for most of what it cannot read, UnicodeDecodeError for text that is
not UTF-8, and RecursionError for nesting, also inside of fields that it skips.
"""

from collections.abc import Callable
from typing import TypeVar

import msgspec

from orderwire.base.errors import RemoteProtocolError

UNREADABLE = (msgspec.MsgspecError, UnicodeDecodeError, RecursionError)  # noqa: TID251
"""The exceptions that a msgspec decoder raises for malformed input."""

_Data = TypeVar("_Data")
_Read = TypeVar("_Read")


def parsed(
    decode: Callable[[_Data], _Read],
    data: _Data,
    what: str,
    fault: type[Exception] = RemoteProtocolError,
) -> _Read:
    """Decode `data`. Raises `fault("what: why")` if it is malformed."""
    try:
        return decode(data)
    except UNREADABLE as error:
        why = "nested too deeply" if isinstance(error, RecursionError) else error
        raise fault(f"{what}: {why}") from None
