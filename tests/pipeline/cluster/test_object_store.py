"""Traces, tables and locks on S3."""

import json
import random
import uuid
from contextlib import closing

import pyarrow as pa
import pytest
from click.testing import CliRunner
from lake_filters import append as append_rows
from lake_harness import queries
from lake_harness.counting_proxy import counting_proxy
from lake_harness.delta_spark import optimize_as_spark
from lake_harness.foreign_tables import Cities

from orderwire import Trace
from orderwire.base.tabular.locations import files_under, put
from orderwire.cli.main import main
from orderwire.pipeline.errors import InterferenceError, LakeError, WriterConflictError
from orderwire.pipeline.journal.log import IngestLog
from orderwire.pipeline.journal.state import CommitPosition, IngestCommit
from orderwire.pipeline.maintenance.operations import optimize, vacuum
from orderwire.pipeline.storage.lake import Lake
from orderwire.pipeline.storage.tables import TABLES
from orderwire.trace.reader import read_trace
from orderwire.trace.schema import sort_trace
from orderwire_lab.generators.synthetic import SyntheticSettings, synthetic_table

RAW = "raw_messages"


@pytest.fixture(params=[pytest.param("s3", marks=pytest.mark.needs("seaweedfs")), "file"])
def url(request, tmp_path):
    if request.param == "file":
        return tmp_path.as_uri()
    return f"{request.getfixturevalue('bucket')}/my é+#{uuid.uuid4().hex}"


def run(*arguments):
    result = CliRunner().invoke(main, [*arguments, "--json"], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)


def append(lake, batch, offset, before_commit=lambda: None):
    log = IngestLog(lake, "orders", trace=False)

    def describe(_):
        versions, positions = {RAW: lake.version(RAW)}, {0: CommitPosition(0, offset, offset + 1)}
        before_commit()
        commit = IngestCommit(topic="orders", partitions=positions, read_versions=versions)
        return log.prepare(batch, commit)

    rows = pa.Table.from_pylist([{"offset": offset}], TABLES[RAW].schema)
    lake.append_table(RAW, rows, log.application, batch, describe=describe)


@pytest.mark.parametrize("name", ["folder", "trace.parquet"])
def test_a_trace_is_written_read_and_audited(url, name):
    trace = synthetic_table(SyntheticSettings(events=300, members=5))
    with closing(Trace(run="r", path=f"{url}/{name}").open("ann")) as sink:
        for batch in trace.to_batches(100):
            sink.write(batch)
    assert read_trace(f"{url}/{name}").equals(sort_trace(trace))
    assert run("audit", url)["verdict"] == "VALID"


def test_optimize_and_vacuum_keep_the_rows_and_a_pending_batch(url):
    def lake_command(*arguments):
        return run("lake", *arguments, "--lake", url)["tables"][RAW]

    def maintain():
        assert lake_command("optimize") == {"files_removed": 3, "files_added": 1}
        assert lake_command("vacuum") == {
            "files": 0,
            "bytes": 0,
            "commit_records": 0,
            "log_files": 0,
        }
        planned = lake_command("vacuum", "--retain-hours=0", "--dry-run")
        assert (planned["files"], planned["commit_records"]) == (3, 2)
        assert lake_command("vacuum", "--retain-hours=0") == planned

    lake = Lake(url)
    for batch in range(3):
        append(lake, batch, batch)
    append(lake, 3, 3, maintain)
    assert sorted(lake.read_arrow(RAW)["offset"].to_pylist()) == [0, 1, 2, 3]
    folders = (lake.path(RAW) / "data/ingest.raw.orders").glob("*")
    # SeaweedFS lists a prefix without objects for a while.
    assert {folder.name for folder in folders if folder.exists()} <= {"2", "3"}
    status = lake_command("status")
    assert (status["rows"], status["files"], status["offsets"]) == (4, 2, {"orders": {"0": 4}})


@pytest.mark.needs("seaweedfs")
def test_files_of_spark_are_replaced_by_a_conditional_write(bucket):
    table = Cities(lake := Lake(bucket / "by spark é+#"), ["São Paulo", "a%20b*"])
    optimize_as_spark(lake, "t")
    opened, files = lake.delta("t"), lake.files("t")
    table.append()
    with pytest.raises(InterferenceError, match="run again"):
        lake.rewrite("t", opened, [], "other", 0, removed=files)
    assert optimize(lake, "t").files_removed == 4
    assert vacuum(lake, "t", 0).files == 10
    table.check()


@pytest.mark.needs("seaweedfs")
@pytest.mark.spark
def test_a_query_downloads_only_its_files_and_columns(spark, bucket, seaweedfs, monkeypatch):
    lake, rng = Lake(bucket / "pruned"), random.Random(1)
    ids = range(10_000)
    rows = {"id": ids, "part": [n // 1_000 for n in ids], "data": [rng.randbytes(100) for _ in ids]}
    append_rows(lake, "t", pa.table(rows), 0, ["part"])
    size = sum(file["size_bytes"] for file in lake.statistics("t").values())
    with counting_proxy(seaweedfs) as proxy:
        monkeypatch.setenv("AWS_ENDPOINT_URL", proxy.url)
        frame = lake.read(spark, "t")
        found = frame.where("part = 3").select("id").collect()
        assert [row.id for row in found] == [*range(3_000, 4_000)]
        assert proxy.sent_bytes() < size / 20
        proxy.clear()
        assert frame.where("id = 7").collect() == [(7, 0, rows["data"][7])]
        assert size / 20 < proxy.sent_bytes() < size / 8


@pytest.mark.needs("seaweedfs")
@pytest.mark.spark
@pytest.mark.parametrize("check", queries.CHECKS)
def test_queries(spark, bucket, check):
    check(spark, Lake(bucket / check.__name__))


@pytest.mark.needs("seaweedfs")
def test_a_writer_whose_lease_expired_changes_nothing(bucket):
    lake = Lake(bucket / "fenced")
    with pytest.raises(LakeError, match="was not committed"):
        append(lake, 0, 99, lambda: append(lake, 0, 5))
    assert lake.read_arrow(RAW)["offset"].to_pylist() == [5]
    assert next(IngestLog(lake, "orders", trace=False).commits()).partitions[0].end == 6


@pytest.mark.needs("seaweedfs")
def test_a_lease_excludes_others_until_it_expires(bucket, monkeypatch):
    lake = Lake(bucket / "locked")
    with (
        lake.lock("a", "job"),
        pytest.raises(WriterConflictError, match=r"another job is running \(process-"),
        lake.lock("a", "job", 0),
    ):
        pass
    put(lake.root / "_locks/a/dead", b"held", sync=False)
    monkeypatch.setattr("orderwire.pipeline.storage.lease.LEASE_SECONDS", 0.5)
    with lake.lock("a", "job", 0):
        assert len(files_under(lake.root)) == 1


@pytest.mark.needs("seaweedfs")
def test_wrong_credentials_are_reported(bucket, monkeypatch):
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wrong")
    result = CliRunner().invoke(main, ["lake", "status", "--lake", f"{bucket}/lake"])
    assert result.exit_code == 1
    assert "SIGNATURE_DOES_NOT_MATCH" in result.stderr
