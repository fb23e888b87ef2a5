"""Violations as rows: what was wrong, where, and the evidence."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol

import msgspec
import numpy as np
import pyarrow as pa

from orderwire.base.tabular.arrays import I64
from orderwire.trace.violation_schema import VIOLATIONS

SORT = ("run_id", "check", "process", "position", "source", "number", "kind")
"""The sort order that makes results independent of the engine and the slicing."""


@dataclass(frozen=True, slots=True)
class Witness:
    """For each violation, the event that proves it, usually a delivery at the same process."""

    source: I64
    number: I64
    position: I64


class EventPlaces(Protocol):
    """Columns that identify events and their messages."""

    @property
    def process(self) -> I64:
        """The process that recorded the event."""
        ...

    @property
    def position(self) -> I64:
        """The event's position in that process's timeline."""
        ...

    @property
    def time_ns(self) -> I64:
        """The time of the event."""
        ...

    @property
    def source(self) -> I64:
        """The sender of the message."""
        ...

    @property
    def number(self) -> I64:
        """The message's sequence number at its sender."""
        ...


def violations(
    run_id: str,
    check: str,
    kind: str,
    columns: EventPlaces,
    rows: I64,
    *,
    witness: Witness | None = None,
    details: Sequence[Mapping[str, object]] | None = None,
) -> pa.Table:
    """Return a violation for each of these rows of the trace."""
    return violation_rows(
        run_id,
        check,
        kind,
        process=columns.process[rows],
        position=columns.position[rows],
        time_ns=columns.time_ns[rows],
        source=columns.source[rows],
        number=columns.number[rows],
        witness=witness,
        details=details,
    )


def violation_rows(
    run_id: str,
    check: str,
    kind: str,
    *,
    process: I64,
    source: I64,
    number: I64,
    position: I64 | None = None,
    time_ns: I64 | None = None,
    witness: Witness | None = None,
    details: Sequence[Mapping[str, object]] | None = None,
) -> pa.Table:
    """Return violations that need not correspond to an event, such as a missing delivery."""
    count = len(process)
    nothing = np.full(count, -1, np.int64)
    values = {
        "run_id": pa.array([run_id] * count, pa.string()),
        "check": pa.array([check] * count, pa.string()),
        "kind": pa.array([kind] * count, pa.string()),
        "process": process,
        "position": nothing if position is None else position,
        "time_ns": nothing if time_ns is None else time_ns,
        "source": source,
        "number": number,
        "witness_source": nothing if witness is None else witness.source,
        "witness_number": nothing if witness is None else witness.number,
        "witness_position": nothing if witness is None else witness.position,
        "detail": pa.array(
            [""] * count
            if details is None
            else [msgspec.json.encode(detail).decode() for detail in details],
            pa.string(),
        ),
    }
    columns = [
        value if isinstance(value, pa.Array) else pa.array(value).cast(field.type)
        for value, field in zip(values.values(), VIOLATIONS, strict=True)
    ]
    return pa.table(columns, schema=VIOLATIONS)


def no_violations() -> pa.Table:
    """Return a table of violations with no row."""
    return VIOLATIONS.empty_table()


def merge(tables: Sequence[pa.Table]) -> pa.Table:
    """Return all rows of these tables in the order `SORT`."""
    table = pa.concat_tables([no_violations(), *tables]).combine_chunks()
    return table.sort_by([(name, "ascending") for name in SORT])
