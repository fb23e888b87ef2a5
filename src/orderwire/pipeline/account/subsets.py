"""The report of a table that takes only some topics of a shared Kafka topic.

The account counts every record that the ingest has read, so the others' records leave no holes. A
real hole may belong to any topic of its stream. A table has one position per Kafka topic, so a
topic that joins the subset later lacks the records before that position.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from functools import cache

from msgspec.structs import replace

from orderwire.base import NS_PER_MS
from orderwire.base.names import includes, overlap
from orderwire.pipeline.account.evidence import Evidence, shown_topic
from orderwire.pipeline.account.report import Coverage, GapReport, unknown
from orderwire.pipeline.journal.state import IngestCommit
from orderwire.pipeline.log.exclusion import WHOLE, Subset, is_expression
from orderwire.pipeline.sequences.spans import has_expired
from orderwire.records.names import kafka_name, spellings
from orderwire.records.status.gaps import Gap, TopicScope

NOT_SELECTED = "not_selected"


def restricted(
    report: GapReport, evidence: Evidence, states: Mapping[str, IngestCommit]
) -> GapReport:
    """Restrict a report to the topics that the table takes.

    Adds gaps for the periods in which the table did not take them.
    """
    own = {topic: states[topic] for topic in evidence.logs.keys() & states.keys()}
    if all(period.subset == WHOLE for state in own.values() for period in state.history):
        return report
    report = within_subsets(report, evidence, {topic: state.subset for topic, state in own.items()})
    gaps = list(report.gaps)
    homes = _kafka_topics(evidence)
    for each in report.coverage:
        for kafka_topic in sorted(own.keys() & homes.get(each.topic, ())):
            gaps += _not_selected(each, own[kafka_topic], evidence.expired_ms)
    return replace(report, gaps=tuple(gaps))


def within_subsets(report: GapReport, evidence: Evidence, own: Mapping[str, Subset]) -> GapReport:
    """Leave out the topics that the table does not take, given its subset of each Kafka topic."""
    homes = _kafka_topics(evidence)

    @cache
    def scope_of(topic: str) -> TopicScope | None:
        found = homes.get(topic) or {t for p in homes if overlap(p, topic) for t in homes[p]}
        found = found | ({kafka_name(topic)} & own.keys())
        subsets = {own.get(each, WHOLE) for each in found}
        return _scope(subsets.pop()) if len(subsets) == 1 and WHOLE not in subsets else None

    def is_taken(topic: str) -> bool:
        return (scope := scope_of(topic)) is None or scope.may_have(topic)

    gaps = [replace(gap, scope=scope_of(gap.topic)) for gap in report.gaps if is_taken(gap.topic)]
    coverage = [each for each in report.coverage if is_taken(each.topic)]
    return replace(
        report,
        gaps=tuple(gaps),
        coverage=tuple(replace(each, scope=scope_of(each.topic)) for each in coverage),
        assumptions=tuple(each for each in report.assumptions if is_taken(each.topic)),
    )


def takes_all(subset: Subset, written: str) -> bool:
    """Return whether a subset certainly has every topic of a writer's pattern."""
    return not additions(subset, WHOLE, written)


def additions(old: Subset, new: Subset, written: str) -> dict[str, TopicScope]:
    """Return the parts of a writer's pattern that only the new subset may have."""
    scope = _scope(new)
    candidates = []
    if old.wanted is not None:
        beyond = replace(scope, excluded=scope.excluded + _patterns(old.wanted))
        candidates += [(pattern, beyond) for pattern in scope.selected]
    for given in (each for each in old.excluded if each not in new.excluded):
        patterns = ("**",) if is_expression(given) else _patterns([given])
        candidates += [(pattern, scope) for pattern in patterns]
    found = {}
    for pattern, own in candidates:
        part = written if includes(pattern, written) else pattern
        if overlap(part, written) and own.may_have(part):
            found[part] = own
    return found


def _scope(subset: Subset) -> TopicScope:
    selected = ("**",) if subset.wanted is None else _patterns(subset.wanted)
    return TopicScope(selected, _patterns(subset.excluded))


def _patterns(given: Iterable[str]) -> tuple[str, ...]:
    return tuple(sorted({spelling for each in given for spelling in spellings(each)}))


def _kafka_topics(evidence: Evidence) -> dict[str, set[str]]:
    """Return the Kafka topics of each writer's topic or pattern, as far as they are read."""
    written = {(each.topic, each.kafka_topic) for each in evidence.arrived if each.kind == "stream"}
    for run in (run for source in evidence.sources for run in source.runs):
        written.update((each.topic, each.kafka_topic) for each in run.streams())
        written.update((each, run.identity.kafka_topic) for each in run.identity.patterns)
    found = defaultdict(set)
    for topic, kafka_topic in written:
        if kafka_topic in evidence.logs:
            found[shown_topic(topic)].add(kafka_topic)
    return dict(found)


def _not_selected(coverage: Coverage, state: IngestCommit, expired_ms: int) -> Iterator[Gap]:
    for period in state.history if coverage.rows else ():
        if period.until_ms is None or has_expired(period.until_ms, expired_ms):
            continue
        start_ns = max(coverage.start_ns or 0, (period.since_ms or 0) * NS_PER_MS)
        end_ns = (period.until_ms + 1) * NS_PER_MS - 1
        if start_ns > min(end_ns, coverage.end_ns or end_ns):
            continue
        for topic, scope in additions(period.subset, state.subset, coverage.topic).items():
            gap = unknown(coverage.source, topic, start_ns, end_ns, NOT_SELECTED)
            yield replace(gap, scope=scope)
