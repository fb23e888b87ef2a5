"""Reads the status records and the offsets to check from the brokers, on the driver.

The table's extents come first, then the status records, and then the end offsets. Every row and
every acknowledged sample is therefore before those ends, also while the table's job is running.
"""

from collections.abc import Collection, Mapping
from contextlib import closing
from dataclasses import dataclass
from time import time_ns
from typing import NamedTuple

from confluent_kafka import KafkaException

from orderwire.base import NS_PER_MS
from orderwire.base.names import overlap
from orderwire.pipeline.account.evidence import announced_streams, shown_topic
from orderwire.pipeline.account.subsets import takes_all
from orderwire.pipeline.errors import BrokerUnavailableError, OptionError
from orderwire.pipeline.ingestion.topic_source import TopicSource
from orderwire.pipeline.log import names, offsets
from orderwire.pipeline.log.client import answered_bounds
from orderwire.pipeline.log.exclusion import Exclusion, Subset
from orderwire.pipeline.log.kafka_client import REQUEST_SECONDS_MAX, KafkaClient
from orderwire.pipeline.log.offsets import Bounds, OffsetRange, Offsets, TopicPartition, Watermarks
from orderwire.pipeline.sequences.spans import NO_TIME
from orderwire.pipeline.source.selection import NamedTopics, subset_of
from orderwire.records.names import kafka_name, topic_name
from orderwire.records.status.clock import BrokerClock
from orderwire.records.status.follower import StatusFollower

CHANGED = "changed_topic"
DELETED_TOPIC = "topic_deleted"
EXPIRED = "expired"
BEFORE_ACCOUNT = "before_account"


@dataclass(frozen=True)
class GapsJob:
    """The input of the job that writes a table; see `gaps`. Raises OptionError."""

    source: TopicSource
    topics: tuple[str, ...] | None
    excluded: tuple[str, ...]
    is_caught_up: bool

    def __post_init__(self) -> None:
        if self.topics is not None and not self.topics:
            raise OptionError("topics is empty; name some, or leave it out to check all topics")
        if self.source.starting_ms is None and self.source.starting.strip().lower() == "latest":
            raise OptionError(
                "starting='latest' does not show where the table begins; give the time of the "
                "job's first start as starting_ms"
            )

    def selects(self, name: str) -> bool:
        """Return whether the job would read a topic or part of a pattern, if the log had it."""
        if self.topics is None or kafka_name(name) in self.topics:
            return True
        return any(overlap(each, name) for given in self.topics for each in names.spellings(given))


class RowExtent(NamedTuple):
    """The rows that a table has of one partition."""

    end: int = 0
    """The offset after the last row."""
    last_timestamp_ms: int = NO_TIME
    first_since_start: int | None = None
    """The first offset whose time is `TopicSource.starting_ms` or later."""
    last_until_start: int | None = None
    """The last offset whose time is that time or earlier."""


class CheckedPartition(NamedTuple):
    """The offsets of one partition that are checked, which are those from `start` on."""

    start: int
    low: int
    high: int
    """The log has the offsets from `low` up to this one."""
    rows_end: int
    """Rows from this offset on were added during the check, and are ignored."""
    position: int
    """The job has read at least up to this offset."""
    doubt: str | None
    """Why a part of it cannot be checked."""


class StatusSurvey:
    """The status records and the offsets that a check needs from the brokers.

    It reads its attributes when it is created. Raises PipelineError.

    Attributes:
        sources (list[Source]): Those of the status records.
        read_ms (int): When they were read, in the brokers' time.
        unreadable (dict[str, str]): The status topics that were not read, with the reasons.
        topics (set[str]): The selected Kafka topics, including those that do not exist.
        shared (set[str]): Those that are keyed by name.
        subsets (dict[str, Subset]): What the job takes of those that it does not take whole.
        unmatched (list[str]): The job's names and patterns that select nothing.
        partitions (dict[TopicPartition, Partition]): Those in the log or in the table.
        ends (dict[TopicPartition, int]): The end offsets, including open transactions.
        compacted (dict[str, bool]): See `KafkaClient.compacted`.
        corrupt (list[OffsetRange]): See `KafkaClient.lost_offsets`.
    """

    def __init__(
        self, client: KafkaClient, job: GapsJob, extents: Mapping[TopicPartition, RowExtent]
    ) -> None:
        self._client = client
        self._job = job
        self._read_status()
        existing = self._select({where.topic for where in extents})
        bounds = answered_bounds(client, client.partitions(existing))
        self.ends = self._ends(bounds)
        self.compacted = client.compacted(existing)
        held = [OffsetRange(*where, *at) for where, at in bounds.items() if at.low < at.high]
        self.corrupt = client.lost_offsets(held) if held else []

        starts = self._starts(bounds)
        changed = self._changed(bounds, extents)
        self.partitions = {}
        for where in bounds.keys() | {each for each in extents if each.topic in self.topics}:
            extent = extents.get(where, RowExtent())
            marks = bounds.get(where, Watermarks(extent.end, extent.end))
            start, doubt = self._start(where, starts.get(where, marks.low), marks, extent)
            position = extent.end
            if where not in bounds:
                doubt = DELETED_TOPIC
            elif where in changed:
                position = 0
                doubt = CHANGED
            if job.is_caught_up:
                position = marks.high
            self.partitions[where] = CheckedPartition(start, *marks, extent.end, position, doubt)

    def _read_status(self) -> None:
        self.read_ms = time_ns() // NS_PER_MS
        with closing(StatusFollower(self._job.source.native_settings())) as follower:
            clock = BrokerClock(follower.fold)
            clock.before_read(self.read_ms)
            try:
                follower.read(REQUEST_SECONDS_MAX)
            except KafkaException as error:
                raise BrokerUnavailableError(f"no status records: {error.args[0]}") from None
            clock.after_read(time_ns() // NS_PER_MS, is_complete=not follower.unreadable)
        self.sources = follower.fold.sources()
        self.unreadable = follower.unreadable
        self.read_ms += clock.offset_ms

    def _select(self, with_rows: Collection[str]) -> list[str]:
        """Find the job's Kafka topics, and return those that exist."""
        job = self._job
        catalog = names.TopicCatalog(self._client)
        catalog.expected = set(with_rows)
        catalog.refresh()
        exclusion = Exclusion(job.excluded)
        if job.topics is None:
            found = {it for it in catalog.names if it in with_rows or not it.startswith("_")}
            found -= exclusion.kafka_topics(catalog)
            catalog.check_aliases(job.excluded, found)
        else:
            found = set(NamedTopics(job.topics, job.excluded).select(self._client))
        existing = found & catalog.names.keys()

        written = {topic: set(patterns) for topic, patterns in catalog.shared.items()}
        for stream in announced_streams(self.sources):
            own = written.setdefault(stream.status.kafka_topic, set())
            own.add(shown_topic(stream.status.topic))
        for topic in {*existing, *with_rows} - written.keys():
            written[topic] = {catalog.names.get(topic) or topic_name(topic) or topic}
        self.topics = existing | {
            topic
            for topic in written.keys() - catalog.names.keys()
            if topic in found or any(map(job.selects, written[topic]))
            if not all(map(exclusion.covers, written[topic]))
        }
        self.shared = {it for it in self.topics if any("*" in name for name in written[it])}
        self.subsets = {
            topic: subset
            for topic in self.shared
            if (subset := self._subset(topic, written[topic]))
        }
        selected = {topic: written[topic] for topic in self.topics}
        self.unmatched = [each for each in job.topics or () if not _matches_any(each, selected)]
        return sorted(existing)

    def _subset(self, kafka_topic: str, patterns: Collection[str]) -> Subset | None:
        """Return the part of a shared Kafka topic that the job reads.

        Returns None if the job takes all topics of the writers' patterns.
        """
        subset = subset_of(kafka_topic, self._job.topics, self._job.excluded)
        return None if all(takes_all(subset, each) for each in patterns) else subset

    def _ends(self, bounds: Bounds) -> dict[TopicPartition, int]:
        settings = self._job.source.native_settings() | {"isolation.level": "read_uncommitted"}
        with closing(KafkaClient(settings.items())) as client:
            client.topics()  # or it would look up the leaders one by one
            uncommitted = answered_bounds(client, bounds)
        # Records that have only been appended since `bounds` hide no acknowledged sample.
        stable = self._client.bounds(bounds)
        ends = {}
        for where, marks in bounds.items():
            is_open = stable.get(where, marks).high < uncommitted[where].high
            ends[where] = uncommitted[where].high if is_open else marks.high
        return ends

    def _starts(self, bounds: Bounds) -> Offsets:
        """Return the offsets that the job's starting position has in the log now."""
        source = self._job.source
        if source.starts_at_earliest or not bounds:
            return {}
        if source.starting_ms is None:
            given = offsets.parse_wanted("starting", source.starting)
            assert isinstance(given, Mapping)
            return {where: max(0, given.get(where, 0)) for where in bounds}
        found = self._client.offsets_for_times(dict.fromkeys(bounds, source.starting_ms))
        offsets.refuse_unanswered(bounds, found)
        return {where: bounds[where].high if at < 0 else at for where, at in found.items()}

    def _start(
        self, where: TopicPartition, in_log: int, marks: Watermarks, extent: RowExtent
    ) -> tuple[int, str | None]:
        """Return the first offset to check, and a reason if earlier ones belong to the table."""
        source = self._job.source
        start = in_log
        doubt = None
        if source.starts_at_earliest:
            start = 0
        elif source.starting_ms is not None and 0 < in_log <= marks.low:
            # The log may no longer have that time, so the rows must show its offset.
            if extent.first_since_start is not None:
                start = min(start, extent.first_since_start)
            if extent.last_until_start is not None:
                start = min(start, extent.last_until_start + 1)
            elif start:
                doubt = BEFORE_ACCOUNT
        if where.topic in self.subsets and start < marks.low:
            return marks.low, EXPIRED  # nothing shows which topics the expired records had
        return start, doubt

    def _changed(
        self, bounds: Bounds, extents: Mapping[TopicPartition, RowExtent]
    ) -> set[TopicPartition]:
        """Return the partitions whose last row came from another log than the present one."""
        changed = set()
        wanted = []
        for where in bounds.keys() & extents.keys():
            end = extents[where].end
            if end > self.ends[where]:
                changed.add(where)
            elif bounds[where].low < end <= bounds[where].high:
                wanted.append(OffsetRange(*where, end - 1, end))
        for where, record in self._client.last_polled(wanted).items():
            if max(record.timestamp()[1], NO_TIME) != extents[where].last_timestamp_ms:
                changed.add(where)
        return changed


def _matches_any(wanted: str, written: Mapping[str, Collection[str]]) -> bool:
    """Return whether a name or pattern selects one of these Kafka topics or their contents."""
    if names.resolve(wanted, written) in written:
        return True
    if names.has_wildcard(wanted):
        matches = names.matcher(wanted)
        if any(matches(topic, topic_name(topic)) for topic in written):
            return True
    contents = (name for own in written.values() for name in own)
    return any(overlap(each, name) for name in contents for each in names.spellings(wanted))
