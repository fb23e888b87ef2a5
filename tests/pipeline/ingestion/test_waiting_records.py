"""Records that wait for an automatic trigger are not deleted meanwhile, or taken for lost."""

import time
from types import SimpleNamespace

import pytest

from orderwire.pipeline.account.readings import Surveyed
from orderwire.pipeline.ingestion.auto.log_retention import LogRetention
from orderwire.pipeline.ingestion.auto.lookahead import WaitingRecords
from orderwire.pipeline.ingestion.auto.settlement import Settlement
from orderwire.records.status.records import StreamStatus

DAY_MS = 86_400_000


def retention_of(settings):
    found = {} if settings is None else {"fleet": settings}
    retention = LogRetention(SimpleNamespace(topic_settings=lambda _: found))
    retention.refresh(["fleet"])
    return retention


@pytest.mark.parametrize(
    ("policy", "is_unpredictable"),
    [("delete", False), ("compact", True), ("compact,delete", True), (None, True)],
)
def test_compaction_can_remove_a_waiting_record_at_any_time(policy, is_unpredictable):
    retention = retention_of(policy and {"cleanup.policy": policy})
    assert retention.is_unpredictable(["fleet"]) == is_unpredictable


@pytest.mark.parametrize(
    ("counts_from", "age_ms", "is_near"),
    [("timestamp", 0, False), ("timestamp", DAY_MS - 60_000, True), ("arrival", DAY_MS, False)],
)
def test_an_old_backlog_has_less_retention_left(counts_from, age_ms, is_near):
    settings = {
        "cleanup.policy": "delete",
        "retention.ms": str(DAY_MS),
        "orderwire.retention.from": counts_from,
    }
    waiting = WaitingRecords(oldest_ms=time.time() * 1_000 - age_ms, records=1, size_bytes=100)
    assert retention_of(settings).is_near({"fleet": waiting}, waited_s=10) == is_near


@pytest.mark.parametrize(("held", "active"), [(5, set()), (9, {7})])
def test_a_stream_with_a_backlog_may_have_waiting_records_before_its_status_changes(held, active):
    stream = StreamStatus(7, "r1/a", "fleet", 9, acknowledged=5, held=held, first_ns=0, last_ns=0)
    sources = [SimpleNamespace(streams=lambda: {stream.id: stream})]
    settlement = Settlement()
    settlement.annotate({"fleet": Surveyed({0: 5})}, sources, is_waiting=False)
    later = settlement.annotate({"fleet": Surveyed({0: 9})}, sources, is_waiting=True)
    assert later["fleet"].settled.ends == {0: 5}
    assert later["fleet"].settled.active == active
