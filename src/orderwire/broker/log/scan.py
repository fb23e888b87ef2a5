"""Reads a segment from its start and finds where the good part ends.

This is the loop that decides how long a restart after a crash takes: about 0.7 µs a batch, and
the checksum's speed for large ones.
"""

from struct import Struct

import msgspec
from crc32c import crc32c

from orderwire.broker.log.epochs import EpochHistory
from orderwire.broker.log.index import SparseIndex
from orderwire.broker.log.producer_history import ProducerHistory
from orderwire.broker.log.producers import ProducerBatch, ProducerTable
from orderwire.broker.log.storage import LogFile
from orderwire.broker.log.validation import stored_max_timestamp
from orderwire.broker.wire.batch import (
    CRC_FROM,
    HEADER_BYTES,
    LENGTH_OVERHEAD,
    MAGIC,
    TRANSACTIONAL,
    read_header,
)

_CHUNK_BYTES = 4 << 20
_SCANNED = Struct(">qiibIhiqqqhi4x")
"""The header without the record count."""
NO_TIME = -1


class LogScan(msgspec.Struct, frozen=True):
    """What a scan found."""

    good_bytes: int
    """The size of the prefix that consists of valid batches."""
    next_offset: int
    newest_ms: int
    """The largest timestamp; −1 when there is none."""
    reason: str | None
    """Why the scan stopped before the end."""
    index: SparseIndex
    has_other_epoch: bool = False
    """Whether it stopped at an intact batch whose epoch is not that of the history."""


def scan(
    file: LogFile,
    behind: LogScan,
    *,
    epochs: EpochHistory,
    epochs_known: bool,
    producers: ProducerTable,
    interval_bytes: int,
    now_ms: int,
    history: ProducerHistory | None = None,
) -> LogScan:
    """Check every batch of a segment after the valid prefix that `behind` describes.

    Extends that prefix's index, and updates the producers and their history.

    A batch is valid if it is complete, its checksum matches, and it has the expected base offset
    and the epoch in the history. Beyond the end of an incomplete history, epochs must not decrease,
    and the history is rebuilt from them.
    """
    unpack = _SCANNED.unpack_from
    index = behind.index
    size = file.size
    position = behind.good_bytes
    buffer = bytearray(min(max(size - position, HEADER_BYTES), _CHUNK_BYTES))
    start = position  # the buffer's first byte in the file
    filled = at = 0
    expected = behind.next_offset
    newest = behind.newest_ms
    index_from = index.next_position
    epoch_now = epochs.at(expected)
    epoch_until = epochs.next_change(expected)
    reason: str | None = None
    has_other_epoch = False
    view = memoryview(buffer)
    while position < size:
        if filled - at >= HEADER_BYTES:
            (
                base,
                length,
                epoch,
                magic,
                crc,
                attributes,
                delta,
                base_timestamp,
                newest_of_batch,
                producer_id,
                producer_epoch,
                sequence,
            ) = unpack(buffer, at)
            end = at + length + LENGTH_OVERHEAD
            if base != expected:
                reason = f"base offset {base}, expected {expected}"
                break
            if length < HEADER_BYTES - LENGTH_OVERHEAD or magic != MAGIC or delta < 0:
                reason = f"no batch header (length {length}, magic {magic})"
                break
            if start + end > size:
                reason = f"batch of {end - at} bytes is truncated after {size - start - at}"
                break
        else:
            if size - position < HEADER_BYTES:
                reason = f"batch header is truncated after {size - position} bytes"
                break
            end = at + HEADER_BYTES
        if end > filled:
            need = end - at
            view[: filled - at] = view[at:filled]
            filled -= at
            start += at
            at = 0
            if need > len(buffer):
                view.release()
                buffer = buffer + bytearray(need - len(buffer))
                view = memoryview(buffer)
            came = file.read_into(start + filled, view[filled:])
            if came == 0:
                reason = "the file ends early"
                break
            filled += came
            continue
        if crc32c(view[at + CRC_FROM : end]) != crc:
            reason = "checksum does not match"
            break
        if expected >= epoch_until:
            epoch_now = epochs.at(expected)
            epoch_until = epochs.next_change(expected)
        if epoch != epoch_now:
            if epochs_known or epoch <= epochs.latest:
                reason = f"epoch {epoch}, expected {epoch_now}"
                has_other_epoch = True
                break
            epochs.begin(epoch, expected)
            epoch_now = epoch
        if position >= index_from:
            index.add(expected, position, newest, interval_bytes)
            index_from = index.next_position
        if newest_of_batch < base_timestamp or newest_of_batch < 0:
            newest_of_batch = stored_max_timestamp(view[at:end])
        if newest_of_batch > newest:
            newest = newest_of_batch
        if producer_id >= 0 and sequence >= 0:
            last = (sequence + delta) & 0x7FFF_FFFF
            noted = ProducerBatch(sequence, last, expected, expected + delta)
            producers.note(producer_id, producer_epoch, noted, now_ms)
        if attributes & TRANSACTIONAL:
            producers.transactions.note(read_header(view, at), view, at, now_ms)
        expected += delta + 1
        position += end - at
        at = end
        if history is not None:
            history.batches_left -= 1
            if history.batches_left <= 0:
                history.add(producers, expected)
    if reason is not None:
        reason = f"at byte {position}, offset {expected}: {reason}"
    return LogScan(position, expected, newest, reason, index, has_other_epoch)
