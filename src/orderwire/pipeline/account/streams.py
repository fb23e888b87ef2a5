"""The numbers of one stream that have not arrived, and whether they still can.

A stream is one writer's samples, which are numbered from 1. Each partition keeps their order, so a
missing number is lost once every partition of the stream has a later one. It is also lost if a
status record has announced it, the source no longer holds it, and the ingest has caught up with the
log. Until then it is pending. Numbers that may precede the ingest's start position are not reported
as lost.
"""

from collections.abc import Iterator
from dataclasses import dataclass

from orderwire.base import NS_PER_MS
from orderwire.pipeline.account.evidence import AccountHole, Announced, TopicLog, shown_topic
from orderwire.pipeline.sequences.spans import (
    NO_TIME,
    Kind,
    Numbers,
    Series,
    Span,
    joined,
    split_after,
    without,
)
from orderwire.records.status.gaps import State

NOT_INGESTED = "not_ingested"


@dataclass
class AccountStream:
    """A stream that has records, a status, or both."""

    series: Series
    arrived: Numbers
    announced: Announced | None
    log: TopicLog
    started_ms: int | None
    """When the account began, if that was after the beginning of the Kafka topic."""

    def __post_init__(self) -> None:
        self.source = self.announced.source if self.announced else self.series.source
        self.topic = shown_topic(self.series.topic)
        self.spans = self.arrived.get(self.series, ())
        self._shares = [
            span
            for partition in self.log.positions
            for span in self.arrived.get(
                Series("share", partition=partition, stream=self.series.stream), ()
            )
        ]
        self.unjudged_ms = NO_TIME
        """The end of the last hole between two rows that may precede the start position."""
        self._overtaken = self._last_overtaken()
        """No missing number up to this one can still arrive, whatever the status records say."""

    def holes(self) -> Iterator[AccountHole]:
        """Yield the stream's holes, up to the last number that has arrived or was announced."""
        if self._is_complete():  # as most streams of an old account are
            return
        expected = Span(1, self.spans[-1].last if self.spans else 0)
        cuts = {self._overtaken}
        if announced := self.announced:
            status = announced.status
            began_ms = NO_TIME if announced.began_ns is None else announced.began_ns // NS_PER_MS
            last = max(expected.last, status.last, status.held)
            expected = Span(
                first=1, last=last, first_ms=began_ms, last_ms=status.last_ns // NS_PER_MS
            )
            cuts |= {status.acknowledged, status.held, status.last}
            for drop in announced.drops:
                cuts |= {drop.first - 1, drop.last}
        known = joined([*self.spans, *self.arrived.get(self.series.erased(), ())])
        ascending = sorted(cuts)
        for missing in without([expected], known):
            holes: list[AccountHole] = []
            for part in split_after(missing, ascending):
                hole = self._hole(part, is_head=missing.first == 1)
                if hole is None:
                    continue
                if holes and (holes[-1].state, holes[-1].reason) == (hole.state, hole.reason):
                    span = part._replace(first=holes.pop().span.first)
                    hole = hole._replace(span=span, samples=span.size)
                holes.append(hole)
            yield from holes

    def _is_complete(self) -> bool:
        if len(self.spans) != 1 or self.spans[0].first != 1 or self.announced is None:
            return False
        status = self.announced.status
        return self.spans[0].last >= max(status.last, status.held)

    def _hole(self, span: Span, *, is_head: bool) -> AccountHole | None:
        state, reason = self._state(span)
        if self.started_ms is not None and self._may_precede(span, self.started_ms, is_head):
            if not is_head:
                self.unjudged_ms = max(self.unjudged_ms, span.last_ms)
            if self.spans or state == "pending" or span.last_ms <= self.started_ms:
                return None
            # Its last sample is newer than the start, but nothing shows how many others are.
            span = span._replace(first_ms=self.started_ms)
            state = "unknown"
        return AccountHole(self.source, self.topic, span, state, span.size, reason)

    def _may_precede(self, span: Span, started_ms: int, is_head: bool) -> bool:
        """Return whether the log may have had these numbers before the start position."""
        if span.first_ms > started_ms:
            return False
        if not self.spans:
            return self.announced is not None and span.last <= self.announced.status.acknowledged
        if is_head:
            return True
        # Each partition starts at another number.
        is_everywhere = len(self._shares) >= self._highest("partitions")
        if not is_everywhere and span.last < self.spans[-1].last:
            return True
        return any(span.last < share.first for share in self._shares)

    def _state(self, span: Span) -> tuple[State, str | None]:
        if (announced := self.announced) is None:
            return ("lost", None) if span.last <= self._overtaken else ("pending", NOT_INGESTED)
        status = announced.status
        drops = [each for each in announced.drops if each.first <= span.last <= each.last]
        drop = min(drops, key=lambda each: each.last - each.first, default=None)
        reason = drop.reason if drop else None
        if reason is None and max(status.acknowledged, status.held) < span.last <= status.last:
            reason = "not_uploaded"
        if span.last <= self._overtaken:
            return "lost", reason
        if status.acknowledged < span.last <= status.held:
            return "pending", "at_source"
        if self.log.has_read(status.id) and (span.last <= status.last or announced.is_finished):
            return "lost", reason
        return "pending", NOT_INGESTED

    def _last_overtaken(self) -> int:
        """Return the number up to which the records alone show that no more will arrive."""
        if not self._shares:
            return self.spans[-1].last if self.spans else 0
        overtaken = 0
        if len(self._shares) >= self._highest("partitions"):
            overtaken = min(share.last for share in self._shares)
        knows_partitions = len(self.log.positions) >= self._highest("partitions")
        is_at_survey = self.log.ends == self.log.positions or self.log.is_deferred
        if self.announced is None and knows_partitions and is_at_survey:
            overtaken = max(overtaken, self._highest("acknowledged"))
        return overtaken

    def _highest(self, kind: Kind) -> int:
        spans = self.arrived.get(Series(kind, stream=self.series.stream))
        return spans[0].last if spans else 0
