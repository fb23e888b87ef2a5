"""An upserted table equals a replay, whatever happens to the topic, the ingest and the table."""

import pytest
from lake_harness.inline_spark import inline_spark
from lake_harness.upsert_model import Model

CHOICE = "orderwire.pipeline.ingestion.typed.latest.choice"


@pytest.mark.parametrize("seed", [3, 178])
def test_the_table_equals_a_replay(servers, tmp_path, seed):
    (model := Model(inline_spark(), servers, tmp_path, seed)).run()
    assert model.recreated
    assert model.kills or seed == 3


@pytest.mark.parametrize("seed", range(7, 40))
def test_causes_hold_beyond_the_open_records(servers, tmp_path, monkeypatch, seed):
    monkeypatch.setattr(f"{CHOICE}.OPEN_ROWS", 3)
    monkeypatch.setattr(f"{CHOICE}.CONTEXT_ROWS", 12)
    Model(inline_spark(), servers, tmp_path, seed, exact=False).run()


@pytest.mark.parametrize("seed", range(200))
def test_the_table_equals_a_replay_despite_sparks_optimize(servers, delta_sql, tmp_path, seed):
    Model(inline_spark(), servers, tmp_path, seed, sql=delta_sql).run()
