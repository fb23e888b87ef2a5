"""`orderwire lake gaps`: what a lake is missing."""

from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import Any

import click
import msgspec

from orderwire.audit.pages.timeline import timeline_page
from orderwire.cli.lake.opening import lake_option, no_tables, opened_lake
from orderwire.cli.options.paths import OVERWRITE, check_output
from orderwire.cli.options.spark import JSON
from orderwire.cli.options.times import TIME_HELP, check_window, time_option, time_text
from orderwire.cli.shell.gap_output import gap_json, gap_table, gap_totals, has_only_startups
from orderwire.cli.shell.output import (
    EXIT_FAILED,
    emit,
    emit_json,
    escape_controls,
    listed,
    progress,
)
from orderwire.pipeline.account.amendments.explanations import EXPLANATIONS, explained
from orderwire.pipeline.account.filters import select
from orderwire.pipeline.account.lakes import find_gaps
from orderwire.pipeline.account.report import (
    INTENDED,
    NO_ACCOUNT,
    Assumption,
    Coverage,
    GapReport,
    unknown,
)
from orderwire.pipeline.account.startups import with_summed_startups
from orderwire.pipeline.log.names import has_wildcard
from orderwire.pipeline.storage.lake import Lake
from orderwire.recorder.incidents.coverage import beyond_account

STARTUPS_LISTED_MAX = 1_000
"""With more, the JSON object and the timeline have one sum per topic."""
_NAMES_SHOWN = 5
_NO_SOURCE = ""


@click.command("gaps")
@lake_option()
@click.option(
    "--source",
    "sources",
    multiple=True,
    help="Only this bridge prefix or participant; * matches any text. Repeatable.",
)
@click.option(
    "--topic",
    "topics",
    multiple=True,
    help="Only this topic or pattern, with or without a robot's prefix. Repeatable.",
)
@time_option("--start", f"Only from then. {TIME_HELP}")
@time_option("--end", "Only until then.")
@click.option(
    "--html",
    "page",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Also write a timeline per source and topic to this file.",
)
@OVERWRITE
@JSON
def command(
    location: str,
    sources: tuple[str, ...],
    topics: tuple[str, ...],
    start_ns: int | None,
    end_ns: int | None,
    page: Path | None,
    overwrite: bool,
    as_json: bool,
) -> None:
    """List what was published but is not in the tables. Needs no Java.

    Exits with status 1 if anything selected is lost, unknown, duplicated or late, unless `orderwire
    lake explain` has a reason for it. A table, source, topic or time that the lake has no account
    of is unknown.

    Example: orderwire lake gaps --lake lake --source fleet/r1 --start 2026-01-31T09:30
    """
    check_window(start_ns, end_ns)
    check_output(page, overwrite=overwrite)
    with opened_lake(location) as lake:
        report = _selected(lake, sources, topics, start_ns, end_ns)
        result = {"lake": str(lake.root), "start": time_text(start_ns), "end": time_text(end_ns)}
        result |= report_json(report)
        if page is not None:
            page.write_text(timeline_page(result), encoding="utf-8")
    if as_json:
        emit_json(result)
    else:
        for warning in report.warnings:
            progress(f"warning: {warning}")
        if report.gaps:
            emit(gap_table(report.gaps))
        emit(_summary(report))
        for line in _assumption_lines(report.assumptions):
            emit(line)
    if report.has_failures:
        raise SystemExit(EXIT_FAILED)


def _selected(
    lake: Lake,
    sources: Sequence[str],
    topics: Sequence[str],
    start_ns: int | None,
    end_ns: int | None,
) -> GapReport:
    """Find the gaps, and add an unknown one for each selection that the account lacks."""
    found = find_gaps(lake, sources=sources, topics=topics)
    if _is_empty(found) and not (found.unchecked or lake.tables()):
        raise no_tables(lake)
    report = select(found, start_ns=start_ns, end_ns=end_ns)
    whole = cache(lambda: find_gaps(lake))
    added = []
    warnings = list(report.warnings)
    # Each name is checked separately, so that the account of one does not hide the lack of another.
    for source in sources:
        part = select(found, sources=source)
        added += beyond_account(part, start_ns, end_ns)
        if _is_empty(part):
            added.append(unknown(source, "**", start_ns, end_ns, NO_ACCOUNT))
            known = some_names({each.source for each in whole().coverage})
            warnings.append(f"--source {source!r} selects nothing; the sources are: {known}")
    for topic in topics:
        part = select(found, topics=topic)
        added += beyond_account(part, start_ns, end_ns)
        names = {each.topic for each in part.coverage}
        if _is_empty(part):
            added.append(unknown(_NO_SOURCE, topic, start_ns, end_ns, NO_ACCOUNT))
            known = some_names({each.topic for each in whole().coverage})
            warnings.append(f"--topic {topic!r} selects nothing; the topics are: {known}")
        elif names and all(map(has_wildcard, names)) and not has_wildcard(topic):
            warnings.append(
                f"the account covers {some_names(names)} as a whole, and does not show whether "
                f"{topic!r} was ever published"
            )
    if not (sources or topics):
        added += beyond_account(found, start_ns, end_ns)
    gaps = [*report.gaps, *dict.fromkeys(added)]
    if not (gaps or report.coverage):
        gaps.append(unknown(_NO_SOURCE, "**", start_ns, end_ns, NO_ACCOUNT))
        warnings.append("the lake has no account; an ingest of topics starts one")
    if plain := {each.topic for each in report.coverage if each.rows and not each.source}:
        warnings.append(
            f"the account of plain Kafka records begins at the log: {some_names(plain)}"
        )
    report = msgspec.structs.replace(report, gaps=tuple(gaps), warnings=tuple(warnings))
    return explained(report, EXPLANATIONS.load(lake).values(), start_ns, end_ns)


def _is_empty(report: GapReport) -> bool:
    return not report.coverage and all(gap.table in report.unchecked for gap in report.gaps)


def some_names(names: set[str]) -> str:
    """List a few names for a message."""
    return listed(sorted(names - {""}), _NAMES_SHOWN) or "none"


def _summary(report: GapReport) -> str:
    outcome = "No losses" if has_only_startups(report.gaps) else "Incomplete"
    verdict = f"{outcome} ({gap_totals(report.gaps)})." if report.gaps else "No gaps."
    if report.assumptions and not report.gaps:
        verdict = "No gaps are known, but that rests on assumptions."
    if report.unchecked:
        verdict = verdict if report.gaps else "The checked tables have no known gaps."
        verdict += f" Not checked: {escape_controls(some_names(set(report.unchecked)))}."
    if not report.has_failures and any(
        it.explanation or it.state in INTENDED for it in report.gaps
    ):
        verdict += " Nothing is unexplained."
    times = [at for it in report.coverage for at in (it.start_ns, it.end_ns) if at is not None]
    if not times:
        return verdict
    return f"{verdict} The account covers {time_text(min(times))} to {time_text(max(times))}."


def _assumption_lines(assumptions: Sequence[Assumption]) -> list[str]:
    """Return one line for each condition, however many intervals rest on it."""
    sources: dict[str, set[str]] = {}
    for each in assumptions:
        sources.setdefault(each.text, set()).add(escape_controls(each.source))
    return [f"Assumed for {some_names(names)}: {text}" for text, names in sources.items()]


def report_json(report: GapReport) -> dict[str, Any]:
    """Return the keys of the JSON object that describe a report."""
    gaps = with_summed_startups(report.gaps, STARTUPS_LISTED_MAX)
    return {
        "as_of": time_text(report.as_of_ns),
        "complete": not (report.gaps or report.unchecked),
        "summary": _summary(report),
        "gaps": [gap_json(gap) | {"table": gap.table} for gap in gaps],
        "coverage": [_interval_json(each) for each in report.coverage],
        "unchecked": report.unchecked,
        "warnings": report.warnings,
        "assumptions": [_interval_json(each) for each in report.assumptions],
    }


def _interval_json(interval: Coverage | Assumption) -> dict[str, Any]:
    fields: dict[str, Any] = msgspec.to_builtins(interval)
    fields["start"] = time_text(fields.pop("start_ns"))
    fields["end"] = time_text(fields.pop("end_ns"))
    return fields
