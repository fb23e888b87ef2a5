"""Formats an audit for the demo's JSON and for its report."""

from collections.abc import Mapping
from typing import Any

import msgspec

from orderwire.audit.pages.html import Table
from orderwire.audit.replicated.audit import HistoryReport
from orderwire.audit.report import RunReport

_COLUMNS = {
    "id": "check",
    "title": "name",
    "promised": "guaranteed",
    "verdict": "verdict",
    "examined": "examined",
    "violations": "violations",
}
"""The fields of a check that are reported if present, with their column headings."""


def audit_told(audit: RunReport | HistoryReport) -> dict[str, Any]:
    """Return an audit's verdict and checks for the demo's JSON."""
    checks: list[dict[str, Any]] = msgspec.to_builtins(audit.checks)
    return {
        "verdict": audit.verdict.value,
        "checks": [{name: check[name] for name in _COLUMNS if name in check} for check in checks],
    }


def checks_table(told: Mapping[str, Any]) -> Table:
    """Return the checks in a result of `audit_told` as a table."""
    checks = told["checks"]
    names = [name for name in _COLUMNS if name in checks[0]]
    rows: list[list[object]] = [[_shown(check[name]) for name in names] for check in checks]
    return Table([_COLUMNS[name] for name in names], rows)


def _shown(value: object) -> object:
    return value if not isinstance(value, bool) else "yes" if value else "no"
