"""How a lane reaches the other members: directly or by relay, and within a window.  [S004:4.3]"""

from collections import Counter

import pytest
from broker_harness.replication_lanes import Side, batch, lane_replica
from broker_harness.replication_shapes import aimed_run
from sweeps import swept

from orderwire.base import NS_PER_MS, NS_PER_S
from orderwire.broker.replication.lanes import sender
from orderwire.broker.replication.lanes.messages import LaneData, LaneFetch, LaneRelay
from orderwire.broker.replication.lanes.replica import ActiveActiveLanes
from orderwire.broker.replication.settings import BULK_GAP_NS, BULK_RECORDS, Mode
from orderwire_lab.sim.replication.run import run_replication

pytestmark = pytest.mark.paper("S004:4.3")
SIZE = 100_000


def write(side, lanes):
    tokens = [side.produce(lane, batch("x" * SIZE)) for lane in lanes]
    side.settle(NS_PER_MS)
    return tokens


def busy(lanes, count=3, **settings):
    side = Side(count, **settings)
    side.settle()
    for _ in range(5):
        write(side, lanes)
    side.told.clear()
    return side


def batches_sent(side):
    sent = Counter()
    for source, _, message in side.told:
        part = message.part if isinstance(message, LaneRelay) else message
        if isinstance(part, LaneData):
            sent[source] += len(part.data) // SIZE
    return sent


def messages_of(side, kind):
    return [message for *_, message in side.told if isinstance(message, kind)]


@pytest.mark.parametrize("count", [3, 5])
@pytest.mark.parametrize("lanes", [[0], [1], [0, 2], [1, 1, 1, 2], [0, 1, 2]], ids=str)
def test_no_member_sends_a_byte_twice_however_producers_are_spread(lanes, count):
    side = busy(lanes, count)
    tokens = [token for _ in range(4) for token in write(side, lanes)]
    assert len({side.offset(token) for token in tokens}) == len(tokens)
    sent = batches_sent(side)
    assert sent.total() == (count - 1) * len(tokens)
    assert max(sent.values()) <= 1.25 * len(tokens)
    assert not messages_of(side, LaneFetch)


def test_even_lanes_use_no_relay():
    lanes = [0, 1, 2]
    side = busy(lanes)
    write(side, lanes)
    assert messages_of(side, LaneData)
    assert not messages_of(side, LaneRelay)


def test_a_direct_part_that_overtakes_a_relayed_one_is_kept():
    side = busy([0])
    side.held = {(1, 2)}
    tokens = write(side, [0])
    side.replicas[0].sender._direct_until = side.now + NS_PER_S
    tokens += write(side, [0])
    side.held = set()
    side.settle()
    assert [side.offset(token) for token in tokens] == [5, 6]
    assert batches_sent(side) == {0: 3, 1: 1}


def test_a_large_request_that_was_placed_in_a_lost_cut_gets_its_new_offset():
    side = busy([1])
    side.held = {(0, 1), (0, 2)}
    side.produce(0, batch("lost"))
    side.settle()
    token = side.produce(1, batch("y" * SIZE))
    side.settle()
    store = side.replicas[1].store
    store.lane.cached(store.last.end_of(1), SIZE)[:8] = (99).to_bytes(8)
    side.crash(0, known=True)
    side.settle(NS_PER_S)
    assert side.offset(token) == 5
    assert side.texts(1)[5:] == side.texts(2)[5:] == ["y" * SIZE]


@pytest.mark.parametrize(
    ("saturated", "round_trip_ms", "share"),
    [(False, 1, 1), (True, 1, 1 / 8), (True, 125, 1 / 2), (True, 400, 1)],
)
def test_a_cut_releases_a_part_of_the_window_on_a_saturated_link(saturated, round_trip_ms, share):
    side = Side()
    side.settle()
    for _ in range(3):
        side.settle(round_trip_ms * NS_PER_MS)
        side.produce(0, batch("x"))
        side.settle()
    side.told.clear()
    side.held = {(1, 0)}
    if saturated:
        side.replicas[1].sender.saturated(side.now)
    for _ in range(20):
        side.produce(1, batch("x" * 16_500))
    side.settle()
    parts = {each.start: len(each.data) for each in messages_of(side, LaneData)}
    assert 0 <= sum(parts.values()) - share * sender.WINDOW_BYTES_MIN < 16_600


def test_a_request_of_medium_size_does_not_wait_for_the_previous_cut():
    side = busy([1])
    side.held = {(1, 0)}
    owner = side.replicas[1]
    for size, is_sent in [(10, True), (10, False), (sender.GATHER_BYTES, True)]:
        side.produce(1, batch("x" * size))
        side.settle()
        assert (owner.sender._released == owner.store.lane.end) is is_sent


def test_only_a_large_round_delays_the_next():
    side = busy([0])
    for count, waits in [(1, False), (BULK_RECORDS, False), (1, True), (1, False)]:
        token = side.produce(0, batch("x", count))
        side.settle()
        assert (token not in side.answers) is waits
        side.settle(BULK_GAP_NS * waits)
        assert token in side.answers


def test_a_broken_relay_is_repaired_and_then_avoided():
    side = busy([0])
    side.disconnect(1, 2)
    (first,) = write(side, [0])
    side.settle(3 * NS_PER_S // 2)
    assert side.offset(first) == 5
    assert [side.offset(write(side, [0])[0]) for _ in range(5)] == [6, 7, 8, 9, 10]
    assert side.znodes.isr == (0, 1, 2)


def test_parts_are_sent_again_at_once_when_the_relaying_member_dies():
    side = busy([0])
    token = side.produce(0, batch("x" * SIZE))
    side.crash(1, known=True)
    side.settle()
    assert side.offset(token) == 5


@pytest.mark.parametrize("lane", [0, 1], ids=["leader", "follower"])
def test_a_backlog_on_a_slow_link_keeps_every_member_in_sync(lane):
    """The links carry 1 MB per second, so sending all 6 MB at once would outlast a round."""
    side = Side()
    side.settle()
    side.held = set(side.links)
    tokens = [side.produce(lane, batch("x" * SIZE)) for _ in range(60)]
    credit = Counter()
    for _ in range(80):
        for (source, to), queue in side.links.items():
            while queue:  # at most one batch per 100 ms
                message = queue[0]
                part = message.part if isinstance(message, LaneRelay) else message
                credit[source, to] += 1
                if credit[source, to] < len(getattr(part, "data", b"")) // SIZE:
                    break
                credit[source, to] = 0
                side.deliver(source, to)
                if isinstance(part, LaneData):
                    break
        side.settle(100 * NS_PER_MS)
        assert side.znodes.isr == (0, 1, 2)
    assert [side.offset(token) for token in tokens] == list(range(60))


@pytest.mark.parametrize("seeds", [range(8), *swept([range(8, 400)])], ids=str)
def test_relays_and_small_windows_keep_the_invariants_under_faults(seeds, monkeypatch):
    relayed = []
    relay = ActiveActiveLanes._relay
    monkeypatch.setattr(
        ActiveActiveLanes, "_relay", lambda *call: relayed.append(1) or relay(*call)
    )
    monkeypatch.setattr(sender, "PUSH_BYTES", 1)
    monkeypatch.setattr(sender, "GATHER_BYTES", 1)
    monkeypatch.setattr(sender.LaneSender, "_credit", lambda _, now: 25 if now % 2 else 200)
    monkeypatch.setattr(sender, "WINDOW_BYTES_MIN", 200)
    monkeypatch.setattr(sender, "_DIRECT_TIMEOUTS", 1)
    for seed in seeds:
        outcome = run_replication(lane_replica, aimed_run(seed, Mode.ACTIVE_ACTIVE_LANES), seed)
        assert not outcome.breaches, seed
        assert outcome.settled_ns is not None, seed
    assert relayed
