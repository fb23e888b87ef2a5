"""Gaps as JSON and as text."""

from collections import Counter
from collections.abc import Sequence
from typing import Any

from orderwire.cli.options.times import time_text
from orderwire.cli.output import escape_controls
from orderwire.pipeline.account.report import Gap

LINES_MAX = 200
_COLUMNS = ("source", "topic", "start", "end", "state", "count", "reason")
_WORST_FIRST = {
    "lost": "lost samples",
    "unknown": "unknown intervals",
    "dead_letter": "dead letters",
    "pending": "pending samples",
}


def gap_json(gap: Gap) -> dict[str, Any]:
    """Return an item of the list `gaps`. Rounding never shortens its interval."""
    return {
        "source": gap.source,
        "topic": gap.topic,
        "start": time_text(gap.start_ns),
        "end": time_text(gap.end_ns, round_up=True),
        "state": gap.state,
        "count": gap.count,
        "reason": gap.reason,
    }


def gap_totals(gaps: Sequence[Gap]) -> str:
    """Return the sum for each state that occurs."""
    totals = Counter[str]()
    for gap in gaps:
        totals[gap.state] += 1 if gap.count is None else gap.count
    return ", ".join(
        f"{label}: {totals[state]:,}" for state, label in _WORST_FIRST.items() if state in totals
    )


def gap_table(gaps: Sequence[Gap]) -> str:
    """Return aligned lines, the worst gaps first. No cell wraps, so that times can be copied."""
    states = list(_WORST_FIRST)
    shown = sorted(gaps, key=lambda gap: states.index(gap.state))[:LINES_MAX]
    columns = (*_COLUMNS, "table") if any(gap.table for gap in shown) else _COLUMNS
    rows = [list(columns)]
    for gap in shown:
        values = gap_json(gap) | {"table": gap.table}
        rows.append([escape_controls(str(values[name] or "-")) for name in columns])
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = ["  ".join(map(str.ljust, row, widths)).rstrip() for row in rows]
    if len(gaps) > len(shown):
        lines.append(f"and {len(gaps) - len(shown):,} more; --json lists all")
    return "\n".join(lines)
