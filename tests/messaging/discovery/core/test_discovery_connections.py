"""Participants use about as many connections as the paper's tree has. [FDP/1 R19]

Two addresses that exchange a message count as one connection. On a full ring of 64, the tree has
11 per participant.
"""

from functools import partial

import pytest
from protocol_harness.discovery_runs import MS, S, exact_within, random_delay

from orderwire.base import stream
from orderwire.messaging.discovery.core.commands import Ended
from orderwire.messaging.discovery.core.messages import Update
from orderwire.messaging.discovery.core.settings import BootstrapSettings
from orderwire.messaging.discovery.domain_settings import LIVE_SETTINGS
from orderwire_lab.sim.discovery.world import SERVER, DiscoveryWorld

TREE = 11


def started(count, spread_ns, delay_ns, *, random_ids=False):
    """Return a domain whose participants have joined, and then announced their endpoints."""
    delay = random_delay(0, MS // 10, delay_ns)
    world = DiscoveryWorld(LIVE_SETTINGS, BootstrapSettings(), 0, delay, record=True)
    world.server_up()
    chance = stream(0, "test/connections")
    for at, identity in enumerate(chance.sample(range(256), count)):
        began, wish = chance.randint(0, spread_ns), identity if random_ids else None
        world.at(began, partial(world.start, f"p{at}", b"%d" % at, wish=wish))
        world.at(began + 20 * delay_ns, partial(world.change, f"p{at}", b"endpoints %d" % at))
    world.run(spread_ns + 20 * delay_ns)
    assert exact_within(world, 2 * S, 100 * MS) is not None
    return world


def connections(world, after_ns=0):
    """Return the mean number per participant, without the server's."""
    pairs = {frozenset((each.source, each.to)) for each in world.posted if each.time_ns >= after_ns}
    return 2 * sum(SERVER not in pair for pair in pairs) / len(world.nodes())


@pytest.mark.parametrize(
    ("spread_ns", "delay_ns", "random_ids"),
    [(0, 5 * MS, False), (300 * MS, 50 * MS, True), (3 * S, 2 * MS, False)],
    ids=["at-once", "slow-with-random-ids", "one-by-one"],
)
def test_64_participants_open_and_keep_about_the_connections_of_the_tree(
    spread_ns, delay_ns, random_ids
):
    world = started(64, spread_ns, delay_ns, random_ids=random_ids)
    assert max(each.message.hop for each in world.posted if isinstance(each.message, Update)) <= 7
    indications = []
    world.listeners.append(lambda _now, _address, indication: indications.append(indication))
    settled_ns = world.world.now_ns
    world.run(settled_ns + 12 * S)
    for at in range(0, 64, 8):
        world.change(f"p{at}", b"changed %d" % at)
    assert exact_within(world, S, 100 * MS) is not None
    assert connections(world) <= TREE + 3
    assert connections(world, settled_ns) <= TREE + 1
    assert not any(isinstance(each, Ended) for each in indications)
