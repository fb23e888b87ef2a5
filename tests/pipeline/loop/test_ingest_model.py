"""The same takeovers, crashes, outages, retention and new topics against every kind of ingest.

Further runs add a platform that changes the tables meanwhile.
"""

from contextlib import closing

import pytest
from lake_harness.ingest_model import FleetModel, Model, PlatformModel
from lake_harness.plant import KINDS, Plant
from lake_harness.platforms import Deltalake, DeltaSpark
from sweeps import scaled

from orderwire.pipeline.ingestion.selection import TopicSelection
from orderwire.pipeline.journal import journal
from orderwire.pipeline.log import shares

CONFLICT_SEEDS = (26, 77)
SEEDS = scaled([*CONFLICT_SEEDS, *range(10)], sweep=range(200))
TRACE_SEEDS = range(scaled(2, sweep=200))


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("seed", SEEDS)
def test_each_record_is_stored_or_reported_once(servers, tmp_path, monkeypatch, caplog, kind, seed):
    if seed % 4 == 1:  # tasks read the records, as for a large batch
        monkeypatch.setattr(shares, "ONE_TASK_ROWS_MAX", 0)
    with closing(Plant(servers, tmp_path, kind)) as plant:
        model = (FleetModel if kind == "fleet" else Model)(plant, seed)
        model.run()
    if seed in CONFLICT_SEEDS:
        assert "another ingest has committed" in caplog.text, "no takeover caused a conflict"


@pytest.mark.spark
@pytest.mark.parametrize("seed", TRACE_SEEDS)
def test_each_trace_record_is_stored_or_reported_once(spark, servers, tmp_path, seed):
    with closing(Plant(servers, tmp_path, "trace", spark)) as plant:
        (model := Model(plant, seed)).run()
    assert model.strikes or seed >= 2


def test_the_model_rejects_an_ingest_that_hides_expired_records(servers, tmp_path, monkeypatch):
    monkeypatch.setattr(TopicSelection, "_start_of", lambda *_: "earliest")
    with (
        closing(Plant(servers, tmp_path, "raw")) as plant,
        pytest.raises(AssertionError, match=r"lost \[\d"),
    ):
        Model(plant, 0).run(30, ["retention"])


@pytest.mark.parametrize("seed", range(50))
def test_a_following_ingest_shares_its_tables_with_a_platform(servers, tmp_path, seed):
    with closing(Plant(servers, tmp_path, KINDS[seed % len(KINDS)])) as plant:
        PlatformModel(plant, seed, Deltalake()).run()


def test_the_model_rejects_a_commit_that_does_not_repeat_its_checks(servers, tmp_path, monkeypatch):
    monkeypatch.setattr(journal, "Guarded", lambda describe, _: describe)
    with (
        closing(Plant(servers, tmp_path, "typed")) as plant,
        pytest.raises(AssertionError, match="it continued after delete"),
    ):
        PlatformModel(plant, 0, Deltalake()).run(script=[("delete", "after the checks")])


@pytest.mark.spark
@pytest.mark.parametrize("kind", KINDS)
def test_a_following_ingest_shares_its_tables_with_delta_spark(servers, tmp_path, delta_sql, kind):
    script = [
        ("comment", "after the checks"),
        ("add_column", "after decoding", "decimal(9,2)"),
        ("set_property", "after the checks", "delta.enableDeletionVectors"),
        ("restore", "after the checks"),
        ("optimize", "after decoding"),
        ("delete", "after the checks"),
        ("vacuum", "after decoding"),
    ]
    with closing(Plant(servers, tmp_path, kind)) as plant:
        PlatformModel(plant, 0, DeltaSpark(delta_sql)).run(script=script)
