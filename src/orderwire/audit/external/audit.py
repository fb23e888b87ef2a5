"""Checking a log for FIFO, causal or total order, with results in the log's own names."""

from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import Any, NamedTuple

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.audit.external.causal import CausalCheck
from orderwire.audit.external.log import EventLog
from orderwire.audit.kernels.columns import DELIVER, OTHER, SEND, Columns
from orderwire.audit.kernels.matching import Matches, first_of
from orderwire.audit.kernels.order import fifo_order
from orderwire.audit.kernels.replay import Steps, replay_order, steps_of
from orderwire.audit.kernels.total_columns import as_group
from orderwire.audit.kernels.total_order import total_order
from orderwire.audit.kernels.violations import merge, violations
from orderwire.audit.report import (
    EXAMPLES_MAX,
    TITLES,
    CheckReport,
    Found,
    check_report,
    worst,
)
from orderwire.audit.verdict import Verdict
from orderwire.base.tabular.arrays import I64, Bools, integers

ORDERS = {"fifo": ("O2",), "causal": ("O1", "O2"), "total": ("T1", "T2")}
PAIRS_MAX = 250_000
"""T1 stops after this many pairs that disagree; 5,000 processes form 12 million pairs."""


class ExternalReport(msgspec.Struct, frozen=True, kw_only=True):
    """The audit of another system's log."""

    verdict: Verdict
    files: list[str]
    processes: list[str]
    counts: dict[str, int]
    """`rows` = `sends` + `repeated_sends` + `deliveries` + `ignored`, and the anomalies."""
    notes: list[str]
    checks: list[CheckReport]
    columns: dict[str, list[str]] = {}
    """The columns that were used, by field."""
    ignored_columns: list[str] = []


class Example(NamedTuple):
    """The first message that lacks a send or a delivery."""

    row: int
    text: str
    """Its id, file and line."""
    lacking: Sequence[str] = ()
    """The destinations that have not delivered it."""


class Integrity(NamedTuple):
    """The result of matching sends with deliveries."""

    counts: dict[str, int]
    unmatched: Example | None
    undelivered: Example | None


def audit_events(
    log: EventLog, orders: Sequence[str] = ("causal",), *, allow_duplicates: bool = False
) -> tuple[ExternalReport, pa.Table]:
    """Check the `ORDERS` given. Return the report and the violations, for `named_violations`."""
    columns = log.columns
    matches, wanted = match_log(log), checks_of(orders)
    matched, found = integrity(log, matches, allow_duplicates)
    reasons = reasons_of(log, matched, wanted)
    if "O2" in wanted and not log.unordered:
        everywhere = np.ones(len(columns), np.bool_)
        found.append(fifo_violations(log, matches, everywhere))
        if "O1" in wanted:
            steps = steps_of(columns, matches)
            order = replay_order(steps, columns.time_ns[steps.rows])
            if len(early := _before_their_sends(columns, steps.rows, order)):
                reasons["O1"] = (
                    f"{log.where(early[0])}: the delivery happened before its own send; log each "
                    "send before sending, and list each process's events in order"
                )
            else:
                overtaken, premature = causal_violations(log, steps, order, everywhere)
                found.append(overtaken)
                matched.counts["premature"] = len(premature)
    pairs = 0
    if "T1" in wanted and not log.unordered:
        found.append(total := total_order("", as_group(columns, matches.members), PAIRS_MAX))
        pairs = len(total.filter(pc.field("check") == "T1"))
    rows, seen = merge(found), {}
    for check in wanted:
        own = rows.filter(pc.equal(rows["check"], check))
        seen[check] = Found(len(own), named_violations(log, own[:EXAMPLES_MAX]).to_pylist())
    return report_of(log, matched.counts, seen, reasons, stopped=pairs >= PAIRS_MAX), rows


def checks_of(orders: Sequence[str]) -> set[str]:
    """Return the ids of the checks of these orders."""
    return {"C1", *(check for order in orders for check in ORDERS[order])}


def fifo_violations(log: EventLog, matches: Matches, judged: Bools) -> pa.Table:
    """Return the violations of O2 at the rows in `judged`."""
    steps = steps_of(log.columns, matches)
    return fifo_order("", log.columns, steps.rows[~steps.is_send], judged, matches.members)


def causal_violations(
    log: EventLog, steps: Steps, order: I64, judged: Bools
) -> tuple[pa.Table, I64]:
    """Return the violations of O1 at the rows in `judged`, and all premature deliveries."""
    columns = log.columns
    found = CausalCheck(columns, steps, order, len(log.names)).inversions()
    late, first, premature = (steps.rows[each] for each in found)
    late, first = late[judged[late]], first[judged[late]]
    return violations("", "O1", "overtaken", columns, late, witness=first), premature


def report_of(
    log: EventLog,
    counts: dict[str, int],
    seen: Mapping[str, Found],
    reasons: Mapping[str, str],
    *,
    stopped: bool,
) -> ExternalReport:
    """Return the report. `stopped` means that T1 reached `PAIRS_MAX`."""
    checks = [
        check_report(check, found, reasons.get(check, ""), promised=True)
        for check, found in sorted(seen.items())
    ]
    limit = f"T1 stopped after {PAIRS_MAX:,} pairs of processes; more may disagree"
    return ExternalReport(
        verdict=worst([check.verdict for check in checks]),
        files=log.files,
        processes=log.names,
        counts=counts,
        notes=[*log.notes, *[limit] * stopped],
        checks=checks,
        columns=log.used_columns,
        ignored_columns=log.ignored_columns,
    )


def match_log(log: EventLog) -> Matches:
    """Like `match`, but without its matrix of destinations, which would be too large."""
    columns, members = log.columns, len(log.names)
    sends, rows = columns.rows(SEND), columns.rows(DELIVER)
    index = np.full(len(columns), -1)
    index[sends] = np.arange(len(sends))
    intended = np.broadcast_to(np.False_, (len(sends), members))
    return Matches(members, sends, intended, rows, index[columns.number[rows]])


def integrity(
    log: EventLog, matches: Matches, allow_duplicates: bool
) -> tuple[Integrity, list[pa.Table]]:
    """Return the counts, and the violations of C1."""
    columns, rows, known = log.columns, matches.rows, matches.send >= 0
    first = first_of(columns.number[rows], columns.process[rows], matches.members)
    again, lists, chosen = rows[~first], log.destinations, log.destinations_of
    sizes = np.diff(lists.indptr).astype(np.int64)
    checked = np.flatnonzero(known)
    checked = checked[sizes[chosen[columns.number[rows[checked]]]] > 0]
    cells = chosen[columns.number[rows[checked]]], columns.process[rows[checked]]
    intended = np.asarray(lists[cells]).ravel() if len(checked) else first[:0]
    astray, arrived = rows[checked[~intended]], checked[intended & first[checked]]
    owed = sizes[chosen[matches.send_rows]]
    owed -= np.bincount(matches.send[arrived], minlength=len(owed))
    counts = {
        "rows": len(columns) + log.ignored,
        "sends": len(matches.send_rows),
        "repeated_sends": len(columns.rows(OTHER)),
        "deliveries": len(rows),
        "ignored": log.ignored,
        "duplicates": len(again),
        "undelivered": int(owed.sum()),
        "unmatched": int(np.count_nonzero(~known)),
    }
    found = [violations("", "C1", "non-destination", columns, astray)]
    if not allow_duplicates:
        found.append(violations("", "C1", "duplicate", columns, again))
    unmatched = undelivered = None
    for row in rows[~known][:1].tolist():
        unmatched = Example(row, f"{log.cell('message', row)!r} ({log.where(row)})")
    for row in matches.send_rows[owed > 0][:1].tolist():
        reached = columns.process[rows[columns.number[rows] == row]]
        lacking = [log.names[to] for to in np.setdiff1d(lists[chosen[row]].indices, reached)]
        undelivered = Example(row, f"{log.cell('message', row)!r} ({log.where(row)})", lacking)
    return Integrity(counts, unmatched, undelivered), found


def reasons_of(log: EventLog, matched: Integrity, wanted: set[str]) -> dict[str, str]:
    """Return the reasons why checks cannot be VALID."""
    counts = matched.counts
    reasons = {} if counts["deliveries"] else dict.fromkeys(TITLES, "the log has no deliveries")
    if matched.unmatched:
        reasons = dict.fromkeys(
            TITLES,
            f"no send for {counts['unmatched']:,} of the deliveries, such as "
            f"{matched.unmatched.text}; the beginning of the log or a sender's file may be missing",
        )
    if matched.undelivered:
        lacking = set(matched.undelivered.lacking)
        reasons["C1"] = (
            f"{counts['undelivered']:,} undelivered, such as {matched.undelivered.text} at "
            f"{next(name for name in log.names if name in lacking)!r}: lost, or outside the logged "
            "period"
        )
    if not counts["sends"]:  # Logs of consumers suffice for total order.
        reasons = {check: reasons[check] for check in ORDERS["causal"]}
    if log.unordered:
        reasons |= dict.fromkeys(wanted - {"C1"}, log.unordered)
    return reasons


def _before_their_sends(columns: Columns, rows: I64, order: I64) -> I64:
    """Return deliveries on a cycle of happened-before, which no real execution has."""
    rank = np.zeros(len(columns), np.int64)
    rank[rows[order]] = np.arange(len(rows))
    return rows[rank[rows] < rank[columns.number[rows]]]


def named_violations(log: EventLog, rows: pa.Table) -> pa.Table:
    """Return violations with the log's process names, message ids, files and lines."""

    def look_up(values: Any, column: str) -> pa.Array:
        at = integers(rows, column)
        return values.take(pa.array(at, mask=at < 0))

    names, files = pa.array(log.names), pa.array(log.files)
    named = {"check": rows["check"], "kind": rows["kind"], "process": look_up(names, "process")}
    for prefix in ("", "witness_"):
        named |= {
            f"{prefix}message": look_up(log.rows["message"], f"{prefix}number"),
            f"{prefix}sender": look_up(names, f"{prefix}source"),
            f"{prefix}file": files.take(look_up(log.rows["file"], f"{prefix}position")),
            f"{prefix}line": look_up(log.rows["line"], f"{prefix}position"),
        }
    details = [text and _detail(log, text) for text in rows["detail"].to_pylist()]
    return pa.table({**named, "detail": pa.array(details, pa.string())})


def _detail(log: EventLog, text: str) -> str:
    detail = msgspec.json.decode(text)
    if "other" in detail:
        there = log.where(detail["position_there"])
        return f"{log.names[detail['other']]} delivered them in the opposite order ({there})"
    cycle = detail["cycle"]
    closed = [*cycle, cycle[0]] if len(cycle) == detail["steps"] else cycle
    return ", ".join(
        f"{log.names[process]} delivered {log.cell('message', one)} "
        f"before {log.cell('message', other)}"
        for (_, one, process), (_, other, _) in pairwise(closed)
    )


def describe(row: Mapping[str, Any]) -> str:
    """Return a row of `named_violations` as a sentence."""
    if row["kind"] == "cycle":
        return str(row["detail"])
    text = f"{row['file']}, line {row['line']}: {row['process']} delivered {row['message']}"
    if row["check"] == "C1":
        return text + (" again" if row["kind"] == "duplicate" else ", but is not a destination")
    file = "" if row["witness_file"] == row["file"] else f"{row['witness_file']}, "
    text += f" after {row['witness_message']} ({file}line {row['witness_line']})"
    if row["check"] == "T1":
        return f"{text}; {row['detail']}"
    return f"{text}, which {row['witness_sender']} sent later"
