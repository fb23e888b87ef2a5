"""Finds the first record at or after a time."""

from bisect import bisect_left

from orderwire.base.errors import RemoteProtocolError
from orderwire.broker.log.epochs import EpochHistory
from orderwire.broker.log.index import SparseIndex
from orderwire.broker.log.model import TimedOffset
from orderwire.broker.log.segment import Segment
from orderwire.broker.wire.batch import BatchHeader
from orderwire.broker.wire.records import records_of_batch


def find_time(
    segment: Segment, index: SparseIndex, epochs: EpochHistory, timestamp: int, start_offset: int
) -> TimedOffset | None:
    """Search one segment, from the index entry with only older batches before it."""
    if segment.next_offset == segment.base_offset:
        return None
    offset, position = index.before_time(timestamp)
    if offset < start_offset:
        offset, position = index.before_offset(start_offset)
    while offset < segment.next_offset:
        header = segment.header_at(position, offset, epochs)
        if (
            header.last_offset >= start_offset
            and segment.max_timestamp(position, header) >= timestamp
        ):
            found = _in_batch(segment, position, header, timestamp, start_offset)
            if found is not None:
                return found
        offset = header.last_offset + 1
        position += header.size_bytes
    return None


def newest_from(
    segment: Segment, index: SparseIndex, epochs: EpochHistory, start_offset: int
) -> int:
    """The largest time of a segment's records from this offset on; −1 when there is none."""
    newest = -1
    if start_offset >= segment.next_offset:
        return newest
    after = bisect_left(index.offsets, start_offset)
    if after < len(index.offsets) and index.times[after] < segment.newest_ms:
        return segment.newest_ms  # no deleted record has it
    position, header = segment.find(start_offset, index.before_offset(start_offset), epochs)
    if header.base_offset < start_offset:
        data = segment.file.read(position, header.size_bytes)
        try:
            times = (r.timestamp for r in records_of_batch(data) if r.offset >= start_offset)
            newest = max(times, default=-1)
        except RemoteProtocolError:
            newest = segment.max_timestamp(position, header)
    else:
        newest = segment.max_timestamp(position, header)
    while header.last_offset + 1 < segment.next_offset and newest < segment.newest_ms:
        position += header.size_bytes
        header = segment.header_at(position, header.last_offset + 1, epochs)
        newest = max(newest, segment.max_timestamp(position, header))
    return newest


def _in_batch(
    segment: Segment, position: int, header: BatchHeader, timestamp: int, start_offset: int
) -> TimedOffset | None:
    """Search one batch. If it cannot be decoded, return its first offset."""
    data = segment.file.read(position, header.size_bytes)
    try:
        for record in records_of_batch(data):
            if record.timestamp >= timestamp and record.offset >= start_offset:
                return TimedOffset(record.timestamp, record.offset)
    except RemoteProtocolError:
        return TimedOffset(
            segment.max_timestamp(position, header), max(header.base_offset, start_offset)
        )
    return None
