"""Turns the event arrays of the trace generators into Arrow record batches."""

from collections.abc import Iterator, Mapping
from typing import Any

import msgspec
import numpy as np
import numpy.typing as npt
import pyarrow as pa

from orderwire.audit.kernels.columns import KINDS, START, U8
from orderwire.base.tabular.arrays import I64
from orderwire.trace.events import RunSettings
from orderwire.trace.schema import arrow_schema

CHUNK_EVENTS = 131_072


def chunks(events: Mapping[str, npt.NDArray[Any]]) -> Iterator[dict[str, npt.NDArray[Any]]]:
    """Divide columns into consecutive parts of `CHUNK_EVENTS` rows."""
    for start in range(0, len(events["time"]), CHUNK_EVENTS):
        yield {name: values[start : start + CHUNK_EVENTS] for name, values in events.items()}


def trace_batch(
    run_id: str,
    run: RunSettings,
    events: Mapping[str, npt.NDArray[np.generic]],
    own: Mapping[str, object],
) -> pa.RecordBatch:
    """Combine the columns common to all generators with `own`. Any other column is null."""
    count = len(events["kind"])
    details = pa.array(["", msgspec.json.encode(run).decode()], pa.string())
    columns = {
        "run_id": pa.repeat(run_id, count),
        "process": events["process"].astype(np.int32),
        "position": events["position"],
        "kind": pa.array(KINDS, pa.string()).take(pa.array(events["kind"])),
        "time_ns": events["time"],
        "clock_ns": events["time"],
        "source": events["source"].astype(np.int32),
        "number": events["number"],
        "detail": details.take(pa.array((events["kind"] == START).astype(np.int8))),
        **own,
    }
    schema = arrow_schema()
    arrays = [
        columns[field.name] if field.name in columns else pa.nulls(count, field.type)
        for field in schema
    ]
    return pa.record_batch(arrays, schema=schema)


def destination_masks(rows: U8) -> pa.Array:
    """Return each row of mask bytes as a binary value without trailing zeros."""
    width = rows.shape[1]
    used = (rows != 0) * np.arange(1, width + 1)
    sizes = used.max(axis=1)
    keep = np.arange(width) < sizes[:, None]
    offsets = np.append(0, np.cumsum(sizes)).astype(np.int32)
    data = np.ascontiguousarray(rows[keep])
    return pa.Array.from_buffers(
        pa.binary(), len(rows), [None, pa.py_buffer(offsets), pa.py_buffer(data)]
    )


def positions(group: I64) -> I64:
    """Return for each row how many rows of its group came before it."""
    order = np.argsort(group, kind="stable")
    ordered = group[order]
    opens = np.flatnonzero(np.append(True, ordered[1:] != ordered[:-1]))
    sizes = np.diff(np.append(opens, len(ordered)))
    counts = np.empty(len(group), np.int64)
    counts[order] = np.arange(len(group)) - np.repeat(opens, sizes)
    return counts
