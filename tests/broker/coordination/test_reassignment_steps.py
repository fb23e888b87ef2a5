"""The steps of a reassignment: the topic's changes, and the leader's decision to switch."""

from contextlib import closing
from pathlib import Path

import pytest
from broker_harness.logs import batch
from msgspec.structs import replace

from orderwire.base import NS_PER_S
from orderwire.base.znodes import Malformed
from orderwire.broker.coordination.layout import decode_topic, encode_topic
from orderwire.broker.coordination.reassignment import finish_moves, merge_changes, start_moves
from orderwire.broker.log import DiskStorage, MemoryStorage
from orderwire.broker.metadata.topics import KafkaTopic
from orderwire.broker.replica_manager.maintenance import filled_up
from orderwire.broker.replication.active.orphans import Orphans
from orderwire.broker.replication.durable_state import DurableState
from orderwire.broker.replication.effects import Elect, Resign, SwitchIsr
from orderwire.broker.replication.lanes.cuts import CutHistory
from orderwire.broker.replication.lanes.lane import LaneFiles
from orderwire.broker.replication.lanes.messages import CutRecord
from orderwire.broker.replication.leadership import FIRST_PRECEDENCE_NS, PRECEDENCE_NS, Leadership
from orderwire.broker.replication.view import Move, PartitionView
from orderwire.broker.storage.files import BrokerFiles

TOPIC = KafkaTopic("t", b"t" * 16, 2, {}, ((0, 1), (1, 0)), 2)
STORED = (Path(__file__).parents[1] / "data" / "topic-reassigned.json").read_bytes().strip()
NOW = 1_700_000_000 * NS_PER_S


def test_the_stored_form_is_stable_and_unchanged_before_the_first_move():
    topic = finish_moves(start_moves(TOPIC, {0: [2, 1], 1: [3, 1]}), [0])
    assert (encode_topic(topic), decode_topic("t", STORED)) == (STORED, topic)
    assert encode_topic(TOPIC).endswith(b'"replicas":[[0,1],[1,0]],"replication":2}')


@pytest.mark.parametrize(
    ("good", "bad"),
    [
        (b'"0":[0]', b'"0":[1]'),
        (b'"0":[0]', b'"2":[0]'),
        (b"[3,1]}", b"[4,1]}"),
        (b'"id":1', b'"id":3'),
    ],
)
def test_an_inconsistent_assignment_is_not_acted_on(good, bad):
    with pytest.raises(Malformed):
        decode_topic("t", STORED.replace(good, bad))


def test_replacing_or_cancelling_a_move_removes_no_replica():
    replaced = start_moves(start_moves(TOPIC, {0: [2]}), {0: [3]})
    assert start_moves(replaced, {0: [3]}) is replaced
    cancelled = start_moves(replaced, {0: None})
    assert (cancelled.replicas[0], cancelled.removed) == ((0, 1, 3, 2), {})
    finished = finish_moves(cancelled, [0])
    assert (finished.replicas, finished.removed) == (TOPIC.replicas, {0: (2, 3)})
    assert start_moves(finished, {0: [2, 1]}).removed == {0: (3,)}


def test_a_lowered_replication_factor_is_not_topped_up():
    lowered = finish_moves(start_moves(TOPIC, {0: [1]}), [0])
    assert filled_up(lowered, [0, 1, 2], [lowered]) is None
    moved = finish_moves(start_moves(replace(TOPIC, replication=3), {0: [2, 1]}), [0])
    filled = filled_up(moved, [0, 1, 2], [moved])
    assert (filled.replicas[0], filled.removed) == ((2, 1, 0), {})


def test_only_a_change_of_configuration_merges_with_a_concurrent_move():
    moved, configured = start_moves(TOPIC, {0: [2]}), replace(TOPIC, configs={"a": "b"})
    both = replace(moved, configs={"a": "b"})
    assert (
        merge_changes(TOPIC, moved, configured) == merge_changes(TOPIC, configured, moved) == both
    )
    assert merge_changes(TOPIC, moved, start_moves(TOPIC, {1: [2]})) is None
    assert merge_changes(TOPIC, configured, replace(TOPIC, configs={"c": "d"})) is None


def leader(origin, target, isr, dead=(), unconfirmed=(), minimum=1):
    """Return broker 0 as the leader of epoch 5, during move 9."""
    kept = DurableState(MemoryStorage())
    kept.clear_blank()
    office = Leadership(
        0,
        NS_PER_S,
        kept,
        lambda b: b not in dead,
        lambda b: b not in dead + unconfirmed,
        lambda: minimum,
    )
    view = PartitionView(4, None, isr, 7, tuple(sorted({*origin, *target, *isr})))
    assert office.viewed(view, NOW) == [Elect(4)]
    move = Move(9, origin, target)
    office.viewed(replace(view, epoch=5, original=0, preferred=target[0], move=move), NOW)
    return office


@pytest.mark.parametrize(
    "case",
    [
        {"origin": (0, 1), "target": (0, 2), "isr": (0, 1)},
        {"origin": (0, 1), "target": (0, 2), "isr": (0, 1, 2), "dead": (2,)},
        {"origin": (0, 1), "target": (1,), "isr": (0, 1), "unconfirmed": (1,)},
        {"origin": (0, 1, 2), "target": (0, 2), "isr": (0, 1), "dead": (2,)},
        {"origin": (0, 1), "target": (1,), "isr": (0, 1), "dead": (1,)},
        {"origin": (0, 1), "target": (0, 1), "isr": (0, 2), "dead": (1,), "minimum": 2},
        {"origin": (0, 1, 2), "target": (1, 2, 3), "isr": (0, 2, 3), "dead": (1,), "minimum": 3},
    ],
)
def test_no_switch_costs_redundancy(case):
    office = leader(**case)
    assert (office.wake(NOW), office.transfer, office.hand_over()) == ([], None, [Resign(5)])


def test_a_cancellation_drops_the_new_replica_once_the_old_one_is_back():
    office = leader((0, 1), (0, 1), (0, 1, 2), minimum=2)
    assert office.hand_over() == [SwitchIsr((0, 1), 7, 5, 9, True), Resign(5)]


def test_a_leader_pauses_writes_and_resigns_when_the_isr_shrinks():
    office = leader((0, 1), (2, 3), (0, 1, 2, 3))
    assert office.wake(NOW) == []
    assert office.transfer_pending(NOW)
    assert not office.transfer_pending(NOW + NS_PER_S // 2), (
        "writes resume if they cannot be committed"
    )
    office.wake(office.next_deadline())
    assert office.transfer is not None
    assert office.hand_over() == [SwitchIsr((2, 3), 7, 5, 9, True), Resign(5)]


def test_a_dead_replica_is_replaced_without_an_election_even_if_another_is_dead():
    office = leader((0, 1, 2), (0, 1, 3), (0, 3), dead=(1, 2))
    assert office.wake(NOW) == [SwitchIsr((0, 3), 7, 5, 9, False)]
    assert office.transfer is None


@pytest.mark.parametrize(
    ("reached", "wait_ns"), [({1}, FIRST_PRECEDENCE_NS), (set(), PRECEDENCE_NS)]
)
def test_the_first_election_waits_for_a_preferred_leader_that_is_connected(reached, wait_ns):
    office = Leadership(0, NS_PER_S, DurableState(MemoryStorage()), reached.__contains__)
    view = PartitionView(-1, None, (0, 1), 0, (0, 1), 1)
    opened = NOW + 60 * NS_PER_S  # Long after the first view, which came with the request to open.
    assert office.viewed(view, NOW) == office.viewed(view, opened) == []
    assert office.next_deadline() == NOW + PRECEDENCE_NS
    assert office.wake(opened) == office.wake(opened + wait_ns - 1) == []
    assert office.wake(opened + wait_ns) == [Elect(-1)]


@pytest.mark.parametrize("orphans", [0, 1])
def test_a_removed_replicas_orphans_are_kept_and_reported(tmp_path, caplog, orphans):
    with closing(BrokerFiles(tmp_path)) as files:
        store = Orphans(files.storage_of(TOPIC, 0))
        for _ in range(orphans):
            store.set_aside(batch(b"acknowledged"))
        store.sync()
        files.remove_replica(TOPIC, 0, 1)
    assert not any(tmp_path.glob("topics/*/*"))
    assert [len(Orphans(DiskStorage(each))) for each in tmp_path.glob("removed/*")] == [1] * orphans
    assert ("held uncommitted or orphaned" in caplog.text) == bool(orphans)


@pytest.mark.parametrize("committed", [False, True])
def test_a_removed_replicas_lane_is_kept_unless_all_of_it_is_committed(tmp_path, committed):
    records = bytes(batch(b"acknowledged"))
    with closing(BrokerFiles(tmp_path)) as files:
        storage = files.storage_of(TOPIC, 0)
        cuts, lane = CutHistory(storage, 0), LaneFiles(storage, 0)
        lane.begin(0)
        lane.append(records)
        cuts.append(CutRecord(0, 1, 0, ((1, lane.end if committed else 0), (2, lane.end)), 0))
        files.remove_replica(TOPIC, 0, 1)
    kept = [each.read_bytes() for each in tmp_path.glob("removed/*/lane-[0-9]*")]
    assert kept == ([] if committed else [records])
