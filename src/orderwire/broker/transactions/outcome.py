"""Derives the outcome of an open transaction, whose record is lost, from its producer's markers.

A producer has one transaction at a time, and its next one begins only after every marker of the
last is written. Only its latest marker can therefore belong to the open transaction. If none does,
no partition has committed it, and an abort is atomic.

Markers carry the time of their decision. The coordinator makes that rise for each transactional
id, so it identifies the transaction without comparing the clocks of different brokers.
"""

from collections.abc import Sequence

import msgspec

from orderwire.broker.log.transactions import TransactionalProducer
from orderwire.broker.transactions.model import (
    CLOCK_STEP_MAX_MS,
    TopicPartition,
    Transaction,
    TxnState,
)

_RECORDS_TO_NEXT = {TxnState.ONGOING: 3, TxnState.PREPARE_COMMIT: 2, TxnState.PREPARE_ABORT: 2}
"""The records that lead from a state to the next transaction: decision, completion and start."""


class LastKnown(msgspec.Struct, frozen=True, array_like=True):
    """The last record of a producer's transactional id that the coordinator has."""

    transaction: Transaction
    lost_records: int = 0
    """At most this many later ones are lost."""


class ProducerStatus(msgspec.Struct, frozen=True, array_like=True):
    """What a partition's leader knows of the producer."""

    partition: TopicPartition
    producer: TransactionalProducer
    has_markers: bool = True
    """False for the offsets topic, which stores none. It gets a commit last, so it needs none."""

    @property
    def is_open(self) -> bool:
        """Whether the producer's transaction has no marker here yet."""
        return self.producer.first_offset >= 0


def latest_marker_ms(partitions: Sequence[ProducerStatus]) -> int:
    """Return the decision time of the producer's latest marker, or −1."""
    return max((each.producer.marker_ms for each in partitions), default=-1)


def was_committed(
    partitions: Sequence[ProducerStatus], known: LastKnown | None, now_ms: int
) -> bool | None:
    """Return whether to commit the open transaction; None if the markers do not tell.

    `partitions` must be all that know the producer.
    """
    ended_ms = -1 if known is None else known.transaction.ended_ms
    unmarked = [each for each in partitions if each.is_open]
    is_same = known is not None and _is_still_open(known, unmarked)
    if is_same and known is not None and known.transaction.state is not TxnState.ONGOING:
        return known.transaction.state is TxnState.PREPARE_COMMIT
    latest = max((each.producer for each in partitions), key=lambda it: (it.marker_ms, it.epoch))
    if latest.marker_ms <= ended_ms or not latest.committed:
        return False
    if any(
        each.producer.marker_ms == latest.marker_ms or each.producer.epoch > latest.epoch
        for each in unmarked
    ):
        return False  # The open transaction began after that commit.
    if latest.marker_ms > now_ms + CLOCK_STEP_MAX_MS:
        return None  # The clock has gone back, so the marker may be an earlier transaction's.
    if is_same or all(each.producer.epoch + 1 == latest.epoch for each in unmarked):
        return True  # In version 2, a transaction's markers have the epoch after its own.
    return None


def _is_still_open(known: LastKnown, unmarked: Sequence[ProducerStatus]) -> bool:
    """Whether the open transaction is certainly that of the last known record."""
    transaction = known.transaction
    if transaction.state not in _RECORDS_TO_NEXT:
        return False
    return known.lost_records < _RECORDS_TO_NEXT[transaction.state] or any(
        each.has_markers
        and each.partition in transaction.partitions
        and each.producer.marker_ms <= transaction.ended_ms
        for each in unmarked
    )
