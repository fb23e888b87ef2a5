"""Violations as rows: what was wrong, where, and the evidence."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, TypeAlias

import msgspec
import numpy as np
import numpy.typing as npt
import pyarrow as pa

from orderwire.audit.kernels.columns import Columns, table_of
from orderwire.audit.kernels.total_columns import GroupColumns
from orderwire.base.tabular.arrays import I64
from orderwire.trace.violation_schema import VIOLATIONS

SORT = ("run_id", "check", "process", "position", "source", "number", "kind")
"""The sort order that makes results independent of the engine and the slicing."""


Details: TypeAlias = Mapping[str, npt.NDArray[Any] | Sequence[object]]
"""The fields of `detail`, with a value for each violation.

Unsigned arrays, such as ids and incarnations, become decimal strings, because JSON has no 64-bit
integers.
"""


@dataclass(frozen=True, slots=True)
class Witness:
    """For each violation, the event that proves it, usually a delivery at the same process."""

    source: I64
    number: I64
    position: I64


def violations(
    run_id: str,
    check: str,
    kind: str,
    columns: Columns | GroupColumns,
    rows: I64,
    *,
    witness: I64 | None = None,
    details: Details | None = None,
) -> pa.Table:
    """Return a violation for each of these rows of the trace. `witness` has rows too."""
    proof = None
    if witness is not None:
        proof = Witness(columns.source[witness], columns.number[witness], columns.position[witness])
    return violation_rows(
        run_id,
        check,
        kind,
        process=columns.process[rows],
        position=columns.position[rows],
        time_ns=columns.time_ns[rows],
        source=columns.source[rows],
        number=columns.number[rows],
        witness=proof,
        details=details,
    )


def violation_rows(
    run_id: str,
    check: str,
    kind: str,
    *,
    process: I64,
    source: I64 | None = None,
    number: I64 | None = None,
    position: I64 | None = None,
    time_ns: I64 | None = None,
    witness: Witness | None = None,
    details: Details | None = None,
) -> pa.Table:
    """Return violations that need not correspond to an event, such as a missing delivery.

    In discovery, `source` is the peer concerned, and `number` the version of its announcement.
    """
    count = len(process)
    nothing = np.full(count, -1, np.int64)
    values = {
        "run_id": pa.array([run_id] * count, pa.string()),
        "check": pa.array([check] * count, pa.string()),
        "kind": pa.array([kind] * count, pa.string()),
        "process": process,
        "position": nothing if position is None else position,
        "time_ns": nothing if time_ns is None else time_ns,
        "source": nothing if source is None else source,
        "number": nothing if number is None else number,
        "witness_source": nothing if witness is None else witness.source,
        "witness_number": nothing if witness is None else witness.number,
        "witness_position": nothing if witness is None else witness.position,
        "detail": pa.array(_as_json(details) if details else [""] * count, pa.string()),
    }
    return table_of(VIOLATIONS, *values.values())


def _as_json(details: Details) -> list[str]:
    columns = []
    for values in details.values():
        if isinstance(values, np.ndarray):
            values = (values.astype(str) if values.dtype == np.uint64 else values).tolist()
        columns.append(values)
    return [
        msgspec.json.encode(dict(zip(details, row, strict=True))).decode()
        for row in zip(*columns, strict=True)
    ]


def no_violations() -> pa.Table:
    """Return a table of violations with no row."""
    return VIOLATIONS.empty_table()


def merge(tables: Sequence[pa.Table]) -> pa.Table:
    """Return all rows of these tables in the order `SORT`."""
    table = pa.concat_tables([no_violations(), *tables]).combine_chunks()
    return table.sort_by([(name, "ascending") for name in SORT])
