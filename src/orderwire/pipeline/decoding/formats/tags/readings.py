"""Collects the readings of one message, and gives them their times and distinct tags."""

from collections import Counter
from dataclasses import dataclass, field
from itertools import count
from typing import Any

import msgspec

from orderwire.pipeline.decoding.formats.tags.documents import DEPTH_MAX, LimitError
from orderwire.pipeline.decoding.formats.tags.paths import (
    TAG_CHARACTERS_MAX,
    WHOLE,
    element,
    member,
)
from orderwire.pipeline.decoding.formats.tags.settings import TagSettings
from orderwire.pipeline.decoding.formats.tags.usual_times import (
    SKEW_MS_MAX,
    date_and_clock,
    judge_usual,
)
from orderwire.pipeline.decoding.formats.tags.values import number_and_text, storable
from orderwire.pipeline.decoding.notes import NoteKind, Remark
from orderwire.pipeline.decoding.time_fields import MISSING, TimeForm, is_plausible, parse_time

WAVEFORM_ELEMENTS_MIN = 128
LEAVES_MAX = 10_000
NAMED_READINGS_MAX = 200_000
"""Replaces `LEAVES_MAX` for a payload that names its readings."""
EXPANSION_MAX = 100
"""How many times longer than a payload its tags may be together. It bounds a batch's memory."""
AHEAD_MS_MAX = SKEW_MS_MAX
"""A reading that is dated later than this after it was recorded is from the future."""
REPLAYED = "replayed"
"""The quality of a value that is older than its record, and valid only at a time of its own."""
SUPERSEDED = "superseded"
"""Replaces `REPLAYED` for an earlier value, to which a server may have returned in a crash."""
QUEUED = "queued"
"""The quality of a reading that waited in a server's queue, and has only its time of arrival."""
AMBIGUOUS_TIME = "ambiguous_time"
"""The quality of a reading whose stated time is in doubt. `_time` is the likeliest instant."""
MAYBE_REPEATED = "maybe_repeated"
"""The quality of a reading whose message may repeat a stored one."""
USABLE = (REPLAYED, QUEUED, AMBIGUOUS_TIME)
"""The marks that concern only a reading's time. A reading with one of them, or none, is usable."""


class TagReading(msgspec.Struct, gc=False):
    """A row of a tag table, without its topic."""

    tag: str
    number: float | None = None
    text: str | None = None
    time_us: int | None = None
    """Microseconds since 1970, if the payload states a usable time."""
    quality: str | None = None
    binary: bytes | None = None


@dataclass(slots=True)
class TagMessage:
    """The readings of one payload. They are complete after `finish`."""

    settings: TagSettings
    recorded_us: int = MISSING
    wait_us: int = 0
    """How long before its record it may have been published: from 0 if live to `LONG_WAIT_US`."""
    is_replayed: bool = False
    """Whether it is a retained value that a server has replayed."""
    readings_max: int = LEAVES_MAX
    readings: list[TagReading] = field(default_factory=list)
    labels: str = ""
    """What `finish` appends to each tag; see `sensors`."""
    marks: dict[int | None, str] = field(default_factory=dict)
    """The quality of the readings that have a certain time, or none."""
    remarks: set[Remark] = field(default_factory=set)

    def add(
        self,
        path: str,
        value: Any,
        time_us: int | None = None,
        quality: str | None = None,
        depth: int = 0,
    ) -> None:
        """Add a reading for each leaf of a value. Raises LimitError."""
        if depth > DEPTH_MAX:
            raise LimitError
        if type(value) is dict and value:
            self.add_members(path, value, time_us, quality, depth)
        elif type(value) is list and value and not _is_waveform(value):
            for index, each in enumerate(value):
                self.add(element(path, index), each, time_us, quality, depth + 1)
        else:
            self.add_whole(path, value, time_us, quality)

    def add_members(
        self,
        path: str,
        members: dict[str, Any],
        time_us: int | None = None,
        quality: str | None = None,
        depth: int = 0,
    ) -> None:
        """Like `add`, but an empty object has no reading. Members with too long a tag share one."""
        unnamed = {}
        for key, value in members.items():
            if len(tag := member(path, key)) <= TAG_CHARACTERS_MAX:
                self.add(tag, value, time_us, quality, depth + 1)
            else:
                unnamed[key] = value
        if unnamed:
            self.add_whole(path, unnamed, time_us, quality)

    def add_whole(
        self, path: str, value: Any, time_us: int | None = None, quality: str | None = None
    ) -> None:
        """Add a value as one reading. Raises LimitError."""
        if len(self.readings) >= self.readings_max:
            raise LimitError
        tag = storable(path) or WHOLE
        if type(value) is bytes:
            self.readings.append(TagReading(tag, None, None, time_us, quality, value))
        else:
            number, text = number_and_text(value, comma=self.settings.decimal_comma)
            self.readings.append(TagReading(tag, number, text, time_us, quality))

    def check_expansion(self, payload: str) -> None:
        """Raise LimitError if many readings repeat a long name."""
        if sum([len(each.tag) for each in self.readings]) > EXPANSION_MAX * len(payload):
            raise LimitError

    def time_of(self, name: str, value: Any, unit: str = "") -> int | None:
        """Read the value of a field that should hold a time, or else add a remark."""
        if value is None or value == "":
            return None
        text = value if isinstance(value, str) else number_and_text(value)[1] or ""
        if self.settings.time_reader:
            return self.settings.time_reader(text, unit)
        written = parse_time(text, self.settings.time_zone, unit)
        time_us: int = written.first
        if time_us != written.second:
            time_us = written.chosen(self.recorded_us)
            if written.is_ambiguous(self.recorded_us, self.wait_us > 0):
                self._mark_ambiguous(name, time_us)
        if is_plausible(time_us, self.recorded_us):
            return time_us
        self.remarks.add(Remark(NoteKind.WRONG_TIME, name))
        return None

    def usual_time_of(self, tag: str, text: str) -> int | None:
        """Read the value of a usual time field, if it counts."""
        written = parse_time(text, self.settings.time_zone, self.settings.unit_of(tag))
        counts, is_ambiguous = judge_usual(written, self.recorded_us, self.wait_us)
        time_us = written.chosen(self.recorded_us) if counts else None
        if is_ambiguous:
            self._mark_ambiguous(tag, time_us)
        return time_us

    def _mark_ambiguous(self, name: str, time_us: int | None) -> None:
        self.marks[time_us] = AMBIGUOUS_TIME
        self.remarks.add(Remark(NoteKind.MARKED_TIME, name))

    def take_time(self, holder: dict[str, Any], key: str) -> int | None:
        """Remove and return an object's time. An unusable one stays, and so becomes a tag."""
        time_us = self.time_of(key, holder.get(key))
        if time_us is not None:
            del holder[key]
        return time_us

    def finish(self, default_us: int | None = None) -> None:
        """Give the readings their times, distinct tags and marks.

        A reading without a time gets that of a named field, `default_us` or a usual field.
        """
        by_tag = {each.tag: each for each in reversed(self.readings)}
        has_repeats = len(by_tag) < len(self.readings)
        if any(each.time_us is None for each in self.readings):
            self._apply_time(by_tag, default_us)
        if self.labels:
            for each in self.readings:
                each.tag += self.labels
        if has_repeats:
            _number_repeats(self.readings)
        if self.is_replayed or self.marks:
            for each in self.readings:
                mark = REPLAYED if self.is_replayed else self.marks.get(each.time_us)
                each.quality = each.quality or mark

    def _apply_time(self, by_tag: dict[str, TagReading], default_us: int | None) -> None:
        for tag, name in self.settings.time_tags.items():
            if (stated := by_tag.get(tag)) and stated.time_us is None:
                time_us = self.time_of(name, as_sent(stated), self.settings.unit_of(name))
                if time_us is not None:
                    return self._date(time_us, [stated])
        if default_us is not None:
            return self._date(default_us, [])
        usual = [tag for tag in self.settings.usual_times(by_tag) if by_tag[tag].time_us is None]
        date, clock = date_and_clock(usual)
        for tag in usual:
            parts = [by_tag[tag]]
            text = as_sent(by_tag[tag]) or ""
            if tag == date and clock and parse_time(text, "").form == TimeForm.DAY:
                parts.append(by_tag[clock])
                text += f" {as_sent(by_tag[clock])}"
            if (time_us := self.usual_time_of(tag, text)) is not None:
                return self._date(time_us, parts)
        return None

    def _date(self, time_us: int, stated: list[TagReading]) -> None:
        """Give a time to the readings without one. Its fields stay only if there are no others."""
        untimed = [each for each in self.readings if each.time_us is None]
        for each in untimed:
            each.time_us = time_us
        for part in stated if len(untimed) > len(stated) else ():
            self.readings = [each for each in self.readings if each is not part]


def as_sent(reading: TagReading) -> str | None:
    """Return a reading's exact value as text."""
    if reading.text is not None or reading.number is None:
        return reading.text
    return str(int(reading.number)) if reading.number.is_integer() else repr(reading.number)


def _is_waveform(elements: list[Any]) -> bool:
    return len(elements) >= WAVEFORM_ELEMENTS_MIN and dict not in map(type, elements)


def _number_repeats(readings: list[TagReading]) -> None:
    """Append `#2`, `#3` and so on to the tag of a reading whose tag and time are taken.

    A reading without a time will get its record's, which may equal any other.
    """
    given = {each.tag for each in readings}
    counts = Counter[tuple[str, int | None]]()
    numbers_by_tag: dict[str, list[int]] = {}
    for each in sorted(readings, key=lambda each: each.time_us is None):
        numbers = numbers_by_tag.setdefault(each.tag, [])
        index = len(numbers) if each.time_us is None else counts[each.tag, each.time_us]
        counts[each.tag, each.time_us] += 1
        if not numbers:
            numbers.append(1)
        elif index == len(numbers):
            later = count(numbers[-1] + 1)
            numbers.append(next(n for n in later if f"{each.tag}#{n}" not in given))
        if index:
            each.tag = f"{each.tag}#{numbers[index]}"
