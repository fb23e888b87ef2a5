"""Selects the part of a report that concerns some sources, topics and times."""

from collections.abc import Iterable
from fnmatch import fnmatchcase
from functools import cache

from msgspec.structs import replace

from orderwire.base.names import EMPTY, overlap
from orderwire.pipeline.account.report import GapReport
from orderwire.records.names import spellings, topic_name
from orderwire.records.status.gaps import Gap, TopicScope


def select(
    report: GapReport,
    *,
    sources: Iterable[str] | str = (),
    topics: Iterable[str] | str = (),
    start_ns: int | None = None,
    end_ns: int | None = None,
) -> GapReport:
    """Keep the parts of a report that may concern these sources, topics and times.

    `find_gaps` describes the arguments.
    """
    names = [sources] if isinstance(sources, str) else list(sources)
    given = [topics] if isinstance(topics, str) else list(topics)
    patterns = {spelling for each in given for spelling in spellings(each)}

    @cache
    def has_source(source: str) -> bool:
        return not names or any(source == name or fnmatchcase(source, name) for name in names)

    @cache
    def has_topic(source: str, topic: str, scope: TopicScope | None = None) -> bool:
        if not patterns:
            return True
        prefixes = [source] if source else known_sources
        prefixed = (f"{prefix}/{each}" for each in relative for prefix in prefixes)
        matching = [each for each in patterns if overlap(each, topic)]
        matching = matching or [each for each in prefixed if overlap(each, topic)]
        return any(scope is None or scope.may_have(each) for each in matching)

    @cache
    def is_covered(topic: str) -> bool:
        return any(overlap(topic, each.topic) for each in coverage)

    def is_backfilled(gap: Gap) -> bool:
        closed = {*gap.backfilled, *(it.removeprefix(f"{gap.source}/") for it in gap.backfilled)}
        return bool(closed and given) and all(closed & spellings(each) for each in given)

    known_sources = {each.source for each in report.coverage if each.source}
    # Otherwise `robot1/imu` would also select the pattern `robot2/**`, as `robot2/robot1/imu`.
    roots = {each.topic.partition("/")[0] for each in report.coverage if each.source}
    relative = [
        spelling
        for spelling in patterns
        if (topic_name(spelling) or spelling).removeprefix(f"{EMPTY}/").split("/")[0] not in roots
    ]
    coverage = [
        each
        for each in report.coverage
        if has_source(each.source) and has_topic(each.source, each.topic, each.scope)
    ]
    gaps = [
        gap
        for gap in report.gaps
        if gap.overlaps(start_ns, end_ns) and has_topic(gap.source, gap.topic, gap.scope)
        if has_source(gap.source) or (not gap.source and is_covered(gap.topic))
        if not is_backfilled(gap)
    ]
    assumptions = tuple(
        each
        for each in report.assumptions
        if has_source(each.source) and has_topic(each.source, each.topic)
        if each.overlaps(start_ns, end_ns)
    )
    return replace(report, gaps=tuple(gaps), coverage=tuple(coverage), assumptions=assumptions)
