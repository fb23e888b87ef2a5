"""Produces a bridge's records in the order of their writes, and omits the causes that this implies.

A bridge has one stream per pattern and message type. The streams of one pattern form a *series*
(see `records.series_of`). Other patterns stay causes, because a reader may skip them.

A record joins the series only if its whole causal past precedes it in its partition: each such
sample is acknowledged, or was given to the same gapless producer before. Any other record keeps all
its causes, and the later records of the series list it once per stream. That applies to:

- a stream's first record, a retry, and a record of an earlier process;
- a record that overtakes a backlog, or a large sample on another connection;
- a record that follows a sample of another participant or Kafka topic;
- streams that are spread over partitions, compacted or traced.

The spool has every cause, so the decision is made again for each upload. This module does no I/O.
"""

from typing import Any

from orderwire.records.names import parse_shared
from orderwire.records.records import Cause, series_marker
from orderwire.spool.record import SampleRecord
from orderwire.spool.stream import Stream
from orderwire.spool.upload.brokers import kafka

_UNSET = -(2**63)
_NO_ROUTE = None
"""A tracked stream is not spread over partitions."""


class _Series:
    def __init__(self) -> None:
        self.members: list[_Progress] = []
        self.began = self.latest = _UNSET
        """The record times of its first and its last record."""

    def restart(self, time_ns: int) -> None:
        """Begin a new series, whose records list the previous series' records as causes."""
        self.began = time_ns
        for member in self.members:
            member.last_outside = member.attempted
            member.marker = ()


class _Progress:
    """How far one stream has come, across its uploads."""

    def __init__(self, kafka_topic: str, series: _Series | None) -> None:
        self.kafka_topic = kafka_topic
        self.series = series
        self.logged = self.attempted = 0
        """The last sample that is acknowledged, and the last that any producer was offered."""
        self.producer: Any = None
        self.produced = 0
        """The last sample that `producer` has accepted."""
        self.last_outside = 0
        """The last sample that may be in the log without being in the series."""
        self.listed: dict[int, int] = {}
        """Stream → the last sample that this stream's records have listed."""
        self.overtaken: dict[int, int] = {}
        """Stream → the last cause that was not yet known to precede this stream's records."""
        self.marker: tuple[Cause, ...] = ()
        self.stretch = -1
        """The `Interleaver._stretch` of its last record in the series."""

    def precedes(self, sequence: int, producer: Any) -> bool:
        """Return whether a sample will be in the log before a producer's next record."""
        return sequence <= self.logged or (producer is self.producer and sequence <= self.produced)


class Interleaver:
    """Collects the records of one step of the appender, and passes them to their producers."""

    def __init__(self) -> None:
        self._outbox: list[tuple[int, int, int, int, Stream, SampleRecord]] = []
        self._streams: dict[int, _Progress] = {}
        self._series: dict[tuple[str, str], _Series] = {}
        self._last: _Progress | None = None
        self._last_cause: Cause | None = None
        """The stream of the previous record, if that has joined a series, and its newest cause."""
        self._stretch = 0
        """Numbers the stretches of consecutive writes that one producer has added to one series."""

    def add(self, source: Stream, logged: int, *, is_inherited: bool) -> None:
        """Track a stream if it shares one partition with others. The log has `logged` samples."""
        shared = parse_shared(source.topic)
        if shared is None or source.router is not None or source.header.run:
            return
        series = None if is_inherited else self._series.setdefault(shared, _Series())
        progress = self._streams[source.id] = _Progress(source.kafka_topic, series)
        progress.logged = logged
        if series is not None:
            series.members.append(progress)

    def adopt(self, upload: Stream) -> None:
        """Collect the records of a tracked stream's upload."""
        if upload.id in self._streams:
            upload.outbox = self._outbox

    def acknowledge(self, stream: int, logged: int) -> None:
        """Record that a stream's samples up to number `logged` will not be appended again."""
        progress = self._streams.get(stream)
        if progress is not None:
            progress.logged = logged

    def produce(self, now: float) -> list[tuple[Stream, Any]]:
        """Pass on the collected records. Return the streams that got a `KafkaError`, with it."""
        records = sorted(self._outbox)
        self._outbox.clear()
        failures = []
        for _, _, _, count, stream, record in records:
            if count > stream.produced:  # an earlier one was not accepted
                continue
            progress = self._streams[stream.id]
            causes = self._causes(progress, stream, record, now)
            try:
                is_accepted = stream.emit(record, count, causes, _NO_ROUTE, now)
            except kafka().KafkaException as failure:
                failures.append((stream, failure.args[0]))
                is_accepted = False
            if is_accepted:
                progress.producer = stream.producer
                progress.produced = record.sequence
            else:
                stream.produced = count - 1
                self._last = None
        return failures

    def _causes(
        self, own: _Progress, stream: Stream, record: SampleRecord, now: float
    ) -> tuple[Cause, ...]:
        """Return the causes that a record has to list, and add it to its series if possible."""
        series = own.series
        causes = record.causes
        time_ns = record.stamp + record.correction_ns
        continues = self._continues_stretch(own, record, stream.producer)
        if not continues:
            self._stretch += 1
        may_join = (
            series is not None
            and (continues or self._follows_its_past(own, causes, stream.producer))
            and len(series.members) > 1
            and len(causes) > 0
            and record.sequence > own.attempted > 0
            and time_ns != series.latest
            and stream.is_gapless(now)
            and not stream.compacted
            and 2 * len(record.data) < stream.record_bytes_max  # leaves space for the marker
        )
        if series is not None and may_join:
            if time_ns < series.latest or series.began == _UNSET:
                series.restart(time_ns)
                self._stretch += 1
            series.latest = time_ns
            if not own.marker:
                own.marker = (series_marker(stream.id, stream.topic, series.began),)
            self._last = own
            self._last_cause = causes[-1]
            if own.stretch == self._stretch:  # all its new causes are in this stretch
                causes = own.marker
            else:
                causes = self._unimplied(own, causes) + own.marker
            own.stretch = self._stretch
        else:
            self._last = None
            own.last_outside = max(own.last_outside, record.sequence)
        own.attempted = max(own.attempted, record.sequence)
        return causes

    def _continues_stretch(self, own: _Progress, record: SampleRecord, producer: Any) -> bool:
        """Return whether a record's past is the previous record and that one's past.

        This is the usual case, and takes no look at each cause.
        """
        last = self._last
        if last is None or not record.causes or own.last_outside >= own.attempted:
            return False
        if last.series is not own.series or last.producer is not producer:
            return False
        newest = record.causes[-1]
        if last is own:
            return newest is self._last_cause and record.sequence == own.produced + 1
        return self._streams.get(newest[0]) is last and newest[1] == last.produced

    def _follows_its_past(self, own: _Progress, causes: tuple[Cause, ...], producer: Any) -> bool:
        """Return whether a record's causes, and those of its predecessors, precede it."""
        overtaken = own.overtaken
        for cause in causes:
            other = self._streams.get(cause[0])
            if other is None or other.kafka_topic != own.kafka_topic:
                own.series = None  # a reader may hold this and all later records for that cause
                return False
            if not other.precedes(cause[1], producer):
                overtaken[cause[0]] = max(cause[1], overtaken.get(cause[0], 0))
        if overtaken:
            for stream_id, sequence in list(overtaken.items()):
                other = self._streams[stream_id]
                if other.precedes(sequence, producer):
                    del overtaken[stream_id]
        return not overtaken

    def _unimplied(self, own: _Progress, causes: tuple[Cause, ...]) -> tuple[Cause, ...]:
        """Return the causes that lead to a record outside the series."""
        kept = []
        for cause in causes:
            other = self._streams[cause[0]]
            if other.series is not own.series:
                kept.append(cause)
            elif own.listed.get(cause[0], 0) < other.last_outside:
                own.listed[cause[0]] = cause[1]
                kept.append(cause)
        return tuple(kept)
