"""The gaps that `orderwire lake gaps` reports, for one view of one table."""

from collections.abc import Iterable, Sequence
from functools import partial
from math import inf

from msgspec.structs import replace

from orderwire.base import NS_PER_MS
from orderwire.base.intervals import Interval
from orderwire.base.names import decode
from orderwire.pipeline.account.amendments.explanations import EXPLANATIONS, explained
from orderwire.pipeline.account.filters import select
from orderwire.pipeline.account.lakes import combined, ingests_of, table_report
from orderwire.pipeline.account.report import AFTER_ACCOUNT, GapReport
from orderwire.pipeline.account.startups import with_summed_startups
from orderwire.pipeline.account.unchecked import fleet_tables
from orderwire.pipeline.errors import PipelineError
from orderwire.pipeline.views.accounts import account_of, known_until
from orderwire.pipeline.views.holding import HoldingRule, account_topics
from orderwire.recorder.incidents.coverage import beyond_account
from orderwire.records.status.gaps import Gap
from orderwire.server.console.polling import Row
from orderwire.server.console.tables.scans import Scanner
from orderwire.server.console.tables.schema import is_topic_column
from orderwire.server.console.tables.selection import selection_of
from orderwire.server.console.tables.view import View

LISTED_MAX = 100
"""The newest gaps are listed. All are shaded, except start-ups."""
STARTUPS_LISTED_MAX = 10
SHADES_MAX = 500
_TOPICS_MAX = 1_000


def read_gaps(table: Scanner, view: View) -> Row:
    """Return the gaps that may concern the view, and the time ranges to shade.

    The list is complete only from `known_from_ms` to `known_until_ms`.
    """
    report = explained(_report(table), EXPLANATIONS.load(table.lake).values())
    in_range = partial(select, start_ns=view.start * NS_PER_MS, end_ns=view.end * NS_PER_MS - 1)
    chosen = in_range(_concerning(report, table, view))
    sources = selection_of(table, view).sources
    parts = [in_range(_concerning(report, table, source.view)) for source in sources]
    known = [_known_range(part, view) for part in parts]
    newest = sorted(chosen.gaps, key=lambda gap: gap.bounds[::-1], reverse=True)
    newest = with_summed_startups(newest, STARTUPS_LISTED_MAX)
    listed = [_with_open_end(gap, chosen) for gap in newest[:LISTED_MAX]]
    if table.has_tags:
        listed = [replace(gap, topic=decode(gap.topic)) for gap in listed]
    return {
        "has_account": all(part.coverage or part.gaps for part in parts),
        "known_from_ms": max(start for start, _ in known),
        "known_until_ms": min(end for _, end in known),
        "warnings": report.warnings,
        "assumptions": sorted({each.text for each in chosen.assumptions}),
        "total": len(newest),
        "gaps": list(map(_row, listed)),
        "shades": _shades(newest, view),
        "tag_shades": [_shades(part.gaps, view) for part in parts if view.tag],
    }


def _known_range(report: GapReport, view: View) -> Interval:
    """Return the view's milliseconds between the start of this account and its earliest end."""
    starts = (each.start_ns // NS_PER_MS for each in report.coverage if each.start_ns is not None)
    beyond = beyond_account(report, view.start * NS_PER_MS, view.end * NS_PER_MS)
    ends = ((gap.start_ns or 0) // NS_PER_MS for gap in beyond if gap.reason == AFTER_ACCOUNT)
    return max(view.start, min(starts, default=0)), min(ends, default=view.end)


def _with_open_end(gap: Gap, report: GapReport) -> Gap:
    """Remove the end of an outage that lasted until its source's latest status."""
    ends_ms = [
        (each.end_ns or 0) // NS_PER_MS
        for each in report.coverage
        if each.source == gap.source and each.has_status
        if not (each.has_stopped or each.has_ended)
    ]
    is_ongoing = gap.state == "unknown" and gap.bounds[1] >= max(ends_ms, default=inf) * NS_PER_MS
    return replace(gap, end_ns=None) if is_ongoing else gap


def holdings(table: Scanner, views: Sequence[View]) -> list[HoldingRule]:
    """Return for each view the rule by which its values hold."""
    try:
        report = _report(table)
    except PipelineError:  # `read_gaps` gives the reason
        return [HoldingRule(GapReport(), known_us=0) for _ in views]
    known_us = known_until(report, table.reading.version(table.name))
    return [HoldingRule(_concerning(report, table, view), known_us) for view in views]


def _concerning(report: GapReport, table: Scanner, view: View) -> GapReport:
    """Keep what may concern the view's tags or devices, at any time."""
    by = table.grouping(view)
    topics = account_topics(view.topic)
    # The account may know a Kafka topic under another name. Its gaps must then not be hidden.
    if is_topic_column(by) and all(select(report, topics=name).coverage for name in view.device):
        topics += view.device
    return select(report, topics=topics, sources=view.device if by == "_robot" else ())


def _report(table: Scanner) -> GapReport:
    """Return the table's own account, or else its topics' part of the account of a fleet."""
    report = account_of(table.lake, table.name, table.reading.version(table.name))
    if report.coverage or report.gaps or not {"_topic_name", "_robot"} <= table.groupings.keys():
        return report
    if table.name not in fleet_tables(table.lake):
        return report
    ingests = ingests_of(table.lake)
    fleet = combined([table_report(*each) for each in ingests if each[0] is not table.lake])
    if not (fleet.coverage or fleet.gaps):
        return report
    names = table.distinct(["_topic_name", "_robot"], View(lake="", table=table.name), _TOPICS_MAX)
    # Without its prefix, a topic also selects the gaps of robots that have no row yet.
    topics = {name.removeprefix(f"{robot}/") if robot else name for name, robot in names}
    return select(fleet, topics=topics if len(names) < _TOPICS_MAX else ())


def _row(gap: Gap) -> Row:
    start_ms, end_ms = (
        None if at is None else at // NS_PER_MS for at in (gap.start_ns, gap.end_ns)
    )
    fields = {name: getattr(gap, name) for name in ("source", "topic", "state", "count", "reason")}
    return fields | {
        "start_ms": start_ms,
        "end_ms": end_ms,
        "is_lower_bound": gap.is_lower_bound,
        "explanation": gap.explanation and gap.explanation.reason,
    }


def _shades(gaps: Iterable[Gap], view: View) -> list[list[float]]:
    """Clip the gaps to the view, and merge those that a chart could not draw apart."""
    apart_ms = (view.end - view.start) / SHADES_MAX
    shades: list[list[float]] = []
    for start_ns, end_ns in sorted(gap.bounds for gap in gaps if gap.state != "startup"):
        start = max(view.start, start_ns / NS_PER_MS)
        end = min(view.end, end_ns / NS_PER_MS)
        if start - (shades[-1][1] if shades else -inf) > apart_ms:
            shades.append([start, end])
        else:
            shades[-1][1] = max(shades[-1][1], end)
    return shades
