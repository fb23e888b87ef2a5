"""Gaps as JSON and as text."""

from collections import Counter
from collections.abc import Sequence
from typing import Any

from orderwire.cli.options.times import time_text
from orderwire.cli.shell.output import aligned, escape_controls
from orderwire.pipeline.account.startups import summed, with_summed_startups
from orderwire.records.status.gaps import Explanation, Gap

LINES_MAX = 200
STARTUP_LINES_MAX = 20
_COLUMNS = ("source", "topic", "start", "end", "state", "count", "reason")
_OPTIONAL = ("table", "backfilled", "explanation")
_WORST_FIRST = {
    "lost": "lost samples",
    "unknown": "unknown intervals",
    "duplicate": "duplicates",
    "late": "intervals with uncertain times",
    "dead_letter": "dead letters",
    "pending": "pending samples",
    "kept": "intervals kept at the source",
    "stopped": "orderly stops",
    "overwritten": "intervals overwritten without a request",
    "startup": "samples missed at start-up",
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
        "is_lower_bound": gap.is_lower_bound,
        "backfilled": gap.backfilled,
        "explanation": gap.explanation and explanation_json(gap.explanation),
    }


def explanation_json(explanation: Explanation) -> dict[str, Any]:
    """Return the value of a gap's key `explanation`."""
    return {
        "id": explanation.id,
        "source": explanation.source,
        "start": time_text(explanation.start_ns),
        "end": time_text(explanation.end_ns, round_up=True),
        "reason": explanation.reason,
        "entered": time_text(explanation.entered_ns),
    }


def has_only_startups(gaps: Sequence[Gap]) -> bool:
    """Return whether a verdict should avoid calling anything incomplete."""
    return all(gap.state == "startup" for gap in gaps)


def gap_totals(gaps: Sequence[Gap]) -> str:
    """Return the sum for each state that occurs."""
    totals = Counter[str]()
    for gap in gaps:
        totals[gap.state] += 1 if gap.count is None else gap.count
    bounded = {gap.state for gap in gaps if gap.is_lower_bound}
    labels = dict(_WORST_FIRST)
    if any(gap.state == "duplicate" and gap.count is None for gap in gaps):
        totals["duplicate"] = sum(gap.state == "duplicate" for gap in gaps)
        labels["duplicate"] = "intervals with duplicates"
    if startups := [gap for gap in gaps if gap.state == "startup"]:
        total = summed(startups)
        if total.count is None:
            labels["startup"] = "start-ups that may lack samples"
        else:
            totals["startup"] = total.count
        if total.is_lower_bound:
            bounded.add("startup")
    return ", ".join(
        f"{label}: {'at least ' if state in bounded else ''}{totals[state]:,}"
        for state, label in labels.items()
        if state in totals
    )


def _cells(gap: Gap) -> dict[str, Any]:
    cells = {**gap_json(gap), "table": gap.table, "backfilled": " ".join(gap.backfilled)}
    if gap.is_lower_bound:
        cells["count"] = f">={gap.count}"
    if entry := cells["explanation"]:
        cells["explanation"] = f"{entry['reason']} ({entry['id']}, {entry['entered']})"
    return cells


def gap_table(gaps: Sequence[Gap]) -> str:
    """Return aligned lines, the worst gaps first. No cell wraps, so that times can be copied."""
    states = list(_WORST_FIRST)
    gaps = with_summed_startups(gaps, STARTUP_LINES_MAX)
    others = sum(gap.state != "startup" for gap in gaps)
    limit = min(LINES_MAX, others + STARTUP_LINES_MAX)
    shown = sorted(gaps, key=lambda gap: (not gap.is_failure, states.index(gap.state)))[:limit]
    cells = [_cells(gap) for gap in shown]
    columns = [*_COLUMNS, *(name for name in _OPTIONAL if any(each[name] for each in cells))]
    rows = [columns]
    for values in cells:
        rows.append([escape_controls(str(values[name] or "-")) for name in columns])
    lines = aligned(rows)
    if len(gaps) > len(shown):
        lines.append(f"and {len(gaps) - len(shown):,} more; --json lists all")
    return "\n".join(lines)
