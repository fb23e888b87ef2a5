"""The few events of a log that its HTML report lists and draws."""

from collections.abc import Mapping, Sequence
from functools import cache
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.audit.external.audit import ExternalReport, audit_events, describe, named_violations
from orderwire.audit.external.log import EventLog
from orderwire.audit.kernels.columns import DELIVER, SEND, Columns
from orderwire.audit.report import example_rows
from orderwire.base.tabular.arrays import I64


class FirstViolations(NamedTuple):
    """The first violations of each check."""

    listed: dict[str, list[str]]
    drawn: dict[str, list[dict[str, Any]]]
    events: Columns
    """What the diagrams of `drawn` need."""
    labels: dict[int, str]
    """The id of each message in `events`, by its number."""


def evidence_of(
    log: EventLog, violations: pa.Table, listed_max: int, drawn_max: Mapping[str, int]
) -> FirstViolations:
    """Select the evidence. `drawn_max` is the number of diagrams by check."""
    columns, listed, drawn = log.columns, {}, {}
    graph = cache(lambda: _happened_before(columns))
    wanted = np.zeros(len(columns), np.bool_)
    for check in pc.unique(violations["check"]).to_pylist():
        rows = violations.filter(pc.field("check") == check).slice(0, listed_max)
        listed[check] = [describe(row) for row in named_violations(log, rows).to_pylist()]
        drawn[check] = example_rows(rows)[: drawn_max.get(check, 0)]
        for row in drawn[check]:
            chain = [row["number"], row["witness_number"]]
            if check == "O1" and row["source"] != row["witness_source"]:
                chain += columns.number[_path(graph(), *chain)].tolist()
            involved = np.isin(columns.process, [row["process"], *columns.source[chain]])
            wanted |= involved & np.isin(columns.number, chain)
    events = columns.take(wanted)
    labels = {number: log.cell("message", number) for number in set(events.number.tolist())}
    return FirstViolations(listed, drawn, events, labels)


def _happened_before(columns: Columns) -> Any:
    """Return the graph of rows, in which only a message counts as a step."""
    from scipy.sparse import csr_matrix

    local = np.flatnonzero(np.diff(columns.process) == 0)
    delivered = np.flatnonzero((columns.kind == DELIVER) & (columns.kind[columns.number] == SEND))
    edges = np.append(local, columns.number[delivered]), np.append(local + 1, delivered)
    weights = np.append(np.full(len(local), 1 / len(columns)), np.ones(len(delivered)))
    return csr_matrix((weights, edges), shape=(len(columns), len(columns)))


def _path(graph: Any, start: int, end: int) -> I64:
    """Return the deliveries on a path with the fewest messages."""
    from scipy.sparse.csgraph import dijkstra

    limit = 2
    while True:  # a short chain needs only a small part of the graph
        steps, before = dijkstra(graph, indices=start, limit=limit, return_predecessors=True)
        if np.isfinite(steps[end]):
            break
        limit *= 4
    rows = []
    while end != start:
        if (earlier := int(before[end])) != end - 1 or steps[end] - steps[earlier] > 0.5:
            rows.append(end)
        end = earlier
    return np.array(rows, np.int64)


def audit_with_evidence(
    log: EventLog,
    orders: Sequence[str],
    *,
    allow_duplicates: bool,
    shown: tuple[int, Mapping[str, int]] | None,
) -> tuple[tuple[ExternalReport, FirstViolations | None], pa.Table]:
    """Run `audit_events`, and `evidence_of` with the limits in `shown`, if any."""
    report, violations = audit_events(log, orders, allow_duplicates=allow_duplicates)
    return (report, shown and evidence_of(log, violations, *shown)), violations
