"""What an upsert writes: few bytes, and no wrong change data feed."""

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from orderwire.pipeline import LakeError, optimize

FEED = "delta.enableChangeDataFeed"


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


@pytest.mark.parametrize(
    ("change", "expected"),
    [({"a": {"n": 4}}, [2, 3, 4]), ({"a": None}, [2, 3]), ({"d": {"n": 0.5}}, [0.5, 1, 2, 3])],
    ids=["update", "delete", "wider type"],
)
def test_the_change_data_feed_has_inserts_and_refuses_replacements(devices, change, expected):
    lake = devices.lake
    devices.send({"a": {"n": 1}, "b": {"n": 2}})
    devices.ingest(upsert=True)
    lake.delta("t").alter.set_table_properties({FEED: "true"})
    start = lake.version("t")
    devices.send({"c": {"n": 3}})
    devices.ingest()
    assert optimize(lake, "t").files_removed == 2
    devices.send(change)
    with pytest.raises(LakeError, match=f"{FEED}=true.*set it to false"):
        devices.ingest()
    feed = pa.table(lake.delta("t").load_cdf(start, columns=["n", "_change_type"]))
    assert feed.to_pylist() == [{"n": 3, "_change_type": "insert"}]
    lake.delta("t").alter.set_table_properties({FEED: "false"})
    devices.ingest()
    assert devices.column("n") == expected
