"""Stale or missing partition state does not truncate committed records."""

from random import Random

import pytest
from broker_harness.logs import batch
from broker_harness.standby_group import Group, running

from orderwire.broker.log import LogConfig, LogDamaged, MemoryStorage, PartitionLog
from orderwire.broker.log.model import DAMAGED
from orderwire.broker.metadata.topics import KafkaTopic, TopicSettings, TopicStore
from orderwire.broker.replication.damage import open_or_set_aside
from orderwire.broker.replication.durable_state import DurableState
from orderwire.broker.replication.effects import Resign
from orderwire.broker.replication.lanes.store import LaneStore
from orderwire.broker.replication.view import BrokerId
from orderwire.broker.settings import Flush

FIRST = BrokerId(0)


def with_lagging_replica() -> Group:
    group = running(flush=Flush.GROUP)
    group.send(0, b"old")
    group.deliver_all()
    group.cut(0, 2)
    group.shrink(0, 1)
    group.send(0, b"new")
    group.deliver_all()
    assert group.high(1) == 2
    return group


def test_a_leader_elected_from_a_stale_isr_steps_down() -> None:
    group = with_lagging_replica()
    group.shrink(0, 1, 2)
    group.elect(2)
    group.link((0, 2))
    group.deliver_all()
    assert group.values(0) == group.values(1) == [b"old", b"new"]
    assert (2, Resign(1)) in group.asked
    group.elect(1)
    group.deliver_all()
    assert group.values(2) == [b"old", b"new"]


def test_a_follower_outside_a_stale_isr_keeps_its_committed_records() -> None:
    group = with_lagging_replica()
    group.shrink(2, seen_by=[1, 2])
    group.elect(2, to=[1, 2])
    group.deliver_all()
    assert group.values(1) == [b"old", b"new"]
    assert "cluster recover" in str(group.notes)


def test_stale_lane_cuts_do_not_truncate_the_log() -> None:
    storage = MemoryStorage()
    store = LaneStore(FIRST, storage, PartitionLog.open(storage, LogConfig(), 0), 0)
    store.log.append(batch(b"committed"), 0, 0)
    store.close(1)
    log = PartitionLog.open(storage, LogConfig(), 0)
    with pytest.raises(LogDamaged, match="committed to 1"):
        LaneStore(FIRST, storage, log, 0)
    assert log.end_offset == 1


def test_a_stale_epoch_file_does_not_destroy_records() -> None:
    storage = MemoryStorage()
    log = PartitionLog.open(storage, LogConfig(), 0)
    stale = storage.read_file("epochs")
    assert stale is not None
    log.append(batch(b"acknowledged"), 0, 0)
    log.sync()
    storage.replace_file("epochs", stale)
    PartitionLog.open(storage, LogConfig(), 0)
    assert any(b"acknowledged" in (storage.read_file(name) or b"") for name in storage.names())


def test_an_interrupted_quarantine_keeps_what_it_has_moved() -> None:
    group = with_lagging_replica()
    storage, segment = group.storage[FIRST], f"{0:020}.log"
    storage.replace_file(DAMAGED, b"corrupt")
    DurableState.make_blank(storage)
    storage.rename(segment, f"aside-{segment}.kept")
    open_or_set_aside(storage, lambda: group.open(0), 0)
    assert f"aside-{segment}.kept" in storage.names()


def test_a_new_default_mode_does_not_apply_to_existing_replicas() -> None:
    settings = TopicSettings(configs={"orderwire.mode": "active-active-lanes"})
    topics = TopicStore(MemoryStorage(), settings, Random(0))
    assert (
        topics.config(KafkaTopic("t", bytes(16), 1, {}, ((0,),)), "orderwire.mode")
        == "active-standby"
    )
