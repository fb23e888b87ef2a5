"""Offsets that were committed in transactions that are still open."""

from collections.abc import Collection, Iterable, Iterator

from orderwire.base import NS_PER_S, Instant
from orderwire.broker.consumer_groups.group_model import (
    GroupEffects,
    OffsetRecord,
    PendingOffset,
    PendingRecord,
    Persist,
    ProducerRecord,
)
from orderwire.kafka.error_codes import ErrorCode

PRODUCER_RETENTION_NS = 86_400 * NS_PER_S
"""How long a producer's epochs are remembered after they last changed."""


class PendingOffsets:
    """The pending offsets of one coordinator's groups. Of two commits the later request wins."""

    def __init__(self) -> None:
        self.groups: dict[str, dict[tuple[str, int], tuple[PendingOffset, ...]]] = {}
        """By group and partition, oldest first."""
        self.producers: dict[int, ProducerRecord] = {}
        self._open: dict[int, set[tuple[str, str, int]]] = {}
        """Where each producer has pending offsets."""

    def open_transactions(self) -> list[ProducerRecord]:
        """Return the producers with pending offsets."""
        return [each for key, each in self.producers.items() if key in self._open]

    def epoch_error(self, producer_id: int, epoch: int, coordinator_epoch: int = -1) -> ErrorCode:
        """Return why a producer or its coordinator is fenced, or NONE."""
        known = self.producers.get(producer_id)
        if known is not None and epoch < known.epoch:
            return ErrorCode.INVALID_PRODUCER_EPOCH
        if known is not None and 0 <= coordinator_epoch < known.coordinator_epoch:
            return ErrorCode.TRANSACTION_COORDINATOR_FENCED
        return ErrorCode.NONE

    def add(self, group_id: str, key: tuple[str, int], new: PendingOffset) -> GroupEffects:
        """Store a producer's offset."""
        before = self.groups.get(group_id, {}).get(key, ())
        others = (each for each in before if each.producer_id != new.producer_id)
        effects = self._advance(new.producer_id, new.epoch, -1, new.committed.committed_at)
        return [*effects, self._set(group_id, key, (*others, new))]

    def drop(self, group_id: str, keys: Iterable[tuple[str, int]]) -> GroupEffects:
        """Discard what is pending for partitions whose offsets are overwritten or deleted."""
        pending = self.groups.get(group_id, ())
        return [self._set(group_id, key, ()) for key in [each for each in keys if each in pending]]

    def drop_topics(self, topics: Collection[str]) -> GroupEffects:
        """Discard what is pending for deleted topics."""
        gone = [(group, key) for group, keys in self.groups.items() for key in keys]
        return [self._set(group_id, key, ()) for group_id, key in gone if key[0] in topics]

    def end(
        self, producer_id: int, epoch: int, coordinator_epoch: int, now: Instant, *, commit: bool
    ) -> tuple[list[OffsetRecord], GroupEffects]:
        """Apply a marker. Return the offsets to store, and the effects that must follow them."""
        offsets = []
        effects = self._advance(producer_id, epoch, coordinator_epoch, now)
        for group_id, topic, index in sorted(self._open.get(producer_id, ())):
            pending = self.groups[group_id][topic, index]
            at = [each.producer_id for each in pending].index(producer_id)
            if commit:
                offsets.append(OffsetRecord(group_id, topic, index, pending[at].committed))
            left = (*(() if commit else pending[:at]), *pending[at + 1 :])
            effects.append(self._set(group_id, (topic, index), left))
        return offsets, effects

    def expire(self, now: Instant) -> None:
        """Forget the epochs of old producers."""
        for producer_id, known in list(self.producers.items()):
            if known.since + PRODUCER_RETENTION_NS <= now and producer_id not in self._open:
                del self.producers[producer_id]

    def replay(self, record: PendingRecord) -> None:
        """Replace what is pending for one partition."""
        group_id, key = record.group_id, (record.topic, record.partition)
        of_group = self.groups.setdefault(group_id, {})
        for each in of_group.pop(key, ()):
            self._open[each.producer_id].remove((group_id, *key))
            if not self._open[each.producer_id]:
                del self._open[each.producer_id]
        for each in record.pending:
            self._open.setdefault(each.producer_id, set()).add((group_id, *key))
        if record.pending:
            of_group[key] = record.pending
        elif not of_group:
            del self.groups[group_id]

    def records_of(self, group_id: str) -> Iterator[PendingRecord | ProducerRecord]:
        """Yield a group's part of a snapshot. The producers belong to the empty group id."""
        if not group_id:
            yield from self.producers.values()
        for key, pending in self.groups.get(group_id, {}).items():
            yield PendingRecord(group_id, *key, pending)

    def _set(
        self, group_id: str, key: tuple[str, int], pending: tuple[PendingOffset, ...]
    ) -> Persist:
        record = PendingRecord(group_id, *key, pending)
        self.replay(record)
        return Persist(record)

    def _advance(
        self, producer_id: int, epoch: int, coordinator_epoch: int, now: Instant
    ) -> GroupEffects:
        known = self.producers.get(producer_id)
        if known is not None:
            if epoch == known.epoch and coordinator_epoch <= known.coordinator_epoch:
                return []
            coordinator_epoch = max(coordinator_epoch, known.coordinator_epoch)
        self.producers[producer_id] = ProducerRecord(producer_id, epoch, coordinator_epoch, now)
        return [Persist(self.producers[producer_id])]
