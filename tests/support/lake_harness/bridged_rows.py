"""Tables with the metadata columns of bridged rows, written without a bridge or a broker."""

from pathlib import Path

import numpy as np
import pyarrow as pa
from lake_filters import append

from orderwire.pipeline.decoding.kinds import METADATA
from orderwire.records.node_graph import Graph, GraphNode, NodeInput, encode_graph

START_NS = 1_780_000_000 * 10**9
PERIOD_NS = 10**7
STAGES = ("scan", "obstacles", "cmd", "alarm")


def fill_pipeline(lake, files, file_rows):
    """Give each of `STAGES` a table at 100 Hz. Row `n` is caused by the previous stage's."""
    for stage, name in enumerate(STAGES):
        inputs = (NodeInput(STAGES[stage - 1]),) if stage else ()
        graph = encode_graph(Graph((GraphNode(f"/{name}", inputs),)))
        for file in range(files):
            numbers = np.arange(file * file_rows, (file + 1) * file_rows)
            append(lake, name, _rows(stage, graph, numbers), file)


def _rows(stage, graph, numbers):
    times_ns = START_NS + numbers * PERIOD_NS + stage * 10**6
    headers = []
    for number, time_ns in zip(numbers.tolist(), times_ns.tolist(), strict=True):
        sample = f"{str(stage) * 32}:{number + 1}".encode()
        headers.append([("dds-timestamp", b"%d" % time_ns), ("dds-sample", sample)])
        if number % 1_000 == 0:
            headers[-1].append(("dds-graph", graph))
    names = [STAGES[stage]] * len(numbers)
    columns = {field.name: pa.nulls(len(numbers), field.type) for field in METADATA}
    columns |= {"n": numbers, "_offset": numbers, "_topic": names, "_stream_topic": names}
    columns |= {"_headers": headers, "_stamp_ns": times_ns, "_time": times_ns // 1_000}
    return pa.table(columns, METADATA.insert(0, pa.field("n", pa.int64())))


def delete_files_without(lake, number):
    """Make a query fail if it opens a file that lacks this row. Return how many files remain."""
    remaining = 0
    for name in STAGES:
        for path, file in lake.statistics(name).items():
            if file["min.n"] <= number <= file["max.n"]:
                remaining += 1
            else:
                Path(path).unlink()
    return remaining
