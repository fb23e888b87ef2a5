"""Finds the last latched samples before a window, such as `/tf_static`.

They may be days older, so the log is not read back to them. Status records give the times at which
each stream of a bridge begins and ends, and the brokers' time index finds those places. A stream's
sequence numbers then show whether further records lie in between.

A latched stream with up to `SPARSE_SAMPLES_MAX` earlier samples is read completely. For longer
ones, such as an MQTT pattern in a shared Kafka topic, the search reads back from the window. Both
steps have a budget, so a sample can be missed. That causes a warning only for a stream in which
some latched sample was found.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing
from functools import partial
from itertools import chain

import msgspec

from orderwire.incidents.reading import header_of, offsets_at
from orderwire.kernel import NS_PER_S
from orderwire.persistence.names import split_key
from orderwire.persistence.records import DDS_SAMPLE_HEADER, PARTITION, RecordHeader
from orderwire.persistence.status.records import StreamStatus
from orderwire.persistence.status.runs import Run, Source
from orderwire.pipeline.account.report import Gap
from orderwire.pipeline.source.kafka_client import KafkaClient, Polled
from orderwire.pipeline.source.offsets import Bounds, OffsetRange, TopicPartition

RECENT_RECORDS, RECENT_BYTES = 100_000, 64 << 20
"""Limits of the search back from the window, for samples that no status record locates."""
LOCATED_RECORDS, LOCATED_BYTES = 2_000_000, 2 << 30
"""Limits of the search at and between the ends of streams."""
SPARSE_SAMPLES_MAX = 1_000
"""A latched stream with up to this many samples before the window is read completely."""
OPENING_NS = 10 * NS_PER_S
"""A bridge receives the existing latched samples within this time of a stream's beginning."""
_MARGIN_NS = NS_PER_S
_STEP_MIN, _STEP_MAX = 16, 16_384
_RETAIN_HEADER = "mqtt-retain"
_EXPIRING = "rosout"
"""ROS 2's log is transient-local, but its messages have a lifespan of seconds."""


def is_retained(headers: Mapping[str, bytes | None]) -> bool:
    """Return whether a sample is a bridged MQTT message with the retain flag."""
    return headers.get(_RETAIN_HEADER) == b"1"


def is_latched(key: bytes | None, headers: Mapping[str, bytes | None]) -> bool:
    """Return whether it is retained, or from a transient-local DDS writer, which has a key."""
    return is_retained(headers) or (key is not None and DDS_SAMPLE_HEADER in headers)


class _Budget(msgspec.Struct):
    records: int
    size: int

    @property
    def is_spent(self) -> bool:
        return self.records <= 0 or self.size <= 0


class _Stream(msgspec.Struct):
    """What has been read of a stream's samples before the window."""

    status: StreamStatus
    is_mqtt: bool
    last: int
    """The number of the last one, as far as it is known."""
    highest: int = 0
    has_latched: bool = False
    offsets: dict[int, int] = {}
    """By sequence number, up to `SPARSE_SAMPLES_MAX`."""

    @property
    def home(self) -> TopicPartition:
        return TopicPartition(self.status.kafka_topic, PARTITION)

    @property
    def is_shared(self) -> bool:
        return "*" in self.status.topic

    @property
    def is_whole(self) -> bool:
        return len(self.offsets) >= self.last

    def has(self, sequence: int) -> bool:
        return sequence in self.offsets or sequence == self.highest


class LatchedSearch:
    """Observes the scan of the window, and then reads what that has left open."""

    def __init__(
        self,
        client: KafkaClient,
        matches: Callable[[str], bool],
        start_ns: int,
        sources: Sequence[Source],
    ) -> None:
        self._client, self._matches, self._start_ns = client, matches, start_ns
        self._streams: dict[int, _Stream] = {}
        """By id, the bridges' selected streams that began before the window."""
        self._outdated: set[int] = set()
        """The streams of runs whose latched samples no longer apply when the window starts."""
        self._with_latched: set[str] = set()
        """Kafka topics in which a latched sample from before the window was found."""
        self._floors: dict[TopicPartition, int] = {}
        """From these offsets up to the window, all records have been read."""
        self._bounds: Bounds = {}
        self._latest_ns = 0
        """The time of the record that was read last."""
        self._budget = _Budget(LOCATED_RECORDS, LOCATED_BYTES)
        for source in sources:
            self._add_streams(source)

    def _add_streams(self, source: Source) -> None:
        statuses = source.streams()
        for run in source.runs:
            if not run.identity.kind:
                continue
            if self._is_outdated(source, run):
                self._outdated.update(each.id for each in run.streams() if not each.inherited)
            for status in (statuses[each.id] for each in run.streams()):
                is_earlier = status.first_ns < self._start_ns and status.id not in self._outdated
                if is_earlier and self._matches(status.topic) and not status.is_window:
                    last = status.acknowledged if status.last_ns < self._start_ns else 0
                    self._streams[status.id] = _Stream(status, run.identity.kind == "mqtt", last)

    def _is_outdated(self, source: Source, run: Run) -> bool:
        """A restarted DDS bridge logs the present latched samples again; an MQTT one does not."""
        if source.has_ended and source.runs[-1].heartbeat.time_ns < self._start_ns:
            return True
        successor = source.successors.get(run.id)
        if successor is None or run.identity.kind == "mqtt":
            return False
        return successor.heartbeat.started_ns <= self._start_ns

    def observe(self, record: Polled, header: RecordHeader) -> bool:
        """Account for a record, and return whether it has a latched sample for the window."""
        if header.stamp >= self._start_ns or header.stream in self._outdated:
            return False
        name, key = header.topic, record.key()
        if "*" in name:
            name, key = split_key(key)
        is_wanted = (
            is_latched(key, dict(record.headers() or ()))
            and name.rpartition("/")[2] != _EXPIRING
            and self._matches(name)
        )
        if is_wanted:
            self._with_latched.add(record.topic())
        if (stream := self._streams.get(header.stream)) is not None:
            stream.has_latched |= is_wanted
            stream.highest = max(stream.highest, header.sequence)
            stream.last = max(stream.last, header.sequence)
            if header.sequence <= SPARSE_SAMPLES_MAX and record.partition() == PARTITION:
                stream.offsets[header.sequence] = record.offset()
        return is_wanted

    def records(self, bounds: Bounds, floors: Mapping[TopicPartition, int]) -> Iterator[Polled]:
        """Yield further such records, in any order. The scan has read from `floors` on."""
        self._bounds, self._floors = bounds, dict(floors)
        streams = [each for each in self._streams.values() if self._has_several_values(each)]
        streams.sort(key=lambda each: each.status.first_ns, reverse=True)
        for stream in streams:
            yield from self._read_ends(stream)
        for stream in streams:
            if stream.has_latched and stream.last <= SPARSE_SAMPLES_MAX:
                yield from self._read_holes(stream)
        yield from self._read_recent()

    def pending(self) -> list[Gap]:
        """Return the latched samples for the window that a ring has yet to upload."""
        return []

    def unfinished(self) -> list[str]:
        """Return the Kafka topics whose unread records may have further latched samples."""
        return sorted(
            {
                each.status.kafka_topic
                for each in self._streams.values()
                if each.has_latched or (self._budget.is_spent and not each.highest)
                if self._has_several_values(each) and self._has_unread(each)
            }
        )

    def _has_several_values(self, stream: _Stream) -> bool:
        """Otherwise it is a DDS topic that is not latched, or a single MQTT topic."""
        if stream.home not in self._bounds:
            return False
        return stream.is_shared or (not stream.is_mqtt and stream.home.topic in self._with_latched)

    def _has_unread(self, stream: _Stream) -> bool:
        first = stream.offsets.get(1, self._bounds[stream.home].low)
        return not stream.is_whole and first < self._floors[stream.home]

    def _read_ends(self, stream: _Stream) -> Iterator[Polled]:
        status = stream.status

        def has_opening() -> bool:
            has_passed = self._latest_ns > status.first_ns + OPENING_NS
            return stream.is_whole or (bool(stream.offsets) and has_passed)

        if self._has_unread(stream) and (stream.has_latched or not stream.has(1)):
            yield from self._read_from(stream.home, status.first_ns, has_opening)
        if not stream.has(stream.last):
            yield from self._read_from(stream.home, status.last_ns, lambda: stream.has(stream.last))

    def _read_from(
        self, where: TopicPartition, time_ns: int, is_done: Callable[[], bool]
    ) -> Iterator[Polled]:
        """Read forward. A record that was uploaded late lies far after the others of its time."""
        if self._budget.is_spent:
            return
        low, high = bounds = self._bounds[where]
        start = offsets_at(self._client, time_ns - _MARGIN_NS, {where: bounds})[where]
        if 0 < low == start:  # retention has probably deleted it
            high = min(high, low + _STEP_MAX)
        yield from self._read([OffsetRange(*where, start, high)], self._budget, is_done)

    def _read_holes(self, stream: _Stream) -> Iterator[Polled]:
        """Read back from each record whose predecessor is missing."""
        for missing in range(stream.last - 1, 0, -1):
            if stream.has(missing) or (end := stream.offsets.get(missing + 1)) is None:
                continue
            earlier = [offset for number, offset in stream.offsets.items() if number < missing]
            floor, step = max(earlier, default=self._bounds[stream.home].low), _STEP_MIN
            while end > floor and not stream.has(missing) and not self._budget.is_spent:
                wanted = OffsetRange(*stream.home, max(floor, end - step), end)
                yield from self._read([wanted], self._budget, partial(stream.has, missing))
                end, step = wanted.start, min(4 * step, _STEP_MAX)

    def _read_recent(self) -> Iterator[Polled]:
        by_home = defaultdict(list)
        for stream in self._streams.values():
            if stream.home in self._bounds:
                by_home[stream.home].append(stream)
        budget, step = _Budget(RECENT_RECORDS, RECENT_BYTES), _STEP_MIN
        while wanted := [
            OffsetRange(*where, max(self._bounds[where].low, floor - step), floor)
            for where, floor in self._floors.items()
            if any(map(self._needs_recent, by_home[where]))
        ]:
            yield from self._read(wanted, budget)
            if budget.is_spent:
                return
            self._floors.update({TopicPartition(it.topic, it.partition): it.start for it in wanted})
            step = min(4 * step, _STEP_MAX)

    def _needs_recent(self, stream: _Stream) -> bool:
        if not self._has_unread(stream):
            return False
        if stream.is_mqtt:
            return stream.is_shared or stream.home.topic not in self._with_latched
        return stream.has_latched

    def _read(
        self,
        ranges: Sequence[OffsetRange],
        budget: _Budget,
        is_done: Callable[[], bool] = lambda: False,
    ) -> Iterator[Polled]:
        wanted = [each for each in ranges if each.start < each.end]
        with closing(self._client.read_many(wanted)) as batches:
            for record in chain.from_iterable(batches):
                budget.records -= 1
                budget.size -= len(record)
                if (header := header_of(record)) is not None:
                    self._latest_ns = header.stamp
                    if self.observe(record, header):
                        yield record
                if budget.is_spent or is_done():
                    return
