"""The fast path for clients that do not batch: consecutive requests share one append."""

import msgspec
from crc32c import crc32c

from orderwire.base import NS_PER_MS, Instant
from orderwire.broker.log import Admitted, Batch, ProducerBatch, Refused, Sequenced, StorageError
from orderwire.broker.log.validation import Validator, set_max_timestamp
from orderwire.broker.partitions import LEADER_EPOCH, Partition
from orderwire.broker.replies import Client, Reply
from orderwire.broker.requests.produce_admission import fast_path_partition
from orderwire.broker.requests.produce_waiting import RunWaiting, answer_by
from orderwire.broker.state import BrokerState
from orderwire.broker.wire.batch import (
    CONTROL,
    CRC_FROM,
    HEADER_BYTES,
    LENGTH_OVERHEAD,
    MAGIC,
    PLACE,
    TRANSACTIONAL,
)
from orderwire.broker.wire.produce_run import ProduceShape
from orderwire.broker.wire.single_produce import NO_TAGS

_FRAME_OVERHEAD = 4
_REFUSED_ATTRIBUTES = CONTROL | TRANSACTIONAL
_place = PLACE.pack_into


class ProduceRun(msgspec.Struct, frozen=True, gc=False):
    """Requests that were served together."""

    reply: Reply | None
    """Their response frames, in order; None: they come later, together, under the token."""
    requests: int
    """The number of requests."""
    end: int
    """The position of the frame after the last one."""


def produce_run(
    broker: BrokerState,
    shape: ProduceShape,
    data: memoryview,
    at: int,
    now: Instant,
    *,
    token: int,
    client: Client,
    requests_max: int,
    request_bytes_max: int,
) -> ProduceRun | None:
    """Serve the consecutive frames from `at` on that have this shape and need no special handling.

    A request qualifies if it is complete and has one valid batch that fits into the active segment.
    Serving it individually would have the same result. The first other request ends the run. A
    replica gets all batches as one request, and returns one result.

    Returns None if no request was served.
    """
    partition = fast_path_partition(broker, client, shape.version, shape.topic, shape.index)
    if partition is None:
        return None
    if partition.replica is not None:
        count_max = min(requests_max, partition.log.config.batches_per_append_max)
        found = _matching_requests(shape, data, at, count_max, request_bytes_max)
        return _submit_to_replica(broker, shape, partition, found, client, token, now)
    log = partition.log
    now_ms = now // NS_PER_MS
    room = log.room(LEADER_EPOCH, now_ms)
    validate = Validator(log.config, now_ms).check
    awaits_retry = broker.refused.has_any
    batch_bytes_max = log.config.max_message_bytes
    unpack = shape.head.unpack_from
    key, prefix, around, tags_bytes = shape.key, shape.prefix, shape.around, shape.tags_bytes
    last = len(data) - shape.head.size
    offset = log.end_offset
    written = records_bytes = 0
    size_before = -1
    expected_field = b""
    next_sequence = (-1, -1, -1)
    parts: list[memoryview] = []
    batches: list[Batch] = []
    sequenced: list[Sequenced] = []
    stored: list[tuple[int, int]] = []
    while at <= last and len(stored) < requests_max:
        (
            size,
            key_here,
            correlation_id,
            prefix_here,
            field,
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
        ) = unpack(data, at)
        if size != size_before:
            records_bytes = size - around
            if size > request_bytes_max or not HEADER_BYTES <= records_bytes <= batch_bytes_max:
                break
            expected_field = shape.length_field(records_bytes)
            size_before = size
        end = at + _FRAME_OVERHEAD + size
        if (
            end > len(data)
            or key_here != key
            or prefix_here != prefix
            or field != expected_field
            or length != records_bytes - LENGTH_OVERHEAD
            or magic != MAGIC
            or attributes & _REFUSED_ATTRIBUTES
            or delta != count - 1
            or delta < 0
            or written + records_bytes > room
        ):
            break
        records_end = end - tags_bytes
        if tags_bytes and data[records_end:end] != NO_TAGS:
            break
        start = records_end - records_bytes
        if crc32c(data[start + CRC_FROM : records_end]) != crc:
            break
        body = data[start + HEADER_BYTES : records_end].tobytes()
        largest = validate(body, attributes, count, base_timestamp)
        if largest != newest:
            if isinstance(largest, Refused):
                break
            newest = largest
            set_max_timestamp(data, start, records_end, newest)
        if producer_id >= 0:
            if sequence < 0 or (awaits_retry and producer_id not in log.producers):
                break
            until = (sequence + delta) & 0x7FFF_FFFF
            if (producer_id, producer_epoch, sequence) != next_sequence and (
                sequenced
                or log.producers.check(producer_id, producer_epoch, sequence, until) is not None
            ):
                break
            next_sequence = (producer_id, producer_epoch, (until + 1) & 0x7FFF_FFFF)
            noted = ProducerBatch(sequence, until, offset, offset + delta)
            sequenced.append((producer_id, producer_epoch, noted))
        _place(data, start, offset, length, LEADER_EPOCH)
        parts.append(data[start:records_end])
        batches.append((offset, written, length, newest))
        stored.append((correlation_id, offset))
        offset += count
        written += records_bytes
        at = end
    if not stored or broker.disk_usage.refusal(written, partition.of) is not None:
        return None
    try:
        log.append_admitted(b"".join(parts), Admitted(batches, offset, sequenced), now_ms)
    except StorageError:  # each request is then served individually, and reports the error
        return None
    broker.appended(partition)
    frames = shape.answers(stored, log.start_offset)
    return ProduceRun(Reply([frames], len(frames), broker.awaits_sync(partition)), len(stored), at)


class _MatchingRequests(msgspec.Struct, frozen=True, gc=False):
    """Requests of one shape from non-idempotent producers. Only their headers are checked."""

    parts: list[memoryview]
    """The batch of each request."""
    asked: list[tuple[int, int]]
    """Each request's correlation id, and its base offset relative to the first request's."""
    count: int
    """The total number of records."""
    end: int
    """The position of the frame after the last one."""


def _matching_requests(
    shape: ProduceShape, data: memoryview, at: int, requests_max: int, request_bytes_max: int
) -> _MatchingRequests:
    """Collect the requests from `at` on that can share an append, which validates them."""
    unpack = shape.head.unpack_from
    key, prefix, around, tags_bytes = shape.key, shape.prefix, shape.around, shape.tags_bytes
    have = len(data)
    last = have - shape.head.size
    offset = records_bytes = 0
    size_before = -1
    expected_field = b""
    parts: list[memoryview] = []
    asked: list[tuple[int, int]] = []
    while at <= last and len(asked) < requests_max:
        (
            size,
            key_here,
            correlation_id,
            prefix_here,
            field,
            _,
            length,
            _,
            magic,
            _,
            _,
            _,
            _,
            _,
            producer_id,
            _,
            _,
            count,
        ) = unpack(data, at)
        if size != size_before:
            records_bytes = size - around
            if size > request_bytes_max or records_bytes < HEADER_BYTES:
                break
            expected_field = shape.length_field(records_bytes)
            size_before = size
        end = at + _FRAME_OVERHEAD + size
        if (
            end > have
            or key_here != key
            or prefix_here != prefix
            or field != expected_field
            or length != records_bytes - LENGTH_OVERHEAD
            or magic != MAGIC
            or producer_id >= 0
            or count < 1
        ):
            break
        records_end = end - tags_bytes
        if tags_bytes and data[records_end:end] != NO_TAGS:
            break
        parts.append(data[records_end - records_bytes : records_end])
        asked.append((correlation_id, offset))
        offset += count
        at = end
    return _MatchingRequests(parts, asked, offset, at)


def _submit_to_replica(
    broker: BrokerState,
    shape: ProduceShape,
    partition: Partition,
    found: _MatchingRequests,
    client: Client,
    token: int,
    now: Instant,
) -> ProduceRun | None:
    """Pass requests to a replica as one, and derive their responses from its result."""
    if len(found.asked) < 2:
        return None
    waiting = RunWaiting(broker, token, shape, partition, found.asked, found.count)
    waiting.ask(client.connection, bytearray().join(found.parts), shape.acks, now)
    if waiting.is_content_refused:  # serve them individually, to find the invalid batch
        return None
    if waiting.done is None:
        waiting.parked = True
        broker.parked.park(waiting, answer_by(broker, shape.timeout_ms, now))
    return ProduceRun(waiting.done, len(found.asked), found.end)
