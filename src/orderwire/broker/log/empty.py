"""Empty batches: they cover the offsets whose records compaction removed.

A log has no offset gaps, so recovery and replication treat a compacted log like any other. An
empty batch with a producer id keeps that producer's sequence numbers, and its original bounds.
One without is a *filler*: it may span many former batches, and can be split at any offset.
A *placeholder* is a filler for records that were lost to corruption, marked by its base sequence.

KafkaJS and kafka-go do not reliably advance past empty batches. A fetch therefore leaves them out
unless no record follows them, and consumers see gaps in the offsets, as they do in Kafka.
"""

from orderwire.broker.wire.batch import (
    CONTROL,
    HEADER_BYTES,
    NO_PRODUCER,
    BatchHeader,
    pack_batch,
    walk,
)
from orderwire.broker.wire.record_scan import NO_TIMESTAMP

SPAN_MAX = (1 << 31) - 1
"""The most offsets that one batch covers."""
PLACEHOLDER = (NO_PRODUCER, -1, -2)
"""The producer fields of a placeholder."""


def empty_batch(
    first: int, last: int, epoch: int, producer: tuple[int, int, int] = (NO_PRODUCER, -1, -1)
) -> bytes:
    """Build a batch without records. `producer` is an id, its epoch and the base sequence."""
    times = NO_TIMESTAMP, NO_TIMESTAMP
    return pack_batch(
        BatchHeader(first, 0, epoch, 0, 0, 0, last - first, *times, *producer, 0), b""
    )


def is_empty(header: BatchHeader) -> bool:
    """Whether the batch has no records. Two fields must agree, as no checksum is verified."""
    return header.count == 0 and header.size_bytes == HEADER_BYTES


def is_filler(header: BatchHeader) -> bool:
    """Whether the batch is empty and belongs to no producer."""
    return is_empty(header) and header.producer_id < 0


def is_placeholder(header: BatchHeader) -> bool:
    """Whether the batch replaces records that were lost to corruption."""
    return is_filler(header) and header.base_sequence == PLACEHOLDER[2]


def is_compacted(header: BatchHeader) -> bool:
    """Whether compaction removed records from the batch."""
    return header.count <= header.last_offset_delta and not header.attributes & CONTROL


def clip_filler(header: BatchHeader, start: int, end: int) -> bytes:
    """Return the part of a filler from `start` up to `end`."""
    last = min(header.last_offset, end - 1)
    producer = PLACEHOLDER if is_placeholder(header) else (NO_PRODUCER, -1, -1)
    return empty_batch(max(header.base_offset, start), last, header.leader_epoch, producer)


def without_empty(data: bytes) -> bytes:
    """Return the whole batches that have records, or else the last empty one.

    Consumers accept gaps, but some misread consecutive empty batches.
    """
    batches = [(data[at : at + each.size_bytes], each.count) for at, each in walk(data)]
    return b"".join(batch for batch, count in batches if count) or batches[-1][0]
