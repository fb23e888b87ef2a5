"""The records of `__consumer_offsets`.

Offsets and deletions use Kafka's format, which lag monitors read. Other records have a MessagePack
value and a key version that Kafka does not use, so that its tools skip them. Release 0.1.0 wrote
only MessagePack values without a key.
"""

from functools import lru_cache
from struct import Struct

import msgspec

from orderwire.base import NS_PER_MS, Instant, RemoteProtocolError
from orderwire.broker.consumer_groups.group_model import (
    CommittedOffset,
    DurableRecord,
    GroupDeleted,
    OffsetDeleted,
    OffsetRecord,
)
from orderwire.broker.wire.records import KafkaRecord
from orderwire.kafka.codec import read_string, read_uvarint, uvarint

_OFFSET_KEY = b"\x00\x01"
_GROUP_KEY = b"\x00\x02"
_OWN_KEY = b"\x7f\x01"
"""Version 1 of Orderwire's records."""
_INT32 = Struct(">i")
_INT64 = Struct(">q")
_VALUE_V1 = Struct(">hq")
"""Version and offset; metadata, commit time and expiry time follow."""
_VALUE_V3 = Struct(">hqi")
"""Version, offset and leader epoch; metadata and commit time follow."""
_TAGS = Struct(">BH16s")
"""Version 4 has a compact string and ends with tagged fields: their number, then the topic id."""
_TOPIC_ID_TAG = 0x0010
"""Tag 0, with 16 bytes."""
_BEYOND_END_TAG = b"\x7f\x00"
"""Tag 127, empty. Kafka's tools skip it."""

_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(DurableRecord)


def encode_records(record: DurableRecord) -> list[KafkaRecord]:
    """Encode a record. If Kafka's format omits part of an offset, a complete copy follows it."""
    encoded = [encode_record(record)]
    if isinstance(record, OffsetRecord) and encoded[0].key != _OWN_KEY:
        committed = record.committed
        if (committed.topic_id or committed.beyond_end) and _version(committed) < 4:
            encoded.append(KafkaRecord(_encoder.encode(record), _OWN_KEY))
    return encoded


def encode_record(record: DurableRecord) -> KafkaRecord:
    """Encode a record, in Kafka's format if there is one for it."""
    try:
        match record:
            case OffsetRecord():
                return KafkaRecord(_offset_value(record.committed), _offset_key(record))
            case OffsetDeleted():
                return KafkaRecord(None, _offset_key(record))
            case GroupDeleted():
                return KafkaRecord(None, _GROUP_KEY + _string(record.group_id))
    except OverflowError:  # Kafka's format cannot hold it
        pass
    return KafkaRecord(_encoder.encode(record), _OWN_KEY)


def decode_record(record: KafkaRecord) -> DurableRecord:
    """Decode a record of either format."""
    if record.key in (None, _OWN_KEY):
        decoded: DurableRecord = _decoder.decode(record.value or b"")
        return decoded
    key = record.key or b""
    if key[:2] == _GROUP_KEY:
        return GroupDeleted(read_string(memoryview(key), 2)[0])
    if key[:2] != _OFFSET_KEY:
        raise RemoteProtocolError(f"unknown group record key version 0x{key[:2].hex()}")
    group_id, topic = _read_names(key[: -_INT32.size])
    (partition,) = _INT32.unpack_from(key, len(key) - _INT32.size)
    if record.value is None:
        return OffsetDeleted(group_id, topic, partition)
    value = memoryview(record.value)
    if value[1] == 4:
        return OffsetRecord(group_id, topic, partition, _read_value_v4(value))
    header = _VALUE_V1 if value[1] == 1 else _VALUE_V3
    _, offset, *epoch = header.unpack_from(value)
    metadata, at = read_string(value, header.size)
    committed_at, *expires_at = (
        Instant(ms * NS_PER_MS) for (ms,) in _INT64.iter_unpack(value[at:])
    )
    committed = CommittedOffset(
        offset, epoch[0] if epoch else -1, metadata, committed_at, next(iter(expires_at), None)
    )
    return OffsetRecord(group_id, topic, partition, committed)


@lru_cache(maxsize=64)
def _read_names(key: bytes) -> tuple[str, str]:
    """Consecutive offsets mostly have the same group and topic, and can share the strings."""
    group_id, at = read_string(memoryview(key), 2)
    return group_id, read_string(memoryview(key), at)[0]


def _read_value_v4(value: memoryview) -> CommittedOffset:
    _, offset, epoch = _VALUE_V3.unpack_from(value)
    length, at = read_uvarint(value, _VALUE_V3.size)
    end = at + length - 1
    (ms,) = _INT64.unpack_from(value, end)
    tags, _, topic_id = _TAGS.unpack_from(value, end + _INT64.size)
    metadata = str(value[at:end], "utf-8")
    return CommittedOffset(
        offset, epoch, metadata, Instant(ms * NS_PER_MS), None, topic_id, tags > 1
    )


def _offset_key(record: OffsetRecord | OffsetDeleted) -> bytes:
    names = _string(record.group_id) + _string(record.topic)
    return _OFFSET_KEY + names + _INT32.pack(record.partition)


def _version(committed: CommittedOffset) -> int:
    if committed.expires_at is not None:
        return 1
    return 4 if committed.topic_id else 3


def _offset_value(committed: CommittedOffset) -> bytes:
    time = _INT64.pack(committed.committed_at // NS_PER_MS)
    if _version(committed) == 4:
        head = _VALUE_V3.pack(4, committed.offset, committed.leader_epoch)
        text = committed.metadata.encode()
        tags = _TAGS.pack(1 + committed.beyond_end, _TOPIC_ID_TAG, committed.topic_id)
        tags += _BEYOND_END_TAG * committed.beyond_end
        return head + uvarint(len(text) + 1) + text + time + tags
    rest = _string(committed.metadata) + time
    if committed.expires_at is None:
        return _VALUE_V3.pack(3, committed.offset, committed.leader_epoch) + rest
    expires_ms = committed.expires_at // NS_PER_MS
    return _VALUE_V1.pack(1, committed.offset) + rest + _INT64.pack(expires_ms)


def _string(text: str) -> bytes:
    data = text.encode()
    return len(data).to_bytes(2, "big", signed=True) + data
