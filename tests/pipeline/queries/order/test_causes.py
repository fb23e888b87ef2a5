"""Long causal paths in slices, and the warning about rows that causes do not connect."""

from random import Random

import numpy as np
import pyarrow as pa
import pytest
from order_harness.traffic import HOUR, Traffic

from orderwire.pipeline.queries.order.parts import LocalParts
from orderwire.pipeline.queries.order.reach import as_frontier, follow_in_slices, read_edges
from orderwire.pipeline.queries.order.survey import StreamLink, missing_causes
from orderwire.pipeline.queries.order.tasks import follow_edges


def follow(edges, count, frontier):
    """Follow `(stamp, stream, sequence, to, reached)`. Return whether slices sufficed."""
    columns = np.array(sorted(edges))[:, 1:].T
    edges = pa.table([*columns], ["stream", "sequence", "to", "reached"])
    size, result = len(edges) // count + 1, {}
    parts = (read_edges(at, edges.slice(at * size, size)) for at in range(count))
    sent = LocalParts(each for part in parts for each in part)
    complete = follow_in_slices(sent, count, dict(frontier), result)
    assert not complete or result == as_frontier(*follow_edges(frontier, edges.to_batches()))
    return complete, result


@pytest.mark.parametrize("sign", [1, -1], ids=["past", "future"])
@pytest.mark.parametrize("seed", range(8))
def test_slices_reach_what_one_task_reaches(seed, sign):
    rng = Random(seed)
    traffic = Traffic(writers=30, restarts=0.1, missing=0.1, skews=(20, -50, HOUR)[: seed % 4])
    rows, edges = traffic.rows(rng, 600).to_pylist(), []
    for row in rows:
        for cause in row["causes"]:
            ends = [(each["stream"], sign * each["sequence"]) for each in (row, cause)][::sign]
            edges.append((row["stamp"], *ends[0], *ends[1]))
    complete, result = follow(edges, 12, dict(edge[1:3] for edge in rng.sample(edges, 2)))
    assert complete
    assert result


def test_a_chain_through_many_streams_crosses_the_slices():
    complete, result = follow(
        [(n + n % 7 * 9, n, 1, n - 1, 1) for n in range(2_000)], 8, {1_999: 1}
    )
    assert (complete, len(result)) == (True, 2_000)


def test_a_chain_that_keeps_leaving_its_slice_is_reported_incomplete():
    complete, _ = follow([(n + n % 2 * HOUR, n, 1, n - 1, 1) for n in range(200)], 8, {199: 1})
    assert not complete


SENSOR, MONITOR = StreamLink(1, None, "sensor", "heat"), StreamLink(2, None, "monitor", "alarms")
PLAIN = StreamLink(0, None, "", "")


@pytest.mark.parametrize(
    ("links", "problem"),
    [
        ([SENSOR, MONITOR], "topics 'alarms', 'heat'"),
        (
            [SENSOR, MONITOR._replace(cause=1), StreamLink(3, None, "sensor", "log")],
            "'alarms', 'log'",
        ),
        ([SENSOR, MONITOR._replace(topic="heat")], "writers 'monitor', 'sensor'"),
        ([SENSOR, MONITOR, StreamLink(3, 1, "sensor", "alarms")], "writers 'monitor', 'sensor'"),
        ([StreamLink(n, None, "w", f"t{n}") for n in range(1, 9)], "'t5' and 3 more"),
        ([PLAIN], "no row is from a persistent topic"),
    ],
)
def test_rows_that_no_cause_connects_are_explained(links, problem):
    assert problem in missing_causes(links)


@pytest.mark.parametrize(
    "links",
    [
        [],
        [SENSOR, SENSOR._replace(stream=3), PLAIN],
        [
            SENSOR,
            MONITOR,
            StreamLink(2, 1, None, None),
            StreamLink(3, None, "other sensor", "heat"),
        ],
        [SENSOR._replace(cause=9), MONITOR._replace(cause=9)],
    ],
    ids=["no rows", "one writer", "a reply", "a common cause that is left out"],
)
def test_connected_rows_need_no_warning(links):
    assert missing_causes(links) is None
