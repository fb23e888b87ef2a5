"""The seal: a control batch of Orderwire's own type that fills offsets without records. Every
tested client skips it, even at a log's end. All replicas build identical bytes. [S004:R4, 8.3]"""

from struct import Struct

import msgspec

from orderwire.base.errors import RemoteProtocolError
from orderwire.broker.wire.batch import CONTROL, BatchHeader, read_header
from orderwire.broker.wire.records import KafkaRecord, build_batch, records_of_batch
from orderwire.kafka.parts import Buffer

_KEY = Struct(">hh").pack(0, 0x4F57)
"""The control record's version and type, "OW". Clients know only types 0 and 1."""
_VALUE = Struct(">iq")


class Seal(msgspec.Struct, frozen=True, gc=False):
    """The content of a seal for the offsets `first` to `last`, inclusive."""

    first: int
    last: int
    epoch: int
    """The epoch of the round that found the hole."""
    round: int
    reason: str


def make_seal(seal: Seal, at_ms: int) -> bytearray:
    """Build a seal with the timestamp `at_ms`, in milliseconds since 1970. Its record has the last
    offset, because kafkajs resumes after the last record that it sees."""
    assert seal.first <= seal.last, f"a seal of {seal.first} … {seal.last}"
    value = _VALUE.pack(seal.epoch, seal.round) + seal.reason.encode()
    return build_batch(
        [KafkaRecord(value, key=_KEY, timestamp=at_ms)],
        base_offset=seal.first,
        leader_epoch=seal.epoch,
        attributes=CONTROL,
        first_delta=seal.last - seal.first,
    )


def may_be_seal(header: BatchHeader) -> bool:
    """Return whether a batch could be a seal, from its header alone."""
    return bool(header.attributes & CONTROL) and header.count == 1


def read_seal(batch: Buffer) -> Seal | None:
    """Decode a seal; return None for any other batch."""
    header = read_header(batch)
    if not may_be_seal(header):
        return None
    try:
        record = next(records_of_batch(batch))
    except RemoteProtocolError:
        return None
    value = record.value
    if record.key != _KEY or value is None or len(value) < _VALUE.size:
        return None
    epoch, number = _VALUE.unpack_from(value)
    reason = value[_VALUE.size :].decode(errors="replace")
    return Seal(header.base_offset, header.last_offset, epoch, number, reason)
