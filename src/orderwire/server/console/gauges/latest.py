"""Keeps the latest number of each selected field, given the records in log order."""

import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from orderwire.base.names import decode
from orderwire.net.monitoring.families import Family, counter, gauge
from orderwire.pipeline.decoding.formats.tags.paths import WHOLE
from orderwire.pipeline.decoding.formats.tags.sensors import sensor_in
from orderwire.records.bridged import SUPERSEDED, replay_mark
from orderwire.server.console.gauges.selection import GaugeField, GaugeSelection, is_sparkplug
from orderwire.server.console.gauges.sparkplug import (
    EVENTS_MAX,
    NodeSessions,
    NodeTopic,
    series_topic,
)
from orderwire.server.console.gauges.state import SENSOR_MARK, GaugePass, GaugeReading, NodePlace
from orderwire.server.console.numbers import number_at
from orderwire.server.console.rows import DECODED_BYTES_MAX, Content, headers_of

_LOG = logging.getLogger(__name__)

IDLE_MS_MAX = 30 * 86_400_000
"""A series without a value for this long is forgotten, so that retired devices free theirs."""


class Latest:
    """One thread updates it, and any may call `families`."""

    def __init__(
        self,
        selection: GaugeSelection,
        series_max: int,
        saved: Iterable[GaugeReading],
        events: Mapping[str, list[NodePlace]] | None = None,
    ) -> None:
        self._selection = selection
        self._series_max = series_max
        self._series: set[tuple[str, str]] = set()
        """The labels of the readings. Those of a Sparkplug birth and its changes are the same."""
        self.readings = {
            (each.topic, each.field): each
            for each in saved
            if any(field.path == _path_of(each.field) for field in selection.fields(each.topic))
            and self._admit(each.topic, each.field)
        }
        """By topic and field."""
        self.sessions = NodeSessions(dict(events or {}))
        self._restored = frozenset((topic, _path_of(field)) for topic, field in self.readings)
        """The topics and paths of the readings that came from the saved state."""
        self._refused = 0
        """The values that `series_max` has kept out."""

    def update(
        self,
        topic: str,
        records: Sequence[Any],
        content_of: Callable[[Any], Content],
        current: GaugePass,
        known_before: int,
        tags_of: Callable[[Any], Mapping[str, float]] | None = None,
        place_of: Callable[[Any], NodePlace] | None = None,
    ) -> None:
        """Take a topic's next records from one partition.

        They are decoded newest first, and only until each field has a number. The saved state
        already covers the offsets below `known_before`, but not for fields that are newly selected.
        A field is first read as a path, and then looked up in the result of `tags_of`. If
        sensors name themselves in the payloads, a path has a series for each, so all are decoded.
        """
        wanted = list(self._selection.fields(topic))
        updated: set[str] = set()
        for record in reversed(records):
            if record.offset() < known_before:
                wanted = [each for each in wanted if (topic, each.path) not in self._restored]
            if not wanted:
                return
            if (payload := record.value()) is None:  # a cleared retained message
                self._clear(topic, {each.path for each in wanted}, updated)
                return
            if _may_have(payload, wanted) and _mark_of(record) != SUPERSEDED:
                found, labels = _by_path(topic, content_of(record), wanted)
                left = [each for each in wanted if each not in found]
                if labels:
                    for field, value in found.items():
                        if (name := field.path + SENSOR_MARK + labels) not in updated:
                            updated.add(name)
                            self._set(topic, name, value, record, current, None)
                    found = {}
                if tags_of and any(_may_have_tag(topic, payload, each) for each in left):
                    tags = tags_of(record)
                    found |= {each: tags[each.tag] for each in left if each.tag in tags}
                place = place_of(record) if found and place_of and NodeTopic.parse(topic) else None
                for field, value in found.items():
                    self._set(topic, field.path, value, record, current, place)
                    wanted.remove(field)

    def end_values(
        self,
        topic: str,
        records: Sequence[Any],
        known_before: int,
        place_of: Callable[[Any], NodePlace],
    ) -> None:
        """Take a topic's next Sparkplug births or deaths from one partition."""
        if topic in self.sessions.events:  # a retained one that is replayed is not new
            records = [it for it in records if it.offset() >= known_before and not _mark_of(it)]
        if records := [each for each in records if each.value() is not None]:
            self.sessions.add(topic, map(place_of, records[-EVENTS_MAX:]))

    def _admit(self, topic: str, field: str) -> bool:
        """Return whether the limit allows a reading's series, and then count it."""
        series = series_topic(topic), field
        if len(self._series) < self._series_max:
            self._series.add(series)
        return series in self._series

    def _clear(self, topic: str, paths: set[str], updated: set[str]) -> None:
        """Remove the series of these paths, except those that later records have updated."""
        for own, field in list(self.readings):
            if own == topic and _path_of(field) in paths and field not in updated:
                self._remove(topic, field)

    def _remove(self, topic: str, field: str) -> None:
        self.readings.pop((topic, field), None)
        label = series_topic(topic)
        birth = parsed.sibling("BIRTH") if (parsed := NodeTopic.parse(topic)) else label
        if (label, field) not in self.readings and (birth, field) not in self.readings:
            self._series.discard((label, field))

    def _set(
        self,
        topic: str,
        field: str,
        value: float,
        record: Any,
        current: GaugePass,
        place: NodePlace | None,
    ) -> None:
        previous = self.readings.get((topic, field))
        partition = record.partition()
        timestamp_ms = record.timestamp()[1]
        if previous is None:
            if not self._admit(topic, field):
                self._refuse(topic, field)
                return
        elif (
            previous.partition != partition
            and previous.read_ms == current.now_ms
            and current.rank(previous.timestamp_ms) > current.rank(timestamp_ms)
        ):
            return  # one pass reads the partitions in any order
        if previous is not None and _mark_of(record):  # it does not show that the device is alive
            self.readings[topic, field] = replace(previous, value=value)
            return
        time_ms = current.time_of(timestamp_ms, previous)
        self.readings[topic, field] = GaugeReading(
            topic, field, value, partition, timestamp_ms, current.now_ms, time_ms, place
        )

    def _refuse(self, topic: str, field: str) -> None:
        if not self._refused:
            _LOG.warning(
                "the gauges have reached their limit of %d series, so %s of %r and further ones "
                "are not exported; narrow --gauge, or raise --gauges-max",
                *(self._series_max, field, topic),
            )
        self._refused += 1

    def expire(self, now_ms: int) -> None:
        """Forget the series that have been silent for too long."""
        for key, reading in list(self.readings.items()):
            if now_ms - reading.read_ms > IDLE_MS_MAX:
                self._remove(*key)
        self.sessions.expire({topic for topic, _ in self.readings}, now_ms)

    def families(self, now_ms: int) -> list[Family]:
        """Return the metrics. A value that has ended keeps its age, so that an alert notices."""
        values = []
        ages = []
        for reading, is_current in self.sessions.merged(list(self.readings.values())):
            path, _, sensor = reading.field.partition(SENSOR_MARK)
            labels = {"topic": reading.topic, "field": path} | (
                {"sensor": sensor} if sensor else {}
            )
            ages.append((labels, (now_ms - reading.time_ms) / 1_000))
            if is_current:
                values.append((labels, reading.value))
        return [
            gauge("field_value", "The latest number in a field of a topic.", values),
            gauge("field_age_seconds", "Time since that number was written.", ages),
            gauge("field_series", "Pairs of a topic and a field.", len(ages)),
            gauge("field_series_max", "The limit on those pairs.", self._series_max),
            counter("field_refused_values", "Values left out at that limit.", self._refused),
        ]


def _mark_of(record: Any) -> bytes | None:
    return replay_mark(dict(headers_of(record)))


def _path_of(field: str) -> str:
    return field.partition(SENSOR_MARK)[0]


def _by_path(
    topic: str, content: Content, fields: Iterable[GaugeField]
) -> tuple[dict[GaugeField, float], str]:
    """Return the numbers at the fields' paths, and the labels of a sensor that names itself."""
    parsed = content.parsed()
    numbers = {each: number_at(parsed, each.steps) for each in fields if each.steps is not None}
    found = {field: number for field, number in numbers.items() if number is not None}
    is_json = content.schema is None or content.schema.encoding == "json"
    return found, sensor_in(decode(topic), parsed)[1] if found and is_json else ""


def _may_have_tag(topic: str, payload: bytes, field: GaugeField) -> bool:
    """Return whether a payload is worth decoding to look for a field's tag.

    SenML may divide a name, and Sparkplug may replace it by an alias.
    """
    if field.steps == () or (len(payload) > DECODED_BYTES_MAX and not is_sparkplug(topic)):
        return False
    if field.tag.startswith(WHOLE) or is_sparkplug(topic):
        return True
    return any(each in payload for each in (field.marker, b"\\u", b'"bn"'))


def _may_have(value: bytes, fields: Iterable[GaugeField]) -> bool:
    """Avoid decoding the JSON objects of topics that match a pattern but lack its fields."""
    if not value.startswith(b"{"):
        return True
    for field in fields:
        if field.steps != () and field.marker in value:
            return True
    return b"\\u" in value
