"""The transaction coordinator's rules, as a state machine without I/O.

Its owner persists `take_changes` in order, and responds only when they are durable. For a durable
change to a prepared state it writes the markers and then calls `complete`.

| State | Event | Next state |
|---|---|---|
| None, Empty, Complete | InitProducerId | Empty, in the next epoch |
| Empty, Complete, Ongoing | A partition is added | Ongoing |
| Ongoing | EndTxn | PrepareCommit or PrepareAbort; in version 2, in the next epoch |
| Empty, Complete | EndTxn of version 2 that aborts | CompleteAbort, in the next epoch |
| Ongoing | Timeout, InitProducerId | PrepareAbort, in the next epoch |
| Prepare | Every marker is committed | CompleteCommit or CompleteAbort |

Produce from version 12, TxnOffsetCommit 5 and EndTxn 5 select version 2 of KIP-890. A partition's
leader then adds the partition when it verifies the first write, and a producer can abort and
continue after a timeout. An id whose epochs are exhausted gets a new producer id.
"""

from collections import OrderedDict
from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from orderwire.base import NS_PER_MS, Instant
from orderwire.broker.retention_clock import RetentionClock
from orderwire.broker.transactions.model import (
    EPOCH_MAX,
    ID_CHARACTERS_MAX,
    PREPARED,
    Producer,
    TopicPartition,
    Transaction,
    TransactionCounters,
    TransactionSettings,
    TxnState,
)
from orderwire.kafka.error_codes import ErrorCode

_CHECK_INTERVAL_MS = 100
"""Least time between two searches for timeouts."""
_EXPIRED_PER_CHECK_MAX = 1_000


class TransactionCoordinator:
    """The transactional ids of one shard."""

    def __init__(
        self,
        settings: TransactionSettings,
        counters: TransactionCounters,
        clock: RetentionClock | None = None,
    ) -> None:
        self._clock = clock or RetentionClock()
        self._settings = settings
        self._counters = counters
        self.active: dict[str, Transaction] = {}
        """Ongoing and prepared transactions."""
        self._idle: OrderedDict[str, Transaction] = OrderedDict()
        """The other ids, least recently used first."""
        self._changes: list[tuple[str, Transaction | None]] = []
        """The changes that are applied here but not yet taken by the owner, oldest first."""
        self._check_ms: int | None = None

    def __iter__(self) -> Iterator[tuple[str, Transaction]]:
        yield from self.active.items()
        yield from self._idle.items()

    def get(self, key: str) -> Transaction | None:
        """Return the state of a transactional id."""
        return self.active.get(key) or self._idle.get(key)

    def take_changes(self) -> list[tuple[str, Transaction | None]]:
        """Return the new state of each id that changed; None deletes the id."""
        changes, self._changes = self._changes, []
        return changes

    def replay(self, key: str, transaction: Transaction | None) -> None:
        """Apply a change that is already persisted."""
        self.active.pop(key, None)
        self._idle.pop(key, None)
        if transaction is not None:
            is_active = transaction.state is TxnState.ONGOING or transaction.state in PREPARED
            (self.active if is_active else self._idle)[key] = transaction

    def start(self, now: Instant) -> None:
        """Finish a replay. A predecessor's clock must not postpone timeouts."""
        now_ms = now // NS_PER_MS
        for key, known in self.active.items():
            self.active[key] = replace(known, started_ms=min(known.started_ms, now_ms))
        self._idle = OrderedDict(sorted(self._idle.items(), key=lambda each: each[1].updated_ms))
        self._check_ms = now_ms

    def init_producer(
        self, key: str, timeout_ms: int, held: Producer | None, new_id: int | None, now: Instant
    ) -> Producer | ErrorCode | None:
        """Give an id's producer a new epoch, which fences all earlier ones.

        `held` is set when a producer bumps its own epoch. None means: call again with `new_id`.
        """
        if not 0 < len(key) <= ID_CHARACTERS_MAX:
            return ErrorCode.INVALID_REQUEST
        if not 0 < timeout_ms <= self._settings.timeout_max_ms:
            return ErrorCode.INVALID_TRANSACTION_TIMEOUT
        known = self.get(key)
        if known is not None:
            if held is not None and held not in (known.producer, known.previous):
                return ErrorCode.PRODUCER_FENCED
            if known.state in PREPARED:
                return ErrorCode.CONCURRENT_TRANSACTIONS
            if held is not None and held == known.previous and known.producer[1] <= EPOCH_MAX:
                return known.producer
            if known.state is TxnState.ONGOING:
                self._counters.fenced += 1
                self._fence(key, known, held, now)
                return ErrorCode.CONCURRENT_TRANSACTIONS
        if known is not None and known.producer[1] < EPOCH_MAX:
            producer = known.producer[0], known.producer[1] + 1
        elif new_id is None:
            return None
        else:
            producer = new_id, 0
        if known is None and len(self.active) + len(self._idle) >= self._settings.ids_max:
            if not self._idle:
                return ErrorCode.CONCURRENT_TRANSACTIONS
            self._change(next(iter(self._idle)), None)
        updated_ms = now // NS_PER_MS if known is None else known.next_update_ms(now // NS_PER_MS)
        self._change(key, Transaction(1, producer, timeout_ms, updated_ms, previous=held))
        return producer

    def add_partitions(
        self, key: str, producer: Producer, partitions: Iterable[TopicPartition], now: Instant
    ) -> ErrorCode:
        """Add partitions to the ongoing transaction, or begin one."""
        known = self._owned(key, producer)
        if isinstance(known, ErrorCode):
            return known
        if known.state in PREPARED:
            return ErrorCode.CONCURRENT_TRANSACTIONS
        merged = tuple(dict.fromkeys((*known.partitions, *partitions)))
        if merged != known.partitions:
            now_ms = now // NS_PER_MS
            started_ms = known.started_ms if known.state is TxnState.ONGOING else now_ms
            updated_ms = known.next_update_ms(now_ms)
            ongoing = Transaction(
                1, producer, known.timeout_ms, updated_ms, TxnState.ONGOING, started_ms, merged
            )
            self._change(key, ongoing)
        return ErrorCode.NONE

    def verify(
        self, key: str, producer: Producer, partitions: Iterable[TopicPartition]
    ) -> ErrorCode:
        """Check that a write to these partitions will be followed by a marker."""
        known = self._owned(key, producer)
        if isinstance(known, ErrorCode):
            return known
        if known.state is TxnState.ONGOING and set(known.partitions).issuperset(partitions):
            return ErrorCode.NONE
        return ErrorCode.INVALID_TXN_STATE

    def end(self, key: str, producer: Producer, *, commit: bool, now: Instant) -> ErrorCode:
        """Decide the ongoing transaction. Repeating the last decision succeeds."""
        known = self._owned(key, producer)
        if isinstance(known, ErrorCode):
            return known
        prepared = TxnState.PREPARE_COMMIT if commit else TxnState.PREPARE_ABORT
        if known.state is TxnState.ONGOING:
            decided_ms = known.next_update_ms(now // NS_PER_MS, decides=True)
            self._change(key, replace(known, state=prepared, updated_ms=decided_ms))
        elif known.state not in (prepared, _COMPLETED[prepared]):
            return ErrorCode.INVALID_TXN_STATE
        return ErrorCode.NONE

    def end_epoch(
        self, key: str, producer: Producer, new_id: int | None, *, commit: bool, now: Instant
    ) -> ErrorCode | None:
        """Decide a transaction of `transaction.version` 2, which uses up the producer's epoch.

        Repeating the last decision succeeds. If the epochs are exhausted, a repeat after the
        markers are written replaces the producer id. None means: call again with `new_id`.
        """
        prepared = TxnState.PREPARE_COMMIT if commit else TxnState.PREPARE_ABORT
        known, now_ms = self.get(key), now // NS_PER_MS
        if known is not None and known.previous == producer and known.state is not TxnState.EMPTY:
            if known.state not in (prepared, _COMPLETED[prepared]):
                return ErrorCode.INVALID_TXN_STATE
            if known.producer[1] > EPOCH_MAX and known.state not in PREPARED:
                if new_id is None:
                    return None
                self._change(key, replace(known, producer=(new_id, 0), updated_ms=now_ms))
            return ErrorCode.NONE
        owned = self._owned(key, producer)
        if isinstance(owned, ErrorCode):
            return owned
        if owned.state in PREPARED:
            return ErrorCode.CONCURRENT_TRANSACTIONS
        if owned.state is TxnState.ONGOING:
            state = prepared
        elif commit:
            return ErrorCode.INVALID_TXN_STATE
        else:  # the producer cannot know whether its first write is still on its way
            state = TxnState.COMPLETE_ABORT
        following = producer[0], producer[1] + 1
        decided_ms = owned.next_update_ms(now_ms, decides=True)
        self._change(
            key,
            replace(
                owned, producer=following, state=state, updated_ms=decided_ms, previous=producer
            ),
        )
        return ErrorCode.NONE

    def complete(self, key: str, now: Instant, *, is_behind: bool = False) -> None:
        """Record that every marker of a prepared transaction is durable.

        `is_behind`: a partition knows a later epoch, so records of this coordinator were lost. The
        producer id is then retired.
        """
        known = self.active[key]
        if is_behind:
            known = replace(known, producer=(known.producer[0], EPOCH_MAX + 1))
        if known.state is TxnState.PREPARE_COMMIT:
            self._counters.committed += 1
        else:
            self._counters.aborted += 1
        state, updated_ms = _COMPLETED[known.state], known.next_update_ms(now // NS_PER_MS)
        self._change(key, replace(known, state=state, partitions=(), updated_ms=updated_ms))

    def retire(self, key: str, now: Instant, *, abort: bool) -> None:
        """Fence an id whose latest state may be lost, and leave its outcome to the partitions.

        Without `abort`, a decision still holds, and must be completed with `is_behind`.
        """
        known = self.get(key)
        assert known is not None
        retired = replace(known, producer=(known.producer[0], EPOCH_MAX + 1), previous=None)
        if key not in self.active:
            self._change(key, retired)
        elif known.state is TxnState.ONGOING or abort:
            self._counters.fenced += 1
            self._counters.aborted += 1
            ended_ms = known.ended_ms
            self._change(
                key, replace(retired, state=TxnState.EMPTY, partitions=(), updated_ms=ended_ms)
            )
        else:
            self._change(key, replace(known, previous=None))

    def next_deadline(self) -> Instant | None:
        """When `wake` is next due."""
        return None if self._check_ms is None else Instant(self._check_ms * NS_PER_MS)

    def wake(self, now: Instant) -> None:
        """Abort transactions that have timed out, and forget expired ids."""
        now_ms = now // NS_PER_MS
        if self._check_ms is None or now_ms < self._check_ms:
            return
        for key, known in list(self.active.items()):
            if known.state is TxnState.ONGOING and self._due_ms(known) <= now_ms:
                self._counters.timed_out += 1
                self._fence(key, known, known.producer, now)
        due = [self._due_ms(it) for it in self.active.values() if it.state is TxnState.ONGOING]
        for _ in range(min(len(self._idle), _EXPIRED_PER_CHECK_MAX)):
            key, known = next(iter(self._idle.items()))
            if self._expiry_ms(known, now_ms) > now_ms:
                break
            self._change(key, None)
        if self._idle:
            due.append(self._expiry_ms(next(iter(self._idle.values())), now_ms))
        self._check_ms = max(min(due), now_ms + _CHECK_INTERVAL_MS) if due else None

    def _expiry_ms(self, idle: Transaction, now_ms: int) -> int:
        """Like `_due_ms`, but a long stop or the time in a backup does not count."""
        unused_ms = self._clock.elapsed_ms(idle.updated_ms, now_ms)
        return now_ms + self._settings.id_expiration_ms - unused_ms

    def _due_ms(self, known: Transaction) -> int:
        if known.state is TxnState.ONGOING:
            return known.started_ms + known.timeout_ms
        return known.updated_ms + self._settings.id_expiration_ms

    def _owned(self, key: str, producer: Producer) -> Transaction | ErrorCode:
        known = self.get(key)
        if known is None or known.producer[0] != producer[0]:
            return ErrorCode.INVALID_PRODUCER_ID_MAPPING
        if known.producer != producer or producer[1] > EPOCH_MAX:
            return ErrorCode.PRODUCER_FENCED
        return known

    def _fence(self, key: str, known: Transaction, held: Producer | None, now: Instant) -> None:
        """Abort in the next epoch, so that the markers also fence the producer's late writes."""
        aborted = replace(
            known,
            producer=(known.producer[0], known.producer[1] + 1),
            state=TxnState.PREPARE_ABORT,
            updated_ms=known.next_update_ms(now // NS_PER_MS, decides=True),
            previous=held,
        )
        self._change(key, aborted)

    def _change(self, key: str, transaction: Transaction | None) -> None:
        self.replay(key, transaction)
        self._changes.append((key, transaction))
        if transaction is not None:
            due = self._due_ms(transaction)
            self._check_ms = due if self._check_ms is None else min(due, self._check_ms)


_COMPLETED = {
    TxnState.PREPARE_COMMIT: TxnState.COMPLETE_COMMIT,
    TxnState.PREPARE_ABORT: TxnState.COMPLETE_ABORT,
}
