"""The gaps that only status records show: drops without a number, and times without a recorder."""

from collections.abc import Iterator, Mapping

from msgspec.structs import replace

from orderwire.base import NS_PER_MS, NS_PER_S
from orderwire.base.names import overlap
from orderwire.pipeline.account.evidence import Evidence, shown_topic
from orderwire.pipeline.account.kept import unrequested
from orderwire.pipeline.account.report import AFTER_ACCOUNT, Assumption
from orderwire.pipeline.account.topics import IngestedSamples
from orderwire.pipeline.sequences.spans import has_expired
from orderwire.records.names import kafka_name
from orderwire.records.status.assumptions import TRUSTED_SESSION, describe
from orderwire.records.status.gaps import Gap
from orderwire.records.status.records import MAYBE_REPEATED, QUEUED, QUEUED_IN_STOP, Drop
from orderwire.records.status.runs import Run, StatusSource, Uncovered

_WEEKEND_MS = 3 * 86_400_000
"""If no run starts this soon after the expired time, the missing ones may have been lost."""
_PAGES_NS = 60 * NS_PER_S
"""For this long, a run may still send the pages that its heartbeats refer to."""


class SourceAccount:
    """The gaps, assumptions and covered times of one source, within the topics that are read."""

    def __init__(
        self, source: StatusSource, evidence: Evidence, since_ms: Mapping[str, int | None]
    ) -> None:
        """`since_ms` has the `TopicAccount.since_ms` of each Kafka topic."""
        self._source = source
        self._evidence = evidence
        self._since_ms = since_ms
        self._now_ms = evidence.read_ms + evidence.clock_offset_ms
        self._uncovered = source.uncovered(self._now_ms)
        self._written = {
            (shown_topic(stream.topic), stream.kafka_topic)
            for run in source.runs
            for stream in run.streams()
        }
        self._written |= {
            (pattern, run.identity.kafka_topic)
            for run in source.runs
            for pattern in run.identity.patterns
            if run.identity.kafka_topic
        }
        self._overlaps: dict[str, list[tuple[str, str]]] = {}

    def gaps(self) -> Iterator[Gap]:
        """Yield the gaps of all runs of the source."""
        for run in self._source.runs:
            for drop in run.drops():
                if not drop.stream or drop.count is None:
                    yield from self._of_drop(run, drop)
            for drop in run.marked():
                yield from self._of_marked(run, drop)
        for interval in self._uncovered:
            if interval.excuse != TRUSTED_SESSION:
                yield from self._of_interval(interval)
        for each in unrequested(self._source):
            gaps = self._gaps(
                [each.topic], each.start_ns, each.end_ns, count=None, reason="not_requested"
            )
            for gap in gaps:
                yield replace(gap, state="overwritten" if each.is_overwritten else "kept")

    def assumptions(self) -> Iterator[Assumption]:
        """Yield the assumptions of the source's runs, and the outages of trusted sessions.

        Only the operator's word excuses those outages.
        """
        for run in self._source.runs:
            for name in run.assumptions:
                if name != TRUSTED_SESSION:
                    yield from self._assumed(run, run.heartbeat.started_ns, run.covered_ns, name)
            for outage in run.trusted_outages():
                yield from self._assumed(run, outage.start_ns, outage.end_ns, TRUSTED_SESSION)
        for stop in self._uncovered:
            if stop.excuse == TRUSTED_SESSION and stop.end_ns is not None:
                yield from self._assumed(stop.run, stop.start_ns, stop.end_ns, TRUSTED_SESSION)

    def _assumed(self, run: Run, start_ns: int, end_ns: int, name: str) -> Iterator[Assumption]:
        if has_expired(end_ns // NS_PER_MS, self._evidence.expired_ms):
            return
        for gap in self._gaps(_topics_of(run), start_ns, end_ns, count=None, reason=name):
            if not self._evidence.excludes(gap.topic):
                yield Assumption(
                    source=gap.source,
                    topic=gap.topic,
                    start_ns=start_ns,
                    end_ns=end_ns,
                    reason=name,
                    text=describe(name),
                )

    def _of_drop(self, run: Run, drop: Drop) -> Iterator[Gap]:
        start_ns, end_ns = sorted((drop.start_ns, drop.end_ns))
        topics = [shown_topic(drop.topic)] if drop.topic else _topics_of(run)
        for gap in self._gaps(topics, start_ns, end_ns, drop.count, drop.reason):
            yield replace(
                gap,
                state="startup" if drop.is_startup else gap.state,
                is_lower_bound=gap.count is not None and run.undercounts(drop),
            )

    def _of_marked(self, run: Run, drop: Drop) -> Iterator[Gap]:
        starts_ns = [drop.start_ns]
        if drop.reason == QUEUED_IN_STOP:
            started_ns = run.heartbeat.started_ns
            starts_ns += [stop.start_ns for stop in self._uncovered if stop.end_ns == started_ns]
        for gap in self._of_drop(run, replace(drop, start_ns=min(starts_ns))):
            if drop.reason == MAYBE_REPEATED:
                yield replace(gap, state="duplicate")
            else:
                yield replace(gap, state="late", reason=QUEUED)

    def _of_interval(self, interval: Uncovered) -> Iterator[Gap]:
        run, start_ns, end_ns, reason, excuse = interval
        if reason == "running":
            if not run.is_online(self._now_ms):
                reason = "offline"
            elif not run.is_whole and run.heartbeat.time_ns - start_ns > _PAGES_NS:
                reason = "status_missing"
            else:
                return
        elif reason == "stopped" and end_ns is None:
            reason = AFTER_ACCOUNT
        if self._spans_expired_runs(run):
            return
        for gap in self._gaps(_topics_of(run), start_ns, end_ns, count=None, reason=reason):
            yield replace(gap, state="stopped", reason=excuse) if excuse else gap

    def _spans_expired_runs(self, run: Run) -> bool:
        """Return whether retention has removed the runs between this one and its successor."""
        successor = self._source.successors.get(run.id)
        if successor is None or successor.heartbeat.continuity.previous in (0, run.id):
            return False
        expired_ms = self._evidence.expired_ms
        is_next = successor.heartbeat.started_ns // NS_PER_MS < expired_ms + _WEEKEND_MS
        return is_next and has_expired(run.covered_ns // NS_PER_MS, expired_ms)

    def covered(self) -> Iterator[IngestedSamples]:
        """Yield the time of each run for each of its topics, including the silent ones."""
        for run in self._source.runs:
            for pattern in _topics_of(run):
                for topic, kafka_topic in self._overlapping(pattern):
                    if kafka_topic not in self._evidence.logs:
                        continue
                    start_ms = run.heartbeat.started_ns // NS_PER_MS
                    start_ms = max(start_ms, self._since_ms[kafka_topic] or start_ms)
                    end_ms = run.covered_ns // NS_PER_MS
                    if start_ms <= end_ms:
                        yield IngestedSamples(
                            self._source.name,
                            topic,
                            rows=0,
                            times_ms=(start_ms, end_ms),
                            has_status=True,
                        )

    def _overlapping(self, pattern: str) -> list[tuple[str, str]]:
        """Return each written topic or pattern that overlaps `pattern`, with its Kafka topic."""
        if pattern not in self._overlaps:
            found = [each for each in self._written if overlap(pattern, each[0])]
            self._overlaps[pattern] = sorted(found)
        return self._overlaps[pattern]

    def _gaps(
        self, patterns: list[str], start_ns: int, end_ns: int | None, count: int | None, reason: str
    ) -> Iterator[Gap]:
        topics = [topic for each in patterns for topic in self._read_part(each, end_ns)]
        if topics != patterns:
            count = None  # some of the samples may belong to topics that are not read
        elif count is not None and len(topics) > 1:
            topics = ["**"]
        for topic in dict.fromkeys(topics):
            yield Gap(
                source=self._source.name,
                topic=topic,
                start_ns=start_ns,
                end_ns=end_ns,
                state="unknown" if count is None else "lost",
                count=count,
                reason=reason,
            )

    def _read_part(self, pattern: str, end_ns: int | None) -> list[str]:
        """Return a pattern if all of it was being read by this time, or else the part that was."""
        if not (written := self._overlapping(pattern)):
            if kafka_name(pattern) not in self._evidence.logs:
                return [pattern] if self._evidence.selects(pattern) else []
            written = [(pattern, kafka_name(pattern))]
        read = [topic for topic, kafka_topic in written if self._was_read(kafka_topic, end_ns)]
        return [pattern] if len(read) == len(written) else read

    def _was_read(self, kafka_topic: str, time_ns: int | None) -> bool:
        if kafka_topic not in self._evidence.logs:
            return False
        since_ms = self._since_ms[kafka_topic]
        return since_ms is None or time_ns is None or time_ns >= since_ms * NS_PER_MS


def _topics_of(run: Run) -> list[str]:
    return sorted(run.identity.patterns or {shown_topic(each.topic) for each in run.streams()})
