"""Finds the last latched samples before a window, such as `/tf_static`.

They may be days older, so the log is not read back to them. Status records give the times at which
each stream of a bridge begins and ends, and the brokers' time index finds those places. A stream's
sequence numbers then show whether further records lie in between.

A latched stream with up to `SPARSE_SAMPLES_MAX` earlier samples per writer is read completely. For
longer ones, such as an MQTT pattern in a shared Kafka topic, the search reads back from the window.
Both steps have a budget, so a sample can be missed. That causes a warning only for a stream in
which some latched sample was found.

A ring uploads a latched sample when the first window needs it, which no time index shows. The
status of such an upload has its offsets. `presence` decides whose samples still apply.
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from functools import partial
from itertools import chain

import msgspec

from orderwire.base import NS_PER_S
from orderwire.base.intervals import Interval, union
from orderwire.pipeline.log.kafka_client import KafkaClient, Polled
from orderwire.pipeline.log.offsets import Bounds, OffsetRange, TopicPartition
from orderwire.recorder.incidents.presence import UNCERTAIN, LatchedPresence, LatchHolder
from orderwire.recorder.incidents.reading import header_of, offsets_at
from orderwire.records.bridged import latched_writer, records_retained
from orderwire.records.names import parse_shared, split_key
from orderwire.records.records import PARTITION, RecordHeader
from orderwire.records.status.gaps import Gap
from orderwire.records.status.records import StreamStatus
from orderwire.records.status.runs import Run, StatusSource

RECENT_RECORDS = 100_000
RECENT_BYTES = 64 << 20
"""These two limit the search back from the window, for samples that no status record locates."""
LOCATED_RECORDS = 2_000_000
LOCATED_BYTES = 2 << 30
"""These two limit the search at and between the ends of streams."""
SPARSE_SAMPLES_MAX = 1_000
SPARSE_WRITERS_MAX = 100
"""A stream is read completely if it has up to that many earlier samples per latched DDS writer."""
OPENING_NS = 10 * NS_PER_S
"""A bridge receives the existing latched samples within this time of a stream's beginning."""
_MARGIN_NS = NS_PER_S
_STEP_MIN = 16
_STEP_MAX = 16_384


def _topic_of(status: StreamStatus) -> str:
    shared = parse_shared(status.topic)
    return status.topic if shared is None else shared[0].removesuffix("/**")


def _first_reception_ns(run: Run) -> int:
    """Return when a run began to receive latched samples. It may have postponed its start."""
    return min([run.heartbeat.started_ns, *(each.since_ns for each in run.writers())])


class _Budget(msgspec.Struct):
    records: int
    size: int

    @property
    def is_spent(self) -> bool:
        return self.records <= 0 or self.size <= 0


class _Stream(msgspec.Struct):
    """What has been read of a stream's samples before the window."""

    status: StreamStatus
    has_retained: bool
    """Whether its system latches one message per topic, and not one per publisher."""
    last: int
    """The number of the last one, as far as it is known."""
    highest: int = 0
    """The highest sequence number that has been read, or 0."""
    offsets: dict[int, int] = {}
    """By sequence number. Of a stream without latched samples, only the first ones."""
    writers: set[str] = set()
    """The latched writers that have been found in it, up to `SPARSE_WRITERS_MAX`."""

    @property
    def is_sparse(self) -> bool:
        return self.last <= SPARSE_SAMPLES_MAX * len(self.writers)

    @property
    def has_latched(self) -> bool:
        return bool(self.writers)

    @property
    def home(self) -> TopicPartition:
        return TopicPartition(self.status.kafka_topic, PARTITION)

    @property
    def is_shared(self) -> bool:
        return "*" in self.status.topic

    @property
    def is_whole(self) -> bool:
        return len(self.offsets) >= self.last

    def may_have_other_topics(self, name: str) -> bool:
        return not self.has_retained and _topic_of(self.status) != name

    def add_writer(self, writer: str) -> None:
        if len(self.writers) < SPARSE_WRITERS_MAX:
            self.writers.add(writer)

    def has(self, sequence: int) -> bool:
        return sequence in self.offsets or sequence == self.highest


class _Upload(msgspec.Struct):
    """A stream in which a ring has uploaded some of a latched writer's last samples."""

    source: str
    topic: str
    status: StreamStatus
    wanted: int
    """How many of its last samples before the window are needed."""
    last: int
    """The number of the last of them, as far as it is known."""
    found: dict[int, tuple[int, int]] = {}
    """The partitions and offsets of the needed ones, by sequence number."""

    @property
    def missing(self) -> int:
        return min(self.wanted, self.last) - len(self.found)

    def add(self, sequence: int, record: Polled) -> None:
        for displaced in range(self.last, min(sequence, self.last + self.wanted)):
            self.found.pop(displaced - self.wanted + 1, None)
        self.last = max(self.last, sequence)
        if sequence > self.last - self.wanted:
            self.found[sequence] = record.partition(), record.offset()

    def places(self, step: int) -> list[tuple[int, Interval]]:
        """Return the partitions and offsets at which to look for the missing samples."""
        assert self.status.latched is not None
        if self.last in self.found:
            partition, offset = self.found[min(self.found)]
            return [(partition, (offset - step, offset - 1))]
        return [(partition, (at, at + step - 1)) for partition, at in self.status.latched.offsets]


class LatchedSearch:
    """Finds latched samples in the window's scan, and then reads the log for the missing ones."""

    def __init__(
        self,
        client: KafkaClient,
        matches: Callable[[str], bool],
        start_ns: int,
        sources: Sequence[StatusSource],
    ) -> None:
        self._client = client
        self._matches = matches
        self._start_ns = start_ns
        self._streams: dict[int, _Stream] = {}
        """By id, the bridges' selected streams that began before the window."""
        self._uploads: dict[int, _Upload] = {}
        self._presence: dict[int, LatchedPresence] = {}
        """By stream, that of its source."""
        self.uncertain: set[str] = set()
        """Topics with a latched sample whose writer may have left before the window."""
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
            runs = [each for each in source.runs if not self._is_outdated(source, each)]
            presence = LatchedPresence(chain.from_iterable(map(Run.writers, runs)), start_ns)
            self._presence |= dict.fromkeys(source.streams(), presence)
            self._add_streams(source)
            self._add_uploads(source)

    def _add_streams(self, source: StatusSource) -> None:
        statuses = source.streams()
        for run in source.runs:
            if not run.identity.kind:
                continue
            has_retained = records_retained(run.identity.kind)
            if self._is_outdated(source, run):
                own = [each for each in run.streams() if not (each.inherited or each.latched)]
                self._outdated.update(each.id for each in own)
            for status in (statuses[each.id] for each in run.streams()):
                is_earlier = status.first_ns < self._start_ns and status.id not in self._outdated
                if is_earlier and self._matches(status.topic) and not status.is_window:
                    last = status.acknowledged if status.last_ns < self._start_ns else 0
                    self._streams[status.id] = _Stream(status, has_retained, last)

    def _add_uploads(self, source: StatusSource) -> None:
        """Record a source's uploads of latched samples that apply to the window.

        The run that has received a sample decides whether it applies, not its uploader.
        """
        statuses = source.streams()
        outdated_ns: dict[int, int] = {}
        for run in source.runs:
            if self._is_outdated(source, run):
                successor = source.successors.get(run.id)
                end_ns = _first_reception_ns(successor) if successor else self._start_ns
                outdated_ns[run.identity.spool] = end_ns
        by_writer: dict[tuple[str, str], dict[int, StreamStatus]] = defaultdict(dict)
        for run in source.runs:
            for status in (statuses[each.id] for each in run.streams()):
                if status.latched is None:
                    continue
                topic = _topic_of(status)
                if status.first_ns < outdated_ns.get(run.identity.spool, 0):
                    self._outdated.add(status.id)
                elif status.first_ns < self._start_ns and self._matches(topic):
                    by_writer[topic, status.latched.writer][status.id] = status
        for (topic, writer), uploads in by_writer.items():
            self._add_last_uploads(source.name, topic, writer, uploads.values())

    def _add_last_uploads(
        self, source: str, topic: str, writer: str, uploads: Iterable[StreamStatus]
    ) -> None:
        """Record those of a writer's uploads that may have its history.

        Of one that reaches into the window, the scan finds the last earlier sample.
        """
        newest_first = sorted(uploads, key=lambda each: each.last_ns, reverse=True)
        holder = self.holder(newest_first[0].id, writer, newest_first[0].first_ns)
        wanted = 0 if holder is None else holder.depth
        for status in newest_first:
            if wanted < 1:
                return
            last = status.last if status.last_ns < self._start_ns else 0
            self._uploads[status.id] = _Upload(source, topic, status, wanted, last)
            wanted -= last

    def holder(self, stream: int, writer: str, stamp: int) -> LatchHolder | None:
        """As `LatchedPresence.holder`, for a sample of this stream at the start of the window."""
        presence = self._presence.get(stream)
        return LatchHolder(writer) if presence is None else presence.holder(writer, stamp)

    def _is_outdated(self, source: StatusSource, run: Run) -> bool:
        """Return whether a run's latched samples no longer apply at the start of the window.

        A restarted bridge logs the present latched samples again, except retained ones.
        """
        if source.has_ended and source.runs[-1].heartbeat.time_ns < self._start_ns:
            return True
        successor = source.successors.get(run.id)
        while successor is not None and successor.heartbeat.continuity.rejoined:
            successor = source.successors.get(successor.id)
        if successor is None or records_retained(run.identity.kind):
            return False
        return successor.heartbeat.started_ns <= self._start_ns

    def observe(self, record: Polled, header: RecordHeader) -> bool:
        """Account for a record, and return whether it has a latched sample for the window."""
        if header.stamp >= self._start_ns or header.stream in self._outdated:
            return False
        name = header.topic
        key = record.key()
        if "*" in name:
            name, key = split_key(key)
        writer = latched_writer(name, key, dict(record.headers() or ()))
        is_wanted = writer is not None and self._matches(name)
        if (upload := self._uploads.get(header.stream)) is not None:
            upload.add(header.sequence, record)
        if is_wanted:
            self._with_latched.add(record.topic())
        if (stream := self._streams.get(header.stream)) is not None:
            if writer is not None and (is_wanted or stream.may_have_other_topics(name)):
                stream.add_writer(writer)
            stream.highest = max(stream.highest, header.sequence)
            stream.last = max(stream.last, header.sequence)
            limit = SPARSE_SAMPLES_MAX * (SPARSE_WRITERS_MAX if stream.has_latched else 1)
            if header.sequence <= limit and record.partition() == PARTITION:
                stream.offsets[header.sequence] = record.offset()
        if writer is None or not is_wanted:
            return False
        if (holder := self.holder(header.stream, writer, header.stamp)) is UNCERTAIN:
            self.uncertain.add(name)
        return holder is not None

    def records(self, bounds: Bounds, floors: Mapping[TopicPartition, int]) -> Iterator[Polled]:
        """Yield further records with a latched sample for the window, in any order.

        The scan has read from `floors` on.
        """
        self._bounds = bounds
        self._floors = dict(floors)
        yield from self._read_uploads()
        streams = [each for each in self._streams.values() if self._has_several_values(each)]
        streams.sort(key=lambda each: each.status.first_ns, reverse=True)
        for stream in streams:
            yield from self._read_ends(stream)
        for stream in sorted(streams, key=lambda each: each.last):
            if stream.is_sparse:
                yield from self._read_holes(stream)
        yield from self._read_recent()

    def pending(self) -> list[Gap]:
        """Return the latched samples for the window that a ring has yet to upload."""
        return [
            Gap(
                source=each.source,
                topic=each.topic,
                start_ns=each.status.first_ns,
                end_ns=self._start_ns,
                state="pending",
                count=each.missing,
            )
            for each in self._uploads.values()
            if each.missing and each.status.acknowledged < each.status.held
        ]

    def unfinished(self) -> list[str]:
        """Return the Kafka topics whose unread records may have further latched samples."""
        logs = {
            each.status.kafka_topic
            for each in self._streams.values()
            if each.has_latched or (self._budget.is_spent and not each.highest)
            if self._has_several_values(each) and self._has_unread(each)
        }
        return sorted(logs | {each.status.kafka_topic for each in self._missing_uploads()})

    def _missing_uploads(self) -> list[_Upload]:
        uploads = self._uploads.values()
        return [it for it in uploads if it.missing and it.status.acknowledged >= it.status.held]

    def _read_uploads(self) -> Iterator[Polled]:
        """Read the missing uploads, in growing ranges from their reported offsets.

        The offsets are exact unless the bridge has crashed.
        """
        step = _STEP_MIN
        while (uploads := self._missing_uploads()) and not self._budget.is_spent:
            missing = sum(each.missing for each in uploads)
            wanted: dict[TopicPartition, list[Interval]] = defaultdict(list)
            for upload in uploads:
                for partition, (first, last) in upload.places(step):
                    where = TopicPartition(upload.status.kafka_topic, partition)
                    if where in self._bounds:
                        low, high = self._bounds[where]
                        wanted[where].append((max(low, first), min(high - 1, last)))
            for where, intervals in wanted.items():
                for first, last in union(intervals):
                    yield from self._read([OffsetRange(*where, first, last + 1)], self._budget)
            if step == _STEP_MAX and sum(each.missing for each in uploads) >= missing:
                return
            step = min(4 * step, _STEP_MAX)

    def _has_several_values(self, stream: _Stream) -> bool:
        """Return whether a stream may hold several latched values.

        Otherwise it is a topic that is not latched, or one with a single retained value.
        """
        if stream.home not in self._bounds:
            return False
        return stream.is_shared or (
            not stream.has_retained and stream.home.topic in self._with_latched
        )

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
        """Read a partition forward from a time until `is_done` returns True.

        A record that was uploaded late lies far after the others of its time.
        """
        if self._budget.is_spent:
            return
        low, high = bounds = self._bounds[where]
        start = offsets_at(self._client, time_ns - _MARGIN_NS, {where: bounds})[where]
        if 0 < low == start:  # retention has probably deleted it
            high = min(high, low + _STEP_MAX)
        yield from self._read([OffsetRange(*where, start, high)], self._budget, is_done)

    def _read_holes(self, stream: _Stream) -> Iterator[Polled]:
        """Read back from each record whose predecessor is missing."""
        known = sorted(stream.offsets)
        for missing in range(stream.last - 1, 0, -1):
            if stream.has(missing) or (end := stream.offsets.get(missing + 1)) is None:
                continue
            count = bisect_left(known, missing)
            floor = stream.offsets[known[count - 1]] if count else self._bounds[stream.home].low
            step = _STEP_MIN
            while end > floor and not stream.has(missing) and not self._budget.is_spent:
                wanted = OffsetRange(*stream.home, max(floor, end - step), end)
                yield from self._read([wanted], self._budget, partial(stream.has, missing))
                end = wanted.start
                step = min(4 * step, _STEP_MAX)

    def _read_recent(self) -> Iterator[Polled]:
        by_home = defaultdict(list)
        for stream in self._streams.values():
            if stream.home in self._bounds:
                by_home[stream.home].append(stream)
        budget = _Budget(RECENT_RECORDS, RECENT_BYTES)
        step = _STEP_MIN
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
        if stream.has_retained:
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
