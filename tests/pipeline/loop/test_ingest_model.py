"""The same takeovers, crashes, outages, retention and new topics against every kind of ingest."""

from contextlib import closing

import pytest
from lake_harness.ingest_model import Model
from lake_harness.plant import KINDS, Plant

from orderwire.pipeline.ingestion import shares
from orderwire.pipeline.ingestion.selection import Selection

pytestmark = pytest.mark.extended


CI_SEEDS = (26, 77)
SEEDS = [
    *CI_SEEDS,
    *(pytest.param(seed, marks=pytest.mark.release) for seed in range(10)),
    # These take about an hour.
    *(
        pytest.param(seed, marks=pytest.mark.slow)
        for seed in range(10, 200)
        if seed not in CI_SEEDS
    ),
]
TRACE_SEEDS = [
    seed if seed < 2 else pytest.param(seed, marks=pytest.mark.slow) for seed in range(200)
]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("seed", SEEDS)
def test_each_record_is_stored_or_reported_once(servers, tmp_path, monkeypatch, kind, seed):
    if seed % 4 == 1:  # tasks read the records, as for a large batch
        monkeypatch.setattr(shares, "ONE_TASK_ROWS_MAX", 0)
    with closing(Plant(servers, tmp_path, kind)) as plant:
        Model(plant, seed).run()


@pytest.mark.ci_cases
@pytest.mark.spark
@pytest.mark.parametrize("seed", TRACE_SEEDS)
def test_each_trace_record_is_stored_or_reported_once(spark, servers, tmp_path, seed):
    with closing(Plant(servers, tmp_path, "trace", spark)) as plant:
        Model(plant, seed).run()


def test_the_model_rejects_an_ingest_that_hides_expired_records(servers, tmp_path, monkeypatch):
    monkeypatch.setattr(Selection, "_start_of", lambda *_: "earliest")
    with (
        closing(Plant(servers, tmp_path, "raw")) as plant,
        pytest.raises(AssertionError, match=r"lost \[\d"),
    ):
        Model(plant, 0).run(30, ["retention"])
