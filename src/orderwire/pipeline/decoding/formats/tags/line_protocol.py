"""InfluxDB's line protocol: `MEASUREMENT[,TAG=VALUE...] FIELD=VALUE[,...] [TIME]`."""

import re
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from orderwire.pipeline.decoding.formats.tags.documents import LimitError
from orderwire.pipeline.decoding.formats.tags.paths import is_name, member, with_labels
from orderwire.pipeline.decoding.formats.tags.readings import TagMessage
from orderwire.pipeline.decoding.formats.tags.values import bare_value

TIME = "time"
"""The name of a line's timestamp. InfluxDB forbids a field of this name."""
_NAME = r"(?:\\[ ,=]|[^ ,=\x00-\x1f])++"
_VALUE = (
    r'"(?:[^"\\]|\\[\s\S])*+"|-?\d++[iu]|[-+]?(?:\d++\.?\d*+|\.\d++)(?:[eE][-+]?\d++)?'
    r"|(?i:true|false|t|f|[-+]?(?:nan|inf))"
)
_TAG = re.compile(rf",({_NAME})=({_NAME})")
_FIELD = re.compile(rf"({_NAME})=({_VALUE})", re.ASCII)
_LINE = re.compile(
    rf"(?P<measurement>{_NAME})(?P<tags>(?:,{_NAME}={_NAME})*) ++"
    rf"(?P<fields>{_NAME}=(?:{_VALUE})(?:,{_NAME}=(?:{_VALUE}))*)"
    r"(?: ++(?P<time>-?\d++))?[ \t\r]*+(?:\n|\Z)",
    re.ASCII,
)
_BLANK = re.compile(r"(?:\s+|#[^\n]*)*", re.ASCII)
_ESCAPED_IN_NAME = re.compile(r"\\([ ,=])")
_ESCAPED_IN_STRING = re.compile(r'\\(["\\])')
_SHOWN_MAX = 80


class Point(NamedTuple):
    """A line, without its escapes. The values are those of a document."""

    measurement: str
    tags: list[tuple[str, str]]
    fields: list[tuple[str, str | bool | None]]
    time: str | None


def points(text: str) -> Iterator[Point]:
    """Parse lines, and skip comments. Raises ValueError at the first invalid line."""
    position = 0
    while (blank := _BLANK.match(text, position)) and (position := blank.end()) < len(text):
        if (line := _LINE.match(text, position)) is None:
            raise ValueError(f"invalid line protocol: {text[position : position + _SHOWN_MAX]!r}")
        yield Point(
            _name(line["measurement"]),
            [(_name(key), _name(value)) for key, value in _TAG.findall(line["tags"])],
            [(_name(key), _value(value)) for key, value in _FIELD.findall(line["fields"])],
            line["time"],
        )
        position = line.end()


def _name(escaped: str) -> str:
    return _ESCAPED_IN_NAME.sub(r"\1", escaped) if "\\" in escaped else escaped


def _value(sent: str) -> str | bool | None:
    if sent.startswith('"'):
        return _ESCAPED_IN_STRING.sub(r"\1", sent[1:-1])
    if sent in ("t", "T", "f", "F"):
        return sent in ("t", "T")
    return bare_value(sent.rstrip("iu"))


def tag_of(measurement: str, tags: Iterable[tuple[str, str]], field: str) -> str:
    """Return the tag of a series, such as `cpu.idle{core=0,host=a}`."""
    return with_labels(member(member("", measurement), field), tags)


def read(message: TagMessage, text: str) -> None:
    """Add a reading per field. Raises ValueError and LimitError."""
    for point in points(text):
        add_point(message, point)


def add_point(message: TagMessage, point: Point) -> None:
    """Add a reading per field of one line. Raises LimitError."""
    time_us = message.time_of(TIME, point.time, message.settings.unit_of(TIME))
    if point.time and time_us is None:
        point.fields.append((TIME, bare_value(point.time)))
    for field, value in point.fields:
        if not is_name(tag := tag_of(point.measurement, point.tags, field)):
            raise LimitError
        message.add_whole(tag, value, time_us)
