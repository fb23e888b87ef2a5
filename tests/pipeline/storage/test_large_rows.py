"""Images pass through every reader and writer of a lake in pieces of limited size."""

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from lake_filters import append

from orderwire.pipeline.maintenance.operations import Optimized, optimize
from orderwire.pipeline.storage.lake import Lake
from orderwire.pipeline.storage.parts import read_batches

IMAGE_BYTES, LIMIT = 6_000_000, 17 << 20


def images(numbers, **constants):
    """They compress well, so a limit on compressed bytes would not separate them."""
    data = [bytes([number]) * IMAGE_BYTES for number in numbers]
    more = {name: [value] * len(data) for name, value in constants.items()}
    return pa.table({"id": numbers, "data": data, **more})


def largest_row_group(lake):
    files = map(pq.read_metadata, lake.files("t"))
    return max(f.row_group(n).total_byte_size for f in files for n in range(f.num_row_groups))


def append_as_one_row_group(lake, rows, batch, partition_by=()):
    def write(folder):
        folder.mkdir(parents=True)
        pq.write_table(rows, folder / "part.parquet", compression="zstd", use_dictionary=False)
        return [folder / "part.parquet"]

    lake.create("t", rows.schema, partition_by=partition_by)
    lake.append_files("t", rows.schema, write, "test", batch)


def test_row_groups_are_limited_by_their_uncompressed_size(tmp_path):
    append(lake := Lake(tmp_path), "t", images(range(6)), 0)
    assert largest_row_group(lake) < LIMIT
    assert lake.read_arrow("t") == images(range(6))


def test_a_large_row_group_is_read_in_pieces(tmp_path):
    append_as_one_row_group(lake := Lake(tmp_path), images(range(6)), 0)
    batches = list(read_batches([pa.record_batch({"id": [0]})], lake.files("t"), lake.schema("t")))
    assert max(batch.nbytes for batch in batches) < LIMIT
    assert pa.Table.from_batches(batches) == images(range(6))


@pytest.mark.parametrize("partition_by", [(), ("camera",)])
def test_optimize_merges_images_into_small_row_groups(tmp_path, partition_by):
    lake, cameras = Lake(tmp_path), {"a": [0, 1], "b": range(2, 9)}
    append_as_one_row_group(lake, images([0], camera="a"), 0, partition_by)
    append_as_one_row_group(lake, images([1], camera="a", late=5), 1)
    append_as_one_row_group(lake, images(cameras["b"], camera="b"), 2)
    assert optimize(lake, "t") == Optimized(3, 1 + len(partition_by))
    assert largest_row_group(lake) < LIMIT
    rows = lake.delta("t").to_pyarrow_dataset().to_table().sort_by("id")
    assert rows.select(["id", "data"]) == images(range(9))
    assert rows["camera"].to_pylist() == [name for name, each in cameras.items() for _ in each]
    assert rows["late"].to_pylist() == [None, 5, *[None] * 7]
    assert (optimize(lake, "t"), lake.removals("t", 0)) == (Optimized(0, 0), ([], True))
