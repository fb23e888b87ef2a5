"""DuckDB reads a table's current rows, and nothing else."""

import json
import math
import random
import shutil
import tempfile
from concurrent.futures import ThreadPoolExecutor, wait
from datetime import UTC, date, datetime
from decimal import Decimal
from pathlib import Path

import duckdb
import lake_filters
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from deltalake import DeltaTable, write_deltalake
from lake_filters import append
from lake_harness.reading import read, values
from web_harness.lakes import delete_by_vector, tag_rows

from orderwire.pipeline import Lake
from orderwire.pipeline.errors import InterferenceError, LakeError
from orderwire.pipeline.storage.reader import database, extremes
from orderwire.pipeline.storage.reader.database import LakeReader
from orderwire.pipeline.storage.reader.scans import Scan, ScanCondition, key_name
from orderwire.pipeline.storage.reader.spelling import literal, quoted, type_name

EXTREMES = "SELECT topic, tag, min(_time), max(_time) FROM {} WHERE %s GROUP BY ALL ORDER BY ALL"


@pytest.fixture
def lake(tmp_path):
    return Lake(tmp_path / "it's a lake*" / "id=7")


@pytest.fixture
def reader(lake):
    return LakeReader(Lake(lake.root))


def plain(rows):
    """Return rows with instants as the reader has them."""
    return [
        {k: v.replace(tzinfo=None) if isinstance(v, datetime) else v for k, v in row.items()}
        for row in rows.to_pylist()
    ]


def write_log(root, fields, files, partition_by=(), mode=None):
    """Write another program's table. A file is a path, its rows and further keys of its action."""
    (root / "_delta_log").mkdir(parents=True)
    about = {
        "id": "5b1c8c6e-0000-4000-8000-000000000000",
        "format": {"provider": "parquet", "options": {}},
        "schemaString": json.dumps({"type": "struct", "fields": fields}),
        "partitionColumns": list(partition_by),
        "configuration": {"delta.columnMapping.mode": mode} if mode else {},
    }
    actions = [{"protocol": {"minReaderVersion": 2, "minWriterVersion": 5}}, {"metaData": about}]
    for path, rows, further in files:
        pq.write_table(rows, root / path, use_deprecated_int96_timestamps=True, store_schema=False)
        add = {"path": path, "size": (root / path).stat().st_size, "partitionValues": {}}
        actions.append({"add": add | {"modificationTime": 1, "dataChange": True} | further})
    (root / "_delta_log" / f"{0:020}.json").write_text("\n".join(map(json.dumps, actions)))


def field(name, kind, stored=None, number=None):
    mapping = {"delta.columnMapping.physicalName": stored, "delta.columnMapping.id": number}
    return {"name": name, "type": kind, "nullable": True, "metadata": mapping if stored else {}}


def test_every_type_of_an_evolved_table_is_read_and_no_condition_loses_a_row(lake, reader):
    lake_filters.fill(lake, "t")
    rows = lake.read_arrow("t").sort_by("id")
    assert read(reader, "t", "SELECT * FROM {} ORDER BY id") == plain(rows)
    skipped = set()
    for column, symbol, value, hits in lake_filters.conditions(rows):
        kind = type_name(column.type).replace("TIMESTAMPTZ", "TIMESTAMP")
        constants = [] if value is None else [f"CAST({literal(value)} AS {kind})"]
        operator = {"<": "<=", "!=": None, "is not null": None}.get(symbol, symbol)
        if operator:
            condition = ScanCondition(column.name, operator, constants)
            found = values(reader, "t", "id", conditions=[condition])
            assert set(found) >= {rows["id"][at].as_py() for at in hits}, condition
            if len(found) < len(rows):
                skipped.add(column.name)
    assert skipped >= {"id", "large", "item", "day", "moment", "local"}


def test_a_constant_of_another_type_skips_no_file_wrongly(lake, reader):
    append(lake, "t", pa.table({"n": [2**53 + 1], "day": [date(2026, 1, 2)]}), 0)
    for condition in (
        ScanCondition("n", "=", [f"{2**53}::DOUBLE"]),
        ScanCondition("n", "=", [f"'{2**53 + 1}'", "NULL"]),
        ScanCondition("day", ">=", ["TIMESTAMP '2026-01-01 12:00:00'"]),
        ScanCondition("day", "<=", ["DATE '12026-01-01'"]),
    ):
        assert values(reader, "t", "n", conditions=[condition]) == [2**53 + 1]
    assert values(reader, "t", "n", conditions=[ScanCondition("n", "=", ["NULL"])]) == []


def test_a_text_is_found_with_any_trailing_spaces(lake, reader):
    for batch, text in enumerate(["a", "a  ", "a!", "`"]):
        append(lake, "t", pa.table({"s": [text]}), batch)
    assert values(reader, "t", "s", conditions=[ScanCondition("s", "=", ["'a '"])]) == ["a", "a  "]


def test_the_statistics_of_earlier_releases_lose_no_row(lake, reader):
    lake_filters.fill_as_released(lake, "t")
    since = ScanCondition("_time", ">=", ["TIMESTAMP '2026-01-01 00:00:01.900001'"])
    assert values(reader, "t", "text", conditions=[since]) == ["b", "z" * 5_000]


def test_nan_is_found_although_footers_leave_it_out(lake, reader):
    append(lake, "t", pa.table({"n": [1.0, math.nan]}), 0)
    assert len(read(reader, "t", "SELECT * FROM {} WHERE n > 5")) == 1


@pytest.mark.parametrize("is_ours", [True, False])
def test_partition_values_are_columns_and_skip_files(lake, reader, is_ours):
    columns = {"n": [1, 2, 3], "site": ["a/b='*%", "é", None], "open": [True, False, None]}
    columns |= {"day": [date(2026, 1, 1), None, date(1, 1, 1)], "unit": [-1, 2**62, None]}
    if is_ours:
        append(lake, "t", rows := pa.table(columns), 0, list(columns)[1:])
    else:
        columns |= {"at": [datetime(2026, 1, 1, 1, 2, 3, 4, UTC)] * 3, "d": [Decimal("1.50")] * 3}
        write_deltalake(lake.root / "t", rows := pa.table(columns), partition_by=list(columns)[1:])
    assert read(reader, "t", "SELECT * FROM {} ORDER BY n") == plain(rows)
    assert read(reader, "t", "SELECT n FROM {} WHERE site = 'é' AND n > 1") == [{"n": 2}]
    assert values(reader, "t", "unit") == [-1, 2**62, None]
    assert 1 not in values(reader, "t", "n", conditions=[ScanCondition("site", "=", ["'é'"])])


def test_odd_names_and_narrower_types_of_another_writer(lake, reader):
    names = ["file_index", "file_row_number", "filename", "c1", "a\"b'c. d", "row", "file"]
    fields = [field(name, "long") for name in names] + [field("at", "timestamp")]
    far = pa.array([datetime(9000, 1, 1, tzinfo=UTC)])
    files = [
        (path, pa.table({name: pa.array([n], pa.int32()) for name in names} | {"at": far}), {})
        for n, path in enumerate(["a*.parquet", "a?.parquet", "a[b].parquet", "'{c}.gz"], 5)
    ]
    write_log(lake.root / "t", [*fields, field("p", "long")], files, ["p"])
    shutil.copy(lake.root / "t/a*.parquet", lake.root / "t/ab.parquet")  # not a part of the table
    assert read(reader, "t", "SELECT * FROM {} ORDER BY 1") == [
        dict.fromkeys(names, n) | {"at": datetime(9000, 1, 1), "p": None} for n in range(5, 9)
    ]
    assert read(reader, "t", "SELECT count(*) AS n FROM {}", columns=[]) == [{"n": 4}]


@pytest.mark.parametrize("mode", ["name", "id"])
def test_mapped_columns_have_their_present_names(lake, reader, mode):
    def inner(number):
        return {"type": "struct", "fields": [field("new", "long", "old", number)]}

    items = {"type": "array", "elementType": inner(11), "containsNull": True}
    labels = {"type": "map", "keyType": "string", "valueType": inner(12), "valueContainsNull": True}
    fields = [field("a", "long", "b", 1), field("b", "long", "a", 2), field("p", "long", "q", 3)]
    fields += [field("s", inner(10), "s", 4), field("l", items, "l", 5), field("m", labels, "m", 6)]
    old = {"old": 5}
    pairs = pa.array([[("k", old)], None], pa.map_(pa.string(), pa.scalar(old).type))
    rows = pa.table({"a": [1, 1], "b": [2, 3], "s": [old, None], "l": [[old], None], "m": pairs})
    bounds = {"minValues": {"a": 1, "b": 2}, "maxValues": {"a": 1, "b": 3}, "numRecords": 2}
    further = {"partitionValues": {"q": "9"}, "stats": json.dumps(bounds)}
    write_log(lake.root / "t", fields, [("f.parquet", rows, further)], ["p"], mode)
    new = {"new": 5}
    assert read(reader, "t", conditions=[ScanCondition("a", "=", ["2"])]) == [
        {"a": 2, "b": 1, "p": 9, "s": new, "l": [new], "m": [("k", new)]},
        {"a": 3, "b": 1, "p": 9, "s": None, "l": None, "m": None},
    ]


def test_a_deletion_vector_removes_rows_of_its_own_file(lake, reader):
    write_deltalake(lake.root / "t", pa.table({"row": range(5)}))
    assert values(reader, "t", "row") == [0, 1, 2, 3, 4]
    delete_by_vector(lake.root / "t", [1, 4])
    write_deltalake(lake.root / "t", pa.table({"row": [10, 11]}), mode="append")
    assert values(reader, "t", "row") == [0, 2, 3, 10, 11]
    assert read(reader, "t", "SELECT count(*) AS n FROM {}", columns=[]) == [{"n": 5}]


def test_empty_and_built_in_tables_have_their_columns(lake, reader):
    assert read(reader, "runs") == []
    with pytest.raises(LakeError, match="has no table 't'"):
        read(reader, "t")
    lake.create("t", tag_rows([]).schema)
    assert read(reader, "t", "SELECT typeof(max(_time)) AS t FROM {}") == [{"t": "TIMESTAMP"}]
    assert read(reader, "t", EXTREMES % "true", extremes.COLUMNS, only_extremes=True) == []
    rows = pa.Table.from_pylist([{"key": "k", "seed": 1}], lake.schema("runs"))
    lake.append_table("runs", rows, "test", 0)
    assert read(reader, "runs") == rows.to_pylist()


def test_a_table_that_is_created_again_has_only_its_new_rows(lake, reader):
    for n in range(3):
        shutil.rmtree(lake.root, ignore_errors=True)
        file = "f.parquet", pa.table({"n": [n]}), {"modificationTime": n}
        write_log(lake.root / "t", [field("n", "long")], [file])
        assert read(reader, "t", f"SELECT * FROM {{}} WHERE n = {n}") == [{"n": n}]
    shutil.rmtree(lake.root / "t")
    with pytest.raises(LakeError, match="has no table 't'"):
        read(reader, "t")


def test_a_statement_sees_one_version_and_starts_again_after_a_vacuum(lake, reader):
    append(lake, "t", pa.table({"n": [1]}), 0)
    with reader.reading() as reading:
        source = reading.source(Scan("t", ["n"]))
        append(lake, "t", pa.table({"n": [2]}), 1)
        assert reading.source(Scan("t", ["n"])) == source
    attempts = []

    def work(reading):
        attempts.append(source := reading.source(Scan("t", ["n"])))
        if len(attempts) == 1:
            replaced = lake.files("t")
            lake.delta("t").optimize.compact()
            Path(replaced[0]).unlink()
            with pytest.raises(InterferenceError, match="table t changed"):
                reading.execute(f"FROM {source}").read_all()
        return reading.execute(f"SELECT sum(n) AS n FROM {source}").read_all().to_pylist()

    assert (reader.run(work), len(attempts)) == ([{"n": 3}], 2)
    Path(lake.files("t")[0]).unlink()
    with pytest.raises(LakeError, match=r"cannot be read.*\.parquet"):
        read(reader, "t")


def test_a_tables_folder_may_be_a_link(lake, reader, tmp_path):
    append(lake, "first", pa.table({"n": [1]}), 0)
    assert values(reader, "first", "n") == [1]
    append(Lake(tmp_path / "disk"), "t", pa.table({"n": [2]}), 0)
    (lake.root / "t").symlink_to(tmp_path / "disk/t")
    assert values(reader, "t", "n") == [2]


def test_a_statement_can_only_read_the_lake(lake, reader, tmp_path):
    append(lake, "t", pa.table({"n": [1]}), 0)
    (outside := tmp_path / "outside").write_text("private")
    before = sorted(tmp_path.rglob("*"))
    for statement in (
        f"FROM read_text({literal(tmp_path / 'outside')})",
        f"FROM read_text({literal(lake.root / '../../outside')})",
        f"FROM glob({literal(tmp_path / '*')})",
        f"COPY (SELECT 1) TO {literal(lake.root / 'new.csv')}",
        f"ATTACH {literal(lake.root / 'new.db')}",
        "SELECT 1; CREATE TABLE t AS SELECT 1",
        "SET enable_external_access = true",
        "LOAD httpfs",
    ):
        with reader.reading() as reading, pytest.raises(duckdb.PermissionException):
            reading.execute(statement).read_all()
    assert sorted(tmp_path.rglob("*")) == before
    settings = "lock_configuration", "autoinstall_known_extensions", "TimeZone", "temp_directory"
    (row,) = read(reader, "t", f"SELECT {', '.join(f'current_setting({s!r})' for s in settings)}")
    assert list(row.values()) == [True, False, "UTC", ""]
    write_log(lake.root / "u", [field("n", "long")], [(str(outside), pa.table({"n": [1]}), {})])
    with pytest.raises(duckdb.PermissionException):
        read(reader, "u")


def test_memory_is_limited_and_no_temporary_folder_is_needed(lake, tmp_path, monkeypatch):
    append(lake, "t", pa.table({"n": [1]}), 0)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "cleaned"))
    reader = LakeReader(Lake(lake.root), memory_mib=32)
    with pytest.raises(duckdb.OutOfMemoryException):
        read(reader, "t", "SELECT count(DISTINCT range) FROM range(100000000)")
    assert values(reader, "t", "n") == [1]


def test_errors_keep_their_class_within_a_result_and_a_statement_can_be_ended(reader):
    late = "SELECT if(range < 5000000, range, error('too far')) FROM range(6000000)"
    with reader.reading() as reading:
        batches = reading.execute(late)
        assert len(batches.read_next_batch()) <= database.BATCH_ROWS
        with pytest.raises(duckdb.InvalidInputException, match="too far"):
            batches.read_all()
    with reader.reading() as reading, ThreadPoolExecutor(1) as thread:
        endless = f"SELECT sum(hash(range)) FROM range({10**15})"
        running = thread.submit(lambda: reading.execute(endless).read_all())
        while wait([running], 0.05).not_done:
            reading.interrupt()
        assert isinstance(running.exception(), duckdb.InterruptException)
    reading.interrupt()


def test_large_values_arrive_in_small_batches(reader):
    growing = "SELECT repeat('a', if(range < 10000, 1, 300000)) FROM range(10100)"
    with reader.reading() as reading:
        sizes = [sum(len(text) for (text,) in batch) for batch in reading.rows(growing)]
    assert sum(sizes) == 10_000 + 100 * 300_000
    assert max(sizes) < 3 * database.BATCH_BYTES


def test_footers_do_not_accumulate(lake, reader, monkeypatch):
    monkeypatch.setattr(database, "FOOTER_CHUNKS_MAX", 5)
    used = []
    for batch in range(12):
        append(lake, "t", pa.table({"n": [batch]}), batch)
        assert values(reader, "t", "n", conditions=[ScanCondition("n", "=", [f"{batch}"])]) == [
            batch
        ]
        usage = (
            "SELECT sum(memory_usage_bytes) AS n FROM duckdb_memory() WHERE tag = 'OBJECT_CACHE'"
        )
        used.append(read(reader, "t", usage, conditions=[ScanCondition("n", "=", [])])[0]["n"])
    assert 0 < max(used) <= 3 * used[0]


@pytest.mark.parametrize("bytes_max", [2_000, extremes.BYTES_MAX])
def test_extremes_equal_those_of_all_rows_through_erasures_and_merges(
    lake, reader, monkeypatch, bytes_max
):
    monkeypatch.setattr(extremes, "STEP_ROWS", 30)
    monkeypatch.setattr(extremes, "BYTES_MAX", bytes_max)
    rng = random.Random(1)
    for batch in range(14):
        moments = [None, *range(batch * 1_000, batch * 1_000 + 1_500, 100)]
        names = [None, "é", f"only{batch}"]
        readings = [(rng.choice(moments), *rng.choices(names, k=2), 1) for _ in range(20)]
        append(lake, "t", tag_rows(readings), batch)
        if batch % 4 == 3:
            DeltaTable(lake.root / "t").delete(f"tag = 'only{batch - 2}' OR _offset = {batch}")
        elif batch == 9:
            DeltaTable(lake.root / "t").optimize.compact()
        since, until = (f"epoch_ms({rng.randrange(batch * 1_000 + 1_000)})" for _ in range(2))
        for conditions in (
            [ScanCondition("_time", ">=", [since])],
            [],
            [ScanCondition("_time", "<=", [until]), ScanCondition("topic", "=", ["'é'"])],
            [ScanCondition("_time", "<=", ["'1970-01-01 00:00:02.5'"])],
        ):
            where = " AND ".join(f"{c} {op} {value}" for c, op, (value,) in conditions) or "true"
            found = [
                read(reader, "t", EXTREMES % where, extremes.COLUMNS, **scan)
                for scan in ({}, {"conditions": conditions, "only_extremes": True})
            ]
            assert found[0] == found[1], (batch, where)
    with reader.reading() as reading:
        known = reading.extremes(Scan("t", ["topic"]), 0)
    assert (known.unread, bool(known.left_out)) == ([], bytes_max == 2_000)


def test_a_summary_spares_its_files_until_a_vector_erases_a_row(lake, reader):
    write_deltalake(lake.root / "t", tag_rows([(1, "erased", "n", 1), (2, "kept", "n", 2)]))
    with ThreadPoolExecutor(8) as threads:
        lists = threads.map(lambda _: values(reader, "t", "topic", only_extremes=True), range(8))
        assert all(set(each) == {"erased", "kept"} for each in lists)
    file = Path(*lake.files("t"))
    hidden = file.rename(file.with_suffix(".hidden"))
    assert set(values(reader, "t", "topic", only_extremes=True)) == {"erased", "kept"}
    hidden.rename(file)
    delete_by_vector(lake.root / "t", [0])
    assert set(values(reader, "t", "topic", only_extremes=True)) == {"kept"}


def test_times_skip_row_groups(lake, reader):
    moments = pa.array(range(0, 10**11, 10**6), pa.timestamp("us", "UTC"))[::-1]
    lake.create("t", (rows := pa.table({"_time": moments})).schema)

    def write(folder):
        folder.mkdir(parents=True)
        pq.write_table(rows, folder / "f.parquet", row_group_size=10_000)
        return [folder / "f.parquet"]

    lake.append_files("t", rows.schema, write, "test", 0)
    key = quoted(key_name("_time"))
    assert read(reader, "t", f"SELECT _time FROM {{}} ORDER BY {key} LIMIT 1", keys=["_time"]) == [
        {"_time": datetime(1970, 1, 1)}
    ]
    with reader.reading() as reading:
        early = ScanCondition("_time", "<=", ["epoch_ms(5000)"])
        query = f"FROM {reading.source(Scan('t', ['_time'], [early]))}"
        ((_, plan),) = reading._cursor.execute(f"EXPLAIN ANALYZE {query}").fetchall()
    assert "Row Groups Scanned: 1 / 10" in plan


def test_columns_after_a_struct_skip_files(lake, reader):
    for n in range(3):
        day = date(2026, 1, 1 + n)
        columns = {"s": [{"a": 1}], "n": [n], "text": [f"{n}"], "day": [day]}
        append(lake, "t", pa.table(columns | {"_time": [datetime(2026, 1, 1 + n, tzinfo=UTC)]}), n)
    chosen = {
        "n": "1",
        "text": "'1'",
        "day": "DATE '2026-01-02'",
        "_time": "TIMESTAMP '2026-01-02'",
    }
    for column, value in chosen.items():
        assert values(reader, "t", "n", conditions=[ScanCondition(column, "=", [value])]) == [1]
    assert values(reader, "t", "n", conditions=[ScanCondition("n", "is null", [])]) == []
