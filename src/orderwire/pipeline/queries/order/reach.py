"""Follows long causal paths in parallel, in slices of the edges that are close in time.

A task follows any number of hops within its slice, so a round is needed only where a path leaves
one. Slices overlap, because skewed clocks make a path cross a boundary again and again.
"""

from functools import partial
from typing import TypeAlias

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.base.tabular.arrays import integers
from orderwire.pipeline.log.generations import changes
from orderwire.pipeline.queries.order.parts import DRIVER, Keyed, Parts
from orderwire.pipeline.queries.order.tasks import follow_edges

Frontier: TypeAlias = dict[int, int]
"""Stream → highest sequence number reached. The future is the past with negated numbers."""


def as_frontier(found: pa.Table) -> Frontier:
    """Convert a table of streams and numbers."""
    streams, numbers = found.columns
    return dict(zip(streams.to_pylist(), numbers.to_pylist(), strict=True))


def raise_frontier(frontier: Frontier, found: Frontier) -> bool:
    """Add to a frontier, and return whether it has changed."""
    higher = {
        stream: number
        for stream, number in found.items()
        if stream not in frontier or number > frontier[stream]
    }
    frontier.update(higher)
    return bool(higher)


def read_edges(part: int, edges: pa.Table) -> Keyed:
    """Send edges to their two slices, except those that an earlier row of their stream repeats."""
    identity = ("stream", "to", "reached")
    edges = edges.sort_by([(name, "ascending") for name in (*identity, "sequence")])
    is_first = changes(*(integers(edges, name) for name in identity))
    edges = edges.filter(is_first)
    schema = pa.schema([(name, pa.int64()) for name in edges.column_names])
    edges = edges.cast(schema)
    return [(key, edges) for key in (part - 1, part) if key >= 0]


def _follow(frontier: Frontier, result: Frontier, _: int, pieces: list[pa.Table]) -> Keyed:
    """Follow the edges of one slice that lead beyond `result`."""
    edges = pa.concat_tables(pieces)
    streams = pa.array(list(result), pa.int64())
    target = pc.index_in(edges["to"], streams).fill_null(-1).to_numpy()
    # A stream that is not in the result has the index -1, which selects the minimum.
    known = np.array([*result.values(), np.iinfo(np.int64).min])
    edges = edges.filter(integers(edges, "reached") > known[target])
    for found in follow_edges(frontier, edges.to_batches()):
        yield DRIVER, found


def follow_in_slices(edges: Parts, count: int, frontier: Frontier, result: Frontier) -> bool:
    """Raise both frontiers along the edges from `read_edges`. Return whether they have converged.

    `result` covers the targets of edges, and `frontier` also the rows from which they start.
    """
    slices, _ = edges.shuffle(count).keep()
    for _ in range(count):
        _, reports = slices.map(partial(_follow, frontier, result)).keep()
        found = [as_frontier(report) for report in reports]
        for reached in found:
            raise_frontier(result, reached)
        advanced = False
        for reached in found:
            advanced |= raise_frontier(frontier, reached)
        if not advanced:
            return True
    return False
