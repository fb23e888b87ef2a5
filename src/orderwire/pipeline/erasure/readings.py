"""The rows of a tag table that match a topic, a tag, a time and a value together."""

import re
import time
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.base import NS_PER_MS
from orderwire.pipeline.decoding.formats.tags.readings import AHEAD_MS_MAX
from orderwire.pipeline.decoding.kinds import TIME
from orderwire.pipeline.erasure.device import Device, Keys
from orderwire.pipeline.erasure.values import ErasedValue
from orderwire.pipeline.errors import OptionError
from orderwire.pipeline.log.arrays import as_mask, where
from orderwire.pipeline.maintenance.old_rows import bounds_ms

ALL_TAGS = "*"
EXAMPLES_MAX = 10
_SHOWN = (TIME.name, "topic", "tag", "number", "text")
_RECORDED = "_timestamp_ms"
_STATISTICS_MARGIN = timedelta(minutes=1)
"""Spark truncates the bounds of a file's times, and their zone's offset."""
_EPOCH = datetime.fromtimestamp(0, UTC)


class ErasedReadings(Device):
    """Some readings to erase. They have no topics of their own, so all names and other tags stay.

    `series` pairs topics with tags. See `erase_readings` for these and the other arguments.
    """

    def __init__(
        self,
        series: Sequence[tuple[str, str]],
        *,
        start: datetime | None = None,
        end: datetime | None = None,
        value: str | None = None,
        future: bool = False,
    ) -> None:
        """Raises OptionError."""
        if not all(text for pair in series for text in pair):
            raise OptionError(f"a topic or tag is empty; give it, or '#' and {ALL_TAGS!r} for all")
        for moment in start, end:
            if moment is not None and moment.utcoffset() is None:
                raise OptionError(f"the time {moment} has no zone; give it a tzinfo")
        self._start, self._end = (each and each.astimezone(UTC) for each in (start, end))
        if self._start and self._end and self._end <= self._start:
            raise OptionError(
                f"the end {end} is not after the start {start}; the range excludes its end"
            )
        self.matches = []
        self.examples: dict[tuple[Any, ...], None] = {}
        """The time, topic, tag, number and text of some rows that were selected."""
        self._series = [(_expression(topic), tag) for topic, tag in series]
        self._value = None if value is None else ErasedValue(value)
        self._now_ms = time.time_ns() // NS_PER_MS if future else None

    def has_topic(self, topic: str) -> bool:
        """See `Device.has_topic`."""
        return False

    def may_be_in(self, file: Mapping[str, Any]) -> bool:
        """See `Device.may_be_in`."""
        if (bounds := bounds_ms(file, TIME.name)) is None:
            return True
        first, last = (timedelta(milliseconds=each) for each in bounds)
        is_before = self._start and last + _STATISTICS_MARGIN < self._start - _EPOCH
        is_after = self._end and first - _STATISTICS_MARGIN > self._end - _EPOCH
        return not (is_before or is_after)

    def columns(self, schema: pa.Schema) -> pa.Schema:
        """See `Device.columns`."""
        return pa.schema(field for field in schema if field.name in (*_SHOWN, _RECORDED))

    def rows(self, rows: pa.Table, more_keys: Keys) -> np.ndarray:
        """Return which rows meet all conditions. A row without a time is in no range."""
        found = np.zeros(len(rows), bool)
        for topic, tag in self._series:
            has_tag = tag == ALL_TAGS or as_mask(pc.equal(rows["tag"], tag))
            found |= where(rows["topic"], lambda name: bool(topic.fullmatch(f"/{name}"))) & has_tag  # noqa: B023
        times = rows[TIME.name].cast(TIME.type)
        if self._start:
            found &= as_mask(pc.greater_equal(times, pa.scalar(self._start, TIME.type)))
        if self._end:
            found &= as_mask(pc.less(times, pa.scalar(self._end, TIME.type)))
        if self._now_ms is not None:  # an imported row has no record
            recorded = [rows[_RECORDED]] if _RECORDED in rows.schema.names else []
            limits = pc.add(pc.min_element_wise(*recorded, self._now_ms), AHEAD_MS_MAX)
            found &= as_mask(pc.greater(pc.divide(times.cast(pa.int64()), 1_000), limits))
        if self._value:
            found &= self._value.is_in(rows["number"]) | self._value.is_in(rows["text"])
        shown = rows.select(_SHOWN).filter(found).slice(0, EXAMPLES_MAX - len(self.examples))
        self.examples |= dict.fromkeys(tuple(row.values()) for row in shown.to_pylist())
        return found


def _expression(topic: str) -> re.Pattern[str]:
    """Translate a topic or a pattern. It matches the values of `topic` with a slash in front."""
    wildcards = dict.fromkeys("+*", "/[^/]*") | dict.fromkeys(("#", "**"), "(?:/.*)?")
    levels = "".join(wildcards.get(each, f"/{re.escape(each)}") for each in topic.split("/"))
    return re.compile(levels, re.DOTALL)
