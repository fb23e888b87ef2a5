"""Parsing helpers shared by all test vector formats."""

from collections.abc import Iterator, Mapping
from typing import Any, TypeAlias, TypeVar

import msgspec

REMARKS = frozenset(("note", "comment", "why", "about", "source"))
"""Keys whose string values are comments, at any depth."""

Checks: TypeAlias = Iterator[str | None]
"""One per check: None, or why it failed."""

T = TypeVar("T")


class VectorError(ValueError):
    """The file is not a valid test vector in any documented format."""


def equal(what: str, found: Any, expected: Any) -> str | None:
    """Return the outcome of one check."""
    return None if found == expected else f"{what} is {found}, expected {expected}"


def without_remarks(raw: Any) -> Any:
    """Return `raw` without comment keys. Non-string values, such as a `source` id, are kept."""
    if isinstance(raw, Mapping):
        return {
            key: without_remarks(value)
            for key, value in raw.items()
            if not (key in REMARKS and isinstance(value, str))
        }
    return [without_remarks(each) for each in raw] if isinstance(raw, list) else raw


def _is_text(value: Any) -> bool:
    lines = value if isinstance(value, list) else [value]
    return all(isinstance(each, str) for each in lines)


def read(raw: Any, form: type[T], what: str) -> T:
    """Convert `raw` to `form`; `what` names the value in errors. Raises VectorError."""
    try:
        return msgspec.convert(raw, form)
    except msgspec.ValidationError as error:
        raise VectorError(f"malformed {what}: {error}") from error


def check_keys(raw: Mapping[str, Any], known: frozenset[str]) -> None:
    """Reject unknown top-level keys, unless their values are text. Raises VectorError."""
    odd = sorted(key for key in set(raw) - known if not _is_text(raw[key]))
    if odd:
        raise VectorError(f"unknown keys: {', '.join(odd)}")
