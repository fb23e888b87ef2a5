"""`delta.setTransactionRetentionDuration` expires the entry that names an ingest's last batch."""

import os
from contextlib import closing

import pytest
from lake_harness.ingest_model import Killed
from lake_harness.plant import Plant

from orderwire.pipeline import Lake, optimize
from orderwire.pipeline.errors import LakeError
from orderwire.pipeline.storage import delta_log
from orderwire.pipeline.storage.checkpoints import checkpoint

RETENTION = "delta.setTransactionRetentionDuration"


def ingest_and_expire(plant, monkeypatch, *, crashed, compacted):
    """Commit three batches. Then leave neither their transaction versions nor their commits."""
    where, lake = plant.add_topic(), Lake(plant.root)
    for count in (1, 2, 3):
        plant.write(where, count)
        plant.write(where, undecodable=True)
        plant.ingest()
    plant.write(where, 4)
    if crashed:  # after the batch's record, before its commit
        link = os.link

        def die_at_commit(source, target, **options):
            if "_delta_log" in str(target) and "_fleet" not in str(target):
                raise Killed
            link(source, target, **options)

        with monkeypatch.context() as patch, pytest.raises(Killed):  # noqa: PT012
            patch.setattr(os, "link", die_at_commit)
            plant.ingest()
    for name in lake.tables():
        if compacted:
            optimize(lake, name)
        lake.create(name, lake.schema(name), properties={RETENTION: "interval 0 seconds"})
        checkpoint(lake.path(name), version := lake.version(name))
        for number in range(version):
            delta_log.log_file(lake.path(name), number).unlink()
        assert lake.delta(name).transaction_version("ingest") is None


@pytest.mark.parametrize(
    ("kind", "crashed", "compacted"),
    [
        (kind, crashed, compacted)
        for kind in ("typed", "raw", "fleet", "upsert")
        for crashed in (False, True)
        for compacted in (False, True)
        if kind != "upsert" or not (crashed or compacted)
    ],
)
def test_the_position_is_found_by_the_rows(
    servers, tmp_path, monkeypatch, kind, crashed, compacted
):
    with closing(Plant(servers, tmp_path, kind)) as plant:
        ingest_and_expire(plant, monkeypatch, crashed=crashed, compacted=compacted)
        for _ in range(2):
            plant.ingest()
            assert plant.stored() == list(range(plant.count))
            plant.write(*plant.logs)


def test_compacted_upserts_stop_and_name_the_property(servers, tmp_path, monkeypatch):
    with closing(Plant(servers, tmp_path, "upsert")) as plant:
        ingest_and_expire(plant, monkeypatch, crashed=False, compacted=True)
        version = Lake(tmp_path).version("plant")
        with pytest.raises(LakeError, match=f"{RETENTION} has let them expire"):
            plant.ingest()
        assert Lake(tmp_path).version("plant") == version
