"""The streams that no status record lists, so that their drops and backlog are unknown.

A lake's account begins with a source's first status record, and its coverage shows that time. The
result for a DataFrame has no coverage, so every such stream must be part of a gap.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence

from orderwire.base import NS_PER_MS
from orderwire.pipeline.account.evidence import Evidence, announced_streams, shown_topic
from orderwire.pipeline.account.report import Coverage, unknown
from orderwire.pipeline.sequences.spans import NO_TIME, Span
from orderwire.records.status.gaps import Gap

STATUS_MISSING = "status_missing"


def unlisted_streams(evidence: Evidence) -> Iterator[Gap]:
    """Yield one gap per source and topic, which ends when its next listed stream begins."""
    listed = set()
    listed_starts_ns = defaultdict(list)
    for each in announced_streams(evidence.sources):
        listed.add((each.status.kafka_topic, each.status.id))
        listed_starts_ns[each.source, shown_topic(each.status.topic)].append(each.status.first_ns)

    unlisted: dict[tuple[str, str], list[Span]] = defaultdict(list)
    for series, spans in evidence.arrived.items():
        if series.kind == "stream" and (series.kafka_topic, series.stream) not in listed:
            unlisted[series.source, shown_topic(series.topic)] += spans

    for (source, topic), spans in unlisted.items():
        if not evidence.excludes(topic):
            start_ns, end_ns = _interval(spans, listed_starts_ns[source, topic])
            yield unknown(source, topic, start_ns, end_ns, STATUS_MISSING)


def unread_sources(coverage: Sequence[Coverage]) -> Iterator[Gap]:
    """Yield a gap after each source's last status, for an ingest that has not read later ones."""
    ends_ns: dict[str, int] = defaultdict(int)
    for each in coverage:
        if each.has_status:
            ends_ns[each.source] = max(ends_ns[each.source], each.end_ns or 0)
    for source, end_ns in ends_ns.items():
        yield unknown(source, "**", end_ns or None, None, STATUS_MISSING)


def _interval(spans: Sequence[Span], starts_ns: Sequence[int]) -> tuple[int | None, int | None]:
    """Return the earliest time of the spans, and the first start after their latest time."""
    times_ms = [time for span in spans for time in (span.first_ms, span.last_ms)]
    if NO_TIME in times_ms:
        return None, None
    last_ns = max(times_ms) * NS_PER_MS
    end_ns = min((start for start in starts_ns if start > last_ns), default=None)
    return min(times_ms) * NS_PER_MS, end_ns
