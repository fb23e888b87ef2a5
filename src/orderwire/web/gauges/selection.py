"""Which fields of which topics `--gauge` selects."""

import re
from collections.abc import Iterable
from functools import lru_cache
from typing import NamedTuple

from orderwire.kernel import LocalProtocolError
from orderwire.kernel.names import encode, is_name, overlap
from orderwire.web.numbers import WHOLE_VALUE, parse_path

SERIES_MAX = 10_000
"""The default limit on pairs of a topic and a field."""
_CACHED_NAMES_MAX = 1 << 17
_WILDCARDS = {"+": "*", "#": "**", "*": "*", "**": "**"}
_FIELD = r'(?:"(?:[^"\\]|\\.)*"|[^",=])+'
_GAUGE = re.compile(rf"(.+?)=({_FIELD}(?:,{_FIELD})*)")
"""A pattern may contain `=`, and a quoted key any character."""


class Field(NamedTuple):
    """A number in a payload."""

    path: str
    steps: tuple[str | int, ...]
    marker: bytes
    """Bytes that every JSON payload with this field has, unless it escapes letters."""


class Selection:
    """The parsed values of `--gauge`."""

    def __init__(self, gauges: Iterable[str]) -> None:
        """Raises LocalProtocolError."""
        self.gauges = sorted(set(gauges))
        self._chosen = [_parsed(text) for text in self.gauges]
        self.fields = lru_cache(_CACHED_NAMES_MAX)(self._fields)
        """Return the selected fields of a topic."""

    def overlaps(self, pattern: str) -> bool:
        """Return whether a topic with this name or pattern may have selected fields."""
        return any(overlap(own, pattern) for own, _ in self._chosen)

    def _fields(self, topic: str) -> tuple[Field, ...]:
        if not is_name(topic):
            return ()
        matching = (fields for pattern, fields in self._chosen if overlap(pattern, topic))
        return tuple(dict.fromkeys(field for fields in matching for field in fields))


def _parsed(text: str) -> tuple[str, list[Field]]:
    found = _GAUGE.fullmatch(text) if text.isprintable() else None
    paths = [path.strip() for path in re.findall(_FIELD, found[2])] if found else []
    if found is None or not all(paths):
        raise LocalProtocolError(
            f"--gauge {text!r}: expected PATTERN=FIELD, such as 'plant/#=celsius,motor.rpm', or "
            f"'plant/#={WHOLE_VALUE}' for payloads that are a bare number"
        )
    try:
        return "/".join(map(_level, found[1].split("/"))), list(map(_field, paths))
    except LocalProtocolError as error:
        raise LocalProtocolError(f"--gauge {text!r}: {error}") from None


def _level(level: str) -> str:
    """Accept a level of a pattern as MQTT or as Orderwire spells it."""
    if level in _WILDCARDS:
        return _WILDCARDS[level]
    if "*" in level or "#" in level:
        raise LocalProtocolError(f"a wildcard must be a whole level, unlike in {level!r}")
    return level if is_name(level) else encode(level)


def _field(path: str) -> Field:
    steps = parse_path(path)
    keys = (step for step in reversed(steps) if isinstance(step, str))
    word = re.match(r"[A-Za-z0-9_]*", next(keys, ""))
    return Field(path, tuple(steps), word[0].encode() if word else b"")
