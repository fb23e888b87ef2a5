"""The user's settings for reading payloads as tags."""

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import NamedTuple, Self

from orderwire.base.names import topic_name
from orderwire.pipeline.decoding.formats.tags.paths import member
from orderwire.pipeline.decoding.formats.tags.usual_times import usual_fields
from orderwire.pipeline.decoding.formats.tags.values import GOOD
from orderwire.pipeline.decoding.kinds import Notation
from orderwire.pipeline.decoding.time_zones import zone_of
from orderwire.pipeline.errors import OptionError

Keys = tuple[str, ...]


class TagList(NamedTuple):
    """Where a payload has a list of readings, and where each reading has its parts."""

    name: Keys
    value: Keys
    path: Keys = ()
    time: Keys = ()
    quality: Keys = ()
    good: tuple[str, ...] = GOOD

    @classmethod
    def parse(cls, text: str) -> Self:
        """Read a value of `--tag-list`. Raises OptionError."""
        parts: dict[str, Keys] = {}
        for setting in text.split(","):
            name, _, value = map(str.strip, setting.partition("="))
            if name not in cls._fields:
                raise _invalid(text, f"{name!r} is not one of {', '.join(cls._fields)}")
            if name in parts:
                raise _invalid(text, f"it has {name} twice")
            parts[name] = tuple(value.lower().split("|") if name == "good" else value.split("."))
            if not all(parts[name]) or "[" in value:
                raise _invalid(text, f"{name} cannot be {value!r}")
        if not {"name", "value"} <= parts.keys():
            raise _invalid(text, "it needs both name and value")
        return cls(**parts)


def _invalid(text: str, problem: str) -> OptionError:
    return OptionError(
        f"invalid tag list {text!r}: {problem}; write it like "
        "path=data.points,name=id,value=val,time=ts,quality=q,good=192"
    )


@dataclass(frozen=True, kw_only=True)
class TagSettings:
    """The settings for reading payloads as tags.

    `ingest_table` documents the options from which these come.
    """

    time_fields: tuple[str, ...] = ()
    has_usual_times: bool = True
    """Whether the usual time fields count after `time_fields`. An empty name turns them off."""
    time_zone: str = ""
    topic_zones: tuple[str, ...] = ()
    epoch_units: Mapping[str, str] = field(default_factory=dict)
    decimal_comma: bool = False
    charset: str = ""
    lists: tuple[TagList, ...] = ()
    time_reader: Callable[[str, str], int] | None = None
    """An import's stricter rules for a time, given its text and unit. Its errors are passed on."""

    @classmethod
    def of(cls, notation: Notation | None) -> Self:
        """Take the settings as a table remembers them. Raises OptionError."""
        notation = notation or Notation()
        return cls(
            time_fields=tuple(filter(None, notation.time_fields)),
            has_usual_times="" not in notation.time_fields,
            time_zone=notation.time_zone,
            topic_zones=notation.topic_zones,
            epoch_units=dict(notation.epoch_units),
            decimal_comma=notation.decimal_comma,
            charset=notation.charset,
            lists=tuple(map(TagList.parse, filter(None, notation.tag_lists))),
        )

    @cached_property
    def time_tags(self) -> dict[str, str]:
        """The time fields by their tags, the preferred one first. `a.b` may also be one key."""
        return {tag: name for name in self.time_fields for tag in (name, member("", name))}

    def usual_times(self, tags: Collection[str]) -> list[str]:
        """Return the usual time fields among some tags, the preferred one first."""
        found = usual_fields(tags) if self.has_usual_times else ()
        return [tag for tag in found if tag not in self.time_tags]

    def zone_for(self, topic: str) -> str:
        """Return the time zone of a topic, as its publisher spelt it."""
        own = zone_of(self.topic_zones, topic_name(topic)) if self.topic_zones else ""
        return own or self.time_zone

    def for_topic(self, topic: str) -> Self:
        """Return the settings in which `time_zone` is that of this topic."""
        zone = self.zone_for(topic)
        return self if zone == self.time_zone else replace(self, time_zone=zone)

    def unit_of(self, name: str) -> str:
        """Return the unit of a time field's numbers, or "" if their size decides."""
        return self.epoch_units.get(name) or self.epoch_units.get("", "")
