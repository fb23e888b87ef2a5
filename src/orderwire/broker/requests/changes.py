"""Asynchronous metadata changes: a request waits until each of its parts has finished."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import TypeAlias
from zlib import crc32

import msgspec

from orderwire.base import NS_PER_MS, NS_PER_S, Instant
from orderwire.broker.metadata.cluster import Done, eligible_brokers, placed
from orderwire.broker.metadata.topic_config import Refusal
from orderwire.broker.metadata.topics import INTERNAL_CONFIGS, INTERNAL_TOPICS, KafkaTopic
from orderwire.broker.replication.view import BrokerId
from orderwire.broker.replies import Outcome, Reply, Request, reply
from orderwire.broker.state import BrokerState
from orderwire.kafka.error_codes import ErrorCode

_WAIT_MAX_NS = 60 * NS_PER_S
_AWAITED_PARTITIONS_MAX = 128
"""The creation of a larger topic is answered before its leaders are elected, as in Kafka."""
TIMED_OUT = Refusal(ErrorCode.REQUEST_TIMED_OUT, "the change timed out; it may still be applied")

Step: TypeAlias = Callable[[Done], None]
"""Starts a change, and calls its argument once the change is applied or refused."""
Part: TypeAlias = Step | Refusal | None
"""One part of a request: a step to run, a refusal, or None if it has already succeeded."""
Respond: TypeAlias = Callable[[list[Refusal | None]], msgspec.Struct]
"""Builds the response from the parts' results. A `Reply` is sent as it is."""


class Changing:
    """A parked request whose changes are in progress."""

    def __init__(
        self,
        broker: BrokerState,
        request: Request,
        parts: Sequence[Part],
        respond: Respond,
    ) -> None:
        self._broker = broker
        self._request = request
        self._respond = respond
        self._results: list[Refusal | None] = []
        self._missing: set[int] = set()
        self._begun = False
        steps: list[tuple[int, Step]] = []
        for position, part in enumerate(parts):
            if callable(part):
                self._results.append(TIMED_OUT)
                self._missing.add(position)
                steps.append((position, part))
            else:
                self._results.append(part)
        for position, step in steps:
            step(partial(self._done, position))
        self._begun = True

    @property
    def token(self) -> int:
        """The runtime's id for the request."""
        return self._request.token

    def reply(self) -> Reply | None:
        """The reply, when every part is done."""
        if self._missing:
            return None
        response = self._respond(self._results)
        return response if isinstance(response, Reply) else reply(self._request, response)

    def _done(self, position: int, refusal: Refusal | None) -> None:
        if position not in self._missing:
            return
        self._missing.discard(position)
        self._results[position] = refusal
        done = self.reply()
        if done is not None and self._begun:
            self._broker.parked.finish(self, done)

    def attempt(self, *, at_deadline: bool) -> Reply | None:
        """Return the reply if it is ready. At the deadline, unfinished parts time out."""
        if at_deadline:
            self._missing.clear()
        return self.reply()

    def leave(self) -> None:
        """The changes in progress continue."""


def carried_out(
    broker: BrokerState,
    request: Request,
    parts: Sequence[Part],
    respond: Respond,
    timeout_ms: int,
    now: Instant,
) -> Reply | Outcome:
    """Run the parts of a request, and respond when all have finished or the timeout expires."""
    changing = Changing(broker, request, parts, respond)
    done = changing.reply()
    if done is not None:
        return done
    wait_ns = min(max(timeout_ms, 1) * NS_PER_MS, _WAIT_MAX_NS)
    broker.parked.park(changing, Instant(now + wait_ns))
    return Outcome.PARKED


def creation(broker: BrokerState, topic: KafkaTopic) -> Step:
    """Return the step that creates a topic in the cluster and, if it is small, awaits leaders."""
    replicas = broker.replicas
    assert replicas is not None

    def begin(done: Done) -> None:
        def on_created(refusal: Refusal | None) -> None:
            if refusal is not None or topic.partitions > _AWAITED_PARTITIONS_MAX:
                done(refusal)
            else:
                replicas.when_ready(topic, lambda: done(None))

        replicas.make(topic, on_created)

    return begin


def with_replicas(
    broker: BrokerState, topic: KafkaTopic, replication: int, assigned: Sequence[Sequence[int]] = ()
) -> KafkaTopic | Refusal:
    """Assign replicas to a topic's new partitions.

    A `replication` of −1 means the default, capped at the number of live brokers; the rest is added
    as brokers join. The default is refused while too few brokers are alive for
    `min.insync.replicas`.

    Settings that replicas must agree on are stored in the topic, since brokers' defaults may
    differ.
    """
    assert broker.replicas is not None
    sets_minimum = "min.insync.replicas" in topic.configs and not topic.replicas
    agreed = {
        name: broker.topics.default_config(name)
        for name in broker.settings.topics.configs
        if name.startswith("orderwire.")
    }
    topic = msgspec.structs.replace(topic, configs=agreed | topic.configs)
    alive = [one.broker_id for one in eligible_brokers(broker.replicas.cluster)]
    if assigned:
        for members in assigned:
            if not members or len(set(members)) != len(members) or not set(members) <= set(alive):
                message = f"replicas {list(members)} must be distinct live brokers, from {alive}"
                return Refusal(ErrorCode.INVALID_REPLICA_ASSIGNMENT, message)
        chosen = tuple(tuple(BrokerId(one) for one in members) for members in assigned)
        return msgspec.structs.replace(topic, replicas=topic.replicas + chosen)
    racks = {one.broker_id: one.rack for one in broker.replicas.cluster.brokers()}
    available, what = len(alive), "brokers"
    if broker.settings.one_replica_per_rack:
        available, what = len({racks[one] for one in alive}), "racks"
    if replication == -1:
        wanted = topic.replication or broker.settings.replication
        topic = msgspec.structs.replace(topic, replication=wanted)
        replication = min(wanted, available)
        minimum = _replicas_needed(broker, topic)
        if replication < minimum and (sets_minimum or not _is_single_member(broker)):
            message = (
                f"topic {topic.name!r} needs {minimum} live {what} for min.insync.replicas, and"
                f" the cluster has {available}; start more brokers or lower min.insync.replicas"
            )
            return Refusal(ErrorCode.INVALID_REPLICATION_FACTOR, message)
    if not 1 <= replication <= available:
        message = f"replication factor {replication}; expected 1 to {available} (live {what})"
        return Refusal(ErrorCode.INVALID_REPLICATION_FACTOR, message)
    turn = crc32(topic.name.encode()) % len(alive)
    first = len(topic.replicas)
    ring = alive[turn:] + alive[:turn]
    spread = placed(ring, topic.partitions - first, replication, first, racks)
    return msgspec.structs.replace(topic, replicas=topic.replicas + spread)


def _replicas_needed(broker: BrokerState, topic: KafkaTopic) -> int:
    """The effective `min.insync.replicas` of a topic with the default replication factor."""
    return min(int(broker.topics.config(topic, "min.insync.replicas")), topic.replication)


def _is_single_member(broker: BrokerState) -> bool:
    """Whether this is a cluster of one broker, rather than one whose other brokers are down."""
    replicas = broker.replicas
    assert replicas is not None
    return (
        broker.settings.allow_single_member
        and not broker.dynamic.values("min.insync.replicas")
        and not replicas.has_seen_peers
        and all(set(ids) == {replicas.me} for topic in broker.topics for ids in topic.replicas)
    )


def warn_of_single_replica(broker: BrokerState, topic: KafkaTopic, now: Instant) -> None:
    """Warn when a cluster of one broker creates a topic below `min.insync.replicas`."""
    if len(topic.replicas[0]) < _replicas_needed(broker, topic):
        message = (
            f"topic {topic.name!r} has one replica until a second broker joins, and acks=all waits"
            " for that replica only; set --topic-config min.insync.replicas=2 to refuse such"
            " topics, or --replication 1 to accept them"
        )
        broker.warnings.add("single replica", message, now)


def of_the_cluster(broker: BrokerState, name: str) -> Refusal | None:
    """Refuse a client's change to an internal topic, which could lose the coordinators' state."""
    topic = broker.topics.get(name)
    if not (name in INTERNAL_TOPICS if topic is None else topic.is_internal):
        return None
    return Refusal(ErrorCode.INVALID_TOPIC_EXCEPTION, f"{name} is an internal topic")


def made_by_itself(broker: BrokerState, name: str, now: Instant) -> KafkaTopic | Refusal:
    """Auto-create a topic.

    In a cluster this only starts the creation, and returns an error that makes the client retry.
    """
    replicas = broker.replicas
    if replicas is None and name in INTERNAL_TOPICS:
        if name in broker.internal:
            broker.internal[name].open_standalone(now)
        return broker.topics.get(name) or Refusal(ErrorCode.LEADER_NOT_AVAILABLE, "not created yet")
    if replicas is None:
        made = broker.topics.create(name, -1, {})
        if isinstance(made, KafkaTopic):
            broker.open_partitions(made, now)
        return made
    partitions, configs = -1, dict[str, str]()
    if name in INTERNAL_TOPICS:
        partitions, configs = broker.settings.group_partitions, INTERNAL_CONFIGS
    checked = broker.topics.create(name, partitions, configs, dry_run=True)
    if isinstance(checked, Refusal):
        return checked
    topic = with_replicas(broker, checked, -1)
    if isinstance(topic, Refusal):
        broker.warnings.add("auto-create", f"cannot auto-create a topic: {topic.message}", now)
        return topic
    if name not in replicas.creating:
        warn_of_single_replica(broker, topic, now)
        replicas.creating.add(name)
        replicas.make(topic, lambda _: replicas.creating.discard(name))
    return Refusal(ErrorCode.LEADER_NOT_AVAILABLE, "the topic is being created")
