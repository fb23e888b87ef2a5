"""What a single task runs on ordering metadata. Needs no Spark."""

from collections.abc import Iterable, Iterator
from functools import partial

import numpy as np
import pyarrow as pa

from orderwire.base.tabular.arrays import integers
from orderwire.pipeline.log.generations import changes
from orderwire.pipeline.queries.order.blocks import OrderLayout, keys_of, prepare, read_block
from orderwire.pipeline.queries.order.parts import LocalParts
from orderwire.pipeline.queries.order.replay import Box, Replay, ReplayState

RECORD_KEY = ("offset", "partition", "topic", "stream", "sequence")
"""Identifies a record, also after its topic was recreated. A plain record's stream is 0.

Its `sequence` does not affect the order, and can hold its timestamp to complete the key.
"""
_FETCH_ROWS_MAX = 8_192
_QUEUED_ROWS = 500_000
"""The rows that the replaying reader buffers, in total over all partitions."""


def fetch_rows(layout: OrderLayout) -> int:
    """Return how many rows of a partition the replaying reader fetches at a time."""
    return min(_FETCH_ROWS_MAX, _QUEUED_ROWS // len(layout.size) + 1)


def replay_positions(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    """Return `RECORD_KEY` and `position` of each record, in the order of a replaying reader."""
    received = [batch for batch in batches if len(batch)]
    if not received:
        return
    table = pa.Table.from_batches(received)
    read = partial(read_block, block=0, table=table, alone=True)
    prepared = prepare(lambda changed: LocalParts(read(changed)), 1)
    assert prepared is not None
    layout, blocks = prepared
    _, rows = blocks.values[0]

    replay = Replay(layout, rows, ReplayState.first(layout), Box.whole(layout), fetch_rows(layout))
    replay.advance()
    assert len(replay.released) == layout.records
    ordered = rows.drop_columns("causes").take(replay.released)
    yield from keys_of(layout, ordered, 0)


def follow_edges(
    frontier: dict[int, int], batches: Iterable[pa.RecordBatch]
) -> Iterator[pa.RecordBatch]:
    """Return the highest `reached` of each stream `to` that edges lead to from a frontier.

    An edge can be followed once the frontier of its `stream` is at least its `sequence`.
    """
    received = [batch for batch in batches if len(batch)]
    if not received:
        return
    edges = pa.Table.from_batches(received)
    edges = edges.sort_by([("stream", "ascending"), ("sequence", "ascending")])
    stream, sequence, to, reached = (integers(edges, name).data for name in edges.column_names)
    starts = np.flatnonzero(changes(np.asarray(stream))).tolist()
    next_edge = {stream[at]: at for at in starts}

    frontier = dict(frontier)
    pending = list(frontier)
    found: dict[int, int] = {}
    while pending:
        current = pending.pop()
        at = next_edge.get(current, len(edges))
        while at < len(edges) and stream[at] == current and sequence[at] <= frontier[current]:
            target = to[at]
            value = reached[at]
            found[target] = max(value, found.get(target, value))
            if target not in frontier or value > frontier[target]:
                frontier[target] = value
                pending.append(target)
            at += 1
        next_edge[current] = at

    streams = pa.array(list(found), pa.int64())
    numbers = pa.array(list(found.values()), pa.int64())
    yield pa.record_batch([streams, numbers], ["to", "reached"])
