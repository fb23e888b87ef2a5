"""The causes and effects of a persistent sample, across topics.

A header gives the topic and timestamp of each cause, so a cause costs one seek by time. Effects
have no index. The search for them reads every partition forward from the sample's timestamp for a
limited time, and then bisects what is left.
"""

import time
from collections.abc import Callable, Iterable, Mapping
from typing import Annotated, Any, NamedTuple

import msgspec

from orderwire.base import NS_PER_MS, LocalProtocolError
from orderwire.records.names import parse_shared
from orderwire.records.past import REPEATED
from orderwire.records.records import Cause, RecordHeader, series_of
from orderwire.server.console.log import LogConsumer, Partition, opened
from orderwire.server.console.messages import MessageSelection, read_record
from orderwire.server.console.polling import Row
from orderwire.server.console.rows import SchemaOf, listed_causes, record_row, sample_header

SHOWN_MAX = 12
"""Causes, and effects, in one diagram. The nearest in time are chosen."""
NEARBY_RECORDS = 1 << 15
"""How far from its expected position a record is looked for."""
CLOCK_MARGIN_MS = 1_000
"""A record's timestamp can lie before its sample's, and an effect's before its cause's."""
PROBE_RECORDS = 64
PROBES = 8
"""Evenly spaced places at which the rest of a partition is sampled."""


class CauseSearch(MessageSelection, frozen=True, kw_only=True):
    """The sample at offset `at`."""

    seconds: Annotated[float, msgspec.Meta(ge=0, le=30)] = 1.0
    """For how long to read every record after it."""


class _Event(NamedTuple):
    sample: Cause
    causes: tuple[Cause, ...] = ()
    record: Any = None
    """None if the log does not have it, or the user may not read it."""
    series: int | None = None


def _event(header: RecordHeader, record: Any) -> _Event:
    sample = Cause(header.stream, header.sequence, header.topic, header.stamp)
    return _Event(sample, listed_causes(header), record, series_of(header.stream, header.causes))


def _depends(event: _Event, on: Cause) -> bool:
    if event.sample.stream == on.stream:
        return event.sample.sequence > on.sequence
    return any(each.stream == on.stream and each.sequence >= on.sequence for each in event.causes)


def _follows(event: _Event, other: _Event) -> bool:
    if event.series is not None and event.series == other.series:
        return event.sample.stamp > other.sample.stamp
    return _depends(event, other.sample)


class _Neighbours:
    """Searches the log around one sample."""

    def __init__(self, log: LogConsumer, focus: _Event) -> None:
        self._log = log
        self._focus = focus
        self._time_ms = max(0, min(focus.sample.stamp // NS_PER_MS, focus.record.timestamp()[1]))
        partitions = [
            (name, index, each.leader >= 0)
            for name, topic in log.topics().items()
            if not name.startswith(("__", "_orderwire_")) or name == focus.record.topic()
            for index, each in topic.partitions.items()
        ]
        self.offline = sum(not online for *_, online in partitions)
        self._bounds = log.bounds([(name, index) for name, index, online in partitions if online])
        self.effects: dict[int, _Event] = {}
        """The first sample of each stream that depends on the focus."""
        self.unread = 0
        """Records after the focus that were not all read."""

    def _events(self, ranges: Mapping[Partition, range], stream: int) -> Iterable[_Event]:
        """Yield the samples whose header mentions a stream, or the series of the focus."""
        mention = b"%d," % stream
        series = self._focus.series
        for record in self._log.read(ranges):
            header = sample_header(record, mention)
            if header is None and series is not None:
                header = sample_header(record, b",%d]" % series)
            if header is not None:
                yield _event(header, record)

    def _from(self, time_ms: int, topic: str | None = None) -> dict[Partition, range]:
        keys = [key for key, offsets in self._bounds.items() if offsets and topic in (None, key[0])]
        starts = self._log.offsets(keys, max(0, time_ms))
        ends = {key: self._bounds[key].stop for key in keys}
        return {key: range(min(starts.get(key, end), end), end) for key, end in ends.items()}

    def find(self, cause: Cause) -> _Event:
        """Return a cause with its record, if there is one."""
        time_ms = cause.stamp // NS_PER_MS
        shared = parse_shared(cause.topic)
        kafka_topic = shared[1] if shared else self._log.stored_as(cause.topic)
        for margin_ms in (0, CLOCK_MARGIN_MS):
            unread = self._from(time_ms - margin_ms, kafka_topic)
            span = 16
            while span <= NEARBY_RECORDS and any(unread.values()):
                windows = {key: offsets[:span] for key, offsets in unread.items()}
                unread = {key: offsets[span:] for key, offsets in unread.items()}
                span = 8 * span
                for event in list(self._events(windows, cause.stream)):
                    if event.sample[:2] == cause[:2]:
                        return event
                    if event.sample.stream == cause.stream and _depends(event, cause):
                        unread.pop((event.record.topic(), event.record.partition()), None)
        return _Event(cause)

    def past(self) -> tuple[list[_Event], tuple[Cause, ...]]:
        """Return the stream's previous sample if it is nearby, and the causes of the focus.

        In a batch, only the first sample lists causes.
        """
        sample, causes, record, series = self._focus
        unread = {
            key: range(self._bounds[key].start, later.start)
            for key, later in self._from(self._time_ms + 1, record.topic()).items()
        }
        own = record.topic(), record.partition()
        unread[own] = range(self._bounds[own].start, record.offset())
        previous: list[_Event] = []
        implied: list[Cause] = []
        listed_at = sample.sequence if causes or series is not None else 0
        span = 16 if series is None else PROBE_RECORDS
        while sample.sequence > 1 and span <= NEARBY_RECORDS and not (previous and listed_at):
            windows = {key: offsets[-span:] for key, offsets in unread.items()}
            unread = {key: offsets[:-span] for key, offsets in unread.items()}
            span = 8 * span
            for event in self._events(windows, sample.stream):
                stream, sequence = event.sample[:2]
                if stream == sample.stream and sequence == sample.sequence - 1:
                    previous = [event]
                if stream == sample.stream and event.causes and listed_at < sequence < sample[1]:
                    listed_at = sequence
                    causes = event.causes
                if stream != sample.stream and event.series and _follows(self._focus, event):
                    implied.append(event.sample)
        return previous, _with_implied(causes, implied, previous)

    def find_effects(self, seconds: float) -> None:
        """Fill `effects`."""
        deadline = time.monotonic() + seconds
        unread = self._from(self._time_ms)
        span = 4 * PROBE_RECORDS
        own = self._focus.record.topic(), self._focus.record.partition()
        unread[own] = range(self._focus.record.offset(), self._bounds[own].stop)
        for key, offsets in unread.items():
            start = offsets.start - PROBE_RECORDS  # for writers whose clocks are behind
            unread[key] = range(max(start, self._bounds[key].start), offsets.stop)
        while any(unread.values()):
            self._read_earliest_effects({key: offsets[:span] for key, offsets in unread.items()})
            unread = {k: rest[span:] for k, rest in unread.items() if k[0] not in self._log.denied}
            if time.monotonic() > deadline:
                break
            span *= 4 if self._log.was_quick else 1
        self.unread = sum(map(len, unread.values()))
        self._sample({key: offsets for key, offsets in unread.items() if offsets})

    def _read_earliest_effects(self, ranges: Mapping[Partition, range]) -> list[_Event]:
        """Read these ranges, and return the effects that are the earliest of their streams."""
        new: dict[int, _Event] = {}
        for event in self._events(ranges, self._focus.sample.stream):
            stream = event.sample.stream
            known = self.effects.get(stream)
            if (known is None or _depends(known, event.sample)) and _follows(event, self._focus):
                new[stream] = self.effects[stream] = event
        return list(new.values())

    def _sample(self, unread: Mapping[Partition, range]) -> None:
        """Find the streams that became dependent much later, and bisect to where they did."""
        done = dict.fromkeys(unread, 0)
        for probe in range(1, PROBES + 1):
            ends = {key: len(offsets) * probe // PROBES for key, offsets in unread.items()}
            parts = {key: offsets[done[key] : ends[key]] for key, offsets in unread.items()}
            for event in self._read_earliest_effects(
                {key: part[-PROBE_RECORDS:] for key, part in parts.items()}
            ):
                if len(self.effects) <= SHOWN_MAX:
                    self._bisect(event.sample.stream, event.record.topic(), parts)
            done = ends

    def _bisect(self, stream: int, topic: str, parts: Mapping[Partition, range]) -> None:
        for key, part in parts.items():
            while key[0] == topic and part:
                half = len(part) // 2 if len(part) > 8 * PROBE_RECORDS else 0
                window = part[half : half + PROBE_RECORDS] if half else part
                earlier = any(
                    each.sample.stream == stream
                    for each in self._read_earliest_effects({key: window})
                )
                part = part[:half] if earlier or not half else part[half + PROBE_RECORDS :]


def _with_implied(
    listed: tuple[Cause, ...], implied: list[Cause], previous: list[_Event]
) -> tuple[Cause, ...]:
    """Add the earlier samples of a series that a record outside it would have listed."""
    latest = {each.stream: each for each in sorted(implied)}
    newest_first = sorted(latest.values(), key=lambda each: -each.stamp)
    causes = {each.stream: each for each in listed}
    for count, cause in enumerate(newest_first):
        if count < REPEATED or not previous or cause.stamp > previous[0].sample.stamp:
            causes.setdefault(cause.stream, cause)
    return tuple(causes.values())


def _edges(events: list[_Event], focus: int) -> list[tuple[int, int]]:
    """Return the dependencies between events in causal order that no others imply."""
    pasts: list[set[int]] = []
    edges = []
    for later, event in enumerate(events):
        past: set[int] = set()
        for earlier in reversed(range(later)):
            known = focus in (earlier, later) or _follows(event, events[earlier])
            if known and earlier not in past:
                past |= {earlier, *pasts[earlier]}
                edges.append((earlier, later))
        pasts.append(past)
    return edges


def _ordered(events: Iterable[_Event]) -> list[_Event]:
    """Sort by time, but no event before one that it depends on."""
    waiting = sorted(events, key=lambda each: (each.sample.stamp, each.sample.sequence))
    done = []
    while waiting:
        ready = (e for e in waiting if not any(_follows(e, other) for other in waiting))
        event = next(ready, waiting[0])
        done.append(event)
        waiting = [each for each in waiting if each is not event]
    return done


def _row(event: _Event, focus: _Event, row_of: Callable[[Any], Row]) -> Row:
    return {
        "topic": event.sample.topic,
        "sequence": event.sample.sequence,
        "stream": f"{event.sample.stream:x}",
        "after_ms": (event.sample.stamp - focus.sample.stamp) / NS_PER_MS,
        "kafka_topic": None if event.record is None else event.record.topic(),
        "message": None if event.record is None else row_of(event.record),
    }


def read_causality(settings: Mapping[str, Any], search: CauseSearch, schema_of: SchemaOf) -> Row:
    """Return a sample between its causes and effects. Blocks. Raises OrderwireError."""
    with opened(settings, search.topic, search.isolation) as log:
        record = read_record(log, search)
        if (header := sample_header(record)) is None:
            raise LocalProtocolError(
                f"offset {search.at} of {search.topic}-{search.partition} is a plain Kafka record; "
                "only the samples of persistent topics record their causes"
            )
        focus = _event(header, record)
        around = _Neighbours(log, focus)
        previous, listed = around.past()
        latest = sorted(listed, key=lambda each: each.stamp)[-SHOWN_MAX:]
        causes = _ordered([*previous, *map(around.find, latest)])
        around.find_effects(search.seconds)
    found = sorted(around.effects.values(), key=lambda each: each.sample.stamp)
    events = [*causes, focus, *_ordered(found[:SHOWN_MAX])]
    return {
        "events": [_row(each, focus, lambda r: record_row(r, schema_of)) for each in events],
        "focus": len(causes),
        "edges": _edges(events, len(causes)),
        "more_causes": len(listed) - len(latest),
        "more_effects": len(found[SHOWN_MAX:]),
        "unread": around.unread,
        "offline": around.offline,
        "denied": sorted(log.denied),
    }
