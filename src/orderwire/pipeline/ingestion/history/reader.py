"""What the readers of all formats share: a line's topic, its time and its rows."""

import re
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import lru_cache

from orderwire.pipeline.decoding.formats.tags.paths import TAG_CHARACTERS_MAX, is_name
from orderwire.pipeline.decoding.formats.tags.readings import Message
from orderwire.pipeline.decoding.formats.tags.values import storable
from orderwire.pipeline.ingestion.history.dialects import Dialect
from orderwire.pipeline.ingestion.history.entries import Context
from orderwire.pipeline.ingestion.history.findings import LineError
from orderwire.pipeline.ingestion.history.options import ImportOptions
from orderwire.pipeline.ingestion.history.times import NO_TIME, TimeReader

Row = tuple[int, str, str, float | None, str | None, bytes | None, str | None]
"""Time, topic, tag, number, text, bytes and quality."""
CACHE_SIZE = 16_384
_PLACEHOLDER = re.compile(r"\{([^{}]+)\}")
_FILE = "file"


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
class Reader(ABC):
    """Reads the entries of one file. The methods raise LineError."""

    options: ImportOptions
    dialect: Dialect
    file_stem: str
    now_us: int
    warnings: list[LineError] = field(default_factory=list)
    """The caller takes them after each entry."""

    def __post_init__(self) -> None:
        self.settings = self.options.tag_settings()
        self.placeholders: list[str] = _PLACEHOLDER.findall(self.options.topic)
        times = TimeReader(self.options, self.now_us, self.warnings)
        self.time_of = lru_cache(CACHE_SIZE)(times.read)

    @abstractmethod
    def read(self, context: Context, text: str) -> list[Row]:
        """Return the readings of an entry."""

    def topic_of(self, value_of: Callable[[str], str], own: str = "", device: str = "") -> str:
        """Return a line's topic, given its fields by name, and its own topic and device."""

        def filled(found: re.Match[str]) -> str:
            if value := value_of(found[1]) or (self.file_stem if found[1] == _FILE else ""):
                return value
            raise LineError("it has no value for {} in --topic; check the spelling", found[0])

        if self.placeholders:
            parts = [_PLACEHOLDER.sub(filled, self.options.topic), own, device]
        else:
            parts = [own or self.options.topic, device]
        if not (topic := "/".join(filter(None, parts))):
            raise LineError("it names no topic; pass one, such as --topic plant/boiler")
        return checked_name(topic)


def checked_name(name: str) -> str:
    """Return a topic or a tag as it is stored. Raises LineError."""
    if not is_name(name):
        limit = f"1 to {TAG_CHARACTERS_MAX:,} characters"
        raise LineError("the topic or tag {} must have " + limit + "; correct it", name)
    return storable(name)


def rows_of(message: Message, topic: str, received_us: int | None) -> list[Row]:
    """Return a payload's readings, by default at the time of its receipt. Raises LineError."""
    rows: list[Row] = []
    untimed = []
    for each in message.readings:
        if (time_us := each.time_us or received_us) is None:
            untimed.append(each.tag)
        else:
            rows.append(
                (time_us, topic, each.tag, each.number, each.text, each.binary, each.quality)
            )
    if not rows and message.is_replayed:
        raise LineError("it is a retained value of unknown age; mosquitto_sub -R leaves those out")
    if not rows:
        raise LineError(NO_TIME)
    if untimed:
        raise UntimedError(untimed[0], rows)
    return rows
