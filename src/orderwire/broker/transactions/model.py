"""The state of a transactional id, and its record in `__transaction_state`."""

from enum import Enum
from typing import Literal, TypeAlias

import msgspec

from orderwire.base.errors import RemoteProtocolError
from orderwire.base.parsing import UNREADABLE
from orderwire.broker.wire.records import KafkaRecord

TRANSACTIONS_TOPIC = "__transaction_state"
ID_CHARACTERS_MAX = 1_024
EPOCH_MAX = 32_766
"""The last epoch that a producer gets; the next one is reserved for fencing it."""
CLOCK_STEP_MAX_MS = 60_000
"""An id's timestamps follow a clock that goes back further than this."""

TopicPartition: TypeAlias = tuple[str, int]
Producer: TypeAlias = tuple[int, int]
"""A producer id and epoch."""


class TransactionSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Limits of the transaction coordinator."""

    timeout_max_ms: int = 900_000
    """The largest `transaction.timeout.ms` that a producer may request."""
    id_expiration_ms: int = 7 * 24 * 3_600_000
    """An unused transactional id is forgotten after this time."""
    ids_max: int = 100_000
    """Ids per partition of the internal topic. Beyond this, the longest unused one is forgotten."""


class TxnState(Enum):
    """The states of a transactional id, under Kafka's names."""

    EMPTY = "Empty"
    ONGOING = "Ongoing"
    PREPARE_COMMIT = "PrepareCommit"
    PREPARE_ABORT = "PrepareAbort"
    COMPLETE_COMMIT = "CompleteCommit"
    COMPLETE_ABORT = "CompleteAbort"


PREPARED = (TxnState.PREPARE_COMMIT, TxnState.PREPARE_ABORT)
"""The outcome is decided, and markers are being written."""


class Transaction(msgspec.Struct, frozen=True, array_like=True):
    """A transactional id's producer and its latest transaction."""

    version: Literal[1]
    producer: Producer
    timeout_ms: int
    updated_ms: int
    """Never decreases, and rises with each decision. A decision's markers carry it."""
    state: TxnState = TxnState.EMPTY
    started_ms: int = -1
    partitions: tuple[TopicPartition, ...] = ()
    previous: Producer | None = None
    """The producer before its own request or a timeout raised the epoch. It may still learn the
    new epoch, until a transaction begins in it."""

    @property
    def ended_ms(self) -> int:
        """The markers up to this time belong to transactions that are complete."""
        return self.updated_ms - (self.state in PREPARED)

    def next_update_ms(self, now_ms: int, *, decides: bool = False) -> int:
        """Return `updated_ms` for the id's next record."""
        if self.updated_ms > now_ms + CLOCK_STEP_MAX_MS:
            return now_ms
        return max(now_ms, self.updated_ms + decides)


class TransactionCounters(msgspec.Struct):
    """Totals of one broker since its start."""

    committed: int = 0
    aborted: int = 0
    """Includes `timed_out` and `fenced`."""
    timed_out: int = 0
    fenced: int = 0
    marker_retries: int = 0


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Transaction).decode


def encode_record(transactional_id: str, transaction: Transaction | None) -> KafkaRecord:
    """Return the record that replaces an id's state, or deletes it."""
    return KafkaRecord(
        None if transaction is None else _encode(transaction), transactional_id.encode()
    )


def decode_record(record: KafkaRecord) -> tuple[str, Transaction | None]:
    """Reverse `encode_record`. Raises RemoteProtocolError."""
    try:
        return (record.key or b"").decode(), None if record.value is None else _decode(record.value)
    except UNREADABLE as error:
        raise RemoteProtocolError(
            f"cannot decode offset {record.offset} of {TRANSACTIONS_TOPIC}: {error}"
        ) from error
