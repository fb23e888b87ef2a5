"""Makes an idempotent producer retry a refused batch before a later one is accepted.

A log accepts any sequence number from an unknown producer, which may be new or expired. Clients
pipeline their requests. Suppose the first is refused, because there is no leader yet or the replica
is not open, and the second is accepted a moment later. The client would rightly conclude that the
first is stored too, and that batch would be lost.
"""

from struct import Struct
from typing import TypeAlias

from orderwire.base import NS_PER_S, Instant
from orderwire.broker.log import PartitionLog
from orderwire.kafka.parts import Buffer

REFUSED_MAX = 10_000
"""The most producers that are remembered. The oldest is dropped first."""
PATIENCE_NS = 60 * NS_PER_S
"""A client that has sent only later batches for this long has abandoned the refused one."""
_PRODUCER_FIELDS = Struct(">qhi")
_PRODUCER_FIELDS_AT = 43
Topic: TypeAlias = bytes | str
"""The topic id or, for a topic that is not known here yet, the name or id in the request."""
Batch = tuple[int, int, int]
"""Producer id, epoch, first sequence."""


class RefusedProducers:
    """The refused batches that one broker expects again, for all partitions."""

    def __init__(self) -> None:
        self._expected: dict[tuple[Topic, int, int], tuple[int, int]] = {}
        """The expected epoch and first sequence, by topic, partition and producer id."""
        self._skipping_since: dict[tuple[Topic, int, int], Instant] = {}
        """When each producer first sent a later batch instead."""

    @property
    def has_any(self) -> bool:
        """Whether any refused batch is still expected."""
        return bool(self._expected)

    @staticmethod
    def batch_of(records: Buffer) -> Batch | None:
        """Read the first batch's producer fields; None unless the producer is idempotent."""
        if len(records) < _PRODUCER_FIELDS_AT + _PRODUCER_FIELDS.size:
            return None
        producer_id, epoch, sequence = _PRODUCER_FIELDS.unpack_from(records, _PRODUCER_FIELDS_AT)
        return (producer_id, epoch, sequence) if producer_id >= 0 and sequence >= 0 else None

    def refused(self, topic: Topic, index: int, batch: Batch) -> None:
        """Record a refused batch, unless an earlier one of that producer and epoch is expected."""
        producer_id, epoch, sequence = batch
        key = topic, index, producer_id
        known = self._expected.get(key)
        if known is not None and known[0] == epoch:
            return
        self._forget(key)
        self._expected[key] = epoch, sequence
        while len(self._expected) > REFUSED_MAX:
            self._forget(next(iter(self._expected)))

    def absent(self, topic: Topic, index: int, records: Buffer | None) -> None:
        """Like `refused`, for encoded records, such as those for a partition that is not open."""
        batch = None if records is None else self.batch_of(records)
        if batch is not None:
            self.refused(topic, index, batch)

    def _forget(self, key: tuple[Topic, int, int]) -> None:
        self._expected.pop(key, None)
        self._skipping_since.pop(key, None)

    def is_too_early(
        self, topic: Topic, index: int, batch: Batch, log: PartitionLog, now: Instant
    ) -> bool:
        """Whether the producer must retry a refused batch before this one."""
        if not self._expected:
            return False
        producer_id, epoch, sequence = batch
        key = topic, index, producer_id
        known = self._expected.get(key)
        if known is None:
            return False
        # The log checks the sequences of a producer that it knows. A new epoch restarts them.
        if sequence in (0, known[1]) or epoch != known[0] or producer_id in log.producers:
            self._forget(key)
            return False
        if now - self._skipping_since.setdefault(key, now) > PATIENCE_NS:
            self._forget(key)
            return False
        return True
