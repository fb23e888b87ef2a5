"""Decides whether batches that already have offsets and epochs may follow a log's end.

They come from another replica or from a journal. The broker that assigned their offsets has checked
their sequences, sizes and kinds, so this checks only their integrity, offsets and epochs.
"""

import msgspec
from crc32c import crc32c

from orderwire.broker.log.admission import Admitted, Batch, Sequenced
from orderwire.broker.log.empty import PLACEHOLDER
from orderwire.broker.log.model import Refused
from orderwire.broker.log.producers import ProducerBatch
from orderwire.broker.log.validation import stored_max_timestamp
from orderwire.broker.wire.batch import (
    BATCH_HEADER,
    CRC_FROM,
    HEADER_BYTES,
    LENGTH_OVERHEAD,
    MAGIC,
    TRANSACTIONAL,
)
from orderwire.kafka.error_codes import ErrorCode

_unpack_header = BATCH_HEADER.unpack_from
_LEAST_LENGTH = HEADER_BYTES - LENGTH_OVERHEAD


class EpochRun(msgspec.Struct, frozen=True, gc=False):
    """Consecutive batches of one epoch."""

    epoch: int
    start: int
    """Where the run begins and ends in the caller's buffer, in bytes."""
    end: int
    admitted: Admitted
    """Positions count from the run's start."""


def admit_placed(
    view: memoryview, offset: int, epoch: int, placeholders: list[tuple[int, int]] | None = None
) -> list[EpochRun] | Refused:
    """Check batches that must begin at this offset, in this epoch or a later one.

    Adds the offset ranges of placeholders to `placeholders`.
    """
    size = len(view)
    at = run_at = 0
    runs: list[EpochRun] = []
    batches: list[Batch] = []
    sequenced: list[Sequenced] = []
    first = offset
    run_epoch = epoch
    transactional = False
    while at < size:
        if size - at < HEADER_BYTES:
            return _torn(at, size)
        (
            base,
            length,
            batch_epoch,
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
        ) = _unpack_header(view, at)
        end = at + length + LENGTH_OVERHEAD
        if magic != MAGIC or length < _LEAST_LENGTH or end > size:
            return _torn(at, size)
        if count < 0 or delta < 0:
            return Refused(
                ErrorCode.INVALID_RECORD,
                f"a batch of {count} records with last offset delta {delta}",
            )
        if crc32c(view[at + CRC_FROM : end]) != crc:
            return Refused(
                ErrorCode.CORRUPT_MESSAGE,
                f"the checksum of the batch at offset {base} does not match",
            )
        if base != offset:
            return Refused(
                ErrorCode.OFFSET_OUT_OF_RANGE,
                f"cannot append a batch with base offset {base} at offset {offset}",
            )
        if batch_epoch < max(run_epoch, 0):
            return Refused(
                ErrorCode.FENCED_LEADER_EPOCH,
                f"a batch of epoch {batch_epoch} at offset {offset} cannot follow"
                f" epoch {run_epoch}",
            )
        if batch_epoch != run_epoch:
            if batches:
                admitted = Admitted(batches, offset, sequenced, transactional)
                runs.append(EpochRun(run_epoch, run_at, at, admitted))
            batches, sequenced = [], []
            run_at, run_epoch = at, batch_epoch
        if attributes & TRANSACTIONAL:
            transactional = True
        if producer_id >= 0 and sequence >= 0:
            until = (sequence + delta) & 0x7FFF_FFFF
            noted = ProducerBatch(sequence, until, offset, offset + delta)
            sequenced.append((producer_id, producer_epoch, noted))
        elif not count and sequence == PLACEHOLDER[2] and placeholders is not None:
            placeholders.append((offset, offset + delta + 1))
        if newest < base_timestamp or newest < 0:
            newest = stored_max_timestamp(view[at:end])
        batches.append((offset, at - run_at, length, newest))
        offset += delta + 1
        at = end
    if not batches:
        return Refused(ErrorCode.INVALID_RECORD, f"no batch to append at offset {first}")
    runs.append(
        EpochRun(run_epoch, run_at, at, Admitted(batches, offset, sequenced, transactional))
    )
    return runs


def _torn(at: int, size: int) -> Refused:
    return Refused(ErrorCode.CORRUPT_MESSAGE, f"no complete record batch at byte {at} of {size}")
