"""Reads the names and sizes of the records that wait for a commit, without decoding them.

Offsets cannot show an alarm or a camera's frames, because a robot's topics share one Kafka topic.
"""

import math
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass
from itertools import groupby

from orderwire.pipeline.errors import PipelineError
from orderwire.pipeline.ingestion.selection import TopicSelection
from orderwire.pipeline.log.client import ReadLimits, fewer_collections
from orderwire.pipeline.log.exclusion import Exclusion
from orderwire.pipeline.log.kafka_client import KafkaClient, Polled
from orderwire.pipeline.log.offsets import OffsetRange, Offsets

NAMES_MAX = 100_000
"""The topics that are remembered. Further ones can be alarms, but do not count as new."""


@dataclass
class WaitingRecords:
    """The uncommitted records of one Kafka topic."""

    oldest_ms: float = math.inf
    """The lowest timestamp among a sample of them."""
    records: int = 0
    size_bytes: int = 0
    """Of their payloads."""


@dataclass
class SurveyedContent:
    """What the records since the previous survey include."""

    has_alarm: bool = False
    has_new_topic: bool = False
    is_complete: bool = False
    """False if they were too many, or could not be read."""


class Lookahead:
    """Counts the waiting records, and finds alarms and new topics. It reads none twice.

    Attributes:
        waiting (dict[str, Waiting]): By Kafka topic, what it has read since `clear`.
    """

    def __init__(
        self, client: KafkaClient, selection: TopicSelection, alarm_topics: Sequence[str]
    ) -> None:
        self.waiting: dict[str, WaitingRecords] = {}
        self._client = client
        self._selection = selection
        self._alarm_topics = Exclusion(alarm_topics)
        self._positions: Offsets = {}
        self._is_alarm: dict[str, bool] = {}
        """Has the name of every topic that has had a record."""

    def advance(self, starts: Offsets, ends: Offsets) -> list[OffsetRange]:
        """Return the part of a backlog that is new since the last call, to `read` or `skip`."""
        ranges = []
        for where, end in ends.items():
            start = max(starts[where], self._positions.get(where, 0))
            if start < end:
                ranges.append(OffsetRange(*where, start, end))
        self._positions = ends
        return ranges

    def skip(self, ranges: Sequence[OffsetRange]) -> SurveyedContent:
        """Count these records without reading them. Any of them may be an alarm."""
        for each in ranges:
            self.waiting.setdefault(each.topic, WaitingRecords()).records += each.end - each.start
        return SurveyedContent(has_alarm=True, is_complete=True)

    def read(self, ranges: Sequence[OffsetRange], bytes_max: int) -> SurveyedContent:
        """Read these records, or about `bytes_max` of them."""
        if not ranges:
            return SurveyedContent(is_complete=True)
        try:
            with fewer_collections(ReadLimits()):
                return self._read(ranges, bytes_max)
        except PipelineError:  # the batch reads the same records, and handles the failure
            return SurveyedContent()

    def clear(self) -> None:
        """Forget the waiting records, after their commit."""
        self.waiting = {}

    def _read(self, ranges: Sequence[OffsetRange], bytes_max: int) -> SurveyedContent:
        found = SurveyedContent()
        read_bytes = 0
        with closing(self._client.read_many(ranges)) as chunks:
            for chunk in chunks:
                for topic, group in groupby(chunk, type(chunk[0]).topic):
                    records = list(group)
                    read_bytes += self._count(topic, records)
                    keys = map(type(records[0]).key, records)
                    for name in self._selection.names_in(topic, keys):
                        self._classify(name, found)
                if read_bytes > bytes_max:
                    return found
        found.is_complete = True
        return found

    def _count(self, topic: str, records: Sequence[Polled]) -> int:
        """Add records to `waiting`, and return their size."""
        _, first_ms = records[0].timestamp()
        size_bytes = sum(map(len, records))
        waiting = self.waiting.setdefault(topic, WaitingRecords())
        waiting.oldest_ms = min(waiting.oldest_ms, first_ms)
        waiting.records += len(records)
        waiting.size_bytes += size_bytes
        return size_bytes

    def _classify(self, name: str, found: SurveyedContent) -> None:
        is_alarm = self._is_alarm.get(name)
        if is_alarm is None:
            levels = name.split("/")
            endings = filter(None, ("/".join(levels[at:]) for at in range(len(levels))))
            is_alarm = any(map(self._alarm_topics.covers, endings))
            if len(self._is_alarm) < NAMES_MAX:
                self._is_alarm[name] = is_alarm
                found.has_new_topic = True
        found.has_alarm |= is_alarm
