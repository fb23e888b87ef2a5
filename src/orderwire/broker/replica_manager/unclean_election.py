"""Unclean leader election: replaces an ISR that is permanently lost by one replica. [S004:4.8]

The replica with the most recent log is chosen. Committed records beyond its high watermark are
lost, except those in its log, and it records the loss before it serves clients. As in Kafka, an
operator or the topic's configuration must request this.
"""

from functools import partial
from itertools import product

from orderwire.broker.error_codes import ErrorCode
from orderwire.broker.log import Refused
from orderwire.broker.metadata.cluster import Done, Question
from orderwire.broker.metadata.topic_config import Refusal
from orderwire.broker.metadata.topics import Topic
from orderwire.broker.partitions import Partition
from orderwire.broker.ports import (
    LocalReplicas,
    PartitionLookup,
)
from orderwire.broker.replication.effects import Replace
from orderwire.broker.replication.view import BrokerId, PartitionView

_QUESTIONS = (Question.EPOCH, Question.LOG_END)
_NOT_OPEN = Refused(ErrorCode.REPLICA_NOT_AVAILABLE, "this broker's replica is not open")
_RESTORING = Refused(ErrorCode.OFFSET_NOT_AVAILABLE, "restoring a quarantined log; try again")
_OPENING = Refused(ErrorCode.OFFSET_NOT_AVAILABLE, "still opening its log; try again")


def put_in_place(
    broker: PartitionLookup, topic: Topic, index: int, done: Done, *, waits: bool = True
) -> None:
    """Hold an unclean election. With `waits`, call `done` once the partition has a leader.

    It is refused if there is a leader, a clean election is possible, or no candidate is alive.
    """
    replicas = broker.replicas
    view = None if replicas is None else replicas.cluster.view(topic, index)
    if replicas is None or (view is not None and view.original is not None):
        done(Refusal(ErrorCode.ELECTION_NOT_NEEDED, "the partition already has a leader"))
        return
    alive = {one.broker_id for one in replicas.cluster.brokers()}
    candidates = [] if view is None else [each for each in view.replicas if each in alive]
    if view is None or not candidates:
        done(_no_eligible_leader(topic, index, "all replicas are offline"))
        return
    _Election(replicas, topic, index, view, candidates, done, waits=waits).begin()


def log_state(
    replicas: LocalReplicas, topic_id: bytes, index: int, question: Question
) -> int | Refused:
    """Return `standing` for this broker's replica, which need not be open."""
    partition = replicas.found(topic_id, index)
    if partition is not None:
        return standing(partition, question)
    return _OPENING if replicas.will_open(topic_id, index) else _NOT_OPEN


def standing(partition: Partition, question: Question) -> int | Refused:
    """Return a replica's response to `Question.EPOCH` or `Question.LOG_END`.

    Logs are compared by the epoch of their last batch first and by their end offset second, because
    a later leader may have discarded the tail of an earlier epoch.
    """
    replica = partition.replica
    if replica is None or replica.view is None or partition.given_up:
        return _NOT_OPEN
    if has_later_quarantined_log(partition):
        return _RESTORING
    if question is Question.LOG_END:
        return replica.log.end_offset
    epoch = replica.log.epochs.latest
    return -3 - epoch if replica.is_blank else epoch


def has_later_quarantined_log(partition: Partition) -> bool:
    """Whether a replica has not finished copying the log that it quarantined."""
    log, replica = partition.log, partition.replica
    if (
        log.quarantined is None
        or replica is None
        or (replica.serves_fetch and not replica.is_blank)
    ):
        return False
    return log.quarantined > (log.epochs.latest, log.end_offset)


class _Election:
    """One unclean election: queries every candidate's log, and chooses the most recent."""

    def __init__(
        self,
        replicas: LocalReplicas,
        topic: Topic,
        index: int,
        view: PartitionView,
        candidates: list[BrokerId],
        done: Done,
        *,
        waits: bool,
    ) -> None:
        self._replicas = replicas
        self._topic = topic
        self._index = index
        self._view = view
        """The view before the queries. If it has changed since, the ISR is not replaced."""
        self._candidates = candidates
        self._done = done
        self._waits = waits
        self._responses: dict[tuple[BrokerId, Question], int | Refused] = {}

    def begin(self) -> None:
        """Query each candidate for its last epoch and its end offset."""
        replicas, topic, index = self._replicas, self._topic, self._index
        for one, question in product(self._candidates, _QUESTIONS):
            if one == replicas.me:
                self._answered(one, question, log_state(replicas, topic.topic_id, index, question))
            else:
                answered = partial(self._answered, one, question)
                replicas.cluster.ask(one, question, topic, index, 0, answered)

    def _answered(self, candidate: BrokerId, question: Question, result: int | Refused) -> None:
        self._responses[candidate, question] = result
        if len(self._responses) == len(self._candidates) * len(_QUESTIONS):
            self._decide()

    def _decide(self) -> None:
        view, topic, index = self._view, self._topic, self._index
        best: tuple[tuple[int, int], BrokerId] | None = None
        for one in self._candidates:
            epoch, end = (self._responses[one, question] for question in _QUESTIONS)
            for busy in (_RESTORING, _OPENING):  # Its log may be the most recent.
                if busy in (epoch, end):
                    self._done(_no_eligible_leader(topic, index, f"broker {one} is {busy.message}"))
                    return
            if isinstance(epoch, Refused) or isinstance(end, Refused):
                if one not in view.isr:
                    continue
                reason = f"broker {one} is alive and in sync, but has not reported its log state"
                self._done(_no_eligible_leader(topic, index, reason))
                return
            if one in view.isr and epoch >= -1:
                message = f"broker {one} is in sync and has all committed records"
                self._done(Refusal(ErrorCode.ELECTION_NOT_NEEDED, message))
                return
            log = (epoch if epoch >= -1 else -3 - epoch, end)
            if best is None or log > best[0]:
                best = log, one
        if best is None:
            self._done(_no_eligible_leader(topic, index, "no replica is open"))
            return
        if self._waits:
            self._replicas.when(topic, index, _has_leader, self._done)
        replacement = Replace(best[1], view.version, view.epoch)
        self._replicas.cluster.carry_out(topic, index, replacement)


def _has_leader(view: PartitionView) -> bool:
    return view.original is not None


def _no_eligible_leader(topic: Topic, index: int, reason: str) -> Refusal:
    message = f"{topic.name}-{index}: {reason}"
    return Refusal(ErrorCode.ELIGIBLE_LEADERS_NOT_AVAILABLE, message)
