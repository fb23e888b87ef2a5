"""Maintenance and erasure in an object store."""

import uuid
from contextlib import closing

import pyarrow as pa
import pytest
from lake_filters import append
from lake_harness.inline_spark import inline_spark
from lake_harness.plant import Plant
from lake_harness.recorders import Recorder, totals

from orderwire.base.tabular.locations import files_under
from orderwire.pipeline import Lake, Maintenance, find_gaps, vacuum
from orderwire.pipeline.erasure.device import Device
from orderwire.pipeline.erasure.erase import erase
from orderwire.pipeline.erasure.search import files_with
from orderwire.pipeline.maintenance.upkeep import Upkeep

pytestmark = pytest.mark.needs("seaweedfs")


def test_a_table_is_maintained_and_a_device_erased(bucket, monkeypatch, caplog):
    monkeypatch.setattr("orderwire.pipeline.storage.lake.CHECKPOINT_COMMITS", 5)
    monkeypatch.setattr("orderwire.pipeline.maintenance.upkeep.CHECKPOINT_COMMITS", 5)
    lake = Lake(f"{bucket}/my é+#{uuid.uuid4().hex}")
    for batch in range(22):
        append(lake, "t", pa.table({"device": [f"meter-{batch}"]}), batch)
        Upkeep(Maintenance(retain_hours=0), inline_spark()).run([(lake, "t")])
    stored = [str(file) for file in files_under(lake.path("t")) if file.name.startswith("part-")]
    assert (len(stored), stored, caplog.messages) == (3, lake.files("t"), [])
    assert lake.commit_info("t", 10) is None
    assert files_with(lake.root, ["meter-0"])
    assert erase(lake, ["t"], Device([], [], [("device", "meter-0")])) == {"t": 1}
    assert files_with(lake.root, ["meter-0"]) == []
    assert len(Lake(lake.root).read_arrow("t")) == 21


def test_an_account_is_kept_and_vacuumed(bucket, servers):
    with closing(Plant(servers, f"{bucket}/{uuid.uuid4().hex}", "typed")) as plant:
        robot, lake = Recorder(plant), Lake(plant.root)
        for last in (200, 400):
            robot.write(*range(last - 199, last, 2))
            robot.announce(last + 5, last)
            plant.ingest()
    vacuum(lake, "plant", 0)
    assert len(files_under(lake.path("plant") / "_account")) == 2
    assert totals(find_gaps(lake)) == (200, 0, 200, 5)
    lake.delta("plant").delete("n = 1")
    assert totals(find_gaps(lake)) == (199, 0, 201, 5)
