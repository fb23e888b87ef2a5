"""Carries requests between coordinators and partition leaders, through a third broker if needed.

When only the link between two brokers fails, both keep their sessions and their leaderships.
"""

import msgspec

from orderwire.base import NS_PER_MS, Instant
from orderwire.broker.internal_topics import ShardHost
from orderwire.broker.log import Refused
from orderwire.broker.metadata.cluster import Cluster, Question, Told
from orderwire.broker.metadata.topics import KafkaTopic
from orderwire.broker.replication.view import BrokerId
from orderwire.broker.transactions.calls import Calls
from orderwire.kafka.error_codes import ErrorCode

DIRECT_WAIT_NS = 500 * NS_PER_MS
"""Without a response after this time, a request is also sent through every other broker."""
_INCONCLUSIVE = (ErrorCode.NOT_LEADER_OR_FOLLOWER, ErrorCode.INVALID_REQUEST)
"""The errors of a missing link, of a duplicate, and of a broker that cannot forward."""


class Forwarded(msgspec.Struct, frozen=True, tag="forwarded-1"):
    """A request's detail on both hops."""

    to: BrokerId
    topic_id: bytes
    index: int
    detail: bytes


class _Attempt:
    """Reports the first conclusive response of any path, or else the last response."""

    def __init__(self, done: Told, paths: int) -> None:
        self._done = done
        self.paths_left = paths

    def responded(self, result: int | Refused) -> None:
        if not self.paths_left:
            return
        self.paths_left -= 1
        if not isinstance(result, Refused) or result.error not in _INCONCLUSIVE:
            self.paths_left = 0
        if not self.paths_left:
            self._done(result)


class TransactionRouter:
    """A request may arrive more than once, and after later ones."""

    def __init__(self, broker: ShardHost, calls: Calls) -> None:
        self._broker = broker
        self._calls = calls

    @property
    def _cluster(self) -> Cluster:
        assert self._broker.replicas is not None
        return self._broker.replicas.cluster

    def ask(
        self,
        to: BrokerId,
        question: Question,
        topic: KafkaTopic,
        index: int,
        value: int,
        done: Told,
        detail: bytes,
        now: Instant,
    ) -> None:
        """Like `Cluster.ask`."""
        cluster = self._cluster
        others = sorted({each.broker_id for each in cluster.brokers()} - {to, cluster.me})
        attempt = _Attempt(done, 1 + len(others))

        def try_others(_: int | Refused, later: Instant) -> None:
            if attempt.paths_left:
                wrapped = msgspec.msgpack.encode(Forwarded(to, topic.topic_id, index, detail))
                for other in others:
                    cluster.ask(other, question, topic, index, value, attempt.responded, wrapped)

        end_wait = self._calls.expect(try_others, now, DIRECT_WAIT_NS)

        def responded(result: int | Refused) -> None:
            attempt.responded(result)
            end_wait(result)

        cluster.ask(to, question, topic, index, value, responded, detail)

    def forward(self, request: Forwarded, question: Question, value: int, done: Told) -> None:
        """Pass another broker's request on to its destination."""
        topic = self._broker.topics.by_id(request.topic_id)
        if topic is None:
            done(Refused(ErrorCode.NOT_LEADER_OR_FOLLOWER, "the topic is unknown on this path"))
            return
        detail = msgspec.msgpack.encode(request)
        self._cluster.ask(request.to, question, topic, request.index, value, done, detail)
