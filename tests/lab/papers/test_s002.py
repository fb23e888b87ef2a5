"""S002: FDP and BiFDP as printed, statement by statement, and where the text is corrected.

The baselines, SDP and SDPBloom, are in `test_s002_sdp.py`; worked figures as data are in
`vectors/discovery`.  The printed 1 … 16 are ids modulo 16: 16 is 0.
"""

from collections import Counter
from collections.abc import Iterable
from itertools import pairwise

import pytest
from protocol_harness.discovery_runs import (
    MS,
    S,
    domain,
    fixed_delay,
    random_delay,
    sent,
    start_all,
)

from orderwire.base import stream
from orderwire.messaging.discovery.core.messages import (
    Heartbeat,
    Join,
    JoinAck,
    Leave,
    MapRecord,
    Update,
)
from orderwire.messaging.discovery.core.ring import (
    RangePolicy,
    broadcast_tree,
    count_between,
    own_targets,
    successor_rows,
)
from orderwire_lab.sim.discovery.script import read_script
from orderwire_lab.sim.discovery.script_run import ScriptRun
from orderwire_lab.sim.discovery.world import DiscoveryWorld

FIG_3 = (0, 1, 2, 3, 5, 6, 7)
SIXTEEN = range(16)


def sequential(ids: Iterable[int], *, id_space: int = 64, **settings: object) -> DiscoveryWorld:
    """Participants that join one after the other, each when all before it are done."""
    world = domain(id_space=id_space, delay=fixed_delay(MS // 10), heartbeat_min_ns=100 * S,
                   heartbeat_max_ns=100 * S, fail_ns=400 * S, **settings)  # fmt: skip
    for at, identity in enumerate(ids):
        world.at(
            at * 20 * MS,
            lambda at=at, identity=identity: world.start(f"p{at}", b"%4d" % at, wish=identity),  # type: ignore[misc]
        )
    world.run((at + 1) * 20 * MS)
    return world


def hops(members: Iterable[int], source: int, size: int, *, both_ways: bool = False) -> list[int]:
    """Receivers at hop 1, 2, …"""
    edges = broadcast_tree(sorted(members), source, size, both_ways=both_ways)
    found = Counter(edge.hop for edge in edges)
    return [found[hop] for hop in range(1, max(found) + 1)]


# -- successor lists and the server -------------------------------------------------------------


@pytest.mark.paper("S002:fig.3")
def test_row_j_is_the_first_joined_at_or_after_two_to_the_j() -> None:
    """[S002:fig.3] Seven of eight ids are joined, 4 is not."""
    rows = {each: successor_rows(FIG_3, each, 8) for each in FIG_3}
    assert rows == {
        0: [1, 2, 5], 1: [2, 3, 5], 2: [3, 5, 6], 3: [5, 5, 7], 5: [6, 7, 1], 6: [7, 0, 2],
        7: [0, 1, 3],
    }  # fmt: skip


@pytest.mark.paper("S002:sec.3.1")
def test_a_join_changes_the_rows_of_the_three_before_it_at_powers_of_two() -> None:
    """[S002:sec.3.1] When 4 joins, 0, 2 and 3 change; section 4.3.1 says 1 and means 0."""
    after = sorted((*FIG_3, 4))
    changed = [
        each for each in FIG_3 if successor_rows(FIG_3, each, 8) != successor_rows(after, each, 8)
    ]
    assert changed == [0, 2, 3]


@pytest.mark.paper("S002:sec.3.1")
def test_the_server_knows_the_ids_and_their_largest_and_answers_with_successors() -> None:
    """[S002:sec.3.1] As printed it names the successors alone; completed it names all."""
    world = domain(id_space=8, delay=fixed_delay())
    for at, identity in enumerate(FIG_3):
        world.start(f"p{at}", b"m", wish=identity)
        world.run((at + 1) * 100 * MS)
    assert {node.id for node in world.nodes().values()} == set(FIG_3)
    node = world.start("late", b"m", wish=4)
    world.run(S)
    assert node.id == 4
    assert set(node.live()) == set(FIG_3)


# -- DHTbroadcast ---------------------------------------------------------------------------------


@pytest.mark.paper("S002:fig.4")
def test_the_ranges_of_the_published_broadcast() -> None:
    """[S002:fig.4, S002:fig.5] Source 3 of 16.  The text lets 13 forward to 15, which 11 serves."""
    expected = {
        (3, 4, 4), (3, 5, 6), (3, 7, 10), (3, 11, 2), (5, 6, 6), (7, 8, 8), (7, 9, 10), (9, 10, 10),
        (11, 12, 12), (11, 13, 14), (11, 15, 2), (13, 14, 14), (15, 0, 0), (15, 1, 2), (1, 2, 2),
    }  # fmt: skip
    for policy in RangePolicy:
        edges = broadcast_tree(SIXTEEN, 3, 16, policy=policy)
        assert {(edge.frm, edge.to, edge.hi) for edge in edges} == expected


@pytest.mark.paper("S002:fig.5")
def test_a_broadcast_needs_one_message_a_receiver() -> None:
    """[S002:fig.5] 4, 6, 4 and 1 at hops 1 to 4."""
    assert hops(SIXTEEN, 3, 16) == [4, 6, 4, 1]
    assert len(broadcast_tree(SIXTEEN, 3, 16)) == 15


@pytest.mark.paper("S002:sec.4.1")
@pytest.mark.parametrize("power", range(1, 9))
def test_a_full_ring_has_binomially_many_receivers_at_each_hop(power: int) -> None:
    """[S002:sec.4.1] O(log maxID) first hops and at most as many hops."""
    size = 1 << power
    row = [1]
    for _ in range(power):
        row = [1, *(one + other for one, other in pairwise(row)), 1]
    assert hops(range(size), 1, size) == row[1:]


@pytest.mark.paper("S002:sec.4.1")
def test_acknowledgements_go_hop_by_hop() -> None:
    """[S002:sec.4.1] A relay answers whoever it has the copy from, not the source."""
    world = sequential(range(8), id_space=8, both_ways_bytes_max=0)
    joins = {
        (each.source, each.to, each.message.seq, each.message.row.id)
        for each in world.posted
        if isinstance(each.message, Join)
    }
    acks = {
        (each.to, each.source, each.message.seq, each.message.src)
        for each in world.posted
        if isinstance(each.message, JoinAck)
    }
    assert acks == joins


# -- JOIN, JOIN_ACK, UPDATE, HEARTBEAT, LEAVE -----------------------------------------------------


@pytest.mark.paper("S002:fig.6")
def test_each_successor_reports_its_range_to_the_newcomer() -> None:
    """[S002:fig.6] Newcomer 3: 4 reports itself, 5 two, 7 four, 11 eight; together all."""
    world = sequential([each for each in SIXTEEN if each != 3], id_space=16, both_ways_bytes_max=0)
    begin = len(world.posted)
    world.start("new", b"new", wish=3)
    world.run(world.world.now_ns + 20 * MS)
    reports = {
        each.message.frm: sorted(carried.row.id for carried in each.message.maps)
        for each in world.posted[begin:]
        if isinstance(each.message, JoinAck) and each.message.maps is not None
    }
    assert reports == {4: [4], 5: [5, 6], 7: [7, 8, 9, 10], 11: [0, 1, 2, *range(11, 16)]}


@pytest.mark.paper("S002:eq.1")
@pytest.mark.parametrize("count", [16, 64])
def test_the_largest_join_ack_holds_half_of_the_maps(count: int) -> None:
    """[S002:eq.1] The MAPs of the ids in the successor's range; halved again by BiFDP."""
    for both_ways, most in ((False, count // 2), (True, count // 4)):
        ring = list(range(1, count))
        sizes = []
        for to, hi, direction in own_targets(ring, 0, count, both_ways=both_ways):
            others = [each for each in ring if each != to]
            sizes.append(1 + count_between(others, to, hi, direction))
        assert max(sizes) == most


@pytest.mark.paper("S002:fig.7")
def test_a_join_sends_one_request_to_the_server_and_one_message_to_each_member() -> None:
    """[S002:fig.7] REQUEST_ID, ID, then a JOIN and a JOIN_ACK for each of the others."""
    world = sequential(range(8), id_space=8)
    begin_ns = world.world.now_ns
    world.leave("p7")
    world.run(begin_ns + 20 * MS)
    before = len(world.posted)
    world.start("new", b"new", wish=7)
    world.run(world.world.now_ns + 20 * MS)
    found = Counter(type(each.message).__name__ for each in world.posted[before:])
    assert (found["RequestId"], found["IdReply"]) == (1, 1)
    assert (found["Join"], found["JoinAck"]) == (7, 7)


@pytest.mark.paper("S002:fig.7")
@pytest.mark.parametrize("both_ways", [0, -1])
def test_a_whole_boot_has_a_join_and_an_acknowledgement_for_each_pair(both_ways: int) -> None:
    """[S002:fig.7] n(n-1)/2 of each: 2,016 for 64. The text's O(log maxID) counts one broadcast."""
    world = sequential(range(64), both_ways_bytes_max=both_ways)
    found = sent(world)
    assert (found["JOIN"], found["JOIN_ACK"]) == (2_016, 2_016)
    assert world.faults_of_views() == []


@pytest.mark.paper("S002:fig.8")
def test_an_update_carries_only_the_change_and_restarts_the_heartbeat_timer() -> None:
    """[S002:fig.8]"""
    world = domain(id_space=8, delay=fixed_delay(), heartbeat_min_ns=S, heartbeat_max_ns=S)
    start_all(world, 2)
    world.run(2_500 * MS)
    world.change("p0", b"changed")
    world.run(5_200 * MS)
    at = [
        round(each.time_ns / S, 1)
        for each in world.posted
        if each.source == "p0" and isinstance(each.message, Heartbeat | Update)
    ]
    assert at == [1.0, 2.0, 2.5, 3.5, 4.5]


@pytest.mark.paper("S002:fig.9")
def test_a_leaving_member_exits_when_its_successors_have_acknowledged() -> None:
    """[S002:fig.9]"""
    world = sequential(range(8), id_space=8)
    begin_ns = world.world.now_ns
    world.leave("p3")
    world.run(begin_ns + 50 * MS)
    first = [
        each
        for each in world.posted
        if isinstance(each.message, Leave) and each.source == "p3" and each.message.hop == 1
    ]
    assert world.gone_ns["p3"] == begin_ns + 2 * MS // 10
    assert {each.to for each in first} >= {"p4", "p2"}
    assert all(3 not in node.live() for node in world.nodes().values())


@pytest.mark.paper("S002:sec.3")
def test_all_endpoints_of_a_participant_travel_as_one() -> None:
    """[S002:sec.3] Late ones are collected until the next period, and go as one change."""
    world = domain(id_space=8, delay=fixed_delay(), heartbeat_min_ns=S, heartbeat_max_ns=S)
    start_all(world, 2)
    world.run(1_100 * MS)
    for number in range(5):
        world.change("p0", b"with endpoint %d" % number, collect=True)
    world.run(2_500 * MS)
    assert sent(world)["UPDATE"] == 1
    (entry,) = world.nodes()["p1"].live().values()
    assert entry.map == MapRecord(2, b"with endpoint 4")  # As long as the MAP: kept whole.


# -- hops and connections of 64 -------------------------------------------------------------------


@pytest.mark.paper("S002:fig.16")
def test_sixty_four_are_reached_in_six_hops_most_in_three() -> None:
    """[S002:fig.16]"""
    found = hops(range(64), 0, 64)
    assert found == [6, 15, 20, 15, 6, 1]
    assert max(found) == found[2]


@pytest.mark.paper("S002:fig.16")
def test_hops_of_a_whole_boot() -> None:
    """[S002:fig.16] Ids in ascending order, ranges as printed: 120, 444, 682, 531, 207, 32."""
    found: Counter[int] = Counter()
    for newest in range(1, 64):
        edges = broadcast_tree(range(newest + 1), newest, 64, policy=RangePolicy.SUCC)
        found.update(edge.hop for edge in edges)
    assert [found[hop] for hop in range(1, 7)] == [120, 444, 682, 531, 207, 32]
    ranked: Counter[int] = Counter()
    ids = list(range(64))
    stream(1, "ids").shuffle(ids)
    for newest in range(1, 64):
        ranked.update(edge.hop for edge in broadcast_tree(ids[: newest + 1], ids[newest], 64))
    assert sum(ranked.values()) == sum(found.values()) == 2_016
    assert sum(k * v for k, v in ranked.items()) < sum(k * v for k, v in found.items())


@pytest.mark.paper("S002:fig.17")
def test_bidirectional_broadcast_shortens_the_path_to_the_end_of_the_ring() -> None:
    """[S002:fig.17] 9 is one hop from 1 either way; 16 is four hops away, and one both ways."""
    once = {edge.to: edge.hop for edge in broadcast_tree(SIXTEEN, 1, 16)}
    both = {edge.to: edge.hop for edge in broadcast_tree(SIXTEEN, 1, 16, both_ways=True)}
    assert (once[9], both[9]) == (1, 1)
    assert (once[0], both[0]) == (4, 1)


@pytest.mark.paper("S002:fig.17")
@pytest.mark.parametrize(
    ("count", "once", "both", "means", "first"),
    [
        (16, [4, 6, 4, 1], [7, 6, 2], (2.13, 1.67), (4, 7)),
        (64, [6, 15, 20, 15, 6, 1], [11, 20, 20, 10, 2], (3.05, 2.56), (6, 11)),
        (256, [8, 28, 56, 70, 56, 28, 8, 1], [15, 42, 70, 70, 42, 14, 2], (4.02, 3.52), (8, 15)),
    ],
)
def test_bidirectional_broadcast_is_one_hop_shallower(
    count: int, once: list[int], both: list[int], means: tuple[float, float], first: tuple[int, int]
) -> None:
    """[S002:fig.17] … for twice as many first hops, less one; messages are n - 1 either way."""
    for found, expected, mean, targets in (
        (hops(range(count), 0, count), once, means[0], first[0]),
        (hops(range(count), 0, count, both_ways=True), both, means[1], first[1]),
    ):
        assert found == expected
        assert sum(found) == count - 1
        assert found[0] == targets
        assert round(sum(hop * many for hop, many in enumerate(found, 1)) / sum(found), 2) == mean


@pytest.mark.paper("S002:fig.17")
@pytest.mark.parametrize(("count", "pairs"), [(8, 20), (16, 56), (32, 144), (64, 352), (128, 832)])
def test_bidirectional_broadcast_needs_no_more_connections(count: int, pairs: int) -> None:
    """[S002:fig.17] The text says more; used in both directions they are the same pairs."""
    connected = []
    for both_ways in (False, True):
        edges = [
            edge
            for source in range(count)
            for edge in own_targets(
                [each for each in range(count) if each != source],
                source,
                count,
                both_ways=both_ways,
            )
            for edge in (frozenset((source, edge.to)),)
        ]
        connected.append(set(edges))
    assert connected[0] == connected[1]
    assert len(connected[0]) == pairs


# -- what the text leaves out ---------------------------------------------------------------------


@pytest.mark.paper("S002:dec.1")
def test_the_published_protocol_is_correct_only_when_joins_do_not_overlap() -> None:
    """[S002:dec.1] One after the other nothing is missed; at once most is, for ever.

    FDP/1 misses nothing.  The paper measures received over sent, and a message that nobody sends
    is in neither.
    """

    def missing(mode: str, apart_s: float) -> int:
        script = {
            "params": {"M": 64, "mode": mode, "delay": (0.0002, 0.001), "seed": 3},
            "events": [{"at": at * apart_s, "do": "start", "who": f"p{at}"} for at in range(24)],
            "expect": {},
        }
        run = ScriptRun(read_script(script))
        run.run()
        world = run.world
        world.run(world.world.now_ns + S)
        return sum(" misses " in each for each in world.faults_of_views())

    assert missing("paper", 0.05) == 0
    assert missing("paper", 0.0) > 24 * 23 // 4
    assert missing("full", 0.0) == 0


@pytest.mark.paper("S002:dec.1")
@pytest.mark.parametrize("both_ways", [0, -1])
def test_discovery_is_complete_after_a_simultaneous_start(both_ways: int) -> None:
    """[S002:dec.1]"""
    world = domain(
        id_space=64, delay=random_delay(both_ways, MS // 5, 2 * MS), both_ways_bytes_max=both_ways
    )
    start_all(world, 24)
    world.run(200 * MS)
    assert world.faults_of_views() == []
