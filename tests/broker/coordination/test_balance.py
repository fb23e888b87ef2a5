"""Plans that even out replicas and leaders, or empty a broker."""

from collections import Counter
from itertools import chain
from random import Random

import pytest

from orderwire.broker.coordination.balance import Placement, TooFewBrokers
from orderwire.broker.coordination.reassignment import start_moves
from orderwire.broker.metadata.cluster import placed
from orderwire.broker.metadata.topics import KafkaTopic


def topic(name, rows):
    return KafkaTopic(name, bytes(16), len(rows), {}, tuple(map(tuple, rows)))


def spread(brokers, counted):
    counts = Counter(dict.fromkeys(brokers, 0))
    counts.update(counted)
    return max(counts.values()) - min(counts.values())


@pytest.mark.parametrize("seed", range(60))
def test_any_assignment_becomes_even_with_the_fewest_copies(seed):
    rng = Random(seed)
    brokers = range(rng.randint(3, 8))
    used, factor = brokers[: rng.randint(3, len(brokers))], rng.randint(1, 3)
    topics = [
        topic(name, [rng.sample(used, factor) for _ in range(rng.randint(1, 30))]) for name in "abc"
    ]
    placement = Placement(topics, dict.fromkeys(brokers))
    before = {key: list(row) for key, row in placement.replicas.items()}
    placement.rebalance()
    rows = placement.replicas.values()
    assert all(len(set(row)) == factor for row in rows)
    assert spread(brokers, chain(*rows)) <= 1
    assert spread(brokers, (row[0] for row in rows)) <= 1
    held = Counter(chain(*before.values()))
    mean, extra = divmod(held.total(), len(brokers))
    loads = sorted(held.values(), reverse=True)
    fewest = sum(max(load - mean - (rank < extra), 0) for rank, load in enumerate(loads))
    assert sum(len({*row} - {*before[key]}) for key, row in placement.changes().items()) == fewest
    again = Placement([topic("all", list(rows))], dict.fromkeys(brokers))
    again.rebalance()
    assert again.changes() == {}


def test_a_new_broker_gets_its_share_of_each_topic():
    topics = [topic(name, placed([0, 1, 2], 12, 2)) for name in "ab"]
    placement = Placement(topics, dict.fromkeys(range(4)))
    placement.rebalance()
    assert Counter(key[0] for key, row in placement.replicas.items() if 3 in row) == {
        "a": 6,
        "b": 6,
    }


def test_racks_take_precedence_over_even_counts():
    placement = Placement([topic("t", [[0, 1]] * 6)], {0: "a", 1: "a", 2: "a", 3: "b"})
    placement.rebalance()
    assert Counter(chain(*placement.replicas.values())) == {0: 2, 1: 2, 2: 2, 3: 6}


def test_a_broker_is_replaced_from_its_own_rack_and_nothing_else_moves():
    topics = [topic("t", [[0, 1], [1, 3], [1, 3]])]
    placement = Placement(topics, {1: "b", 2: "b", 3: "a"})
    placement.evacuate([0])
    assert placement.changes() == {("t", 0): (3, 1)}


def test_moves_in_progress_count_as_finished():
    placement = Placement([start_moves(topic("t", [[0, 1]]), {0: [2, 1]})], {1: None, 2: None})
    placement.evacuate([0])
    assert placement.changes() == {}


def test_a_broker_without_a_successor_is_refused():
    with pytest.raises(TooFewBrokers, match="t-0 has 2 replicas"):
        Placement([topic("t", [[0, 1]])], {1: None}).evacuate([0])
