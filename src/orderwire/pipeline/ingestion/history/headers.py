"""The role of each column, according to its name."""

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from functools import cached_property

from orderwire.pipeline.decoding.formats.tags.columns import METADATA
from orderwire.pipeline.decoding.formats.tags.paths import TAG_CHARACTERS_MAX
from orderwire.pipeline.decoding.time_names import CLOCKS, DATES, TIMES, folded
from orderwire.pipeline.ingestion.history.findings import LineError

_DEVICES = ("entityid", "entity", "deviceid", "device", "sensorid")
_TAGS = ("tag", "tagname", "tagpath", "metric", "variable", "varname", "sensor", "name", "field")
_VALUES = ("value", "varvalue", "wert")
_QUALITIES = ("quality", "qualitycode", "statuscode")
_FLUX = ("", "result", "table", "_start", "_stop")
"""The columns that describe a query of InfluxDB 2, and not its data."""
_OWN = (*METADATA.names, "_local_time")
"""The columns of Orderwire's own exports that are no readings."""
_IN_UTC = re.compile(r"(?i)(utc|gmt)\W*$")


def time_columns(names: Sequence[str], time_fields: Sequence[str]) -> list[int]:
    """Return the column with the time, or those with the date and the time of day, or none."""
    lowered = [name.lower() for name in names]
    usual = [folded(name) for name in names]
    chosen = _first(names, time_fields or ["_time"])
    if chosen is None:
        chosen = _first(lowered, map(str.lower, time_fields))
    for date, _, clock in (each.lower().partition("+") for each in time_fields):
        if chosen is None and clock and date in lowered and clock in lowered:
            return [lowered.index(date), lowered.index(clock)]
    if chosen is None and not time_fields:
        chosen = _first(usual, TIMES)
    if chosen is None:
        return []
    pair = [at for at in (_first(usual, DATES), _first(usual, CLOCKS)) if at is not None]
    return pair if chosen in pair and names[chosen] != "_time" else [chosen]


def _first(names: Sequence[str], wanted: Iterable[str]) -> int | None:
    return next((names.index(name) for name in wanted if name in names), None)


@dataclass
class HeaderColumns:
    """The index of the column with each role; None if no column has it."""

    names: Sequence[str]
    time: list[int]
    topic: int | None = None
    device: int | None = None
    tag: int | None = None
    value: int | None = None
    quality: int | None = None
    payload: int | None = None
    stored: dict[str, int] = field(default_factory=dict)
    """A tag table's own `number`, `text` and `bytes`."""
    measurement: int | None = None
    tag_set: int | None = None
    """InfluxDB 1 lists the tags of a series in one column."""
    series: list[int] = field(default_factory=list)
    """InfluxDB 2 has a column for each."""
    others: list[int] = field(default_factory=list)
    """Each of these is a tag."""
    unnamed: list[int] = field(default_factory=list)

    @cached_property
    def is_in_utc(self) -> bool:
        """Whether the time's name says so, as `Time (UTC)` does."""
        return any(_IN_UTC.search(self.names[at]) for at in self.time)


class _Unassigned:
    """The columns that have no role yet."""

    def __init__(self, names: Sequence[str], taken: Iterable[int]) -> None:
        self._names = names
        self.folded = {at: folded(name) for at, name in enumerate(names)}
        for at in taken:
            self.folded.pop(at, None)

    def has(self, *wanted: str) -> bool:
        return any(name in wanted for name in self.folded.values())

    def take(self, *wanted: str) -> int | None:
        found = [at for name in wanted for at, own in self.folded.items() if own == name]
        if not found:
            return None
        del self.folded[found[0]]
        return found[0]

    def take_exactly(self, *wanted: str) -> list[int]:
        found = [at for at in self.folded if self._names[at] in wanted]
        for at in found:
            del self.folded[at]
        return found


def columns_of(
    names: Sequence[str], time: list[int], in_topic: Sequence[str], grouped: Sequence[str] = ()
) -> HeaderColumns:
    """Assign a role to each column of a header. Raises LineError.

    Args:
        names: The header.
        time: See `time_columns`.
        in_topic: The columns that the option `topic` refers to.
        grouped: The columns of InfluxDB's annotation `#group`.
    """
    _check_names(names)
    columns = HeaderColumns(names, time)
    left = _Unassigned(names, time)
    if "_measurement" in names:
        left.take_exactly(*_FLUX)
        columns.measurement = names.index("_measurement")
        if "_field" in names and "_value" in names:
            columns.tag = names.index("_field")
            columns.value = names.index("_value")
            grouped = names
        left.take_exactly("_measurement", "_field", "_value")
        columns.series = left.take_exactly(*grouped)
    elif list(names[:3]) == ["name", "tags", "time"]:
        left.take_exactly("name", "tags")
        columns.measurement = 0
        columns.tag_set = 1
    elif list(names[:2]) == ["name", "time"] and "topic" in in_topic:  # Telegraf's, without groups
        left.take_exactly("name")
        columns.measurement = 0
    else:
        left.take_exactly(*in_topic, *_OWN)
        _assign_usual(columns, left)
    columns.others = [at for at in left.folded if names[at]]
    columns.unnamed = [at for at in left.folded if not names[at]]
    return columns


def _assign_usual(columns: HeaderColumns, left: _Unassigned) -> None:
    is_entity = "entityid" in map(folded, columns.names)
    columns.topic = left.take("topic")
    columns.device = left.take(*_DEVICES)
    if left.has("tag") and not left.has(*_VALUES):
        found = {name: left.take(name) for name in ("number", "text", "bytes")}
        columns.stored = {name: at for name, at in found.items() if at is not None}
    if left.has("payload") and "topic" in map(folded, columns.names):
        columns.payload = left.take("payload")
    elif columns.stored or (left.has(*_TAGS) and left.has(*_VALUES)):
        columns.tag = left.take(*_TAGS)
        columns.value = left.take(*_VALUES)
        columns.quality = left.take(*_QUALITIES, "status")
    elif is_entity and left.has("state") and not left.has("value"):
        columns.value = left.take("state")
    elif left.has("value") and left.has(*_QUALITIES):
        columns.value = left.take("value")
        columns.quality = left.take(*_QUALITIES)


def _check_names(names: Sequence[str]) -> None:
    seen = set()
    for name in filter(None, names):
        if name in seen:
            raise LineError("the header has the name {} twice; rename one of the columns", name)
        if len(name) > TAG_CHARACTERS_MAX:
            limit = f"more than {TAG_CHARACTERS_MAX:,} characters"
            raise LineError("the header's name {} has " + limit + "; shorten it", name)
        seen.add(name)
