"""Server-side assignors of the consumer protocol. Each gives every partition to one subscriber."""

import heapq
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TypeAlias

from orderwire.broker.consumer_groups.group_model import ConsumerMember, PartitionId

Pool: TypeAlias = tuple[Sequence[str], Sequence[tuple[bytes, int]]]
"""Member ids, and the ids and partition counts of the topics with exactly these subscribers."""
Targets: TypeAlias = dict[str, set[PartitionId]]
_PASSES_MAX = 16
"""Balancing passes over the pools. Members with equal subscriptions need one."""


def assign_range(pools: Iterable[Pool], members: Mapping[str, ConsumerMember]) -> Targets:
    """Split each topic into ranges, so that topics with equal partition counts are co-located."""
    targets: Targets = {member_id: set() for member_id in members}
    for subscribers, topics in pools:
        ordered = sorted(subscribers, key=lambda each: (members[each].instance_id or each, each))
        for topic_id, count in topics:
            share, extra = divmod(count, len(ordered))
            start = 0
            for rank, member_id in enumerate(ordered[:count]):
                end = start + share + (rank < extra)
                targets[member_id].update((topic_id, index) for index in range(start, end))
                start = end
    return targets


def assign_uniform(pools: Iterable[Pool], members: Mapping[str, ConsumerMember]) -> Targets:
    """Even out the number of partitions per member, and move as few as possible."""
    previous = {each: member.member_id for member in members.values() for each in member.target}
    load = dict.fromkeys(members, 0)
    shares: list[tuple[dict[str, list[PartitionId]], list[PartitionId]]] = []
    for subscribers, topics in sorted(pools, key=lambda pool: len(pool[0])):
        held: dict[str, list[PartitionId]] = {member_id: [] for member_id in subscribers}
        free: list[PartitionId] = []
        for topic_id, count in topics:
            for index in range(count):
                held.get(previous.get((topic_id, index), ""), free).append((topic_id, index))
        for member_id, partitions in held.items():
            partitions.sort(key=lambda each: each[1])  # moves then draw on all topics
            load[member_id] += len(partitions)
        shares.append((held, free))
    for held, free in shares:
        lightest = sorted((load[member_id], member_id) for member_id in held)
        for partition in free:
            member_id = lightest[0][1]
            held[member_id].append(partition)
            load[member_id] += 1
            heapq.heapreplace(lightest, (load[member_id], member_id))
    for _ in range(_PASSES_MAX):
        if not sum(_balance(held, load) for held, _ in shares):
            break
    targets: Targets = {member_id: set() for member_id in members}
    for held, _ in shares:
        for member_id, partitions in held.items():
            targets[member_id].update(partitions)
    return targets


def _balance(held: dict[str, list[PartitionId]], load: dict[str, int]) -> int:
    """Move a pool's partitions from the busiest members to the idlest; return how many moved."""
    # Donors stay above the minimum and receivers below the maximum, so stale entries are harmless.
    lightest = sorted((load[member_id], member_id) for member_id in held)
    heaviest = sorted((-load[member_id], member_id) for member_id in held if held[member_id])
    moved = 0
    while heaviest and load[donor := heaviest[0][1]] - load[receiver := lightest[0][1]] > 1:
        held[receiver].append(held[donor].pop())
        load[donor] -= 1
        load[receiver] += 1
        moved += 1
        heapq.heapreplace(lightest, (load[receiver], receiver))
        heapq.heappop(heaviest)
        if held[donor]:
            heapq.heappush(heaviest, (-load[donor], donor))
    return moved


ASSIGNORS: Mapping[str, Callable[[Iterable[Pool], Mapping[str, ConsumerMember]], Targets]] = {
    "uniform": assign_uniform,
    "range": assign_range,
}
"""The default is first."""
