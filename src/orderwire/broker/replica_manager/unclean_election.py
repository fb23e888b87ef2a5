"""Unclean leader election: replaces an ISR that is permanently lost by one replica. [S004:4.8]

The most recent log wins, among those that hold every record which a candidate knows to be
committed. The winner keeps its whole log. Before it serves clients, it records that anything
committed above its high watermark may be lost. As in Kafka, an operator or the topic's
configuration must request this.
"""

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from itertools import product
from typing import NamedTuple

from orderwire.broker.log import PartitionLog, Refused
from orderwire.broker.metadata.cluster import UNREACHABLE, Done, Question
from orderwire.broker.metadata.topic_config import Refusal
from orderwire.broker.metadata.topics import KafkaTopic
from orderwire.broker.partitions import Partition
from orderwire.broker.ports import (
    LocalReplicas,
    PartitionLookup,
)
from orderwire.broker.replication.effects import Replace
from orderwire.broker.replication.view import BrokerId, PartitionView
from orderwire.kafka.error_codes import ErrorCode

_Query = tuple[Question, int]
_LAST_EPOCH, _LOG_END = (Question.EPOCH, 0), (Question.LOG_END, 0)
_HIGH_WATERMARK = Question.LOG_END, 1
_NOT_OPEN = Refused(ErrorCode.REPLICA_NOT_AVAILABLE, "this broker's replica is not open")
_RESTORING = Refused(ErrorCode.OFFSET_NOT_AVAILABLE, "restoring a quarantined log; try again")
_OPENING = Refused(ErrorCode.OFFSET_NOT_AVAILABLE, "still opening its log; try again")
_WORTH_WAITING = (
    (_RESTORING, _RESTORING.message),
    (_OPENING, _OPENING.message),
    (UNREACHABLE, "registered but unreachable; try again, or stop it to elect without its log"),
)
"""The responses of a candidate that may have the best log, and the report for the operator."""


class LogState(NamedTuple):
    """A candidate's log. The greater one is more recent."""

    epoch: int
    """Of the last batch. It ranks first, because a later leader may have discarded a tail."""
    end: int
    high_watermark: int
    """Negative if the broker does not report it; see `Question.LOG_END`."""


def contenders(logs: Mapping[BrokerId, LogState]) -> list[BrokerId]:
    """Return the candidates that may win, most recent log first.

    The last one has the highest high watermark. The others are at least as long as that.
    """
    ranked = sorted(logs, key=logs.__getitem__, reverse=True)
    informed = max(ranked, key=lambda each: logs[each].high_watermark)
    committed = logs[informed].high_watermark
    return [each for each in ranked[: ranked.index(informed) + 1] if logs[each].end >= committed]


def winner(epochs: Mapping[BrokerId, int]) -> BrokerId:
    """Return the first of the `contenders` that has the committed records of the last one.

    `epochs` has each one's `epoch_before` the highest high watermark. Logs with one epoch at an
    offset agree up to it. A later log need not: active-standby commits an earlier epoch's records
    without a batch of its own, so a leader in between may have written others at these offsets.
    """
    committed = list(epochs.values())[-1]
    return next(
        each for each, epoch in epochs.items() if epoch == committed or min(epoch, committed) < 0
    )


def epoch_before(log: PartitionLog, offset: int) -> int:
    """Return the epoch of the record before an offset, or −1 if it has been deleted."""
    return log.epochs.at(offset - 1) if offset > log.start_offset else -1


def put_in_place(
    broker: PartitionLookup, topic: KafkaTopic, index: int, done: Done, *, waits: bool = True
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
    replicas: LocalReplicas, topic_id: bytes, index: int, question: Question, value: int = 0
) -> int | Refused:
    """Return `standing` for this broker's replica, which need not be open."""
    partition = replicas.found(topic_id, index)
    if partition is not None:
        return standing(partition, question, value)
    return _OPENING if replicas.will_open(topic_id, index) else _NOT_OPEN


def standing(partition: Partition, question: Question, value: int = 0) -> int | Refused:
    """Return a replica's response to `Question.EPOCH` or `Question.LOG_END`."""
    replica = partition.replica
    if replica is None or replica.view is None or partition.given_up:
        return _NOT_OPEN
    if has_later_quarantined_log(partition):
        return _RESTORING
    if question is Question.LOG_END:
        return -1 - replica.high_watermark if value else replica.log.end_offset
    if value:
        return epoch_before(replica.log, value)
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
    """One unclean election: queries the candidates' logs, and replaces the ISR by the best."""

    def __init__(
        self,
        replicas: LocalReplicas,
        topic: KafkaTopic,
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
        self._responses: dict[tuple[BrokerId, _Query], int | Refused] = {}

    def begin(self) -> None:
        """Query each candidate's `LogState`."""
        self._query(self._candidates, (_LAST_EPOCH, _LOG_END, _HIGH_WATERMARK), self._compare)

    def _query(
        self, brokers: Iterable[BrokerId], queries: Iterable[_Query], then: Callable[[], None]
    ) -> None:
        """Add the brokers' responses to `_responses`, and call `then` after the last."""
        replicas, topic, index = self._replicas, self._topic, self._index
        pending = list(product(brokers, queries))

        def on_response(one: BrokerId, query: _Query, result: int | Refused) -> None:
            self._responses[one, query] = result
            pending.remove((one, query))
            if not pending:
                then()

        for one, query in list(pending):
            question, value = query
            done = partial(on_response, one, query)
            if one == replicas.me:
                done(log_state(replicas, topic.topic_id, index, question, value))
            else:
                replicas.cluster.ask(one, question, topic, index, value, done)

    def _compare(self) -> None:
        logs = self._logs()
        if isinstance(logs, Refusal):
            self._done(logs)
            return
        ranked = contenders(logs)
        if len(ranked) == 1 or logs[ranked[0]].high_watermark < 0:
            self._replace(ranked[0])
            return
        ranked = [each for each in ranked if logs[each].high_watermark >= 0]
        query = Question.EPOCH, logs[ranked[-1]].high_watermark
        self._query(ranked, [query], partial(self._decide, ranked, query))

    def _logs(self) -> dict[BrokerId, LogState] | Refusal:
        """Return the logs of the candidates that are open, or the reason to hold no election."""
        logs = {}
        for one in self._candidates:
            responses = [self._responses[one, q] for q in (_LAST_EPOCH, _LOG_END, _HIGH_WATERMARK)]
            for response, state in _WORTH_WAITING:
                if response in responses:
                    return self._refusal(f"broker {one} is {state}")
            numbers = [each for each in responses if not isinstance(each, Refused)]
            if len(numbers) < len(responses):
                if one not in self._view.isr:
                    continue
                return self._refusal(
                    f"broker {one} is alive and in sync, but has not reported its log state"
                )
            epoch, end, watermark = numbers
            if one in self._view.isr and epoch >= -1:
                message = f"broker {one} is in sync and has all committed records"
                return Refusal(ErrorCode.ELECTION_NOT_NEEDED, message)
            logs[one] = LogState(epoch if epoch >= -1 else -3 - epoch, end, max(-1 - watermark, -1))
        return logs or self._refusal("no replica is open")

    def _decide(self, ranked: list[BrokerId], query: _Query) -> None:
        epochs = {}
        for one in ranked:
            epoch = self._responses[one, query]
            if isinstance(epoch, Refused):
                self._done(self._refusal(f"broker {one} has stopped responding; try again"))
                return
            epochs[one] = epoch
        self._replace(winner(epochs))

    def _refusal(self, reason: str) -> Refusal:
        return _no_eligible_leader(self._topic, self._index, reason)

    def _replace(self, member: BrokerId) -> None:
        view, topic, index = self._view, self._topic, self._index
        if self._waits:
            self._replicas.when(topic, index, _has_leader, self._done)
        replacement = Replace(member, view.version, view.epoch)
        self._replicas.cluster.carry_out(topic, index, replacement)


def _has_leader(view: PartitionView) -> bool:
    return view.original is not None


def _no_eligible_leader(topic: KafkaTopic, index: int, reason: str) -> Refusal:
    message = f"{topic.name}-{index}: {reason}"
    return Refusal(ErrorCode.ELIGIBLE_LEADERS_NOT_AVAILABLE, message)
