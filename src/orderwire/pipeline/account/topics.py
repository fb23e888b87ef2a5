"""The gaps of one Kafka topic. Its offsets explain some holes in its streams, and show others."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from orderwire.base import NS_PER_MS
from orderwire.pipeline.account.evidence import AccountHole, Announced, Evidence
from orderwire.pipeline.account.report import ANY_SOURCE
from orderwire.pipeline.account.streams import NOT_INGESTED, AccountStream
from orderwire.pipeline.sequences.spans import (
    NO_OFFSET,
    NO_TIME,
    Kind,
    Series,
    Span,
    joined,
    overlapping,
    size_of,
    within,
    without,
)
from orderwire.records.names import topic_name

DELETED = "deleted"
_OFFSET_MAX = 2**63 - 1
_SKIPPED: tuple[Kind, ...] = ("expired", "corrupt")
"""The series of offsets that the brokers no longer had. Their kind is the gap's reason.

A span's `records` counts those of its offsets that have rows nevertheless.
"""


class IngestedSamples(NamedTuple):
    """The samples of a stream or a partition that have rows, and the times that it covers."""

    source: str
    topic: str
    rows: int
    times_ms: Sequence[int]
    has_status: bool


class TopicAccount:
    """The holes and the ingested samples of one Kafka topic. The constructor derives them.

    Attributes:
        holes (list[Hole]): The samples that have no row.
        ingested (list[Ingested]): The samples that have rows.
        streams (list[Stream]): The topic's streams.
        since_ms (int | None): Earlier samples precede the start position.
    """

    def __init__(
        self,
        kafka_topic: str,
        evidence: Evidence,
        series: Iterable[Series],
        announced: Iterable[Announced],
    ) -> None:
        self._kafka_topic = kafka_topic
        self._evidence = evidence
        self._log = evidence.logs[kafka_topic]
        self._series: dict[Kind, list[Series]] = defaultdict(list)
        for each in series:
            self._series[each.kind].append(each)
        starts = [span.first_ms + evidence.clock_offset_ms for span in self._spans("start")]
        self.since_ms = min(starts, default=None)
        self.streams = self._streams(announced)
        self.holes = [hole for stream in self.streams for hole in stream.holes()]
        self.ingested: list[IngestedSamples] = []
        for kind in _SKIPPED:
            self._add_skipped(kind)
        self._add_unread()
        if self._log.is_compacted:
            self._remove_compacted()
        for stream in self.streams:
            self._add_stream(stream)
        for each in self._series["plain"]:
            self._add_plain(each)
        if self.since_ms is not None:
            self.since_ms = min([self.since_ms, *(s.first_ms for s in self._spans("stream"))])
            self.since_ms = max([self.since_ms, *(each.unjudged_ms for each in self.streams)])

    def _spans(self, *kinds: Kind) -> list[Span]:
        series = (each for kind in kinds for each in self._series[kind])
        return [span for each in series for span in self._evidence.arrived[each]]

    def _streams(self, announced: Iterable[Announced]) -> list[AccountStream]:
        by_id = {each.status.id: each for each in announced}
        series = {
            stream: Series("stream", self._kafka_topic, stream=stream, topic=each.status.topic)
            for stream, each in by_id.items()
        }
        series |= {each.stream: each for each in self._series["stream"]}
        return [
            AccountStream(each, self._evidence.arrived, by_id.get(stream), self._log, self.since_ms)
            for stream, each in series.items()
        ]

    @property
    def _name(self) -> str:
        """A name or pattern that covers all of the Kafka topic."""
        names = {stream.topic for stream in self.streams}
        if len(names) > 1:
            return "**"
        return names.pop() if names else self._own_name

    @property
    def _own_name(self) -> str:
        return topic_name(self._kafka_topic) or self._kafka_topic

    @property
    def _plain_name(self) -> str:
        """The topic or pattern under which plain records are reported.

        Only in a shared Kafka topic can plain records be of other topics.
        """
        is_shared = any("*" in stream.topic for stream in self.streams)
        return self._own_name if self._name == "**" and not is_shared else self._name

    def _add_skipped(self, kind: Kind) -> None:
        """Give skipped offsets to the holes that can have been there, and report the others."""
        for series in self._series[kind]:
            for skipped in self._evidence.arrived[series]:
                left = skipped.size - skipped.records
                holes = []
                for hole in sorted(self.holes, key=lambda each: _offsets(each.span).last):
                    room = size_of(within([_offsets(hole.span)], [skipped]))
                    is_unexplained = hole.state != "unknown" and hole.reason in (None, NOT_INGESTED)
                    taken = min(hole.samples, room, left) if is_unexplained else 0
                    left -= taken
                    if taken:
                        holes.append(hole._replace(state="lost", samples=taken, reason=kind))
                    if taken < hole.samples:
                        holes.append(hole._replace(samples=hole.samples - taken))
                if left:
                    holes.append(AccountHole(ANY_SOURCE, self._name, skipped, "lost", left, kind))
                self.holes = holes

    def _add_unread(self) -> None:
        """Report the offsets after the position, as far as no stream has announced them."""
        if not (lag := self._log.lag):
            return
        times = [span.last_ms for span in self._spans("stream", "plain")]
        if self._log.is_deferred and not self._log.is_deleted:
            times = self._accounted_times_ms() or times
        span = _during(min(times, default=NO_TIME))
        if self._log.is_deleted:
            tails = [hole for hole in self.holes if hole.span.last_offset == NO_OFFSET]
            lag -= sum(hole.samples for hole in tails if hole.reason is None)
            unread = AccountHole(ANY_SOURCE, self._name, span, "lost", lag, "topic_deleted")
        else:
            lag -= sum(hole.samples for hole in self.holes if hole.state == "pending")
            unread = AccountHole(ANY_SOURCE, self._name, span, "pending", lag, NOT_INGESTED)
        if lag > 0:
            self.holes.append(unread)

    def _accounted_times_ms(self) -> list[int]:
        """Return for each writer that can still append the time that its next sample follows."""
        series = list(self._series["plain"])
        times = []
        for stream in self.streams:
            if stream.announced is None:
                series.append(stream.series)
            elif not stream.announced.is_finished:
                times.append(stream.announced.covered_ns // NS_PER_MS)
        for each in series:
            times += [span.last_ms for span in self._evidence.arrived[each][-1:]]
        return times

    def _remove_compacted(self) -> None:
        """Remove the holes that compaction explains.

        A compacted record leaves an unused offset, and one that never arrived does not.
        """
        unused = sum(self._log.positions.values()) - size_of(self._spans(*_SKIPPED))
        unused += sum(span.records for span in self._spans(*_SKIPPED))
        unused -= sum(span.first for span in self._spans("start"))
        unused -= sum(span.records for span in self._spans("stream", "plain"))
        if unused <= 0:
            return
        certain = []
        doubtful = []
        for hole in self.holes:
            room = 0
            if hole.state == "lost" and hole.reason is None:
                offsets = _offsets(hole.span, sum(self._log.positions.values()))
                room = max(0, min(hole.samples, offsets.size))
            if room:
                doubtful.append(hole._replace(samples=room))
            if room < hole.samples:
                certain.append(hole._replace(samples=hole.samples - room))
        self.holes = certain
        if (lost := sum(hole.samples for hole in doubtful) - unused) > 0:
            names = {(hole.source, hole.topic) for hole in doubtful}
            source, topic = names.pop() if len(names) == 1 else (ANY_SOURCE, self._name)
            span = _around([hole.span for hole in doubtful])
            self.holes.append(AccountHole(source, topic, span, "lost", lost))

    def _add_stream(self, stream: AccountStream) -> None:
        source = stream.source
        topic = stream.topic
        holes, absent = self._without_rows(stream.series, stream.spans, source, topic)
        holes += [AccountHole(source, topic, span, "lost", span.size, DELETED) for span in absent]
        self.holes += [*holes, *self._duplicates(stream)]
        times = [time for span in stream.spans for time in (span.first_ms, span.last_ms)]
        times = [time for time in times if time >= stream.unjudged_ms]
        if not stream.spans and stream.series.erased() in self._evidence.arrived:
            return  # it was erased
        if announced := stream.announced:
            times.append(announced.covered_ns // NS_PER_MS)
            if not stream.spans and self.since_ms is not None and times[0] < self.since_ms:
                return
        rows = size_of(stream.spans) - _missing(holes)
        self.ingested.append(IngestedSamples(source, topic, rows, times, announced is not None))

    def _duplicates(self, stream: AccountStream) -> Iterator[AccountHole]:
        marks = self._evidence.arrived.get(Series("repeated", stream=stream.series.stream), ())
        for span in () if self._evidence.has_upserts else stream.spans:
            if (surplus := span.records - span.size) > 0:
                where = _around(overlapping(marks, span.first, span.last) or [span])
                yield AccountHole(stream.source, stream.topic, where, "duplicate", surplus)

    def _add_plain(self, series: Series) -> None:
        (whole,) = self._evidence.arrived[series]
        offsets = Series("offsets", series.kafka_topic, series.partition)
        spans = [whole]
        for kind in _SKIPPED:
            spans = without(spans, self._evidence.arrived.get(offsets._replace(kind=kind), ()))
        name = self._plain_name
        holes, absent = self._without_rows(offsets, spans, ANY_SOURCE, name)
        # Transaction markers and the records of streams take offsets too.
        if not (others := max(0, size_of(spans) - whole.records)):
            holes += [
                AccountHole(ANY_SOURCE, name, span, "lost", span.size, DELETED) for span in absent
            ]
        elif (deleted := size_of(absent) - others) > 0:
            holes.append(AccountHole(ANY_SOURCE, name, _around(absent), "lost", deleted, DELETED))
        self.holes += holes
        if self._evidence.rereads_batches and whole.records > whole.size:
            self.holes.append(self._reread(series, whole))
        rows = whole.records - _missing(holes)
        times_ms = whole.first_ms, whole.last_ms
        self.ingested.append(IngestedSamples(ANY_SOURCE, name, rows, times_ms, has_status=False))

    def _reread(self, series: Series, whole: Span) -> AccountHole:
        """Return an uncounted duplicate for the plain records that were read twice.

        Plain records have no numbers, so nothing shows which of them these are.
        """
        key = Series("repeated", series.kafka_topic, series.partition, series.stream)
        where = _around(self._evidence.arrived.get(key) or [whole])
        return AccountHole(
            ANY_SOURCE, self._plain_name, where, "duplicate", samples=0, reason="changed_topic"
        )

    def _without_rows(
        self, series: Series, spans: Sequence[Span], source: str, topic: str
    ) -> tuple[list[AccountHole], list[Span]]:
        """Return the numbers that are withheld, and those that are nowhere in the lake."""
        evidence = self._evidence
        holes = []
        for state, reason, numbers in evidence.withheld:
            if series in numbers:
                found = within(numbers[series], spans)
                holes += [
                    AccountHole(source, topic, span, state, span.size, reason) for span in found
                ]
                spans = without(spans, found)
        for name, span, count, reason in evidence.dead_letters(series, spans):
            holes.append(AccountHole(source, name or topic, span, "dead_letter", count, reason))
        for name, span, state, why in evidence.faults.get(series._replace(topic="", source=""), ()):
            holes.append(AccountHole(source, name or topic, span, state, span.records, why))
        if evidence.rows is None:
            return holes, []
        erased = evidence.arrived.get(series.erased(), ())
        return holes, without(spans, joined([*evidence.rows.get(series, ()), *erased]))


def _missing(holes: Iterable[AccountHole]) -> int:
    return sum(hole.samples for hole in holes if hole.state != "duplicate")


def _offsets(hole: Span, end: int = _OFFSET_MAX) -> Span:
    """Return the offsets between a hole's neighbours."""
    before = end if hole.last_offset == NO_OFFSET else hole.last_offset
    if before <= hole.first_offset:  # the topic was recreated
        return Span(0, before - 1)
    return Span(hole.first_offset + 1, before - 1)


def _around(spans: Sequence[Span]) -> Span:
    """Return a span without numbers, from the earliest to the latest time of these spans."""
    times = [time for span in spans for time in (span.first_ms, span.last_ms)]
    return _during(min(times), max(times))


def _during(first_ms: int, last_ms: int = NO_TIME) -> Span:
    """Return a span that has only times, for a hole whose numbers are unknown."""
    return Span(first=0, last=0, first_ms=first_ms, last_ms=last_ms)
