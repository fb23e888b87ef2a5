"""Gathers the readings of a batch of records, in whatever order they are read, as Arrow columns."""

from collections.abc import Callable
from operator import attrgetter

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.pipeline.decoding import kinds
from orderwire.pipeline.decoding.formats.fixed import Expanded
from orderwire.pipeline.decoding.formats.tags.bulk import Leaves
from orderwire.pipeline.decoding.formats.tags.columns import READING
from orderwire.pipeline.decoding.formats.tags.readings import (
    AMBIGUOUS_TIME,
    MAYBE_REPEATED,
    QUEUED,
    REPLAYED,
    SUPERSEDED,
    TagMessage,
    TagReading,
)
from orderwire.pipeline.decoding.formats.tags.settings import TagSettings
from orderwire.pipeline.decoding.formats.tags.topics import series_topics, spelt_topics
from orderwire.pipeline.decoding.formats.tags.usual_times import LONG_WAIT_US
from orderwire.pipeline.decoding.name_columns import header_arrays
from orderwire.pipeline.decoding.notes import Notes
from orderwire.pipeline.decoding.source_columns import (
    Sourced,
    has_mark,
    has_replay_mark,
    recorded_times,
)
from orderwire.pipeline.decoding.time_fields import SECOND
from orderwire.pipeline.log.arrays import as_mask
from orderwire.records import bridged

_ATTRIBUTES = {
    "tag": pa.string(),
    "number": pa.float64(),
    "text": pa.string(),
    "binary": pa.binary(),
    "quality": pa.string(),
    "time_us": pa.int64(),
}
"""Those of a `TagReading`, in the order of the columns after `topic`."""
_SET = b"1"
_SECONDS = r"^[0-9]{1,9}$"


class TagBatch:
    """Collects the readings of records that have the columns of `with_names`.

    Each record must be added or refused once.
    """

    def __init__(self, records: pa.RecordBatch, settings: TagSettings, notes: Notes) -> None:
        self.records = records
        self.notes = notes
        self.topics = spelt_topics(records)
        self.recorded_us = recorded_times(records["_stamp_ns"], records["timestamp_ms"])
        self.is_replayed = has_replay_mark(records, [bridged.REPLAYED, bridged.SUPERSEDED])
        self.waits_us = np.where(self.is_replayed, LONG_WAIT_US, _queue_waits_us(records))
        """The `TagMessage.wait_us` of each record."""
        self.is_left = np.ones(len(records), bool)
        """Which records have been neither added nor refused."""
        self._settings = settings
        self._leaves: Leaves | None = None
        self._readings: list[TagReading] = []
        self._record_of_reading: list[int] = []
        self._reasons: dict[int, str] = {}
        """By row, why a record was refused."""

    def by_topic(self, function: Callable[[str], bool | str]) -> np.ndarray:
        """Return a function's result for each record's topic, calling it once per topic."""
        distinct = np.array([*map(function, self.topics.dictionary.to_numpy(False))])
        results: np.ndarray = distinct[self.topics.indices.to_numpy()]
        return results

    def new_message(self, row: int) -> TagMessage:
        """Return an empty message for a record."""
        settings = self._settings.for_topic(self.topics[row].as_py())
        recorded_us, wait_us = int(self.recorded_us[row]), int(self.waits_us[row])
        return TagMessage(settings, recorded_us, wait_us, bool(self.is_replayed[row]))

    def add(self, row: int, message: TagMessage) -> None:
        """Take a record's readings."""
        self.is_left[row] = False
        self._readings += message.readings
        self._record_of_reading += [row] * len(message.readings)
        if message.remarks:
            self.notes.update(message.remarks)

    def add_leaves(self, leaves: Leaves) -> None:
        """Take the readings of all records that were read in bulk."""
        self.is_left[leaves.records] = False
        self._leaves = leaves

    def refuse(self, row: int, reason: str) -> None:
        """Make a record a dead letter."""
        self.is_left[row] = False
        self._reasons[row] = reason

    def expanded(self) -> Expanded:
        """Return the rows in the order of their records."""
        assert not self.is_left.any()
        records = np.array(self._record_of_reading, np.int64)
        columns = [
            pa.array(list(map(attrgetter(name), self._readings)), stored)
            for name, stored in _ATTRIBUTES.items()
        ]
        if self._leaves is not None:
            records = np.concatenate([records, self._leaves.records])
            pairs = zip(columns, self._columns_of(self._leaves), strict=True)
            columns = [pa.concat_arrays(pair) for pair in pairs]
        if self._readings:
            order = records.argsort(kind="stable")
            records = records[order]
            columns = [each.take(order) for each in columns]
        *fields, qualities, times = columns
        is_replayed = as_mask(pc.equal(qualities, REPLAYED))
        fields.append(self._with_marks(qualities, times, records))
        topics = series_topics(self.topics).take(records).dictionary_decode()
        values = pa.StructArray.from_arrays([topics, *fields], fields=kinds.arrow_fields(READING))
        stated = [times] if (pc.max(times).as_py() or 0) > 0 else []
        sourced = Sourced(stated, is_replayed=is_replayed)
        return Expanded(values, records, [], self._reasons, sourced)

    def _with_marks(self, qualities: pa.Array, times: pa.Array, records: np.ndarray) -> pa.Array:
        """Mark the readings that are superseded, queued without a time, or maybe repeated."""
        if (is_superseded := has_replay_mark(self.records, [bridged.SUPERSEDED])).any():
            is_replayed = as_mask(pc.equal(qualities, REPLAYED))
            qualities = pc.if_else(is_superseded[records] & is_replayed, SUPERSEDED, qualities)
        if (is_queued := (self.waits_us > 0) & ~self.is_replayed).any():
            is_unmarked = ~as_mask(pc.greater(times, 0)) & as_mask(qualities.is_null())
            qualities = pc.if_else(is_queued[records] & is_unmarked, QUEUED, qualities)
        if (is_repeat := has_mark(self.records, [bridged.REPEAT_HEADER], [_SET])).any():
            qualities = pc.if_else(is_repeat[records], MAYBE_REPEATED, qualities)
        return qualities

    def _columns_of(self, leaves: Leaves) -> list[pa.Array]:
        qualities = pa.nulls(len(leaves.records), pa.string())
        if leaves.is_ambiguous.any():
            qualities = pc.if_else(leaves.is_ambiguous, AMBIGUOUS_TIME, qualities)
        if self.is_replayed.any():
            qualities = pc.if_else(self.is_replayed[leaves.records], REPLAYED, qualities)
        binary = pa.nulls(len(leaves.records), pa.binary())
        times = pa.array(leaves.times_us)
        return [leaves.tags, leaves.numbers, leaves.texts, binary, qualities, times]


def _queue_waits_us(records: pa.RecordBatch) -> np.ndarray:
    """Return how long each message may have waited in its server's queue; 0 for a live one."""
    waits_us = np.zeros(len(records), np.int64)
    if records["headers"].null_count < len(records):
        rows, values = header_arrays(records, bridged.QUEUED_HEADER)
        known = pc.if_else(pc.match_substring_regex(values, _SECONDS), values, None)
        stated_us = pc.multiply(known.cast(pa.int64()), SECOND).fill_null(LONG_WAIT_US).to_numpy()
        is_set = as_mask(pc.not_equal(values, b""))
        waits_us[rows.to_numpy()] = stated_us.clip(1, LONG_WAIT_US) * is_set
    return waits_us
