"""Decides whether records may enter the log: shape, checksum, size, sequence."""

from typing import Protocol

import msgspec
from crc32c import crc32c

from orderwire.broker.log.model import LogAppended, LogConfig, Refused
from orderwire.broker.log.producers import ProducerBatch
from orderwire.broker.log.transactions import TransactionIndex
from orderwire.broker.log.validation import Validator, set_max_timestamp
from orderwire.broker.wire.batch import (
    BATCH_HEADER,
    CONTROL,
    CRC_FROM,
    HEADER_BYTES,
    LENGTH_OVERHEAD,
    MAGIC,
    MAGIC_AT,
    TRANSACTIONAL,
)
from orderwire.broker.wire.marker import read_marker
from orderwire.kafka.error_codes import ErrorCode

_unpack_header = BATCH_HEADER.unpack_from
NO_TRANSACTIONS = Refused(
    ErrorCode.UNSUPPORTED_FOR_MESSAGE_FORMAT,  # librdkafka shows only the code's standard text
    "active-active topics do not support transactions; use orderwire.mode=active-standby",
)


Batch = tuple[int, int, int, int]
"""One batch of a request: its base offset, its byte position in the request's records, its
batchLength and its largest timestamp in milliseconds."""

Sequenced = tuple[int, int, ProducerBatch]
"""An idempotent producer's id, its epoch and the batch to remember."""


class ProducerSequences(Protocol):
    """The sequence state of idempotent producers."""

    def check(
        self, producer_id: int, epoch: int, first: int, last: int
    ) -> LogAppended | Refused | None:
        """Check a batch: None means write it, Appended that it was written before."""
        ...


class Admitted(msgspec.Struct, frozen=True, gc=False):
    """Batches that have passed the checks and will be written."""

    batches: list[Batch]
    next_offset: int
    sequenced: list[Sequenced]
    transactional: bool = False
    """Whether a batch belongs to a transaction or ends one."""


def admit(
    records: bytearray | memoryview,
    offset: int,
    config: LogConfig,
    producers: ProducerSequences,
    *,
    internal: bool,
    now_ms: int | None = None,
    transactions: TransactionIndex | None = None,
) -> Admitted | LogAppended | Refused:
    """Check records that would begin at this offset.  Appended means that they are there already.

    `internal` allows control batches, and batches that cover more offsets than records.
    With `now_ms` the records inside a producer's batches are validated too, and a wrong
    maxTimestamp is corrected in the caller's buffer. Without `transactions`, transactional batches
    are refused.
    """
    validator = None if internal or now_ms is None else Validator(config, now_ms)
    size = len(records)
    at = 0
    transactional = False
    batches: list[Batch] = []
    sequenced: list[Sequenced] = []
    while at < size:
        if size - at < HEADER_BYTES:
            return _not_a_batch(records, at)
        (
            _,
            length,
            _,
            magic,
            crc,
            attributes,
            delta,
            base_timestamp,
            newest,
            producer_id,
            producer_epoch,
            sequence,
            count,
        ) = _unpack_header(records, at)
        end = at + length + LENGTH_OVERHEAD
        if magic != MAGIC or end > size or length < HEADER_BYTES - LENGTH_OVERHEAD:
            return _not_a_batch(records, at)
        if end - at > config.max_message_bytes and not (internal and attributes & CONTROL):
            return Refused(
                ErrorCode.MESSAGE_TOO_LARGE,
                f"a batch of {end - at} bytes exceeds max.message.bytes "
                f"({config.max_message_bytes})",
            )
        if crc32c(records[at + CRC_FROM : end]) != crc:
            return Refused(
                ErrorCode.CORRUPT_MESSAGE, "the checksum of a batch does not match its content"
            )
        if not internal and (attributes & CONTROL or delta != count - 1):
            return _unacceptable(attributes, count, delta)
        if count < 1 or delta < 0:
            return _unacceptable(attributes, count, delta)
        if attributes & TRANSACTIONAL:
            transactional = True
            refusal = _check_transactional(records, at, producer_id, producer_epoch, transactions)
            if refusal is not None:
                return refusal
        if producer_id >= 0 and sequence >= 0:
            if batches or end < size:
                return Refused(
                    ErrorCode.INVALID_RECORD,
                    "an idempotent producer must send one batch per request and partition",
                )
            last = (sequence + delta) & 0x7FFF_FFFF
            verdict = producers.check(producer_id, producer_epoch, sequence, last)
            if verdict is not None:
                return verdict
            noted = ProducerBatch(sequence, last, offset, offset + delta)
            sequenced.append((producer_id, producer_epoch, noted))
        if validator is not None:
            if producer_id >= 0 > sequence:
                return Refused(
                    ErrorCode.INVALID_RECORD,
                    f"a batch of producer {producer_id} has the negative sequence {sequence}",
                )
            body = bytes(records[at + HEADER_BYTES : end])
            found = validator.check(body, attributes, count, base_timestamp)
            if found != newest or config.log_append_time:
                if isinstance(found, Refused):
                    return found
                newest = found
                set_max_timestamp(records, at, end, newest, append_time=config.log_append_time)
        batches.append((offset, at, length, newest))
        offset += delta + 1
        at = end
    if not 0 < len(batches) <= config.batches_per_append_max:
        return Refused(
            ErrorCode.INVALID_RECORD,
            f"{len(batches)} batches in one request; expected 1 to {config.batches_per_append_max}",
        )
    return Admitted(batches, offset, sequenced, transactional)


def _check_transactional(
    records: bytearray | memoryview,
    at: int,
    producer_id: int,
    epoch: int,
    transactions: TransactionIndex | None,
) -> Refused | None:
    if transactions is None:
        return NO_TRANSACTIONS
    marker = read_marker(records, at)
    if marker is not None:
        return transactions.check_marker(marker)
    return transactions.check_batch(producer_id, epoch)


def _not_a_batch(records: bytearray | memoryview, at: int) -> Refused:
    """Old formats get their own code; clients explain it to their users."""
    if at + MAGIC_AT < len(records) and records[at + MAGIC_AT] in {0, 1}:
        return Refused(
            ErrorCode.UNSUPPORTED_FOR_MESSAGE_FORMAT,
            f"message format v{records[at + MAGIC_AT]} is not supported; use v2 (Kafka 0.11 or "
            "later)",
        )
    return Refused(
        ErrorCode.CORRUPT_MESSAGE,
        f"no complete record batch of format v2 at byte {at} of {len(records)}",
    )


def _unacceptable(attributes: int, count: int, delta: int) -> Refused:
    if attributes & CONTROL:
        return Refused(ErrorCode.INVALID_RECORD, "a producer must not send control batches")
    return Refused(
        ErrorCode.INVALID_RECORD,
        f"a batch of {count} records with last offset delta {delta}; expected {count - 1}",
    )
