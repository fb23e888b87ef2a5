"""Takeovers and outages on a real object store."""

import uuid
from contextlib import closing

import pytest
from lake_harness.ingest_model import Model
from lake_harness.lost_commits import check_complete, replace_commit, write_both
from lake_harness.plant import KINDS, Plant, Polls
from loopback import free_members

from orderwire.base.tabular.locations import put
from orderwire.pipeline import Lake
from orderwire.pipeline.ingestion.failures import outage_of
from orderwire.pipeline.maintenance import compaction
from orderwire.pipeline.spark.failures import FAILURES
from orderwire.pipeline.storage.conditional_put import put_if_absent
from orderwire.pipeline.storage.delta_log import read_commit

pytestmark = pytest.mark.needs("seaweedfs")


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("seed", [1, 77])
def test_takeovers(servers, bucket, kind, seed):
    with closing(Plant(servers, bucket / f"model-{kind}-{seed}", kind)) as plant:
        (model := Model(plant, seed)).run(3, ["takeover"])
    assert model.strikes


@pytest.fixture
def closed_port():
    return f"http://{free_members('store')['store']}"


def test_following_waits_for_the_store(servers, bucket, closed_port, monkeypatch):
    def polls():
        plant.write(where, 2)
        with monkeypatch.context() as patch:
            patch.setenv("AWS_ENDPOINT_URL", closed_port)
            yield
            yield
        yield

    monkeypatch.setattr("orderwire.pipeline.storage.lease.LEASE_SECONDS", 3)
    reports = []
    with closing(Plant(servers, bucket / "outage", "fleet")) as plant:
        plant.write(where := plant.add_topic())
        plant.ingest(Polls(polls()), on_progress=reports.append)
    assert plant.stored() == [0, 1, 2]
    assert [bool(each.outage) for each in reports] == [False, True, True, False]


@pytest.mark.parametrize("is_outage", [True, False])
def test_each_client_distinguishes_an_outage_from_a_refusal(
    bucket, closed_port, monkeypatch, is_outage
):
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wrong")
    if is_outage:
        monkeypatch.setenv("AWS_ENDPOINT_URL", closed_port)
    for request in (
        (bucket / "file").read_bytes,
        lambda: put_if_absent(bucket / "file", b""),
        lambda: Lake(bucket).delta("events"),
    ):
        with pytest.raises(FAILURES) as failure:
            request()
        assert bool(outage_of(failure.value, has_connected=True)) == is_outage, failure.value


@pytest.mark.parametrize("commits_later", [0, 2])
def test_a_late_optimize_on_s3_neither_loses_nor_repeats_rows(
    servers, bucket, monkeypatch, commits_later
):
    """The ingest must not merge the files that the other writer has merged already."""
    monkeypatch.setattr(compaction, "TIER_FILES_MAX", 6)

    def polls():
        for _ in range(2 + commits_later):
            write_both(plant)
            yield
        version = lake.version("heat") - commits_later
        moved = []
        for add in (each["add"] for each in read_commit(lake.path("heat"), 1) if "add" in each):
            copy = f"merged-{uuid.uuid4().hex}.parquet"
            content = (lake.path("heat") / add["path"]).read_bytes()
            put(lake.path("heat") / copy, content, sync=False)
            removed = {"path": add["path"], "dataChange": False, "deletionTimestamp": 1}
            moved += [{"remove": removed}, {"add": add | {"path": copy, "dataChange": False}}]
        replace_commit(lake, "heat", version, moved)
        for _ in range(4):
            write_both(plant)
            yield

    with closing(Plant(servers, bucket / uuid.uuid4().hex, "fleet")) as plant:
        plant.heat, plant.flow = plant.add_topic(), plant.add_topic()
        lake = Lake(plant.root)
        write_both(plant)
        plant.ingest(Polls(polls()))
    assert len(lake.files("heat")) < 6
    check_complete(plant)
