"""`orderwire audit` on the logs of another messaging system."""

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

import click
import pyarrow.parquet as pq
from msgspec.structs import replace

from orderwire.audit.external.audit import ORDERS, ExternalReport, describe, named_violations
from orderwire.audit.external.evidence import audit_with_evidence
from orderwire.audit.external.log import EventLog, LogFormat
from orderwire.audit.external.reader import FIELDS, EventFile
from orderwire.audit.verdict import Verdict
from orderwire.base.paths import UnsupportedLocationError
from orderwire.base.tabular.locations import Location, S3Path, locate
from orderwire.cli.options.declaring import combined
from orderwire.cli.options.pairs import pairs
from orderwire.cli.options.spark import session
from orderwire.cli.shell.output import emit, emit_json, escape_controls, listed
from orderwire.pipeline.analysis.audit.log_files import SourceFiles, find_log_files
from orderwire.pipeline.analysis.named_source import named_source
from orderwire.trace.errors import TraceError

NAMES_MAX = 20
"""Columns or files that a line of the summary lists."""


external_options = combined(
    click.option(
        "--order",
        multiple=True,
        type=click.Choice(list(ORDERS), case_sensitive=False),
        help="Order to check in another system's log. Repeatable.  [default: causal]",
    ),
    click.option(
        "--column",
        multiple=True,
        metavar="FIELD=NAME",
        help=f"Column of a log that holds a field: {', '.join(FIELDS)}. Repeatable.",
    ),
    click.option(
        "--event",
        multiple=True,
        metavar="VALUE=MEANING",
        help="Read this value of a log's event column as send, deliver or ignore. Repeatable.",
    ),
    click.option("--time-format", metavar="FORMAT", help="strptime format of a log's times."),
    click.option(
        "--allow-duplicates",
        is_flag=True,
        help="Accept repeated deliveries in another system's log (at-least-once delivery).",
    ),
)
"""Add the options that apply only to another system's log."""


def _files_of(source: object) -> SourceFiles:
    if isinstance(source, str):
        with suppress(UnsupportedLocationError):
            source = locate(source)
    if isinstance(source, Path | S3Path) and source.exists():
        return find_log_files(source)
    return SourceFiles([], [])


def external_logs(sources: Sequence[object]) -> SourceFiles:
    """Return the log files, or none for one source that Orderwire wrote. Raises TraceError."""
    found = [_files_of(source) for source in sources]
    for source, each in zip(sources, found, strict=True):
        if len(found) > 1 and isinstance(source, str) and not each.files:
            named_source(source)  # raises if it does not exist
        if len(found) > 1 and not each.files:
            raise TraceError(
                f"{source} is not a log of another system; to audit several "
                "Orderwire trace files, name their folder"
            )
    files = {file.location: file for each in found for file in each.files}
    named = {file.name for file in files.values()}
    skipped = [name for each in found for name in each.skipped if name not in named]
    return SourceFiles(list(files.values()), skipped)


def audit_external(
    files: Sequence[Location | EventFile],
    violations_file: Path | None,
    report_file: Path | None,
    *,
    as_json: bool,
    order: Sequence[str] = (),
    column: Sequence[str] = (),
    event: Sequence[str] = (),
    time_format: str | None = None,
    allow_duplicates: bool = False,
    master: str | None = None,
    skipped: Sequence[str] = (),
) -> Verdict:
    """Audit the logs, on Spark if a `master` is given, and print the result.

    Raises TraceError and OSError.
    """
    layout = LogFormat(
        columns=pairs(column, "--column"), events=pairs(event, "--event"), time_format=time_format
    )
    shown = None
    if report_file is not None:
        from orderwire.cli.audit import pages  # imports matplotlib

        shown = pages.SHOWN
    check_log = partial(
        audit_with_evidence,
        orders=order or ("causal",),
        allow_duplicates=allow_duplicates,
        shown=shown,
    )
    if master is None:
        (report, evidence), rows = check_log(log := EventLog(files, layout))
        if violations_file is not None:
            pq.write_table(named_violations(log, rows), violations_file)
    else:
        from orderwire.pipeline.analysis.audit.external import audit_on_spark

        named = [f if isinstance(f, EventFile) else EventFile(f.absolute(), str(f)) for f in files]
        with session("audit", master, failure_is_usage=True) as spark:
            report, evidence = audit_on_spark(spark, named, layout, check_log, violations_file)
    if skipped:
        note = f"skipped {listed(skipped, NAMES_MAX)}; to audit such a file, name it"
        report = replace(report, notes=[note, *report.notes])
    if report_file is not None and evidence is not None:
        pages.write_evidence_page(report_file, evidence, report, _summary(report))
    if as_json:
        emit_json(report)
        return report.verdict
    lines = _summary(report)
    for check in report.checks:
        count = f", {check.violations:,} violation(s)" if check.violations else ""
        lines.append(f"{check.id} {check.title.partition(':')[0]}: {check.verdict.value}{count}")
        lines += [f"  {text}" for text in (check.reason, *map(describe, check.examples)) if text]
    emit("\n".join(map(escape_controls, [*lines, report.verdict.value])))
    return report.verdict


def _summary(report: ExternalReport) -> list[str]:
    counts = {"files": len(report.files), "processes": len(report.processes), **report.counts}
    shown = (f"{name.replace('_', ' ')} {count:,}" for name, count in counts.items() if count)
    used = [
        name if name == field else f"{name} ({field})"
        for field, names in report.columns.items()
        for name in names
    ]
    unused = report.ignored_columns
    ignored = f"; ignored: {listed(unused, NAMES_MAX)}" if unused else ""
    return [", ".join(shown), f"columns used: {listed(used, NAMES_MAX)}{ignored}", *report.notes]
