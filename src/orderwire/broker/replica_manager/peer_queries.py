"""Requests between brokers about a partition, outside the replication protocols."""

import heapq
from typing import Protocol

from orderwire.base import NS_PER_MS, NS_PER_S, Instant
from orderwire.broker.log import Refused
from orderwire.broker.metadata.cluster import Question, Told
from orderwire.broker.partitions import Partition
from orderwire.broker.ports import (
    LocalReplicas,
    PartitionOwner,
)
from orderwire.broker.replica_manager.lane_ranks import LaneRanks
from orderwire.broker.replica_manager.metadata_wait import Named, Settling
from orderwire.broker.replica_manager.unclean_election import log_state
from orderwire.broker.replication.replica import NOT_LEADER
from orderwire.kafka.error_codes import ErrorCode

ASK_AGAIN_NS = 25 * NS_PER_MS
"""The retry interval for a member that has not confirmed a new log start offset."""
SPREAD_MAX_NS = 60 * NS_PER_S
"""The longest wait for all members to confirm it."""
_LEADER_REQUESTS = (Question.DELETE_RECORDS, Question.END, Question.HAND_OVER)
_TIMED_OUT = Refused(
    ErrorCode.REQUEST_TIMED_OUT, "timed out waiting for all replicas to acknowledge"
)


class _StartPropagation:
    """A new log start offset that is being propagated to the in-sync replicas."""

    __slots__ = ("asked_at", "done", "knowing", "partition", "start", "until", "waiting")

    def __init__(self, partition: Partition, start: int, done: Told, until: Instant) -> None:
        self.partition = partition
        self.start = start
        self.done = done
        self.until = until
        self.knowing: set[int] = set()
        """The members that have confirmed it. That is final, since a log's start only grows."""
        self.waiting = 0
        """The number of requests in flight."""
        self.asked_at = Instant(0)


class QuestionsOwner(LocalReplicas, Protocol):
    """The local replicas, and the means to wait for a metadata update."""

    settling: Settling
    ranks: LaneRanks

    def is_confirmed(self, partition: Partition) -> bool:
        """Whether no unknown leader can exist."""


class Questions:
    """Sends and serves inter-broker requests; see `Question`."""

    def __init__(self, broker: PartitionOwner, replicas: QuestionsOwner) -> None:
        self._broker = broker
        self._replicas = replicas
        self._retries: list[tuple[Instant, int, _StartPropagation]] = []
        self._count = 0

    # -- incoming requests ------------------------------------------------------------------

    def answer(
        self, question: Question, topic_id: bytes, index: int, value: int, done: Told, now: Instant
    ) -> None:
        """Serve another broker's request. One for the leader first waits for a pending election."""
        if question in (Question.KNOWN_RANK, Question.ALLOCATE_RANK):
            ranks = self._replicas.ranks
            find = ranks.known if question is Question.KNOWN_RANK else ranks.allocate
            done(find(topic_id, value))
            return
        if question in (Question.EPOCH, Question.LOG_END):
            done(log_state(self._replicas, topic_id, index, question, value))
            return
        if question in _LEADER_REQUESTS:

            def resume(then: Instant) -> None:
                self._respond(question, topic_id, index, value, done, then)

            if self._replicas.settling.wait([Named(topic_id, (index,))], resume, now):
                return
        self._respond(question, topic_id, index, value, done, now)

    def _respond(
        self, question: Question, topic_id: bytes, index: int, value: int, done: Told, now: Instant
    ) -> None:
        partition = self._replicas.found(topic_id, index)
        if partition is None:
            done(Refused(ErrorCode.NOT_LEADER_OR_FOLLOWER, "this broker has no such replica"))
            return
        match question:
            case Question.DELETE_RECORDS:
                self.delete_records(partition, value, done, now)
            case Question.END:
                done(self._assigned_end(partition))
            case Question.START:
                done(partition.log.start_offset)
            case Question.HAND_OVER:
                done(self.hand_over(partition, now) or 0)

    def _assigned_end(self, partition: Partition) -> int | Refused:
        """Return the next offset to assign, if this broker is the confirmed leader."""
        replicas, replica = self._replicas, partition.replica
        if (
            replica is None
            or not replica.takes_produce
            or not replicas.is_original(partition)
            or not replicas.is_confirmed(partition)
        ):
            return NOT_LEADER
        return replica.assigned_end

    def hand_over(self, partition: Partition, now: Instant) -> Refused | None:
        """As leader, start a transfer to the preferred replica, or return why it is refused."""
        replicas, replica = self._replicas, partition.replica
        if replica is None or replica.view is None or not replicas.is_original(partition):
            return NOT_LEADER
        preferred = replica.view.preferred
        if preferred is None or preferred == replicas.me:
            return Refused(
                ErrorCode.ELECTION_NOT_NEEDED, "the preferred replica is already the leader"
            )
        if preferred not in replica.view.isr or not replicas.reaches(preferred):
            message = f"broker {preferred} is out of sync or unreachable"
            return Refused(ErrorCode.PREFERRED_LEADER_NOT_AVAILABLE, message)
        if not replicas.cluster.is_sure():
            message = "no leader can be elected without ZooKeeper; retry when it is available"
            return Refused(ErrorCode.PREFERRED_LEADER_NOT_AVAILABLE, message)
        replicas.carry_out(partition, replica.hand_over(preferred, now), now)
        return None

    # -- outgoing requests ------------------------------------------------------------------

    def end_of(self, partition: Partition, done: Told, now: Instant) -> None:
        """Request the log end offset from a partition's leader, once a leader is known."""
        named = [Named(partition.topic_id, (partition.index,))]
        if not self._replicas.settling.wait(named, lambda _: self._end_of(partition, done), now):
            self._end_of(partition, done)

    def _end_of(self, partition: Partition, done: Told) -> None:
        replica = partition.replica
        leader = None if replica is None or replica.view is None else replica.view.original
        if leader is None or leader == self._replicas.me:
            done(NOT_LEADER)
        else:
            cluster = self._replicas.cluster
            cluster.ask(leader, Question.END, partition.of, partition.index, 0, done)

    # -- a new log start --------------------------------------------------------------------

    def delete_records(self, partition: Partition, before: int, done: Told, now: Instant) -> None:
        """As leader, delete the records below an offset.

        `done` is called when every live in-sync replica has deleted them too, so that a later
        leader does not serve them again.
        """
        broker, offset = self._broker, partition.high_watermark if before == -1 else before

        def delete(later: Instant) -> None:
            result: int | Refused = NOT_LEADER
            if broker.has(partition):
                result = broker.delete_records(partition, offset, later)
            if isinstance(result, Refused):
                done(result)
            else:
                until = Instant(later + SPREAD_MAX_NS)
                self._propagate_start(_StartPropagation(partition, result, done, until), later)

        broker.store_start(partition, offset, delete, now)

    def _propagate_start(self, propagation: _StartPropagation, now: Instant) -> None:
        """Query the unconfirmed members. The new start precedes the query on each connection."""
        partition = propagation.partition
        replicas = self._replicas
        if not (self._broker.has(partition) and replicas.is_original(partition)):
            propagation.done(NOT_LEADER)
            return
        members = [
            member
            for member in replicas.readers(partition)
            if member != replicas.me and member not in propagation.knowing
        ]
        if not members:
            propagation.done(propagation.start)
            return
        if now >= propagation.until:
            propagation.done(_TIMED_OUT)
            return
        propagation.asked_at = now
        propagation.waiting = len(members)
        for member in members:

            def responded(result: int | Refused, member: int = member) -> None:
                propagation.waiting -= 1
                if isinstance(result, int) and result >= propagation.start:
                    propagation.knowing.add(member)
                if not propagation.waiting:
                    self._finish_or_retry(propagation)

            replicas.cluster.ask(
                member, Question.START, partition.of, partition.index, 0, responded
            )

    def _finish_or_retry(self, propagation: _StartPropagation) -> None:
        members = self._replicas.readers(propagation.partition)
        if all(one in propagation.knowing for one in members if one != self._replicas.me):
            propagation.done(propagation.start)
            return
        self._count += 1
        due = Instant(propagation.asked_at + ASK_AGAIN_NS)
        heapq.heappush(self._retries, (due, self._count, propagation))

    def next_deadline(self) -> Instant | None:
        """When `wake` is next due."""
        return self._retries[0][0] if self._retries else None

    def wake(self, now: Instant) -> None:
        """Send the new start again, and query the members that have not confirmed it."""
        due = []
        while self._retries and self._retries[0][0] <= now:
            due.append(heapq.heappop(self._retries)[2])
        for propagation in due:
            partition = propagation.partition
            if partition.replica is not None and self._broker.has(partition):
                effects = partition.replica.start_moved(now)
                self._replicas.carry_out(partition, effects, now)
            self._propagate_start(propagation, now)
