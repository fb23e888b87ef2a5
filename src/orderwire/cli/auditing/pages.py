"""`orderwire audit --report`: the violations and events that the page shows."""

from collections.abc import Callable, Sequence
from functools import cache
from pathlib import Path

import pyarrow as pa
import pyarrow.compute as pc
from msgspec.structs import asdict, replace

from orderwire.report.audit_page import (
    DRAWN_CHECKS,
    DRAWN_MAX,
    LISTED_MAX,
    Diagrams,
    Findings,
    draw_violation,
    write_audit_page,
)
from orderwire.verify.batch.source import TraceSource
from orderwire.verify.external.audit import ExternalReport, describe, named_violations
from orderwire.verify.external.log import Log
from orderwire.verify.logs.report import LogReport
from orderwire.verify.replicated.audit import HistoryReport
from orderwire.verify.report import CheckReport, Report, example_rows


def write_log_page(
    path: Path, log: Log, report: ExternalReport, violations: pa.Table, notes: Sequence[str]
) -> None:
    """Write the report of another system's log."""
    diagrams = Diagrams(log.columns, log.names, lambda key: log.cell("message", key.number))
    findings = []
    for check in report.checks:
        rows = violations.filter(pc.field("check") == check.id).slice(0, LISTED_MAX)
        listed = [{"violation": describe(row)} for row in named_violations(log, rows).to_pylist()]
        drawn = example_rows(rows)[:DRAWN_MAX] if check.id in DRAWN_CHECKS else []
        findings.append(Findings(check, listed, map(diagrams.draw, drawn)))
    write_audit_page(path, ", ".join(report.files), report.verdict.value, findings, notes)


def write_history_page(path: Path, name: str, report: HistoryReport) -> None:
    """Write the report of a replication history, which has no diagrams."""
    findings = [Findings(check, check.examples) for check in report.checks]
    write_audit_page(path, name, report.verdict.value, findings)


def write_trace_page(
    path: Path,
    name: str,
    report: Report,
    open_trace: Callable[[], TraceSource],
    log: LogReport | None,
) -> None:
    """Write the report of a trace. The trace is opened only if there is something to draw."""
    source = cache(open_trace)
    findings = []
    for run in report.runs:
        for check in run.checks:
            drawn = check.examples[:DRAWN_MAX] if check.id in DRAWN_CHECKS else []
            figures = [draw_violation(source(), run, violation) for violation in drawn]
            titled = replace(check, id=f"{run.run_id} {check.id}")
            findings.append(Findings(titled, check.examples, figures))
    for each in log.checks if log else ():
        rows = [{"violation": example} for example in each.examples]
        fields = asdict(each) | {"examples": rows}
        findings.append(Findings(CheckReport(promised=True, **fields), rows))
    write_audit_page(path, name, report.verdict.value, findings)
