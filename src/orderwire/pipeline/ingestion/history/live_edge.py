"""Finds the readings that the table's ingest may still add.

An import leaves out the readings that the table has, but the ingest adds every record. A reading
that is still in the log or a spool would therefore be stored twice. The import cannot see those,
so it refuses the readings of a live topic that are later than the table's newest record.
"""

from collections.abc import Mapping
from datetime import UTC, datetime
from typing import TypeAlias

import pyarrow as pa
import pyarrow.compute as pc

from orderwire.pipeline.decoding.formats.tags.columns import STORED
from orderwire.pipeline.decoding.kinds import TIME
from orderwire.pipeline.ingestion.history.findings import LineError
from orderwire.pipeline.ingestion.history.reader import Row
from orderwire.pipeline.storage.parts import dataset

LIVE_MS = 86_400_000
"""A topic is live if it has a record within this time before the table's newest one."""
RECORD_TIME = "_timestamp_ms"
_COLUMNS = pa.schema(map(STORED.field, ("topic", TIME.name, RECORD_TIME)))
_AHEAD = (
    "the table's ingest has copied this topic only until {}, and may still add this later reading. "
    "Import the file again once it has caught up, or pass --ahead-of-ingest if it never will"
)

Edges: TypeAlias = Mapping[str, int]
"""For each live topic, the latest time in microseconds that the ingest is known to have passed."""


def latest_readings(since_ms: int, file: str) -> dict[str, int]:
    """Return the latest time of each topic that a file has a recent record of. Executors run it."""
    rows = dataset([file], _COLUMNS).to_table(use_threads=False)
    recent = rows.filter(pc.field(RECORD_TIME) >= since_ms)
    latest = recent.group_by("topic", use_threads=False).aggregate([(TIME.name, "max")])
    times_us = latest[f"{TIME.name}_max"].cast(pa.int64()).fill_null(0)
    return dict(zip(latest["topic"].to_pylist(), times_us.to_pylist(), strict=True))


def ahead_of(edges: Edges, rows: list[Row]) -> LineError | None:
    """Return why a line with these readings must wait for the ingest, if it must."""
    for row in rows:
        if (edge_us := edges.get(row[1])) is not None and row[0] > edge_us:
            edge = datetime.fromtimestamp(edge_us // 10**6, UTC)
            return LineError(_AHEAD, f"{edge:%Y-%m-%dT%H:%M:%SZ}")
    return None
