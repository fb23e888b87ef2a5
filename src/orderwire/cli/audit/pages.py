"""`orderwire audit --report`: the violations and events that the page shows."""

from collections.abc import Callable, Sequence
from functools import cache
from pathlib import Path

from msgspec.structs import asdict, replace

from orderwire.audit.batch.source import TraceSource
from orderwire.audit.external.audit import ExternalReport
from orderwire.audit.external.evidence import FirstViolations
from orderwire.audit.logs.report import LogReport
from orderwire.audit.pages.audit_page import (
    DRAWN_CHECKS,
    DRAWN_MAX,
    LISTED_MAX,
    CheckFindings,
    Diagrams,
    draw_violation,
    write_audit_page,
)
from orderwire.audit.replicated.audit import HistoryReport
from orderwire.audit.report import AuditReport, CheckReport

SHOWN = LISTED_MAX, dict.fromkeys(DRAWN_CHECKS, DRAWN_MAX)
"""The limits for `evidence_of`."""
FILES_NAMED_MAX = 10


def write_evidence_page(
    path: Path, evidence: FirstViolations, report: ExternalReport, notes: Sequence[str]
) -> None:
    """Write the report of another system's log."""
    diagrams = Diagrams(evidence.events, report.processes, lambda key: evidence.labels[key.number])
    findings = [
        CheckFindings(
            check,
            [{"violation": text} for text in evidence.listed.get(check.id, ())],
            map(diagrams.draw, evidence.drawn.get(check.id, ())),
        )
        for check in report.checks
    ]
    files = ", ".join(report.files[:FILES_NAMED_MAX]) + ", …" * (
        len(report.files) > FILES_NAMED_MAX
    )
    write_audit_page(path, files, report.verdict.value, findings, notes)


def write_history_page(path: Path, name: str, report: HistoryReport) -> None:
    """Write the report of a replication history, which has no diagrams."""
    findings = [CheckFindings(check, check.examples) for check in report.checks]
    write_audit_page(path, name, report.verdict.value, findings)


def write_trace_page(
    path: Path,
    name: str,
    report: AuditReport,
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
            findings.append(CheckFindings(titled, check.examples, figures))
    for each in log.checks if log else ():
        rows = [{"violation": example} for example in each.examples]
        fields = {**asdict(each), "examples": rows}
        findings.append(CheckFindings(CheckReport(promised=True, **fields), rows))
    write_audit_page(path, name, report.verdict.value, findings)
