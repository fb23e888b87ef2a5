"""The Kafka record of a persistent sample: its key and payload unchanged, plus these headers."""

from collections.abc import Sequence
from functools import lru_cache
from typing import Annotated, Any, Literal, NamedTuple

import msgspec

from orderwire.base.parsing import UNREADABLE

HEADER = "orderwire"
"""Name of the header that holds a `RecordHeader` as a JSON array."""
SCHEMA_HEADER = "orderwire.schema"
"""Name of the header that refers to a typed topic's schema; see `schemas.reference`."""
GROUP_HEADER = "orderwire-group"
"""Name of the header with the id of the group whose voters have ordered and appended the record."""
RESERVED_HEADERS = (HEADER, SCHEMA_HEADER, GROUP_HEADER)
"""Those that a record has come first, in this order. They are not among its sample's headers."""
PREFIX_HEADER = "orderwire-prefix"
"""Name of the header that holds the levels that a bridge has put before the topic's name."""
TYPE_HASH_HEADER = "dds-type"
"""Name of the header with a ROS 2 writer's `RIHS01_` type hash, if the record has no definition."""
TYPE_VERIFIED = b"="
"""The value of that header if the record's definition has the writer's type hash."""
TYPE_TICKET = "?"
"""With 32 random hexadecimal digits, it stands in for the hash of a writer that has none."""
SPARKPLUG_SEQ_HEADER = "sparkplug-seq"
"""Name of the header that holds the `seq` of a Sparkplug B message, in decimal."""
ARRAY_SCHEMA = b'{"contentMediaType":"application/x-npy"}'
"""The whole `SCHEMA_HEADER` of an array, as release 0.2.0 wrote it."""
PARTITION = 0
"""The partition of a stream that is not spread over partitions."""
TOTAL_CAUSES_MAX = 64
"""In a total order, a record lists this many causes per topic. The older ones precede those."""
CACHED_BYTES_MAX = 4_096
"""Consecutive samples repeat their causes, so encodings up to this size are parsed only once."""

_Positive = Annotated[int, msgspec.Meta(ge=1, le=2**63 - 1)]
_Count = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
_Signed = Annotated[int, msgspec.Meta(ge=-(2**63), le=2**63 - 1)]
_Name = Annotated[str, msgspec.Meta(max_length=255)]
_SKEW_NS = 1_000_000_000
_NO_CAUSES = msgspec.Raw(b"[]")


class Cause(NamedTuple):
    """The last sample of another stream that must be delivered first."""

    stream: _Positive
    sequence: _Positive
    topic: _Name
    stamp: _Signed


class RecordHeader(msgspec.Struct, array_like=True, gc=False):
    """Identity and ordering metadata. Readers ignore additional trailing fields."""

    version: Literal[1]
    stream: _Positive
    """Random id of one participant incarnation's writes to one topic in one ordering domain."""
    sequence: _Positive
    """Position in the stream, consecutive from 1."""
    topic: _Name
    kafka_topic: str
    """Where it was appended. A copy of the record in another topic counts as a plain record."""
    source: str
    stamp: _Signed
    """The record time: the live sample's group time, plus any correction (`correction_of`)."""
    causes: tuple[Cause, ...] = ()
    """Predecessors, in addition to the earlier records of the stream and their causes.

    The last one may be a `series_marker`.
    """
    run: str = ""
    """The trace's `run_id`; empty if the writer was not traced."""
    process: int = -1
    """The writer's id in the trace."""
    number: _Signed = -1
    """Number of the live message that carried the sample; -1 if no reader was matched."""
    place: int = 0
    """Index within that message."""

    def belongs(self, kafka_topic: str, partition: int) -> bool:
        """Whether the record's writer can have appended it to this partition.

        Otherwise it is a plain record.
        """
        return self.kafka_topic == kafka_topic and (partition == PARTITION or self.version != 1)


class StreamSpread(msgspec.Struct, array_like=True, gc=False):
    """Lets a reader tell a sample that is still to come from one that the log no longer has."""

    index: _Positive
    """Position among the stream's records in this partition, consecutive from 1."""
    acknowledged: _Count
    """The samples up to this one were in the log before this record."""
    partitions: _Positive
    """The number of partitions that the stream had used or could use by then."""
    pause_ns: _Signed
    """Time since the previous sample of the stream."""


class SpreadHeader(RecordHeader):
    """The header of a stream in several partitions. Sequence numbers count across them."""

    version: Literal[2]  # type: ignore[assignment]
    spread: StreamSpread | None = None

    def __post_init__(self) -> None:
        if self.spread is None:
            raise ValueError("version 2 needs 13 items")


class _UnparsedCauses(RecordHeader):
    causes: msgspec.Raw = _NO_CAUSES  # type: ignore[assignment]


class _UnparsedSpread(SpreadHeader):
    causes: msgspec.Raw = _NO_CAUSES  # type: ignore[assignment]


class _Correction(msgspec.Struct):
    correction_ns: _Signed


encode_header = msgspec.json.Encoder().encode
_decode = msgspec.json.Decoder(RecordHeader).decode
_decode_spread = msgspec.json.Decoder(SpreadHeader).decode
_decode_unparsed: Any = msgspec.json.Decoder(_UnparsedCauses).decode
_decode_unparsed_spread: Any = msgspec.json.Decoder(_UnparsedSpread).decode
_cached_causes = lru_cache(256)(msgspec.json.Decoder(tuple[Cause, ...]).decode)
_decode_correction = msgspec.json.Decoder(_Correction).decode
_TWO = ord("2")
CORRECTED_END = b"}]"
"""How the header of a record with a corrected time ends."""


def constant_parts(header: RecordHeader) -> tuple[str, str, str]:
    """Return the JSON before a header's sequence number, its timestamp and its live number."""
    names = encode_header((header.topic, header.kafka_topic, header.source)).decode()
    trace = encode_header((header.run, header.process)).decode()
    return f"[{header.version},{header.stream},", f",{names[1:-1]},", f",{trace[1:-1]},"


def with_correction(header: bytes, correction_ns: int) -> bytes:
    """Add a last item to an encoded header: its `stamp` minus that of the live sample."""
    return b'%b,{"correction_ns":%d}]' % (header[:-1], correction_ns)


def correction_of(header: bytes | None) -> int:
    """Return what `with_correction` has added, or 0."""
    if not header or not header.endswith(CORRECTED_END):
        return 0
    try:
        return _decode_correction(header[header.rfind(b"{") : -1]).correction_ns
    except UNREADABLE:
        return 0


def series_marker(stream: int, topic: str, began_ns: int) -> Cause:
    """Return the last cause of a record in a series.

    It names the first sample of the record's own stream, so it delays no reader of any release.
    """
    return Cause(stream, 1, topic, began_ns)


def series_of(stream: int, causes: tuple[Cause, ...]) -> int | None:
    """Return the time that identifies a record's series in its partition, if it is in one.

    A series consists of records of one bridge's pattern in one partition. Both their offsets and
    their record times increase in the order of their writes. Each follows all earlier ones without
    listing them as causes.
    """
    if not causes:
        return None
    last = causes[-1]
    is_marker = last.stream == stream and last.sequence == 1 and "*" in last.topic
    return last.stamp if is_marker else None


def in_record_time(causes: tuple[Cause, ...], stamp: int, correction_ns: int) -> tuple[Cause, ...]:
    """Estimate the record times of causes from the record time and correction of their effect.

    A cause has the group time if it was received live, and the record time if it was replayed.
    The later of the possible values is safe: a reader then waits for the cause.
    """
    converted = []
    for cause in causes:
        earlier, later = sorted((cause.stamp, cause.stamp + correction_ns))
        time_ns = later if later <= stamp + _SKEW_NS else earlier
        converted.append(Cause(cause.stream, cause.sequence, cause.topic, time_ns))
    return tuple(converted)


def decode_header(value: bytes | None) -> RecordHeader | None:
    """Return the header, or `None` if it is malformed or has an unknown version."""
    if not value:
        return None
    try:
        return _decode_spread(value) if value[1] == _TWO else _decode(value)
    except (IndexError, *UNREADABLE):
        return None


def decode_headers(values: Sequence[Any]) -> list[RecordHeader | None]:
    """Like `decode_header` for each value. Usually all are valid, and have version 1."""
    try:
        return list(map(_decode, values))
    except (TypeError, *UNREADABLE):
        return list(map(decode_header, values))


def decode_header_cached(value: bytes) -> RecordHeader | None:
    """Like `decode_header`, but records with equal causes share one tuple."""
    if len(value) > CACHED_BYTES_MAX:
        return decode_header(value)
    try:
        unparsed = _decode_unparsed_spread(value) if value[1] == _TWO else _decode_unparsed(value)
        header: RecordHeader = unparsed
        header.causes = (
            () if unparsed.causes == _NO_CAUSES else _cached_causes(bytes(unparsed.causes))
        )
    except (IndexError, *UNREADABLE):
        return None
    return header
