"""The parts of a requested time window about which an account says nothing."""

from collections import defaultdict
from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from orderwire.base.names import overlap
from orderwire.pipeline.account.report import AFTER_ACCOUNT, Coverage, GapReport, unknown
from orderwire.records.status.gaps import Gap

BEFORE, AFTER = "before_account", AFTER_ACCOUNT


def beyond_sources(report: GapReport, start_ns: int | None, end_ns: int | None) -> list[Gap]:
    """Return the window's times before and after the status records of each source of one table.

    An application publishes nothing while it is off, whereas a bridge's robot or plant may. A
    bridge that first started after the window was not part of the fleet yet.
    """
    offline = _offline(report, end_ns)
    switched_off = {gap.source for gap in report.gaps if _is_switched_off(gap)}
    gaps = []
    for each in _recorded(report.coverage):
        silent_until_ns = report.as_of_ns if each.source in switched_off else None
        for gap in _outside([each], start_ns, end_ns, silent_until_ns):
            if gap.reason == BEFORE:
                matters = each.is_bridge and gap.end_ns == each.start_ns
            else:
                matters = _has_input(each) and each.source not in offline
            if matters:
                gaps.append(gap)
    return gaps


def beyond_account(report: GapReport, start_ns: int | None, end_ns: int | None) -> list[Gap]:
    """Return `beyond_sources`, and the window's times outside the account of each table."""
    gaps = []
    for table in sorted({each.table for each in report.coverage}):
        part = replace(
            report,
            gaps=tuple(each for each in report.gaps if each.table == table),
            coverage=tuple(each for each in report.coverage if each.table == table),
        )
        gaps += [replace(gap, table=table) for gap in _beyond_table(part, start_ns, end_ns)]
    return gaps


def _beyond_table(report: GapReport, start_ns: int | None, end_ns: int | None) -> list[Gap]:
    gaps = beyond_sources(report, start_ns, end_ns)
    reported = {gap.reason for gap in gaps}
    if _offline(report, end_ns) or all(each.has_ended for each in report.coverage):
        reported.add(AFTER)
    # Such sources are known to have been silent until the status was last read.
    switched_off = {gap.source for gap in report.gaps if _is_switched_off(gap)}
    is_silent = all(it.source in switched_off or not _has_input(it) for it in report.coverage)
    silent_until_ns = report.as_of_ns if is_silent else None
    outside = _outside(report.coverage, start_ns, end_ns, silent_until_ns)
    return gaps + [gap for gap in outside if gap.reason not in reported]


def _has_input(coverage: Coverage) -> bool:
    return not coverage.has_ended and (coverage.is_bridge or not coverage.has_stopped)


def _is_switched_off(gap: Gap) -> bool:
    return gap.state == "stopped" and gap.end_ns is None


def _offline(report: GapReport, end_ns: int | None) -> set[str]:
    """Return the sources for which the report already has an unknown gap without an end."""
    return {
        gap.source
        for gap in report.gaps
        if gap.state == "unknown" and gap.end_ns is None and gap.overlaps(None, end_ns)
    }


def _recorded(coverage: Sequence[Coverage]) -> Iterator[Coverage]:
    """Yield the coverage with status records, except that of topics within a covered pattern.

    The latter only counts the drops of one name in a shared Kafka topic.
    """
    patterns = defaultdict(list)
    for each in coverage:
        if "*" in each.topic:
            patterns[each.source].append(each)
    for each in coverage:
        wider = (it for it in patterns[each.source] if _includes(it, each))
        if each.has_status and (each.rows or not any(wider)):
            yield each


def _includes(pattern: Coverage, other: Coverage) -> bool:
    def duration_ns(each: Coverage) -> int:
        return (each.end_ns or 0) - (each.start_ns or 0)

    return duration_ns(pattern) > duration_ns(other) and overlap(pattern.topic, other.topic)


def _outside(
    coverage: Sequence[Coverage],
    start_ns: int | None,
    end_ns: int | None,
    silent_until_ns: int | None = None,
) -> Iterator[Gap]:
    """An open side of the window ends where the coverage does."""
    given = [each for each in (start_ns, end_ns) if each is not None]
    times = [at for each in coverage for at in (each.start_ns, each.end_ns) if at is not None]
    if not given or not coverage:
        return
    source, topic = (coverage[0].source, coverage[0].topic) if len(coverage) == 1 else ("", "**")
    if not times:
        yield unknown(source, topic, start_ns, end_ns, AFTER)
        return
    first_ns, last_ns = min(times), max(*times, silent_until_ns or 0)
    if min(given) < first_ns:
        until_ns = first_ns if end_ns is None else min(first_ns, end_ns)
        yield unknown(source, topic, start_ns, until_ns, BEFORE)
    if max(given) > last_ns:
        yield unknown(source, topic, max(last_ns, start_ns or 0), end_ns, AFTER)
