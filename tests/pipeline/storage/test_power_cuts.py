"""A power cut leaves a readable table, and a table that an earlier one has corrupted opens."""

import os
import shutil
from pathlib import Path

import pyarrow as pa
import pytest
from deltalake import DeltaTable
from lake_filters import append

from orderwire.pipeline import Lake, LakeError, repair, vacuum
from orderwire.pipeline.ingestion.typed import dead_letters
from orderwire.pipeline.storage.delta_log import log_file, logged_field
from orderwire.server.console.tables import lakes
from orderwire.server.console.tables.view import View

BATCHES = 16
"""The checkpoints are at versions 4, 9 and 14."""


def fill(lake, batches):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("orderwire.pipeline.storage.lake.CHECKPOINT_COMMITS", 5)
        for batch in batches:
            times = pa.array([batch] * 2, pa.timestamp("us", "UTC"))
            append(lake, "t", pa.table({"id": [2 * batch, 2 * batch + 1], "_time": times}), batch)


@pytest.fixture(scope="module")
def intact(tmp_path_factory):
    fill(lake := Lake(tmp_path_factory.mktemp("intact")), range(BATCHES))
    return lake.root / "t"


@pytest.fixture
def root(intact, tmp_path):
    return shutil.copytree(intact, tmp_path / "t")


def checkpoint(root, version=14):
    return log_file(root, version, "checkpoint.parquet")


def hint(root):
    return root / "_delta_log" / "_last_checkpoint"


def zero(file, start=0, size=None):
    with file.open("r+b") as opened:
        opened.seek(start)
        opened.write(bytes(size or file.stat().st_size))


def before_the_hint(root):
    hint(root).write_text('{"version":9,"size":12}')
    zero(checkpoint(root))


def ids(rows):
    return sorted(rows["id"].to_pylist())


FAULTS = {
    "empty": lambda root: os.truncate(checkpoint(root), 0),
    "truncated": lambda root: os.truncate(checkpoint(root), 5_000),
    "zeros": lambda root: zero(checkpoint(root)),
    "zero block": lambda root: zero(checkpoint(root), 512, 4_096),
    "zero page header": lambda root: zero(checkpoint(root), 4, 40),
    "missing": lambda root: checkpoint(root).unlink(),
    "all": lambda root: [zero(file) for file in root.glob("_delta_log/*checkpoint*")],
    "before the hint": before_the_hint,
    "empty hint": lambda root: os.truncate(hint(root), 0),
    "zero hint": lambda root: zero(hint(root)),
    "wrong hint": lambda root: hint(root).write_text('{"version":12,"size":1}'),
    "hint with parts": lambda root: hint(root).write_text('{"version":14,"size":1,"parts":2}'),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_a_corrupt_checkpoint_is_bypassed_and_repaired(root, fault):
    FAULTS[fault](root)
    before = {file: file.read_bytes() for file in root.glob("_delta_log/*")}
    lake = Lake(root.parent)
    assert ids(lake.read_arrow("t")) == list(range(2 * BATCHES))
    assert (lake.rows("t", 14), lake.recorded("t", "test")) == (28, BATCHES - 1)
    paths = [file["path"] for file in lake.statistics("t").values()]
    assert len(logged_field(root, BATCHES, paths, "stats")) == BATCHES
    view = View(lake=str(lake.root), table="t", column=("id",), end=1_000)
    shown = lakes.read([view.lake], "history", view)
    assert {file: file.read_bytes() for file in root.glob("_delta_log/*")} == before
    repair(lake, "t")
    assert ids(DeltaTable(root).to_pyarrow_dataset().to_table()) == list(range(2 * BATCHES))
    assert lakes.read([view.lake], "history", view) == shown


def test_the_next_commit_repairs_the_log(root):
    zero(checkpoint(root))
    fill(Lake(root.parent), [BATCHES])
    assert ids(DeltaTable(root).to_pyarrow_dataset().to_table()) == list(range(2 * BATCHES + 2))


def test_a_repair_also_restores_time_travel(root):
    zero(checkpoint(root, 9))
    repair(Lake(root.parent), "t")
    assert ids(DeltaTable(root, version=10).to_pyarrow_dataset().to_table()) == list(range(20))


@pytest.mark.parametrize("lose", [Path.unlink, zero, lambda file: os.truncate(file, 0)])
@pytest.mark.parametrize("version", [12, 14, 15])
def test_a_lost_commit_is_an_error(root, version, lose):
    if version <= 14:
        zero(checkpoint(root))
    lose(log_file(root, version))
    for use in (Lake.rows, repair):
        with pytest.raises(LakeError, match=rf"{version:020}\.json.*backup"):
            use(Lake(root.parent), "t")


def test_a_table_does_not_open_at_a_version_before_its_corrupt_checkpoint(root):
    zero(checkpoint(root))
    for version in (14, 15, 16):
        log_file(root, version).unlink()
    with pytest.raises(LakeError, match="backup"):
        Lake(root.parent).rows("t")


def test_the_log_is_not_cut_at_a_corrupt_checkpoint(root):
    zero(checkpoint(root, 9))
    vacuum(Lake(root.parent), "t", 0, override_retention=True)
    zero(checkpoint(root))
    assert Lake(root.parent).rows("t") == 2 * BATCHES


def test_a_table_opens_without_temporary_space(root, monkeypatch):
    monkeypatch.setattr("tempfile.tempdir", str(root / "missing"))
    lake = Lake(root.parent)
    assert (lake.rows("t"), lake.recorded("t", "test")) == (2 * BATCHES, BATCHES - 1)


def test_every_file_of_the_log_is_synced_before_it_gets_its_name(tmp_path, monkeypatch):
    synced, early = set(), set()

    def watching(sync):
        def watched(descriptor):
            named = tmp_path.glob("t/_delta_log/[0-9_]*")
            early.update(file.name for file in named if file.stat().st_ino not in synced)
            sync(descriptor)
            synced.add(os.fstat(descriptor).st_ino)

        return watched

    for name in {"fsync", "fdatasync"} & vars(os).keys():
        monkeypatch.setattr(os, name, watching(getattr(os, name)))
    lake = Lake(tmp_path)
    fill(lake, range(8))
    lake.create("t", lake.schema("t"), properties={"delta.logRetentionDuration": "interval 9 days"})
    fill(lake, range(8, 12))
    dead_letters.delete(lake, "t", "id = 0")
    assert not early
    assert all(checkpoint(tmp_path / "t", version).exists() for version in (4, 9, 14))
    (rewritten,) = tmp_path.glob("t/*.parquet")
    assert rewritten.stat().st_ino in synced
    assert ids(DeltaTable(tmp_path / "t").to_pyarrow_dataset().to_table()) == list(range(1, 24))
