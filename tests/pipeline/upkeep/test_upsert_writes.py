"""What an upsert writes: few bytes, and no wrong change data feed."""

import pyarrow.parquet as pq

from orderwire.pipeline import optimize


def test_an_update_rewrites_one_small_file_of_the_table_and_of_its_index(devices):
    devices.send({str(n): {"n": n} for n in range(40_000)})
    devices.ingest(upsert=True)
    optimize(devices.lake, "t")
    before = set(devices.lake.root.rglob("part-*"))
    devices.send({"0": {"n": -1}})
    devices.ingest()
    written = set(devices.lake.root.rglob("part-*")) - before
    assert sum(pq.read_metadata(file).num_rows for file in written) <= 2 * 16_384
    assert devices.column("n") == [-1, *range(1, 40_000)]
