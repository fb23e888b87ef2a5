"""Assigns the clients of a topic to replication lanes round-robin.  [S004:6.2.2]

A client, identified by its id and host, gets the topic's next rank when it first requests metadata.
The rank selects its lane. Every broker must report the same lane, or a metadata refresh would move
a producer that has requests in flight. A broker therefore first asks all others whether they know
the rank, and only then asks the broker with the lowest id to allocate one.

If a broker does not respond within `WAIT_NS`, a hash of the client selects the lane instead.
"""

from collections import Counter, OrderedDict
from collections.abc import Callable, Sequence
from hashlib import blake2b

from orderwire.base import NS_PER_S, Instant
from orderwire.base.caches import trim
from orderwire.broker.log import Refused
from orderwire.broker.metadata.cluster import Cluster, Question, live_brokers
from orderwire.broker.metadata.topics import KafkaTopic
from orderwire.broker.replication.view import BrokerId

RANKS_MAX = 200_000
"""Pairs of topic and client that a broker remembers; the least recently used is dropped."""
WAIT_NS = 2 * NS_PER_S
"""After this long a request is answered without ranks, by a hash of the client."""
UNKNOWN = -1


def client_key(client_id: str, host: str) -> int:
    """Return the number that identifies a client between brokers."""
    return int.from_bytes(blake2b(f"{client_id}@{host}".encode(), digest_size=7).digest())


def lane_of(rank: int, replicas: Sequence[int], usable: Sequence[BrokerId]) -> BrokerId:
    """Return the lane of a rank. Only the clients of an unusable replica move elsewhere."""
    turn, position = divmod(rank, len(replicas))
    own = BrokerId(replicas[position])
    return own if own in usable else usable[turn % len(usable)]


class _Request:
    """A Metadata request that waits for ranks."""

    def __init__(self, missing: int, then: Callable[[Instant], None], now: Instant) -> None:
        self.missing = missing
        self.then = then
        self.since = now

    @property
    def due(self) -> Instant:
        """When it is served."""
        return Instant(self.since + WAIT_NS) if self.missing else self.since


class LaneRanks:
    """The ranks that this broker knows, and the requests that wait for others."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._ranks: OrderedDict[tuple[bytes, int], int] = OrderedDict()
        """The rank by topic id and `client_key`, least recently used first."""
        self._allocated: Counter[bytes] = Counter()
        """The next rank to allocate, by topic id."""
        self._requests: list[_Request] = []

    def known(self, topic_id: bytes, client: int) -> int:
        """Return a client's rank, or UNKNOWN."""
        rank = self._ranks.get((topic_id, client), UNKNOWN)
        if rank != UNKNOWN:
            self._ranks.move_to_end((topic_id, client))
        return rank

    def allocate(self, topic_id: bytes, client: int) -> int:
        """Return a client's rank, which is the topic's next one if it has none."""
        if self.known(topic_id, client) == UNKNOWN:
            self._remember(topic_id, client, self._allocated[topic_id])
        return self._ranks[topic_id, client]

    def _remember(self, topic_id: bytes, client: int, rank: int) -> None:
        self._ranks[topic_id, client] = rank
        self._allocated[topic_id] = max(self._allocated[topic_id], rank + 1)
        trim(self._ranks, RANKS_MAX)

    def forget(self, topic_id: bytes) -> None:
        """Drop the counter of a deleted topic."""
        self._allocated.pop(topic_id, None)

    def unranked(self, topics: Sequence[KafkaTopic], client: int) -> list[KafkaTopic]:
        """Return the topics to `resolve`, in which the client's rank is unknown here."""
        return [topic for topic in topics if self.known(topic.topic_id, client) == UNKNOWN]

    def resolve(
        self,
        topics: Sequence[KafkaTopic],
        client: int,
        then: Callable[[Instant], None],
        now: Instant,
    ) -> None:
        """Find a client's ranks, and call back when that has succeeded, failed or timed out."""
        request = _Request(len(topics), then, now)
        self._requests.append(request)
        for topic in topics:
            self._resolve(topic, client, request)

    def _resolve(self, topic: KafkaTopic, client: int, request: _Request) -> None:
        cluster = self._cluster
        peers = sorted(live_brokers(cluster) - {cluster.me})
        answers: list[int | Refused] = []

        def finish(rank: int | Refused) -> None:
            if isinstance(rank, int) and rank != UNKNOWN:
                self._remember(topic.topic_id, client, rank)
            request.missing -= 1

        def on_known_rank(answer: int | Refused) -> None:
            answers.append(answer)
            ranks = [each for each in answers if isinstance(each, int) and each != UNKNOWN]
            if ranks:
                if len(ranks) == 1 and answer == ranks[0]:
                    finish(answer)
            elif len(answers) == len(peers):
                decide()

        def decide() -> None:
            if any(isinstance(answer, Refused) for answer in answers):
                finish(UNKNOWN)  # an unreachable broker may know the rank
            elif peers and peers[0] < cluster.me:
                cluster.ask(peers[0], Question.ALLOCATE_RANK, topic, 0, client, finish)
            else:
                finish(self.allocate(topic.topic_id, client))

        for peer in peers:
            cluster.ask(peer, Question.KNOWN_RANK, topic, 0, client, on_known_rank)
        if not peers:
            decide()

    def next_deadline(self) -> Instant | None:
        """When `wake` is next due."""
        return min(request.due for request in self._requests) if self._requests else None

    def wake(self, now: Instant) -> None:
        """Serve the requests that have their ranks or have timed out."""
        due = [request for request in self._requests if request.due <= now]
        self._requests = [request for request in self._requests if request.due > now]
        for request in due:
            request.then(now)
