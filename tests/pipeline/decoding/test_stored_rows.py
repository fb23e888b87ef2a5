"""Decoded rows stay readable through schema changes, compaction and vacuum."""

import json

import pyarrow as pa
import pytest

from orderwire.pipeline.decoding.decoder import RecordDecoder
from orderwire.pipeline.decoding.kinds import EMPTY, Kind, struct_of
from orderwire.pipeline.maintenance.operations import optimize, status, vacuum
from orderwire.pipeline.storage.lake import Lake
from orderwire.pipeline.storage.parts import PartWriter


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        (
            {"map": {"k": {"a": None, "b": 1}}},
            {"map": {"k": {"a": 2, "b": 3}}},
            [{"map": [("k", {"a": None, "b": 1})]}, {"map": [("k", {"a": 2, "b": 3})]}],
        ),
        ({"__filename": "a"}, {}, [{"__filename_2": "a"}, {"__filename_2": None}]),
    ],
)
def test_maintenance_during_a_batch_keeps_every_row(tmp_path, old, new, expected):
    lake, decoder = Lake(tmp_path), RecordDecoder(struct_of([("map", Kind("map", EMPTY))]))

    def append(batch, record):
        rows = decoder.decode(pa.array([json.dumps(record)], pa.binary()))[0].drop_columns("_raw")

        def write(folder):
            writer = PartWriter(folder)
            writer.write(rows)
            files = [folder / name for name in writer.close()]
            if batch == 2:
                optimize(lake, "t")
                vacuum(lake, "t", 0)
            return files

        lake.append_files("t", rows.schema, write, "test", batch)

    for batch, record in enumerate([old, new, new]):
        append(batch, record)
    optimize(lake, "t")
    assert list(map(lake.read_arrow("t").to_pylist().count, expected)) == [1, 2]
    assert (status(lake, "t").rows, status(lake, "t").files) == (3, 1)
    assert lake.removals("t", 0) == ([], True)
