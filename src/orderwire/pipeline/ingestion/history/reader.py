"""What the readers of all formats share: a line's topic, its time and its rows."""

import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import cache, lru_cache, partial

from msgspec.structs import replace

from orderwire.base.names import topic_name
from orderwire.pipeline.decoding.formats.tags.line_protocol import tag_of
from orderwire.pipeline.decoding.formats.tags.paths import TAG_CHARACTERS_MAX, is_name
from orderwire.pipeline.decoding.formats.tags.readings import TagMessage, TagReading, as_sent
from orderwire.pipeline.decoding.formats.tags.values import storable
from orderwire.pipeline.decoding.time_zones import zone_of
from orderwire.pipeline.ingestion.history.dialects import Dialect
from orderwire.pipeline.ingestion.history.entries import EntryContext
from orderwire.pipeline.ingestion.history.findings import LineError
from orderwire.pipeline.ingestion.history.options import ImportOptions
from orderwire.pipeline.ingestion.history.qualities import Qualities
from orderwire.pipeline.ingestion.history.templates import CACHE_SIZE, PLACEHOLDER, Lookup, TagNames
from orderwire.pipeline.ingestion.history.times import NO_TIME, RepeatedTime, TimeReader

Row = tuple[int, str, str, float | None, str | None, bytes | None, str | None, int | None]
"""Time, topic, tag, number, text, bytes, quality, and the arrival in ms if it has both times."""
Series = tuple[int, str, str, tuple[tuple[str, str], ...]]
"""Time, topic, and InfluxDB's measurement and tags."""
Field = tuple[str, float | None, str | None]
"""Name, number and text."""
_RETAINED = "it is a retained value of unknown age; mosquitto_sub -R leaves those out"
_FILE = "file"
_US_PER_MS = 1_000


class UntimedError(LineError):
    """Only some of a line's readings have a time."""

    def __init__(self, tag: str, rows: list[Row]) -> None:
        super().__init__(
            "only its readings with a time were imported, and not {}; name a time for the others "
            "with --time-field",
            tag,
        )
        self.rows = rows


@dataclass
class EntryReader(ABC):
    """Reads the entries of one file. The methods raise LineError."""

    options: ImportOptions
    dialect: Dialect
    file_stem: str
    now_us: int
    default_zone: str = ""
    """Applies if neither the options nor the table have a zone."""
    warnings: list[LineError] = field(default_factory=list)
    """The caller takes them after each entry."""

    def __post_init__(self) -> None:
        self.settings = self.options.tag_settings()
        self.placeholders: list[str] = PLACEHOLDER.findall(self.options.topic)
        self.tags = TagNames(self.options.tag)
        self.qualities = Qualities(self.options, self.warnings)
        self.has_rules = bool(self.options.tag) or self.qualities.is_given
        self.times_for = lru_cache(CACHE_SIZE)(self._times_for)
        self._times_in = cache(self._new_times)
        self._series_tag = lru_cache(CACHE_SIZE)(tag_of)

    @abstractmethod
    def read(self, context: EntryContext, text: str) -> list[Row]:
        """Return the readings of an entry."""

    def _times_for(self, topic: str, is_in_utc: bool = False) -> Callable[..., int]:
        """Return `TimeReader.read` for the zone of a topic."""
        given = zone_of(self.options.topic_zones, topic_name(topic)) or self.options.time_zone
        table_zone = self.settings.zone_for(topic) or self.default_zone
        return self._times_in(given or ("Z" if is_in_utc else ""), table_zone)

    def _new_times(self, given_zone: str, table_zone: str) -> Callable[..., int]:
        options = replace(self.options, time_zone=given_zone)
        times = TimeReader(options, self.now_us, self.warnings, table_zone)
        return lru_cache(CACHE_SIZE)(times.read)

    def topic_of(self, value_of: Lookup, own: str = "", device: str = "") -> str:
        """Return a line's topic, given its fields by name, and its own topic and device."""

        def filled(found: re.Match[str]) -> str:
            return self._required(value_of, "--topic", found[1])

        if self.placeholders:
            parts = [PLACEHOLDER.sub(filled, self.options.topic), own, device]
        else:
            parts = [own or self.options.topic, device]
        if not (topic := "/".join(filter(None, parts))):
            raise LineError("it names no topic; pass one, such as --topic plant/boiler")
        return checked_name(topic)

    def _required(self, value_of: Lookup, option: str, name: str) -> str:
        if value := value_of(name) or (self.file_stem if name == _FILE else ""):
            return value
        raise LineError(
            "it has no value for {} in " + option + "; check the spelling", f"{{{name}}}"
        )

    def renamed(self, row: Row, name: str, value_of: Lookup) -> Row:
        """Apply the option `tag` to a reading, given the name that it has in the file."""
        tag = self.tags.tag_of(name, partial(self._required, value_of, "--tag"))
        return (row[0], row[1], checked_name(tag), *row[3:]) if tag else row

    def completed(self, rows: list[Row], names: Sequence[str], value_of: Lookup) -> list[Row]:
        """Give a line's readings their tags and qualities. A quality's field is no reading.

        `names` are those that the readings have in the file.
        """
        qualities = self.qualities
        if not any(row[6] for row in rows):
            qualities.check_unused(tuple(names))
        if not self.has_rules:
            return rows
        stated = {}
        readings = []
        for name, row in zip(names, rows, strict=True):
            if qualities.is_field(name):
                stated[name.lower()] = as_sent(TagReading(name, row[3], row[4])) or ""
            else:
                readings.append((name, self.renamed(row, name, value_of)))
        if not qualities.is_given:
            return [row for _, row in readings]
        if not stated and (column := self.options.quality_field):  # such as an MQTT logger's
            stated[column.lower()] = value_of(column)
        is_stated = any(stated.values())
        completed: list[Row] = []
        for name, row in readings:
            own = stated.get(qualities.field_of(name), stated.get(qualities.field_of(row[2])))
            word = None if own is None and is_stated else qualities.word_of(own or "")
            completed.append((*row[:6], row[6] or word, row[7]))
        return completed

    def point_rows(self, point: Series, fields: list[Field], value_of: Lookup) -> list[Row]:
        """Return the readings of InfluxDB's fields. A tag with their quality is in no name."""
        time_us, topic, measurement, tags = point
        if self.options.quality_field:
            fields += [(name, None, text) for name, text in tags if self.qualities.is_field(name)]
            tags = tuple(each for each in tags if not self.qualities.is_field(each[0]))
        rows: list[Row] = []
        for name, number, text in fields:
            tag = checked_name(self._series_tag(measurement, tags, name))
            rows.append((time_us, topic, tag, number, text, None, None, None))
        return self.completed(rows, [name for name, _, _ in fields], value_of)

    def payload_rows(
        self, message: TagMessage, topic: str, received_us: int | None, value_of: Lookup
    ) -> list[Row]:
        """Return a payload's readings, by default at the time of its receipt."""
        rows: list[Row] = []
        untimed = []
        is_unknown = isinstance(received_us, RepeatedTime)
        received_ms = None if received_us is None or is_unknown else received_us // _US_PER_MS
        for each in message.readings:
            if (time_us := each.time_us or received_us) is None:
                untimed.append(each.tag)
            else:
                value = each.number, each.text, each.binary, each.quality
                rows.append((time_us, topic, each.tag, *value, each.time_us and received_ms))
        if not rows and message.is_replayed:
            raise LineError(_RETAINED)
        if not rows:
            raise LineError(NO_TIME)
        rows = self.completed(rows, [row[2] for row in rows], value_of)
        if untimed:
            raise UntimedError(untimed[0], rows)
        return rows


def checked_name(name: str) -> str:
    """Return a topic or a tag as it is stored. Raises LineError."""
    if not is_name(name):
        limit = f"1 to {TAG_CHARACTERS_MAX:,} characters"
        raise LineError("the topic or tag {} must have " + limit + "; correct it", name)
    return storable(name)
