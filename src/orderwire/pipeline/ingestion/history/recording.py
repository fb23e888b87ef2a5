"""What a table's ingest has recorded, according to its account. Only the driver imports this."""

from pyspark.sql import SparkSession

from orderwire.base import NS_PER_US
from orderwire.base.intervals import Interval, difference, union
from orderwire.base.names import topic_name
from orderwire.pipeline.account import horizon
from orderwire.pipeline.account.filters import select
from orderwire.pipeline.account.lakes import ingests_of, table_report
from orderwire.pipeline.account.report import Coverage, GapReport
from orderwire.pipeline.ingestion.history.matching import ImportPeriod
from orderwire.pipeline.ingestion.history.overlap import EDGE_US, NEVER_US, LiveTimes, LiveTopic
from orderwire.pipeline.ingestion.history.series import (
    RECORD_TIME,
    StoredSeries,
    aliases_of,
    live_starts,
    stored_series,
)
from orderwire.pipeline.maintenance import operations
from orderwire.pipeline.maintenance.old_rows import bounds_ms
from orderwire.pipeline.spark.jobs import map_tasks
from orderwire.pipeline.storage.features import check_readable
from orderwire.pipeline.storage.lake import Lake
from orderwire.records.status.gaps import Gap

ACTIVE_US = 86_400_000_000
"""More is expected of a source whose account ends within this time before the table's does."""
_US_PER_MS = 1_000
_COMPLETE = ("duplicate", "late")
"""The gaps in which no reading is missing."""


class LiveRecording:
    """The live series and times of a table, as of the import's start."""

    def __init__(
        self, spark: SparkSession, lake: Lake, table: str, *, fill_covered: bool, is_ahead: bool
    ) -> None:
        """The flags are `import_history`'s `fill_covered` and `ahead_of_ingest`."""
        # The account comes first, so that the rows have everything that it vouches for.
        is_ingested = (lake, table) in ingests_of(lake)
        self._report = table_report(lake, table) if is_ingested else GapReport()
        series = _series(spark, lake, table)
        self.aliases = aliases_of(series)
        self._starts = live_starts(series)
        self._fill_covered = fill_covered
        self._is_ahead = is_ahead
        self.horizon_us = horizon.load(lake.path(table), horizon.WHOLE_TABLE).before_ms * _US_PER_MS
        self._end_us = max((it.end_ns or 0 for it in self._report.coverage), default=0) // NS_PER_US
        self._times: dict[GapReport, LiveTimes] = {}
        """By the part of the account that concerns a topic. Most topics share theirs."""
        self._topics: dict[str, LiveTimes] = {}

    @property
    def exists(self) -> bool:
        """Whether an ingest has worked on the table."""
        return bool(self._starts or self._report.coverage)

    def around(self, period: ImportPeriod) -> ImportPeriod:
        """Give a period the recording of its topics, without the intervals that are far from it."""
        near: dict[int, LiveTimes] = {}
        recording = {}
        for topic in set().union(*(each.topics for each in period.waiting)):
            times = self._of_topic(topic)
            if id(times) not in near:
                near[id(times)] = times.near(*period.span())
            recording[topic] = LiveTopic(self._starts.get(topic, {}), near[id(times)])
        return period._replace(recording=recording)

    def _of_topic(self, topic: str) -> LiveTimes:
        if topic not in self._topics:
            part = select(self._report, topics=topic_name(topic))
            if (
                topic in self._starts and not part.coverage
            ):  # the account has its Kafka topic's name
                part = self._report
            if (times := self._times.get(part)) is None:
                times = self._times[part] = self._times_of(part)
            self._topics[topic] = times
        return self._topics[topic]

    def _times_of(self, report: GapReport) -> LiveTimes:
        dated = (each for each in report.coverage if each.end_ns is not None)
        coverage = sorted(dated, key=lambda each: _span(each)[1])
        spans = list(map(_span, coverage))
        source_ends = {each.source: _span(each)[1] for each in coverage}
        missing = [(0, self.horizon_us)]
        expected = []
        outages = []
        for gap in report.gaps:
            start_us, end_us = _span(gap)
            last_us = source_ends.get(gap.source, NEVER_US)
            # While a bridge is disconnected, its server may be queueing the messages.
            is_ongoing = gap.reason == "disconnected" and end_us >= last_us - EDGE_US
            if gap.state == "pending" or (is_ongoing and self._is_active(last_us)):
                expected.append((start_us or min(spans, default=(0, 0))[0], end_us))
            elif gap.state in ("late", "unknown") and start_us and end_us < NEVER_US:
                outages.append((start_us, end_us))
            if gap.state not in _COMPLETE:  # a later source may cover the time after this one's
                missing.append((start_us, min(end_us, last_us)))
        active = [it for it in coverage if self._is_active(_span(it)[1]) and not it.has_ended]
        if active:
            expected.append((_span(active[-1])[1], NEVER_US))
        return LiveTimes(
            covered=[] if self._fill_covered else difference(spans, missing),
            expected=[] if self._is_ahead else union(expected),
            outages=union(outages),
            is_running=any(not each.has_stopped for each in active),
        )

    def _is_active(self, end_us: int) -> bool:
        return end_us >= self._end_us - ACTIVE_US


def _span(part: Coverage | Gap) -> Interval:
    end_us = NEVER_US if part.end_ns is None else part.end_ns // NS_PER_US
    return (part.start_ns or 0) // NS_PER_US, end_us


def _series(spark: SparkSession, lake: Lake, name: str) -> list[StoredSeries]:
    """Return the table's `stored_series`, or none if it has only imported rows."""
    if lake.snapshot(name) is None:
        return []
    with operations.exclusively(lake, name):  # a running ingest postpones its vacuum
        table = lake.existing(name)
        if not any(bounds_ms(file, RECORD_TIME) for file in table.files.values()):
            return []
        files = list(table.files)
        check_readable(table, files)
        count = min(len(files), spark.sparkContext.defaultParallelism)
        parts = [files[at::count] for at in range(count)]
        return [each for found in map_tasks(spark, stored_series, parts) for each in found]
