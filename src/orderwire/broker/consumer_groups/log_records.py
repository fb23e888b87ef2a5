"""The records of `__consumer_offsets`.

Offsets and deletions use Kafka's format, which lag monitors read. Other records have a MessagePack
value and a key version that Kafka does not use, so that its tools skip them. Release 0.1.0 wrote
and reads only MessagePack values without a key.
"""

from struct import Struct

import msgspec

from orderwire.broker.consumer_groups.group_model import (
    CommittedOffset,
    DurableRecord,
    GroupDeleted,
    OffsetDeleted,
    OffsetRecord,
)
from orderwire.broker.wire.codec import read_string
from orderwire.broker.wire.records import Record
from orderwire.kernel import NS_PER_MS, Instant, RemoteProtocolError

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

_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(DurableRecord)


def encode_record(record: DurableRecord, *, keyed: bool) -> Record:
    """Encode a record; without `keyed`, in the format of release 0.1.0."""
    if not keyed:
        return Record(_encoder.encode(record))
    try:
        match record:
            case OffsetRecord():
                return Record(_offset_value(record.committed), _offset_key(record))
            case OffsetDeleted():
                return Record(None, _offset_key(record))
            case GroupDeleted():
                return Record(None, _GROUP_KEY + _string(record.group_id))
    except OverflowError:  # Kafka's format cannot hold it
        pass
    return Record(_encoder.encode(record), _OWN_KEY)


def decode_record(record: Record) -> DurableRecord:
    """Decode a record of either format."""
    if record.key in (None, _OWN_KEY):
        decoded: DurableRecord = _decoder.decode(record.value or b"")
        return decoded
    key = memoryview(record.key or b"")
    if key[:2] not in (_OFFSET_KEY, _GROUP_KEY):
        raise RemoteProtocolError(f"unknown group record key version 0x{key[:2].hex()}")
    group_id, at = read_string(key, 2)
    if key[:2] == _GROUP_KEY:
        return GroupDeleted(group_id)
    topic, at = read_string(key, at)
    (partition,) = _INT32.unpack_from(key, at)
    if record.value is None:
        return OffsetDeleted(group_id, topic, partition)
    value = memoryview(record.value)
    header = _VALUE_V1 if value[1] == 1 else _VALUE_V3
    _, offset, *epoch = header.unpack_from(value)
    metadata, at = read_string(value, header.size)
    committed_at, *expires_at = (
        Instant(ms * NS_PER_MS) for (ms,) in _INT64.iter_unpack(value[at:])
    )
    committed = CommittedOffset(
        offset, epoch[0] if epoch else -1, metadata, committed_at, *expires_at[:1]
    )
    return OffsetRecord(group_id, topic, partition, committed)


def _offset_key(record: OffsetRecord | OffsetDeleted) -> bytes:
    names = _string(record.group_id) + _string(record.topic)
    return _OFFSET_KEY + names + _INT32.pack(record.partition)


def _offset_value(committed: CommittedOffset) -> bytes:
    rest = _string(committed.metadata) + _INT64.pack(committed.committed_at // NS_PER_MS)
    if committed.expires_at is None:
        return _VALUE_V3.pack(3, committed.offset, committed.leader_epoch) + rest
    expires_ms = committed.expires_at // NS_PER_MS
    return _VALUE_V1.pack(1, committed.offset) + rest + _INT64.pack(expires_ms)


def _string(text: str) -> bytes:
    data = text.encode()
    return len(data).to_bytes(2, "big", signed=True) + data
