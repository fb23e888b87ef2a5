"""The gaps that `orderwire lake gaps` reports, for one view of one table."""

from math import inf

from orderwire.kernel import NS_PER_MS
from orderwire.pipeline.account.amendments.explanations import EXPLANATIONS, explained
from orderwire.pipeline.account.filters import select
from orderwire.pipeline.account.lakes import combined, ingests_of, table_report
from orderwire.pipeline.account.report import Gap, GapReport
from orderwire.pipeline.account.startups import with_summed_startups
from orderwire.web.polling import Row
from orderwire.web.tables.queries import Table
from orderwire.web.tables.schema import is_topic_column
from orderwire.web.tables.view import View

LISTED_MAX = 100
"""The newest gaps are listed. All are shaded, except start-ups."""
STARTUPS_LISTED_MAX = 10
SHADES_MAX = 500
_TOPICS_MAX = 1_000


def read_gaps(table: Table, view: View) -> Row:
    """Return the gaps that may concern the view, and the time ranges to shade."""
    report = explained(_report(table), EXPLANATIONS.load(table.lake).values())
    by = table.grouping(view)
    # The account may know a Kafka topic under another name. Its gaps must then not be hidden.
    are_topics = is_topic_column(by) and all(
        select(report, topics=name).coverage for name in view.device
    )
    chosen = select(
        report,
        topics=view.device if are_topics else (),
        sources=view.device if by == "_robot" else (),
        start_ns=view.start * NS_PER_MS,
        end_ns=view.end * NS_PER_MS - 1,
    )
    newest = sorted(chosen.gaps, key=lambda gap: gap.bounds[::-1], reverse=True)
    newest = with_summed_startups(newest, STARTUPS_LISTED_MAX)
    return {
        "has_account": bool(report.coverage or report.gaps),
        "warnings": report.warnings,
        "assumptions": sorted({each.text for each in chosen.assumptions}),
        "total": len(newest),
        "gaps": list(map(_row, newest[:LISTED_MAX])),
        "shades": _shades(newest, view),
    }


def _report(table: Table) -> GapReport:
    """Return the table's own account, or else its topics' part of the account of a fleet."""
    ingests = list(ingests_of(table.lake))
    own = [(home, name) for home, name in ingests if home is table.lake and name == table.name]
    report = combined([table_report(*each) for each in own])
    if report.coverage or report.gaps or not {"_topic_name", "_robot"} <= table.groupings.keys():
        return report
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


def _shades(gaps: list[Gap], view: View) -> list[list[float]]:
    """Clip the gaps to the view, and merge those that a chart could not draw apart."""
    apart_ms = (view.end - view.start) / SHADES_MAX
    shades: list[list[float]] = []
    for start_ns, end_ns in sorted(gap.bounds for gap in gaps if gap.state != "startup"):
        start, end = max(view.start, start_ns / NS_PER_MS), min(view.end, end_ns / NS_PER_MS)
        if start - (shades[-1][1] if shades else -inf) > apart_ms:
            shades.append([start, end])
        else:
            shades[-1][1] = max(shades[-1][1], end)
    return shades
