"""Derives gaps and totals from evidence. It does no I/O, and needs neither Arrow nor Spark."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from orderwire.base import NS_PER_MS
from orderwire.base.names import overlap
from orderwire.pipeline.account.amendments.backfills import with_backfills
from orderwire.pipeline.account.evidence import Evidence, announced_streams
from orderwire.pipeline.account.publishers import refined
from orderwire.pipeline.account.report import Assumption, Coverage, GapReport
from orderwire.pipeline.account.sources import SourceAccount
from orderwire.pipeline.account.topics import IngestedSamples, TopicAccount
from orderwire.pipeline.sequences.spans import NO_TIME, Numbers, Series, Span, has_expired, joined
from orderwire.records.bridged import records_unnumbered
from orderwire.records.status.gaps import Gap, kept_patterns
from orderwire.records.status.runs import StatusSource


def derive(evidence: Evidence) -> GapReport:
    """Return the gaps and the coverage of the Kafka topics in `evidence.logs`."""
    evidence = _with_one_name_per_stream(evidence)
    series = defaultdict(list)
    announced = defaultdict(list)
    for each in evidence.arrived:
        series[each.kafka_topic].append(each)
    for stream in announced_streams(evidence.sources):
        announced[stream.status.kafka_topic].append(stream)
    topics = {
        name: TopicAccount(name, evidence, series[name], announced[name]) for name in evidence.logs
    }
    gaps = [hole.gap() for topic in topics.values() for hole in topic.holes]
    ingested = [each for topic in topics.values() for each in topic.ingested]
    since_ms = {name: topic.since_ms for name, topic in topics.items()}
    assumptions: list[Assumption] = []
    for source in evidence.sources:
        account = SourceAccount(source, evidence, since_ms)
        gaps += account.gaps()
        ingested += account.covered()
        assumptions += account.assumptions()
    # A start-up precedes its writer's first row, so it explains no jump and no duplicate.
    startups = [gap for gap in gaps if gap.state == "startup"]
    gaps = [gap for gap in gaps if gap.state != "startup"]
    gaps = _with_publishers(gaps, evidence, topics)
    ingested = _since_upgrades(ingested, evidence.sources)
    if evidence.backfills:
        gaps, ingested = with_backfills(gaps, ingested, evidence)
    gaps = in_order(gap for gap in gaps + startups if _is_relevant(gap, evidence))
    ingested = [each for each in ingested if not evidence.excludes(each.topic)]
    coverage = _coverage(ingested, gaps, evidence.sources)
    return GapReport(gaps=tuple(gaps), coverage=coverage, assumptions=tuple(assumptions))


def _is_relevant(gap: Gap, evidence: Evidence) -> bool:
    """Return whether a gap concerns samples that the tables are meant to hold."""
    end_ms = NO_TIME if gap.end_ns is None else gap.end_ns // NS_PER_MS
    if gap.state not in ("pending", "dead_letter") and has_expired(end_ms, evidence.expired_ms):
        return False
    return not evidence.excludes(gap.topic)


def _since_upgrades(
    ingested: list[IngestedSamples], sources: Sequence[StatusSource]
) -> list[IngestedSamples]:
    """Begin the account of an upgraded source with its status records. Its earlier rows count."""
    spans = {
        source.name: (
            min(run.heartbeat.started_ns for run in source.runs) // NS_PER_MS,
            max(run.covered_ns for run in source.runs) // NS_PER_MS,
        )
        for source in sources
    }
    result = []
    for each in ingested:
        span = None if each.has_status else spans.get(each.source)
        if span and max(each.times_ms, default=NO_TIME) <= span[0]:
            result.append(each._replace(times_ms=span, has_status=True))
        else:
            result.append(each)
    return result


def in_order(gaps: Iterable[Gap]) -> list[Gap]:
    """Sort gaps by source, topic and time."""
    return sorted(gaps, key=lambda gap: (gap.source, gap.topic, gap.bounds, gap.table, gap.state))


def _with_one_name_per_stream(evidence: Evidence) -> Evidence:
    """Join the series of each stream whose records differ in their topic or source.

    Only the id identifies a stream. Some of its records may lack the prefix, for example.
    """
    first_seen: dict[tuple[str, int], Series] = {}

    def renamed(numbers: Numbers) -> Numbers:
        found: dict[Series, Sequence[Span]] = {}
        for series, spans in numbers.items():
            key = series
            if series.kind == "stream":
                key = first_seen.setdefault((series.kafka_topic, series.stream), series)
            found[key] = joined([*found[key], *spans]) if key in found else spans
        return found

    return replace(
        evidence,
        arrived=renamed(evidence.arrived),
        withheld=[each._replace(numbers=renamed(each.numbers)) for each in evidence.withheld],
        rows=None if evidence.rows is None else renamed(evidence.rows),
    )


def _with_publishers(
    gaps: Iterable[Gap], evidence: Evidence, topics: Mapping[str, TopicAccount]
) -> list[Gap]:
    names = {
        (kafka_topic, stream.series.source): stream.source
        for kafka_topic, topic in topics.items()
        if not evidence.logs[kafka_topic].is_compacted
        for stream in topic.streams
    }
    publishers: dict[str, dict[tuple[str, str], list[Span]]] = defaultdict(dict)
    for series, spans in evidence.arrived.items():
        if series.kind == "publisher" and (name := names.get((series.kafka_topic, series.source))):
            publishers[name].setdefault((series.topic, series.publisher), []).extend(spans)
    by_source = defaultdict(list)
    for gap in gaps:
        by_source[gap.source].append(gap)
    kept = {source.name: kept_patterns(source) for source in evidence.sources}
    for name in by_source.keys() & publishers.keys():
        whole = {  # the numbers of a kept topic jump from one window to the next
            (topic, writer): spans
            for (topic, writer), spans in publishers[name].items()
            if not any(overlap(pattern, topic) for pattern in kept.get(name, ()))
        }
        in_ring = [gap for gap in by_source[name] if gap.state in ("kept", "overwritten")]
        others = [gap for gap in by_source[name] if gap.state not in ("kept", "overwritten")]
        by_source[name] = refined(name, others, whole) + in_ring
    return [gap for own in by_source.values() for gap in own]


def _is_unnumbered(source: StatusSource) -> bool:
    return any(records_unnumbered(run.identity.kind) for run in source.current)


def _vouched_ns(source: StatusSource) -> int:
    """Return the end of the account of unnumbered messages, whose later rows cannot show a loss."""
    return (max(run.covered_ns for run in source.runs) // NS_PER_MS + 1) * NS_PER_MS - 1


def _coverage(
    ingested: Iterable[IngestedSamples], gaps: Sequence[Gap], sources: Sequence[StatusSource]
) -> tuple[Coverage, ...]:
    bridges = {each.name for each in sources if any(run.identity.kind for run in each.runs)}
    states: dict[str, set[str]] = defaultdict(set)
    for source in sources:
        states[source.name].update(run.heartbeat.state for run in source.current)
    continuing = {each.name for each in sources if not each.has_ended}
    counts: dict[tuple[str, str], Counter[str]] = defaultdict(Counter)
    times: dict[tuple[str, str], list[int]] = defaultdict(list)
    reporting = set()
    unreported = set()
    for each in ingested:
        key = each.source, each.topic
        counts[key]["rows"] += each.rows
        if known := [time for time in each.times_ms if time != NO_TIME]:
            times[key] += [min(known) * NS_PER_MS, (max(known) + 1) * NS_PER_MS - 1]
        if each.has_status:
            reporting.add(each.source)
        else:
            unreported.add(key)
    for gap in gaps:
        if gap.count is not None and gap.state not in ("duplicate", "startup"):
            key = gap.source, gap.topic
            counts[key][gap.state] += gap.count
            times[key] += [time for time in (gap.start_ns, gap.end_ns) if time is not None]
    vouched = {each.name: _vouched_ns(each) for each in sources if _is_unnumbered(each)}
    for key, known in times.items():
        if key[0] in vouched:
            times[key] = [min(time, vouched[key[0]]) for time in known]
    return tuple(
        Coverage(
            source=source,
            topic=topic,
            start_ns=min(times[source, topic], default=None),
            end_ns=max(times[source, topic], default=None),
            announced=count.total(),
            rows=count["rows"],
            dead_letters=count["dead_letter"],
            lost=count["lost"],
            pending=count["pending"],
            has_status=source in reporting and (source, topic) not in unreported,
            is_bridge=source in bridges,
            has_stopped=states[source] == {"stopped"},
            has_ended=bool(states[source]) and source not in continuing,
        )
        for (source, topic), count in sorted(counts.items())
    )
