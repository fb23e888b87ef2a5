"""Data files are small, and every reader decodes them. test_delta_connector.py adds Spark."""

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from deltalake import QueryBuilder
from lake_filters import append, counters

from orderwire.pipeline.maintenance import compaction, jobs
from orderwire.pipeline.maintenance.operations import optimize
from orderwire.pipeline.maintenance.upkeep import Upkeep
from orderwire.pipeline.storage.lake import Lake
from orderwire.pipeline.storage.parts import PartWriter

ROWS = 5_000


def written(folder, rows, **options):
    writer = PartWriter(folder, **options)
    writer.write(rows)
    (name,) = writer.close()
    return folder / name


def bytes_per_row(file):
    group = pq.read_metadata(file).row_group(0)
    columns = map(group.column, range(group.num_columns))
    return {each.path_in_schema: each.total_compressed_size / ROWS for each in columns}


def test_an_ingest_stores_times_and_counters_as_deltas(tmp_path):
    random = np.random.default_rng(1)
    times = 1_800_000_000_000_000 + np.arange(ROWS) * 10_000 + random.integers(0, 100, ROWS)
    columns = {
        "_time": pa.array(times, pa.timestamp("us", "UTC")),
        "header": [{"seq": number} for number in range(ROWS)],
        "_stream": random.choice(random.integers(1, 2**63, 20), ROWS),
    }
    sizes = bytes_per_row(written(tmp_path, pa.table(columns)))
    assert sizes["_time"] < 1.2
    assert sizes["header.seq"] < 0.1
    assert sizes["_stream"] < 0.8


def test_a_merge_chooses_encodings_from_the_data(tmp_path):
    random = np.random.default_rng(1)
    columns = {
        "serial": random.choice(random.integers(1, 2**63, 20), ROWS),
        "level": random.choice(random.normal(size=20), ROWS),
        "noise": random.normal(1, 0.01, ROWS).astype("f4").astype("f8"),
        "ticks": [[number] for number in range(ROWS)],
        "totals": pa.array([[("a", n)] for n in range(ROWS)], pa.map_(pa.string(), pa.int64())),
    }
    lake = Lake(tmp_path)
    for batch, rows in enumerate(pa.table(columns).to_batches(ROWS // 2)):
        append(lake, "t", pa.table(rows), batch)
    optimize(lake, "t")
    sizes = bytes_per_row(*lake.files("t"))
    assert max(sizes["serial"], sizes["level"]) < 0.8
    assert sizes["noise"] < 4
    assert max(sizes["ticks.list.element"], sizes["totals.key_value.value"]) < 0.1


@pytest.mark.parametrize(
    ("count", "length", "has_dictionary"), [(100, 1, False), (ROWS, 1, True), (100, 50_000, True)]
)
def test_only_a_small_file_has_no_dictionaries(tmp_path, count, length, has_dictionary):
    file = written(tmp_path, pa.table({"frame": ["a" * length] * count}))
    assert pq.read_metadata(file).row_group(0).column(0).has_dictionary_page == has_dictionary


@pytest.mark.parametrize("result", ["temporary", "quiet", "many rows", "many bytes"])
def test_maintenance_tries_encodings_only_for_a_file_that_stays(tmp_path, monkeypatch, result):
    lake = Lake(tmp_path)
    rows = pa.table({"ticks": [[number] for number in range(ROWS)]})
    for batch, part in enumerate(rows.to_batches(ROWS // 4)):
        append(lake, "t", pa.table(part), batch)
    monkeypatch.setattr(compaction, "TIER_FILES_MAX", 4)
    if result == "quiet":
        monkeypatch.setattr(compaction, "QUIET_S", -60)
    elif result == "many rows":
        monkeypatch.setattr(jobs, "STEP_ROWS", ROWS)
    elif result == "many bytes":
        sizes = lake.existing("t").files.column("size_bytes")
        monkeypatch.setattr(jobs, "STEP_BYTES", sum(sizes.values()))
    Upkeep().run([(lake, "t")])
    has_deltas = bytes_per_row(*lake.files("t"))["ticks.list.element"] < 0.1
    assert has_deltas == (result != "temporary")
    assert lake.read_arrow("t")["ticks"].to_pylist() == rows["ticks"].to_pylist()


@pytest.mark.parametrize("compact", [False, True])
def test_two_columns_may_have_one_dotted_path(tmp_path, compact):
    rows = pa.table({"a.b": range(500), "a": [{"b": "text"}] * 500, "é. ": range(500)})
    assert pq.ParquetFile(written(tmp_path, rows, compact=compact)).read() == rows


def test_arrow_deltalake_and_duckdb_decode_deltas(tmp_path):
    import duckdb

    rows = counters()
    append(lake := Lake(tmp_path), "t", rows, 0)
    assert lake.read_arrow("t") == rows
    # A filter makes a reader skip values inside a page.
    query = "select * from t where id % 700 < 70 order by id"
    expected = rows.filter(np.arange(len(rows)) % 700 < 70)
    session = QueryBuilder({"datafusion.execution.parquet.pushdown_filters": "true"})
    found = pa.table(session.register("t", lake.delta("t")).execute(query))
    assert found.cast(rows.schema) == expected
    duck = duckdb.connect(config={"autoinstall_known_extensions": False, "threads": 1})
    for file in (*lake.files("t"), written(tmp_path, rows, compact=True)):
        found = pa.table(duck.read_parquet(str(file)).query("t", query))
        assert found.cast(rows.schema) == expected
