"""The server-side assignors, on random subscriptions."""

from random import Random

import pytest

from orderwire.broker.consumer_groups.assignors import ASSIGNORS, assign_range, assign_uniform
from orderwire.broker.consumer_groups.group_model import ConsumerMember


def members(names, targets=None):
    targets = targets or {}
    return {n: ConsumerMember("g", n, target=frozenset(targets.get(n, ()))) for n in names}


def random_pools(chance, names):
    return [
        (chance.sample(names, chance.randint(1, len(names))), [(b"%d" % n, chance.randint(1, 20))])
        for n in range(chance.randint(1, 6))
    ]


@pytest.mark.parametrize("name", ASSIGNORS)
def test_each_partition_goes_to_one_subscriber_and_the_result_is_stable(name):
    chance, targets = Random(1), {}
    for _ in range(300):
        names = chance.sample("abcdefgh", chance.randint(1, 8))
        pools = random_pools(chance, names)
        targets = ASSIGNORS[name](pools, members(names, targets))
        assert sum(map(len, targets.values())) == sum(topics[0][1] for _, topics in pools)
        for subscribers, [(topic, count)] in pools:
            lightest = min(len(targets[each]) for each in subscribers)
            for index in range(count):
                (owner,) = (each for each in subscribers if (topic, index) in targets[each])
                assert name == "range" or len(targets[owner]) <= lightest + 1
        assert ASSIGNORS[name](pools, members(names, targets)) == targets


def test_uniform_moves_only_what_a_new_member_needs_or_an_old_one_leaves():
    topics, names, targets = [(b"a", 31), (b"b", 12)], [], {}
    for name in "abcdefgh":
        names.append(name)
        before, targets = targets, assign_uniform([(names, topics)], members(names, targets))
        assert all(targets[each] <= before[each] for each in before)
        assert len(targets[name]) == 43 // len(names)
    while len(names) > 1:
        names.pop(0)
        before, targets = targets, assign_uniform([(names, topics)], members(names, targets))
        assert all(targets[each] >= before[each] for each in names)


def test_range_colocates_topics_and_orders_static_members_by_instance():
    group = {"x": ConsumerMember("g", "x", "second"), "y": ConsumerMember("g", "y", "first")}
    targets = assign_range([(["x", "y"], [(b"a", 3), (b"b", 3)])], group)
    assert targets["x"] == {(b"a", 2), (b"b", 2)}
    assert targets["y"] == {(topic, index) for topic in (b"a", b"b") for index in (0, 1)}
