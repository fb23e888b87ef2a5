"""Transaction markers: the control batches that commit or abort a producer's open transaction."""

from struct import Struct

import msgspec

from orderwire.base.errors import RemoteProtocolError
from orderwire.broker.wire.batch import CONTROL, TRANSACTIONAL, read_header
from orderwire.broker.wire.records import KafkaRecord, build_batch, records_of_batch
from orderwire.kafka.parts import Buffer

_KEY = Struct(">hh")
"""Version and type: 0 aborts, 1 commits."""
_VALUE = Struct(">hi")
"""Version and coordinator epoch."""
MARKER = CONTROL | TRANSACTIONAL
"""The attributes of a marker."""


class Marker(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The outcome of one transaction."""

    producer_id: int
    producer_epoch: int
    commit: bool
    coordinator_epoch: int


def build_marker(marker: Marker, now_ms: int) -> bytearray:
    """Build the marker's batch, in Kafka's format."""
    record = KafkaRecord(
        _VALUE.pack(0, marker.coordinator_epoch), _KEY.pack(0, marker.commit), now_ms
    )
    return build_batch(
        [record],
        attributes=MARKER,
        producer_id=marker.producer_id,
        producer_epoch=marker.producer_epoch,
    )


def read_marker(data: Buffer, at: int = 0) -> Marker | None:
    """Read the batch at this position; None if it is not a marker."""
    header = read_header(data, at)
    if header.attributes & MARKER != MARKER:
        return None
    try:
        record = next(records_of_batch(data, at), None)
    except RemoteProtocolError:
        return None
    if record is None or len(record.key or b"") < _KEY.size:
        return None
    _, kind = _KEY.unpack_from(record.key or b"")
    if kind not in (0, 1) or record.value is None or len(record.value) < _VALUE.size:
        return None
    _, coordinator_epoch = _VALUE.unpack_from(record.value)
    return Marker(header.producer_id, header.producer_epoch, kind == 1, coordinator_epoch)
