"""The HTML report of an audit: verdicts, diagrams of the first violations, and their list."""

import io
import tempfile
import warnings
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import matplotlib as mpl
import numpy as np
import pyarrow.compute as pc
from matplotlib.figure import Figure

from orderwire.audit.batch.source import TraceSource
from orderwire.audit.kernels.columns import (
    DELIVER,
    DISCARD,
    KINDS,
    SEND,
    TIME_MAX,
    TIME_MIN,
    Columns,
    columns_of,
)
from orderwire.audit.kernels.lives import LIFE_BITS, lined_up, lives_of
from orderwire.audit.kernels.matching import match
from orderwire.audit.kernels.replay import replay_order, steps_of
from orderwire.audit.kernels.wellformed import drop_repeats
from orderwire.audit.pages.html import Headline, Section, Table, write_report
from orderwire.audit.pages.space_time import (
    Inversion,
    MessageKey,
    causal_chain,
    message_figure,
    space_time_figure,
    timeline_figure,
)
from orderwire.audit.pages.style import ALARM, GREY, ORDERED, styled
from orderwire.audit.replicated.audit import HistoryCheck
from orderwire.audit.report import DISCOVERY_CHECKS, CheckReport, RunReport
from orderwire.audit.sentences import Names
from orderwire.base import GROUP_SIZE_MAX, NS_PER_S
from orderwire.trace.events import Event, EventKind

DRAWN_CHECKS = ("O1", "O2", "T1")
DRAWN_MAX = 3
"""Diagrams per check."""
LISTED_MAX = 100
"""Listed violations per check."""
CHAIN_EVENTS_MAX = 100_000
"""Events searched for the causal chain between two messages."""
LOOK_BACK_NS = 60 * NS_PER_S
"""Assumed lifetime of a run without one. A diagram reads two lifetimes around its violation."""
TIMELINE_EVENTS_MAX = 6
"""Events per process in the diagram of a violation that concerns no message."""
_OWN_KINDS = ("boot", "adopt", "update", "leave", "gone")
_LABEL_MAX = 40


class CheckFindings(NamedTuple):
    """One check with its first violations."""

    check: CheckReport | HistoryCheck
    rows: Sequence[Mapping[str, Any]]
    figures: Iterable[Figure | None] = ()


def _short(text: str) -> str:
    text = text if text.isprintable() else repr(text)[1:-1]
    half = _LABEL_MAX // 2
    return text if len(text) <= _LABEL_MAX else f"{text[:half]}…{text[-half:]}"


def _event(events: Columns, row: int, time_ns: int) -> Event:
    return Event(
        run_id="",
        process=int(events.process[row]),
        position=row,
        kind=EventKind(KINDS[events.kind[row]]),
        time_ns=time_ns,
        clock_ns=time_ns,
        source=int(events.source[row]),
        number=int(events.number[row]),
    )


class Diagrams:
    """Draws violations in logical time, so that the processes' clocks need not agree."""

    def __init__(
        self, columns: Columns, names: Sequence[str], label: Callable[[MessageKey], str] = str
    ) -> None:
        steps = steps_of(columns, match(columns, len(names)))
        self._events = columns.take(steps.rows[replay_order(steps, columns.time_ns[steps.rows])])
        self._names = [_short(name) for name in names]
        self._label = label

    def draw(self, violation: Mapping[str, Any]) -> Figure | None:
        """Draw one of `example_rows`, of `DRAWN_CHECKS`. Return None if its events are missing."""
        first = MessageKey(violation.get("source", -1), violation["number"])
        second = MessageKey(violation.get("witness_source", -1), violation["witness_number"])
        inversion = Inversion(violation["process"], first, second)
        if violation["check"] == "T1":
            return self._disagreement(inversion, violation["detail"]["other"])
        one, other = self._rows_of(first), self._rows_of(second)
        if not all(
            rows and _event(self._events, rows[0], 0).kind is EventKind.SEND
            for rows in (one, other)
        ):
            return None
        between = [
            _event(self._events, row, 0) for row in range(one[0], other[0] + 1)[:CHAIN_EVENTS_MAX]
        ]
        chain = causal_chain(between, first, second) or [first, second]
        rows = {
            row
            for key, following in zip(chain, [*chain[1:], second], strict=True)
            for at, row in enumerate(self._rows_of(key))
            if at == 0 or self._events.process[row] in (inversion.process, following.source)
        }
        events = [_event(self._events, row, step) for step, row in enumerate(sorted(rows))]
        labels = {key: _short(self._label(key)) for key in chain}
        figure = space_time_figure(events, inversion, self._names, labels)
        figure.axes[0].set(xticks=[], xlabel="order of events →")
        return figure

    def _rows_of(self, key: MessageKey) -> list[int]:
        same = (self._events.source == key.source) & (self._events.number == key.number)
        return [int(row) for row in np.flatnonzero(same)]

    def _disagreement(self, inversion: Inversion, other: int) -> Figure:
        names = self._names[inversion.process], self._names[other]
        with styled():
            figure = Figure(figsize=(9.5, 1.9))
            axes = figure.add_subplot()
            axes.hlines([0, 1], -0.5, 1.5, color=GREY, lw=1)
            for key, x, colour in ((inversion.second, 0, ORDERED), (inversion.first, 1, ALARM)):
                axes.plot([x, 1 - x], [1, 0], "o:", color=colour)
                for at in ((x, 1.15), (1 - x, -0.3)):
                    axes.text(*at, _short(self._label(key)), color=colour, ha="center")
            axes.set_yticks([1, 0], names)
            axes.set(xticks=[], ylim=(-0.5, 1.5), xlabel="order of deliveries →")
            axes.set_title(f"{names[0]} and {names[1]} delivered two messages in opposite order")
        return figure


def is_about_message(violation: Mapping[str, Any]) -> bool:
    """Whether one of `example_rows` is about a message at a process."""
    about_message = {"process", "source", "number"} <= violation.keys()
    return about_message and violation["check"] not in ("W1", *DISCOVERY_CHECKS)


def _draw_events(source: TraceSource, violation: Mapping[str, Any]) -> Figure | None:
    """Draw the events around a violation: at its process and, in discovery, at the peer."""
    if "process" not in violation:
        return None

    def nearest(process: int, kinds: Sequence[str], by: str, peer_id: int | None = None) -> Any:
        columns = ("position", "kind", "time_ns", "peer_id")
        table = source.of_kinds(kinds, columns, violation["run_id"], (process, process + 1))
        if peer_id is not None:
            table = table.filter(pc.field("peer_id") == (peer_id + 2**63) % 2**64 - 2**63)
        order = np.argsort(np.abs(table[by].to_numpy() - violation.get(by, 0)), kind="stable")
        return table.take(order[:TIMELINE_EVENTS_MAX]).to_pylist()

    process = violation["process"]
    if violation["check"] in DISCOVERY_CHECKS:
        peer = violation.get("source", process)
        timelines = {peer: nearest(peer, _OWN_KINDS, "time_ns")}
        if peer_id := violation.get("detail", {}).get("peer_id"):
            seen = nearest(process, ("learn", "expire"), "time_ns", int(peer_id))
            timelines.setdefault(process, []).extend(seen)
        timelines.setdefault(process, [])
    else:
        timelines = {process: nearest(process, KINDS, "position")}
    return timeline_figure(timelines, violation) if any(timelines.values()) else None


def draw_violation(
    source: TraceSource, run: RunReport, violation: Mapping[str, Any], names: Names | None = None
) -> Figure | None:
    """Draw one of a trace's `example_rows`. Return None if its events are missing."""
    if not is_about_message(violation):
        return _draw_events(source, violation)
    is_inversion = violation["check"] in DRAWN_CHECKS
    low, high = TIME_MIN, TIME_MAX
    if (settings := run.settings) and settings.clock == "shared" and "time_ns" in violation:
        span = 2 * (settings.epsilon_ns + (settings.lifetime_ns or LOOK_BACK_NS))
        at = violation["time_ns"] + settings.epsilon_ns + 1
        low, high = max(low, at - span), at if is_inversion else min(high, at + span)
    table = lined_up(source.read(run.run_id, low, high), lives_of(source.starts(), run.run_id))
    columns, _ = drop_repeats(run.run_id, columns_of(table))
    if is_inversion:
        traced = min(int(columns.process.max()) + 1, GROUP_SIZE_MAX)
        members = settings.members if settings else traced
        known = [" or ".join(dict.fromkeys((names or {}).get(at, ()))) for at in range(members)]
        named = [name or f"process {at}" for at, name in enumerate(known)]

        def label(key: MessageKey) -> str:
            name = known[key.source] if key.source in range(members) else ""
            return f"{name} #{key.number % (1 << LIFE_BITS)}" if name else str(key)

        return Diagrams(columns, named, label).draw(violation)
    key = MessageKey(violation["source"], violation["number"])
    same = (columns.source == key.source) & (columns.number == key.number)
    rows = np.flatnonzero(same & np.isin(columns.kind, (SEND, DELIVER, DISCARD)))
    events = [_event(columns, int(row), int(columns.time_ns[row])) for row in rows]
    return message_figure(events, violation["process"], violation["kind"]) if events else None


def svg_of(figure: Figure) -> bytes:
    """Return a figure as SVG. Names stay text, so the browser supplies the glyphs of any script."""
    out = io.BytesIO()
    with styled(), mpl.rc_context({"svg.fonttype": "none"}), warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Glyph|Matplotlib currently does not support")
        metadata = {"Date": None, "Creator": None}
        figure.savefig(out, format="svg", metadata=metadata, bbox_inches="tight")
    return out.getvalue()


def write_audit_page(
    path: Path,
    source: str,
    verdict: str,
    findings: Sequence[CheckFindings],
    notes: Sequence[str] = (),
) -> None:
    """Write one self-contained page."""
    summary = [
        (
            c.id,
            c.title + ("" if c.promised else " (not guaranteed)"),
            c.verdict.value,
            c.violations,
            c.reason,
        )
        for c, _, _ in findings
    ]
    sections = [
        *(Section(title="", text=note) for note in notes),
        Section(
            title="Checks", table=Table(("check", "name", "verdict", "violations", ""), summary)
        ),
    ]
    with tempfile.TemporaryDirectory() as folder:
        for check, rows, figures in findings:
            if not rows:
                continue
            text = f"Showing {len(rows):,} of {check.violations:,}."
            sections.append(Section(title=f"{check.id}: {check.title}", text=text))
            for figure in filter(None, figures):
                svg = Path(folder, f"{len(sections)}.svg")
                svg.write_bytes(svg_of(figure))
                sections.append(Section(title="", svg=svg))
            names = list(dict.fromkeys(name for row in rows for name in row))
            cells = [[row.get(name, "") for name in names] for row in rows]
            sections.append(Section(title="", table=Table(names, cells)))
        good = {"VALID": True, "INVALID": False}.get(verdict)
        write_report(
            path,
            title="Audit report",
            subtitle=source,
            verdicts=[Headline(label="verdict", value=verdict, good=good)],
            sections=sections,
            footer="orderwire audit --violations FILE.parquet writes every violation.",
        )
