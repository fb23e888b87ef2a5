"""Converts the events of a replication history to Arrow rows."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

import pyarrow as pa

from orderwire.trace.replication_events import (
    Acknowledged,
    Batch,
    CommitEvent,
    DeliveryEvent,
    ElectionEvent,
    Event,
    Held,
    LogStart,
    LossEvent,
    Missing,
    OffsetFetched,
    OffsetStaged,
    OnDisk,
    Produced,
    Read,
    RepublishEvent,
    Requested,
    RoundEnd,
    Settled,
    StoredEvent,
    TookLower,
    TransactionStep,
    WentBack,
)
from orderwire.trace.replication_schema import history_schema

PART_ITEMS_MAX = 4_096
"""The number of batches and messages at which an event continues in another row."""
_ROWS_MAX = 1_024
"""Rows that are built at a time."""

EVENT_COLUMNS: Mapping[type[Any], Mapping[str, str]] = {
    Requested: {"session": "who", "messages": "messages", "acks": "acks"},
    Acknowledged: {"messages": "messages", "acks": "acks", "base_offset": "start"},
    DeliveryEvent: {
        "consumer": "who",
        "broker": "broker",
        "position": "start",
        "next_position": "end",
        "high_watermark": "high_watermark",
    },
    CommitEvent: {
        "broker": "broker",
        "life": "life",
        "start": "start",
        "high_watermark": "high_watermark",
    },
    Held: {"broker": "broker", "in_sync": "flag", "high_watermark": "high_watermark"},
    OnDisk: {"acks_one_lost": "flag"},
    ElectionEvent: {"epoch": "epoch", "broker": "broker"},
    RoundEnd: {"epoch": "epoch", "start": "start", "end": "end"},
    TookLower: {"broker": "broker", "epoch": "epoch", "known": "known_epoch"},
    RepublishEvent: {"new_offset": "start"},
    LogStart: {"offset": "start"},
    LossEvent: {
        "epoch": "epoch",
        "broker": "broker",
        "start": "start",
        "end": "end",
        "unclean": "flag",
    },
    WentBack: {
        "broker": "broker",
        "life": "life",
        "high_watermark": "high_watermark",
        "empty": "flag",
    },
    Missing: {"what": "who", "rows": "end"},
    Settled: {"in_sync": "members", "replicas": "replicas", "acks_one_lost": "flag"},
    Produced: {
        "partition": "log",
        "message": "who",
        "key": "key",
        "tombstone": "flag",
        "transaction": "transaction",
        "offset": "start",
    },
    OffsetStaged: {"transaction": "transaction", "group": "who", "offset": "start"},
    TransactionStep: {"transaction": "transaction", "step": "who"},
    OffsetFetched: {"group": "who", "offset": "start"},
    Read: {"reader": "who", "partition": "log", "start": "start", "end": "end", "final": "flag"},
    StoredEvent: {"broker": "broker", "partition": "log", "end": "end"},
}
"""The column of each event field. Batches, records and message sets are handled separately."""


def rows_of(event: Event) -> Iterator[dict[str, Any]]:
    """Yield an event's rows, without the columns for its partition, writer, position and time."""
    kind = type(event)
    row: dict[str, Any] = {"kind": kind.__struct_config__.tag}
    for field, column in EVENT_COLUMNS[kind].items():
        value = getattr(event, field)
        row[column] = list(value) if isinstance(value, tuple) else value
    match event:
        case CommitEvent() | Held():
            yield from _with_batches(row, event.batches)
        case DeliveryEvent() | Read() | StoredEvent():
            yield {
                **row,
                "offsets": [offset for offset, _ in event.records],
                "messages": [message for _, message in event.records],
            }
        case OnDisk():
            names = sorted(event.messages)
            for at in range(0, max(len(names), 1), PART_ITEMS_MAX):
                yield {**row, "messages": names[at : at + PART_ITEMS_MAX]}
        case _:
            yield row


def _with_batches(row: dict[str, Any], batches: Sequence[Batch]) -> Iterator[dict[str, Any]]:
    piece: list[Batch] = []
    size = 0
    for batch in batches:
        piece.append(batch)
        size += 1 + len(batch.messages)
        if size >= PART_ITEMS_MAX:
            yield {**row, **_columns_of(piece)}
            piece, size = [], 0
    if piece or not batches:
        yield {**row, **_columns_of(piece)}


def _columns_of(batches: Sequence[Batch]) -> dict[str, Any]:
    return {
        "firsts": [batch.first for batch in batches],
        "lasts": [batch.last for batch in batches],
        "epochs": [batch.epoch for batch in batches],
        "digests": [batch.digest for batch in batches],
        "seals": [batch.seal for batch in batches],
        "counts": [len(batch.messages) for batch in batches],
        "messages": [message for batch in batches for message in batch.messages],
    }


def noted_batches(
    run_id: str,
    topic: str,
    partition: int,
    writer: str | None,
    noted: Iterable[tuple[int, int | None, Event]],
) -> Iterator[pa.RecordBatch]:
    """Convert one writer's (position, time in ns, event) tuples to Arrow batches."""
    names = history_schema().names
    whose = {"run_id": run_id, "topic": topic, "partition": partition, "writer": writer}
    rows: list[dict[str, Any]] = []
    for position, time_ns, event in noted:
        for part, row in enumerate(rows_of(event)):
            rows.append({**whose, "position": position, "part": part, "time_ns": time_ns, **row})
            if len(rows) >= _ROWS_MAX:
                yield _batch(names, rows)
                rows = []
    if rows:
        yield _batch(names, rows)


def _batch(names: Sequence[str], rows: Sequence[Mapping[str, Any]]) -> pa.RecordBatch:
    schema = history_schema()
    columns = [pa.array([row.get(name) for row in rows], schema.field(name).type) for name in names]
    return pa.RecordBatch.from_arrays(columns, schema=schema)
