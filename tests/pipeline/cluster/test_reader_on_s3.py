"""DuckDB reads a lake in an object store, without an extension."""

import os
import uuid
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import patch

import numpy as np
import pyarrow as pa
import pytest
from lake_filters import append
from lake_harness.counting_proxy import counting_proxy
from lake_harness.reading import read, values
from web_harness.lakes import tag_rows

from orderwire.base.tabular.locations import locate
from orderwire.pipeline import Lake
from orderwire.pipeline.errors import LakeError
from orderwire.pipeline.storage.parts import ROW_GROUP_ROWS
from orderwire.pipeline.storage.reader.database import LakeReader
from orderwire.pipeline.storage.reader.scans import Scan
from orderwire.pipeline.storage.reader.store import object_url
from orderwire.server.console.tables import lakes
from orderwire.server.console.tables.view import View

pytestmark = pytest.mark.needs("seaweedfs")


@pytest.fixture(scope="module")
def proxy(seaweedfs, bucket):
    with counting_proxy(seaweedfs) as started, patch.dict(os.environ, AWS_ENDPOINT_URL=started.url):
        yield started


@pytest.fixture
def lake(bucket, proxy):
    return Lake(bucket / f"it's a lake {uuid.uuid4().hex}")


def test_only_the_needed_ranges_are_downloaded(lake, proxy):
    ids = np.arange(8 * ROW_GROUP_ROWS)
    a, b = np.random.default_rng(1).random((2, len(ids)))
    append(lake, "t", pa.table({"id": ids, "a": a, "b": b}), 0)
    (file,) = lake.statistics("t").values()
    reader = LakeReader(Lake(lake.root))
    proxy.clear()
    assert read(reader, "t", "SELECT a FROM {} WHERE id = 500000") == [{"a": a[500_000]}]
    assert proxy.sent_bytes() < file["size_bytes"] / 10
    proxy.clear()
    assert read(reader, "t", "SELECT a FROM {} WHERE id = 5") == [{"a": a[5]}]
    assert len(proxy.requests()) <= 3, proxy.requests()
    with ThreadPoolExecutor(4) as threads:
        sums = threads.map(lambda _: read(reader, "t", "SELECT sum(a * b) s FROM {}"), range(4))
        assert list(sums) == [[{"s": pytest.approx(a @ b)}]] * 4


def test_a_removed_object_starts_the_statement_again(lake):
    append(lake, "t", pa.table({"n": [1]}), 0)
    reader = LakeReader(Lake(lake.root))
    attempts = []

    def work(reading):
        attempts.append(source := reading.source(Scan("t", ["n"])))
        if len(attempts) == 1:
            (replaced,) = lake.files("t")
            lake.delta("t").delete()
            append(lake, "t", pa.table({"n": [2]}), 1)
            locate(replaced).unlink()
        return reading.execute(f"FROM {source}").read_all().to_pylist()

    assert (reader.run(work), len(attempts)) == ([{"n": 2}], 2)
    locate(*lake.files("t")).unlink()
    with pytest.raises(LakeError, match=r"cannot be read.*\.parquet"):
        values(reader, "t", "n")


def test_objects_outside_the_lake_are_refused(lake):
    append(other := Lake(f"{lake.root}2"), "t", pa.table({"n": [1]}), 0)
    ((path, file),) = other.statistics("t").items()
    url = object_url(path, file["size_bytes"], 0)
    with LakeReader(lake).reading() as reading, pytest.raises(LakeError, match="outside the lake"):
        reading.execute(f"FROM read_parquet('{url}')").read_all()


def test_the_tables_page_lists_and_charts_tags(lake):
    append(lake, "t", tag_rows([(1, "a", "n", 1), (2, "a", "n", 2)]), 0)
    view = View(lake=str(lake.root), table="t", topic=("a",), tag=("n",), end=10)
    assert [row["number"] for row in lakes.read([view.lake], "tags", view)["rows"]] == [2]
    assert lakes.read([view.lake], "history", view)["rows"] == 2
