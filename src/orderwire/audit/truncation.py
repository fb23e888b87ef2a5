"""What a trace still proves when its beginning is missing, as after retention.

Findings that rest on the absence of an event are withdrawn. Those that the remaining events prove,
such as two deliveries in the wrong order, stand.
"""

from collections.abc import Mapping, Sequence

import pyarrow as pa
import pyarrow.compute as pc
from msgspec.structs import replace

from orderwire.audit.report import Found, RunReport, check_report, tally_found, worst
from orderwire.trace.events import RunSettings

_PROVEN = (
    *("W1 hole", "W1 after-end", "W1 no-start", "W1 settings"),
    *("C1 duplicate", "C1 non-destination"),
    *("C2 before-arrival", "C2 late-accepted", "C2 out-of-bounds"),
    *("O1 overtaken", "O2 overtaken", "T1 order", "T2 cycle", "T4 members", "T4 backwards"),
    *("T5 reordered", "T5 mixed", "T5 other-pdu"),
)
_PROVEN_WITH_SETTINGS = (*_PROVEN, "C2 overdue", "C2 rejected")
_RESTARTED = ("W1 conflict", "W1 backwards", "C1 altered")
"""Signs that two incarnations share positions and message numbers, because a START is missing."""
RELEVANT = (*_PROVEN_WITH_SETTINGS, *_RESTARTED)
"""The violations that `allow_for_truncation` reads, as check and kind."""


def _among(rows: pa.Table, names: Sequence[str]) -> pa.Table:
    both = pc.binary_join_element_wise(rows["check"], rows["kind"], " ")
    return rows.filter(pc.is_in(both, pa.array(names)))


def _leading_gaps(rows: pa.Table) -> pa.ChunkedArray:
    return pc.equal(rows["detail"], '{"expected_position":0}')


def truncated_processes(rows: pa.Table) -> list[int]:
    """Return the processes whose beginning is missing, according to these violations."""
    processes: list[int] = rows.filter(_leading_gaps(rows))["process"].to_pylist()
    return processes


def mixes_incarnations(rows: pa.Table) -> bool:
    """Return whether these findings suggest that message names are ambiguous."""
    return len(_among(rows, _RESTARTED)) > 0


def proven(rows: pa.Table, settings: RunSettings | None) -> pa.Table:
    """Return the violations that hold whatever the missing events were."""
    rows = _among(rows, _PROVEN if settings is None else _PROVEN_WITH_SETTINGS)
    return rows.filter(pc.invert(_leading_gaps(rows)))


def allow_for_truncation(
    report: RunReport, rows: pa.Table, expect: str | None
) -> tuple[RunReport, pa.Table]:
    """Revise a run's report and violations if they show that its beginning is missing."""
    processes = truncated_processes(rows)
    if not processes:
        return report, rows
    rows = rows.slice(0, 0) if mixes_incarnations(rows) else proven(rows, report.settings)
    return truncated_report(report, processes, tally_found(rows), expect), rows


def truncated_report(
    report: RunReport, processes: Sequence[int], found: Mapping[str, Found], expect: str | None
) -> RunReport:
    """Return the report with only the violations in `found`; all other checks are UNKNOWN."""
    shown = ", ".join(map(str, sorted(processes)[:10])) + (", …" if processes[10:] else "")
    reason = f"the beginning of the trace is missing for process {shown}"
    guaranteed = report.settings is not None or expect is not None
    if not guaranteed:
        reason += "; it named the algorithm, so pass --expect to check an order"
    checks = []
    for check in report.checks:
        promised = check.promised and (guaranteed or check.id not in ("O1", "O2"))
        checks.append(check_report(check.id, found.get(check.id), reason, promised=promised))
    accounting = dict(report.accounting)
    if accounting:
        accounting["unfinished"] += accounting["unaccounted"]
        accounting["unaccounted"] = 0
    verdict = worst([check.verdict for check in checks if check.promised])
    return replace(report, verdict=verdict, checks=checks, accounting=accounting)
