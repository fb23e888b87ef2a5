"""Look-ups that the searches for a window and for its latched samples share."""

from orderwire.base import NS_PER_MS
from orderwire.pipeline.log.kafka_client import KafkaClient, Polled
from orderwire.pipeline.log.offsets import Bounds, TopicPartition, refuse_unanswered
from orderwire.records.records import HEADER, RecordHeader, decode_header_cached


def offsets_at(client: KafkaClient, time_ns: int, bounds: Bounds) -> dict[TopicPartition, int]:
    """Return each partition's first offset at or after a time, or else its end."""
    found = client.offsets_for_times(dict.fromkeys(bounds, max(0, time_ns // NS_PER_MS)))
    refuse_unanswered(bounds, found)
    return {
        where: high if found[where] < 0 else min(found[where], high)
        for where, (_, high) in bounds.items()
    }


def header_of(record: Polled) -> RecordHeader | None:
    """Return a record's header, or `None` if it counts as a plain record."""
    try:
        pairs = record.headers()
    except (UnicodeDecodeError, SystemError):  # a name is not UTF-8
        return None
    if not pairs or pairs[0][0] != HEADER:
        return None
    header = decode_header_cached(pairs[0][1] or b"")
    return header if header and header.belongs(record.topic(), record.partition()) else None
