"""The gaps of a log, from records that the caller reads. Needs neither Arrow nor Spark."""

from collections.abc import Callable, Iterable, Sequence
from time import time_ns

from orderwire.base import NS_PER_MS
from orderwire.pipeline.account.derive import derive
from orderwire.pipeline.account.evidence import Evidence, TopicLog
from orderwire.pipeline.account.report import GapReport
from orderwire.pipeline.sequences.spans import Series, Span, joined, stream_series
from orderwire.records.records import RecordHeader, SpreadHeader
from orderwire.records.status.runs import StatusSource

_UNJOINED_MIN = 10_000


class AccountWindow:
    """Each stream is expected from number 1, so the records that were not added are gaps too."""

    def __init__(self) -> None:
        self._spans: dict[Series, list[Span]] = {}
        self._until_join = _UNJOINED_MIN

    def add(self, header: RecordHeader) -> None:
        """Add a record, in any order and any number of times."""
        time_ms = header.stamp // NS_PER_MS
        span = Span(header.sequence, header.sequence, time_ms, time_ms)
        self._spans.setdefault(stream_series(header, None), []).append(span)
        if isinstance(header, SpreadHeader):  # it proves nothing about the other partitions
            self._spans.setdefault(Series("share", stream=header.stream), [Span(0, 0)])
        self._until_join -= 1
        if not self._until_join:
            self._join()

    def report(
        self,
        sources: Sequence[StatusSource],
        kafka_topics: Iterable[str],
        selects: Callable[[str], bool] = lambda _: True,
    ) -> GapReport:
        """Derive the gaps, given status records that were read before the topics' end offsets.

        `selects` says whether a topic or pattern that has no Kafka topic yet is of interest.
        """
        self._join()
        logs = dict.fromkeys(kafka_topics, TopicLog({0: 0}, ends={}))
        announced = {stream for source in sources for stream in source.streams()}
        arrived = {
            series: spans
            for series, spans in self._spans.items()
            if series.kind == "stream" or series.stream in announced
        }
        now_ms = time_ns() // NS_PER_MS
        return derive(
            Evidence(logs=logs, arrived=arrived, sources=sources, read_ms=now_ms, selects=selects)
        )

    def _join(self) -> None:
        self._spans = {series: joined(spans) for series, spans in self._spans.items()}
        self._until_join = max(_UNJOINED_MIN, sum(map(len, self._spans.values())))
