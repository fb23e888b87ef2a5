"""Keeps an account as small as the period that its tables retain."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from itertools import takewhile

from orderwire.pipeline.sequences.arrivals import LAST_MS, SERIES, Arrivals
from orderwire.pipeline.sequences.spans import Series, Span, has_expired

_OF_STREAMS = ("repeated", "share", "acknowledged", "partitions")


@dataclass
class AccountTrimming:
    """Removes the expired spans and the ended streams from an account."""

    before_ms: int
    has_topic: Callable[[str], bool]
    """The Kafka topics that expire."""
    ended: set[int] = field(default_factory=set)
    """The streams that will have no further records."""

    def concerned(self, parts: Iterable[Arrivals]) -> Callable[[Series], bool]:
        """Return a test for the series that `applied` must see whole. It changes no others."""
        old: set[Series] = set()
        for part in parts:
            indexes = part.fields[SERIES][part.fields[LAST_MS] < self.before_ms]
            old.update(filter(self._may_expire, (part.series[at] for at in indexes.tolist())))
        return lambda each: each in old or each.stream in self.ended or each.kind == "compacted"

    def applied(self, arrivals: Arrivals) -> Arrivals:
        """Replace the expired beginning of each stream, with its holes, by one erased span.

        That span keeps a stream that resumes from showing a loss, and goes when it has ended.
        """
        numbers = arrivals.numbers()
        kept = dict[Series, list[Span]]()
        for series, spans in numbers.items():
            old = self._expired(series, spans)
            # There, the count of all records tells compacted ones from lost ones.
            if series.kind == "stream" and Series("compacted", series.kafka_topic) in numbers:
                old = []
            if old and series.kind == "stream":
                kept.setdefault(series.erased(), []).append(old[-1]._replace(first=1))
            if remaining := spans[len(old) :]:
                kept.setdefault(series, []).extend(remaining)
        gone = self.ended - {series.stream for series in kept if series.kind == "stream"}
        leftovers = ("erased_stream", *_OF_STREAMS)
        return Arrivals.of(
            {s: own for s, own in kept.items() if s.kind not in leftovers or s.stream not in gone}
        )

    def _may_expire(self, series: Series) -> bool:
        return series.kind in ("stream", "publisher") and self.has_topic(series.kafka_topic)

    def _expired(self, series: Series, spans: list[Span]) -> list[Span]:
        if not self._may_expire(series):
            return []
        return list(takewhile(lambda span: has_expired(span.last_ms, self.before_ms), spans))
