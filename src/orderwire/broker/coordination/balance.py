"""Plans the reassignments that empty brokers or even out replicas and preferred leaders."""

from collections import Counter, deque
from collections.abc import Collection, Iterable
from itertools import pairwise, permutations

from orderwire.base import OrderwireError
from orderwire.broker.metadata.racks import Racks, next_replica
from orderwire.broker.metadata.topics import KafkaTopic
from orderwire.broker.replication.view import BrokerId

Key = tuple[str, int]
"""A topic's name and a partition."""


class TooFewBrokers(OrderwireError):
    """A partition has more replicas than there are brokers to hold them."""


class Placement:
    """A replica assignment under construction. Moves in progress count as finished."""

    def __init__(self, topics: Iterable[KafkaTopic], racks: Racks) -> None:
        """`racks` has the brokers that may get replicas."""
        self._racks = racks
        self._before = {
            (topic.name, index): tuple(map(BrokerId, topic.target(index)))
            for topic in topics
            for index in range(topic.partitions)
        }
        self.replicas = {key: list(members) for key, members in self._before.items()}
        self._held: dict[BrokerId, dict[Key, None]] = {broker: {} for broker in sorted(racks)}
        self._per_topic: Counter[tuple[str, BrokerId]] = Counter()
        for key, members in self.replicas.items():
            for broker in members:
                self._held.setdefault(broker, {})[key] = None
                self._per_topic[key[0], broker] += 1

    def changes(self) -> dict[Key, tuple[int, ...]]:
        """Return the new replicas of the partitions that change."""
        return {
            key: tuple(members)
            for key, members in self.replicas.items()
            if tuple(members) != self._before[key]
        }

    def evacuate(self, brokers: Collection[int]) -> None:
        """Move every replica off these brokers. Raises TooFewBrokers."""
        for broker in sorted(self._held.keys() & brokers):
            for key in list(self._held[broker]):
                if self._racks.keys() <= set(self.replicas[key]):
                    raise TooFewBrokers(
                        f"{key[0]}-{key[1]} has {len(self.replicas[key])} replicas, and no live"
                        f" broker is left to take the one on broker {broker}; add a broker, or"
                        " lower the topic's replication factor first"
                    )
                self._move(key, broker, self._successor(key, broker))

    def rebalance(self) -> None:
        """Spread partitions over racks, then even out replicas, then preferred leaders.

        Every replica must be on a broker in `racks`.
        """
        for key, members in self.replicas.items() if len(set(self._racks.values())) > 1 else ():
            for old in sorted(members, key=self._load, reverse=True):
                if len(members) < len(self._racks):
                    new = self._successor(key, old)
                    if self._rack_gain(key, old, new) > 0:
                        self._move(key, old, new)
        while any(self._shift(*pair) for pair in self._uneven_pairs()):
            pass
        self._balance_leaders()

    def _load(self, broker: BrokerId) -> int:
        return len(self._held[broker])

    def _move(self, key: Key, old: BrokerId, new: BrokerId) -> None:
        members = self.replicas[key]
        members[members.index(old)] = new
        self._held[new][key] = self._held[old].pop(key)
        self._per_topic[key[0], old] -= 1
        self._per_topic[key[0], new] += 1

    def _successor(self, key: Key, old: BrokerId) -> BrokerId:
        members = self.replicas[key]
        free = [broker for broker in sorted(self._racks) if broker not in members]
        free.sort(key=lambda broker: (self._load(broker), self._per_topic[key[0], broker]))
        staying = [broker for broker in members if broker != old and broker in self._racks]
        return next_replica(free, staying, self._racks)

    def _rack_gain(self, key: Key, old: BrokerId, new: BrokerId) -> int:
        """Positive if a move spreads the partition better over racks, negative if worse."""
        others = [self._racks[broker] for broker in self.replicas[key] if broker != old]
        return others.count(self._racks[old]) - others.count(self._racks[new])

    def _uneven_pairs(self) -> list[tuple[BrokerId, BrokerId]]:
        gaps = {(a, b): self._load(a) - self._load(b) for a, b in permutations(self._racks, 2)}
        return sorted((pair for pair in gaps if gaps[pair] > 1), key=lambda pair: -gaps[pair])

    def _shift(self, full: BrokerId, empty: BrokerId) -> bool:
        """Move replicas until one of two brokers has the mean load; return whether any moved."""
        mean = sum(map(self._load, self._racks)) / len(self._racks)
        count = max(1, int(min(self._load(full) - mean, mean - self._load(empty))))
        taken: Counter[str] = Counter()
        ranked = []
        for key in self._held[full]:
            if key not in self._held[empty] and self._rack_gain(key, full, empty) >= 0:
                # Redirecting a planned move is free. Otherwise even out each topic as well.
                surplus = self._per_topic[key[0], full] - self._per_topic[key[0], empty]
                ranked.append((full in self._before[key], 2 * taken[key[0]] - surplus, key))
                taken[key[0]] += 1
        for *_, key in sorted(ranked)[:count]:
            self._move(key, full, empty)
        return bool(ranked)

    def _balance_leaders(self) -> None:
        """Reorder replicas along the shortest chains from busy brokers to idle ones."""
        led = Counter(dict.fromkeys(self._racks, 0))
        edges: dict[tuple[BrokerId, BrokerId], dict[Key, None]] = {
            pair: {} for pair in permutations(self._racks, 2)
        }
        changed = self.changes()
        for key in dict.fromkeys([*changed, *self.replicas]):  # Prefer those that move anyway.
            leader, *followers = self.replicas[key]
            led[leader] += 1
            for follower in followers:
                edges[leader, follower][key] = None

        def chain(start: BrokerId) -> list[BrokerId] | None:
            paths, queue = {start: [start]}, deque([start])
            while queue:
                at = queue.popleft()
                if led[at] < led[start] - 1:
                    return paths[at]
                for other in sorted(led.keys() - paths.keys(), key=lambda each: (led[each], each)):
                    if edges[at, other]:
                        paths[other] = [*paths[at], other]
                        queue.append(other)
            return None

        while path := next(filter(None, (chain(broker) for broker, _ in led.most_common())), None):
            led[path[0]] -= 1
            led[path[-1]] += 1
            for old, new in pairwise(path):
                key = next(iter(edges[old, new]))
                members = self.replicas[key]
                for follower in members[1:]:
                    del edges[old, follower][key]
                members.insert(0, members.pop(members.index(new)))
                for follower in members[1:]:
                    edges[new, follower][key] = None
