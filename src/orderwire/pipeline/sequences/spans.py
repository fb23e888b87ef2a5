"""Sets of sequence numbers or offsets, as sorted lists of spans."""

from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence
from typing import Literal, NamedTuple

from orderwire.base import NS_PER_MS
from orderwire.records.enrolled import believed_stream_name, owner_of
from orderwire.records.records import RecordHeader, SpreadHeader

Kind = Literal[
    "stream",  # the sequence numbers of a stream
    "repeated",  # those among which some have arrived more than once
    "offsets",  # the offsets of a partition's plain records
    "publisher",  # the sequence numbers of a DDS writer
    "expired",  # the offsets that the brokers deleted before they were ingested
    "corrupt",  # the offsets that they lost to corruption
    "erased_stream",  # the sequence numbers that were erased on request
    "erased_offsets",  # the same for plain records
    "compacted",  # marks a Kafka topic whose unused offsets may be those of compacted records
    "plain",  # `offsets` as one span, because transaction markers would split them without end
    "start",  # the offset and the time at which the account of a partition begins, unless at 0
    "share",  # the lowest and highest sequence number of a spread stream in one partition
    "acknowledged",  # the highest `StreamSpread.acknowledged` of a stream
    "partitions",  # the highest `StreamSpread.partitions` of a stream
]
SUMMARIES = frozenset({"plain", "start", "share", "acknowledged", "partitions"})
"""A series of these kinds has one span, from its lowest to its highest number."""
NO_OFFSET = -1
NO_TIME = -1
EARLIEST_MS = 1_000_000_000_000
"""September 2001. Earlier times come from clocks that were never set, and show no age."""
_JITTER_MS = 1_000
"""Times can be out of order by this much without a step of the clock."""


class Series(NamedTuple):
    """What the numbers of some spans count."""

    kind: Kind
    kafka_topic: str = ""
    partition: int = 0
    stream: int = 0
    """For `plain`, a hash of the Kafka topic's id."""
    topic: str = ""
    source: str = ""
    publisher: str = ""

    def erased(self) -> "Series":
        """Return the series of its erased numbers. That of a stream has no names."""
        if self.kind == "stream":
            return Series("erased_stream", stream=self.stream)
        return Series("erased_offsets", self.kafka_topic, self.partition)


class Span(NamedTuple):
    """The numbers from `first` to `last`, with the record time and the offset at each end."""

    first: int
    last: int
    first_ms: int = NO_TIME
    last_ms: int = NO_TIME
    first_offset: int = NO_OFFSET
    last_offset: int = NO_OFFSET
    records: int = 0
    """Including duplicates."""

    @property
    def size(self) -> int:
        """How many numbers it has."""
        return self.last - self.first + 1

    def interval(self) -> tuple[int | None, int | None]:
        """Return its start and end in nanoseconds.

        If a clock was set back in between, the samples lie outside the two times instead of between
        them. Nothing then shows how long before the corrected time they began.
        """
        start, end = self.first_ms, self.last_ms
        if NO_TIME not in (start, end) and end < start:
            was_set_back = start - end > _JITTER_MS
            start, end = NO_TIME if was_set_back else end, start
        return (
            None if start == NO_TIME else start * NS_PER_MS,
            None if end == NO_TIME else (end + 1) * NS_PER_MS - 1,
        )


Numbers = Mapping[Series, Sequence[Span]]


def size_of(spans: Iterable[Span]) -> int:
    """Return how many numbers some disjoint spans have."""
    return sum(span.size for span in spans)


def joined(spans: Iterable[Span]) -> list[Span]:
    """Sort spans, and join those that overlap or touch."""
    result: list[Span] = []
    for span in sorted(spans):
        if not result or span.first > result[-1].last + 1:
            result.append(span)
            continue
        previous = result[-1]
        end = span if span.last > previous.last else previous
        result[-1] = previous._replace(
            last=end.last,
            last_ms=end.last_ms,
            last_offset=end.last_offset,
            records=previous.records + span.records,
        )
    return result


def overlapping(spans: Sequence[Span], first: int, last: int) -> Sequence[Span]:
    """Return the spans that have a number from `first` to `last`."""
    start = bisect_left(spans, first, key=lambda span: span.last)
    return spans[start : bisect_left(spans, last + 1, key=lambda span: span.first)]


def without(spans: Iterable[Span], removed: Sequence[Span]) -> list[Span]:
    """Subtract spans. A new end takes the time and the offset of its removed neighbour."""
    result = []
    for span in spans:
        rest = span
        for cut in overlapping(removed, span.first, span.last):
            if rest.first < cut.first:
                result.append(
                    rest._replace(
                        last=cut.first - 1, last_ms=cut.first_ms, last_offset=cut.first_offset
                    )
                )
            rest = rest._replace(
                first=cut.last + 1, first_ms=cut.last_ms, first_offset=cut.last_offset
            )
        if rest.size > 0:
            result.append(rest)
    return result


def within(spans: Iterable[Span], bounds: Sequence[Span]) -> list[Span]:
    """Return the parts of spans that lie within others. They keep their own times."""
    return [
        span._replace(first=max(span.first, bound.first), last=min(span.last, bound.last))
        for span in spans
        for bound in overlapping(bounds, span.first, span.last)
    ]


def split_after(span: Span, numbers: Sequence[int]) -> list[Span]:
    """Cut a span after each of these ascending numbers. The parts keep its times and offsets."""
    parts = []
    for number in numbers[bisect_left(numbers, span.first) : bisect_left(numbers, span.last)]:
        parts.append(span._replace(last=number))
        span = span._replace(first=number + 1)
    return [*parts, span]


def stream_series(header: RecordHeader, prefix: bytes | None) -> Series:
    """Return the series of a record's stream. A bridge's prefix, if it has one, is its source."""
    if owner := owner_of(header.kafka_topic):
        topic = believed_stream_name(owner, header.topic)
        return Series("stream", header.kafka_topic, 0, header.stream, topic, owner)
    source = prefix.decode(errors="replace") if prefix else ""
    if not header.topic.startswith(f"{source}/"):
        source = header.source
    return Series("stream", header.kafka_topic, 0, header.stream, header.topic, source)


def spread_summaries(header: SpreadHeader, partition: int, first: int) -> list[tuple[Series, Span]]:
    """Describe a stream's records in one partition, from number `first` to this header's."""
    assert header.spread is not None
    return [
        (Series("share", "", partition, header.stream), Span(first, header.sequence)),
        (Series("acknowledged", stream=header.stream), Span(0, header.spread.acknowledged)),
        (Series("partitions", stream=header.stream), Span(0, header.spread.partitions)),
    ]


def has_expired(time_ms: int, before_ms: int) -> bool:
    """Return whether a time is known to lie before a horizon."""
    return EARLIEST_MS <= time_ms < before_ms
