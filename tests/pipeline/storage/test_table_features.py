"""Tables on which a platform has enabled Delta features, without a JVM.

typed/test_platform_tables.py checks deletion vectors and column mapping with delta-spark.
"""

import json
import time

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from deltalake import Field
from deltalake.exceptions import CommitFailedError
from lake_filters import append, write

from orderwire.pipeline import Lake
from orderwire.pipeline.errors import InterferenceError, LakeError
from orderwire.pipeline.storage import delta_log, statistics
from orderwire.pipeline.storage.checkpoints import checkpoint

VECTOR = {
    "storageType": "i",
    "pathOrInlineDv": "wi5b=000010000siXQKl0rr91000f55c8Xg0@@D72lkbi5=-{L",
    "sizeInBytes": 40,
    "cardinality": 6,
}
"""Only its cardinality is read."""
RETENTION = "delta.setTransactionRetentionDuration"
MORE = pa.table({"id": [100], "added": [{"at": "x"}]})


@pytest.fixture
def lake(tmp_path):
    append(lake := Lake(tmp_path), "t", pa.table({"id": range(40)}), 0)
    return lake


def commit(lake, *actions):
    lines = "".join(f"{json.dumps(each)}\n" for each in actions)
    delta_log.log_file(lake.path("t"), lake.version("t") + 1).write_text(lines)


def logged(lake, kind, version):
    return [each[kind] for each in delta_log.read_commit(lake.path("t"), version) if kind in each]


def enable(lake, feature, properties=None, *, for_readers=False):
    (about,) = logged(lake, "metaData", 0)
    protocol = {"minReaderVersion": 1, "minWriterVersion": 7, "writerFeatures": [feature]}
    if for_readers:
        protocol |= {"minReaderVersion": 3, "readerFeatures": [feature]}
    about["configuration"] |= properties or {}
    commit(lake, {"protocol": protocol}, {"metaData": about})


def delete_by_vector(lake):
    enable(lake, "deletionVectors", for_readers=True)
    (add,) = logged(lake, "add", 1)
    remove = {"path": add["path"], "dataChange": True}
    commit(lake, {"remove": remove}, {"add": add | {"deletionVector": VECTOR}})


@pytest.mark.parametrize(
    ("feature", "for_readers"),
    [
        ("deletionVectors", True),
        ("typeWidening", True),
        ("columnMapping", True),
        ("domainMetadata", False),
        ("checkpointProtection", False),
    ],
)
def test_a_feature_that_is_only_enabled_changes_nothing(lake, feature, for_readers):
    enable(lake, feature, for_readers=for_readers)
    protocol = lake.existing("t").protocol()
    append(lake, "t", MORE, 1)
    lake.prepare("t", MORE.schema, properties={"orderwire.note": "x"})
    assert sorted(lake.read_arrow("t")["id"].to_pylist()) == [*range(40), 100]
    assert lake.existing("t").protocol() == protocol


def test_commit_timestamps_increase_whatever_the_clock_says(lake):
    enable(lake, "inCommitTimestamp", {"delta.enableInCommitTimestamps": "true"})
    ahead = int(time.time() + 86_400) * 1_000
    commit(lake, {"commitInfo": {"inCommitTimestamp": ahead}})
    append(lake, "t", MORE, 1)
    newest, columns, *_ = lake.history("t")
    assert (columns["inCommitTimestamp"], newest["inCommitTimestamp"]) == (ahead + 1, ahead + 2)


@pytest.mark.parametrize("log", ["commits", "checkpoint", "checkpoint in parts"])
def test_rows_in_a_deletion_vector_are_never_returned_or_written_again(lake, log):
    (file,) = lake.files("t")
    delete_by_vector(lake)
    if log != "commits":
        checkpoint(lake.path("t"), version := lake.version("t"))
        for number in range(version + 1):
            delta_log.log_file(lake.path("t"), number).unlink()
    if log == "checkpoint in parts":
        whole = delta_log.log_file(lake.path("t"), version, "checkpoint.parquet")
        actions = pq.read_table(whole)
        for number, part in enumerate((actions[:1], actions[1:]), 1):
            pq.write_table(part, whole.with_suffix(f".{number:010}.{2:010}.parquet"))
        whole.unlink()
        whole.with_name("_last_checkpoint").unlink()
    append(lake, "t", MORE, 1)
    assert lake.rows("t") == Lake(lake.root).rows("t") == 35
    refused = [
        lambda: lake.read_arrow("t"),
        lambda: lake.files("t"),
        lambda: lake.files_where("t", lambda each: each["min.id"] < 100),
        lambda: lake.repair("t", force=True),
        lambda: lake.rewrite("t", lake.existing("t"), [], "other", 0, removed=[file]),
    ]
    for each in refused:
        with pytest.raises(LakeError, match=r"deletionVectors.*DeltaCatalog.*APPLY \(PURGE\)"):
            each()
    assert len(lake.files_where("t", lambda each: each["min.id"] == 100)) == 1


def test_a_compaction_does_not_undo_a_deletion_that_overtakes_it(lake):
    table, (file,) = lake.existing("t"), lake.files("t")
    removal = statistics.removal_action(table.root, file, 1, {}, data_change=False)
    delete_by_vector(lake)
    with pytest.raises((LakeError, CommitFailedError)):
        lake.commit_actions("t", table, [removal], is_unaffected=lambda _: True)
    assert lake.rows("t") == 34


def test_mapped_columns_are_neither_read_nor_written(lake):
    (about,) = logged(lake, "metaData", 0)
    schema = json.loads(about["schemaString"])
    mapping = {"delta.columnMapping.id": 1, "delta.columnMapping.physicalName": "id"}
    schema["fields"][0] |= {"name": "renamed", "metadata": mapping}
    about |= {"schemaString": json.dumps(schema)}
    about["configuration"] = {"delta.columnMapping.mode": "name"}
    commit(lake, {"protocol": {"minReaderVersion": 2, "minWriterVersion": 5}}, {"metaData": about})
    version = lake.version("t")
    with pytest.raises(LakeError, match=r"columnMapping, which this reader.*DeltaCatalog"):
        lake.read_arrow("t")
    with pytest.raises(LakeError, match=r"columnMapping, which this writer.*mode' = 'none'"):
        append(lake, "t", MORE, 1)
    assert (lake.version("t"), lake.rows("t")) == (version, 40)


@pytest.mark.parametrize("replace", [False, True])
def test_a_commit_follows_a_comment_and_a_new_column(lake, replace):
    rows = pa.table({"id": [7]})

    def overtaken(folder):
        lake.delta("t").alter.set_column_metadata("id", {"comment": "serial"})
        lake.delta("t").alter.add_columns([Field("note", "string")])
        return write(rows, folder)

    lake.append_files("t", rows.schema, overtaken, "test", 1, replace=replace)
    append(lake, "t", MORE, 2)
    assert (lake.rows("t"), lake.schema("t").names) == (
        2 if replace else 42,
        ["id", "note", "added"],
    )
    assert lake.schema("t").field("id").metadata == {b"comment": b"serial"}


def test_files_that_a_vacuum_has_deleted_are_not_committed(lake):
    rows = pa.table({"id": [7]})

    def vacuum(_):
        lake.delta("t").vacuum(0, dry_run=False, enforce_retention_duration=False, full=True)
        return {}

    with pytest.raises(InterferenceError, match="deleted before it was committed"):
        lake.append_files("t", rows.schema, lambda at: write(rows, at), "test", 1, describe=vacuum)
    assert lake.read_arrow("t").num_rows == 40


def test_a_timestamp_without_a_zone_adds_its_feature(lake):
    append(lake, "t", pa.table({"times": pa.array([[1]], pa.list_(pa.timestamp("us")))}), 1)
    protocol = lake.delta("t").protocol()
    assert protocol.reader_features == ["timestampNtz"]
    assert set(protocol.writer_features) == {"appendOnly", "invariants", "timestampNtz"}


def test_a_transaction_has_its_time_and_counts_after_it_has_expired(lake):
    (transaction,) = logged(lake, "txn", 1)
    assert transaction["lastUpdated"] == pytest.approx(time.time() * 1_000, abs=3_600_000)
    commit(lake, {"txn": transaction | {"version": 1, "lastUpdated": 1}})
    lake.create("t", lake.schema("t"), properties={RETENTION: "interval 1 days"})
    checkpoint(lake.path("t"), lake.version("t"))
    assert lake.delta("t").transaction_version("test") is None
    append(Lake(lake.root), "t", MORE, 1)
    assert lake.rows("t") == 40
