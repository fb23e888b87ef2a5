"""Spread the replicas of a partition over racks. Brokers without a rack count as one rack."""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import TypeAlias

from orderwire.broker.replication.view import BrokerId

Racks: TypeAlias = Mapping[BrokerId, str | None]


def alternated(brokers: Sequence[BrokerId], racks: Racks) -> list[BrokerId]:
    """Order brokers so that neighbours are on different racks where possible."""
    seen: Counter[str | None] = Counter()
    rank = {}
    for broker in brokers:
        rack = racks.get(broker)
        seen[rack] += 1
        rank[broker] = (seen[rack], list(seen).index(rack))
    return sorted(brokers, key=rank.__getitem__)


def next_replica(
    candidates: Sequence[BrokerId], members: Sequence[BrokerId], racks: Racks
) -> BrokerId:
    """Return the first candidate that is not a member, on a rack with the fewest members."""
    used = Counter(racks.get(member) for member in members)
    free = (broker for broker in candidates if broker not in members)
    return min(free, key=lambda broker: used[racks.get(broker)])


def free_brokers(
    alive: Sequence[BrokerId], members: Sequence[BrokerId], racks: Racks, *, one_per_rack: bool
) -> list[BrokerId]:
    """Return the live brokers that may get a further replica of a partition."""
    if not one_per_rack:
        return [broker for broker in alive if broker not in members]
    if not racks.keys() >= set(members):  # the rack of a broker that is down is unknown
        return []
    used = {racks[member] for member in members}
    return [broker for broker in alive if racks.get(broker) not in used]
