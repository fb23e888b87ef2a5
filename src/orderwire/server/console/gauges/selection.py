"""Which fields of which topics `--gauge` selects."""

import json
import re
from collections.abc import Iterable
from contextlib import suppress
from functools import lru_cache
from typing import NamedTuple

from orderwire.base import LocalProtocolError
from orderwire.base.names import encode, is_name, overlap
from orderwire.pipeline.decoding.formats.tags.paths import WHOLE
from orderwire.pipeline.errors import OptionError
from orderwire.server.console.gauges.sparkplug import NodeTopic
from orderwire.server.console.numbers import parse_path

SERIES_MAX = 10_000
"""The default limit on pairs of a topic and a field."""
_CACHED_NAMES_MAX = 1 << 17
_WITH_VALUES = ("BIRTH", "DATA")
"""Selecting either of these Sparkplug topics selects both."""
_WILDCARDS = {"+": "*", "#": "**", "*": "*", "**": "**"}
_QUOTED = r'"(?:[^"\\]|\\.)*"'
_LABELS = r"\{(?:[^}\\]|\\.)*\}"
_FIELD = rf'(?:{_QUOTED}|{_LABELS}|[^",={{])+'
_TAG = re.compile(rf'(?:\[(?:[0-9]+|{_QUOTED})\]|{_LABELS}|[^"\[\]{{])+')
_GAUGE = re.compile(rf"(.+?)=({_FIELD}(?:,{_FIELD})*)")
"""A pattern may contain `=`, and quotes and braces any character."""


class GaugeField(NamedTuple):
    """A number in a payload."""

    path: str
    """As the user has written it."""
    tag: str
    steps: tuple[str | int, ...] | None
    """If the tag can also be read as a plain path."""
    marker: bytes
    """Bytes that every JSON payload with this field has, unless it escapes letters."""


class GaugeSelection:
    """The parsed values of `--gauge` and `--gauge-list`."""

    def __init__(self, gauges: Iterable[str], lists: Iterable[str] = ()) -> None:
        """Parse the values. Raises LocalProtocolError."""
        self.gauges = sorted(set(gauges))
        self.lists = list(map(_checked_list, lists))
        self._chosen = [_parsed(text) for text in self.gauges]
        self.fields = lru_cache(_CACHED_NAMES_MAX)(self._fields)
        """Return the selected fields of a topic."""
        self.ends_values = lru_cache(_CACHED_NAMES_MAX)(self._ends_values)

    def overlaps(self, pattern: str) -> bool:
        """Return whether a topic with this name or pattern may concern selected fields."""
        return any(
            overlap(own, pattern) or (is_sparkplug(own) and is_sparkplug(pattern))
            for own, _ in self._chosen
        )

    def _ends_values(self, topic: str) -> bool:
        """Return whether a topic has Sparkplug births or deaths that may end selected fields."""
        if (parsed := NodeTopic.parse(topic)) is None or parsed.kind not in ("BIRTH", "DEATH"):
            return False
        devices = [parsed._replace(level="D", name=f"{parsed.name}/*")] * (parsed.level == "N")
        names = [each.sibling(kind) for each in (parsed, *devices) for kind in _WITH_VALUES]
        return any(overlap(own, name) for own, _ in self._chosen for name in names)

    def _fields(self, topic: str) -> tuple[GaugeField, ...]:
        parsed = NodeTopic.parse(topic)
        if not is_name(topic) or (parsed and parsed.kind == "CMD"):
            return ()
        names = [topic]
        if parsed and parsed.kind in _WITH_VALUES:
            names = list(map(parsed.sibling, _WITH_VALUES))
        matching = (fields for own, fields in self._chosen for it in names if overlap(own, it))
        return tuple(dict.fromkeys(field for fields in matching for field in fields))


def is_sparkplug(topic: str) -> bool:
    """Return whether a topic is in Sparkplug's namespace."""
    return "/spBv1.0/" in f"/{topic}"


def _checked_list(text: str) -> str:
    from orderwire.pipeline.decoding.formats.tags.settings import TagList

    try:
        TagList.parse(text)
    except OptionError as error:
        raise LocalProtocolError(f"--gauge-list: {error}") from None
    return text


def _parsed(text: str) -> tuple[str, list[GaugeField]]:
    found = _GAUGE.fullmatch(text) if text.isprintable() else None
    paths = [path.strip() for path in re.findall(_FIELD, found[2])] if found else []
    if found is None or not all(paths):
        raise LocalProtocolError(
            f"--gauge {text!r}: expected PATTERN=FIELD, such as 'plant/#=celsius,motor.rpm', or "
            f"'plant/#={WHOLE}' for payloads that are a bare number"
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


def _field(path: str) -> GaugeField:
    try:
        steps = tuple(parse_path(path))
    except LocalProtocolError:
        tag = _tag(path)
        words = re.findall(r"[A-Za-z]+", tag.partition("\\")[0])
        return GaugeField(path, tag, steps=None, marker=words[-1].encode() if words else b"")
    keys = (step for step in reversed(steps) if isinstance(step, str))
    word = re.match(r"[A-Za-z0-9_]*", next(keys, ""))
    return GaugeField(path, path, steps, word[0].encode() if word else b"")


def _tag(text: str) -> str:
    if _TAG.fullmatch(text):
        return text
    if re.fullmatch(_QUOTED, text):
        with suppress(ValueError):
            return str(json.loads(text))
    raise LocalProtocolError(
        f"invalid field {text!r}; write it like pose.x or ranges[3], or put a whole tag in "
        "double quotes"
    )
