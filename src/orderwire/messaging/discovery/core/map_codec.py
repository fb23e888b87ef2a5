"""The compact MAP encoding: per-MAP dictionaries, a columnar layout, then deflate. [FDP/1 5]

One participant's endpoints resemble each other, so each distinct topic and topic level is stored
once, and each (kind, type, QoS) combination becomes a small index. In a MAP of hundreds of
endpoints each takes about 7 bytes, compared with 224 in an RTPS parameter list.

The first byte has the format version in its high nibble. Its low nibble selects plain MessagePack
or raw deflate with a preset dictionary, whichever is shorter. Malformed input raises
RemoteProtocolError, and the limits below bound the memory that decoding uses.
"""

import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import accumulate, islice, pairwise
from typing import Annotated, TypeVar

import msgspec

from orderwire.base import LocalProtocolError, RemoteProtocolError, parsed
from orderwire.messaging.discovery.core.maps import (
    ENDPOINTS_MAX,
    FOREIGN_MAX,
    KEY_MAX,
    TEXT_MAX,
    EndpointData,
    EndpointKind,
    ForeignData,
    Map,
    MapDelta,
    Pairs,
    ParticipantData,
    applied,
    difference,
)
from orderwire.messaging.discovery.core.messages import Count, Id, MapRecord, Text
from orderwire.messaging.discovery.core.settings import DELTAS_MAX

VERSION = 1
_PLAIN = VERSION << 4
_DEFLATED = VERSION << 4 | 1

DECODED_BYTES_MAX = 8 << 20
"""Largest MAP after decompression. A gateway's foreign entries count at their encoded size."""
PARTS_MAX = 1 << 19
"""Total topic levels in one MAP."""
DEPTH_MAX = 32
"""Levels per topic. The last level holds the unsplit remainder."""
FLAT_SEPARATORS = "_.:-"
"""Candidate level separators for MAPs in which most topics have no slash."""

_PRESET = (
    b"gatewaywillingdurabilityVOLATILETRANSIENT_LOCALhistoryKEEP_ALLKEEP_LASTdepthreliability"
    b"BEST_EFFORTRELIABLElivelinessAUTOMATICdeadlinelifespanownershipSHAREDpartition"
    b"rosoutparameter_eventsdescribe_parametersget_parameter_typeslist_parametersset_parameters"
    b"RequestReplycmd_velodomposegoalfeedbackstatusresultcommandstatepointsscanimage_rawcamera_info"
    b"tf_statictfjoint_statesdiagnosticsdiagnostic_msgs::msg::dds_::DiagnosticArray_"
    b"rcl_interfaces::srv::dds_::action_msgs::srv::dds_::nav_msgs::msg::dds_::Path_Odometry_"
    b"tf2_msgs::msg::dds_::TFMessage_builtin_interfaces::msg::dds_::Time_"
    b"std_msgs::msg::dds_::Header_Float64_Int32_Bool_String_"
    b"geometry_msgs::msg::dds_::PoseStamped_Twist_"
    b"sensor_msgs::msg::dds_::CameraInfo_PointCloud2_LaserScan_JointState_Imu_Image_"
    b"tcp://udp://127.0.0.1:7400192.168.10.0.0.bytestextjsondatacontroldomain"
    b"adelstein-singhal(kshemkalyani-singhal(rodrigues-deadline(raynal-schiper-toueg("
    b"jang-delta(fifo(unordered(lifetime_ns=None,epsilon_ns=0)"
    b"order\xd9\x34bounded-jang(lifetime_ns=250000000,epsilon_ns=1000000)"
)
"""The deflate dictionary, most likely strings last. Changing it requires a new VERSION."""
CHANGES_MAX = 2 * DELTAS_MAX
"""Deltas accepted in one record. Correct peers compact it before this limit."""

_KeySteps = Annotated[
    list[Annotated[int, msgspec.Meta(ge=1, le=KEY_MAX + 1)]],
    msgspec.Meta(max_length=ENDPOINTS_MAX),
]


class _Table(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Endpoints sorted by key, in columns."""

    separator: Annotated[str, msgspec.Meta(min_length=1, max_length=1)]
    """The character between topic levels."""
    levels: Annotated[list[Text], msgspec.Meta(max_length=PARTS_MAX)]
    depths: Annotated[
        list[Annotated[int, msgspec.Meta(ge=1, le=DEPTH_MAX)]],
        msgspec.Meta(max_length=ENDPOINTS_MAX),
    ]
    """The number of levels of each distinct topic; they sum to `len(parts)`."""
    parts: Annotated[
        list[Annotated[int, msgspec.Meta(ge=0, lt=PARTS_MAX)]], msgspec.Meta(max_length=PARTS_MAX)
    ]
    """Indexes into `levels`, for all topics in sequence."""
    types: Annotated[list[Text], msgspec.Meta(max_length=ENDPOINTS_MAX)]
    qos: Annotated[list[Pairs], msgspec.Meta(max_length=ENDPOINTS_MAX)]
    descriptors: Annotated[
        list[tuple[EndpointKind, int, int]], msgspec.Meta(max_length=ENDPOINTS_MAX)
    ]
    """Distinct endpoint descriptors: (kind, index into `types`, index into `qos`)."""
    key_steps: _KeySteps
    """Per endpoint: the difference from the previous key, starting at -1."""
    topic_refs: Annotated[
        list[Annotated[int, msgspec.Meta(ge=0, le=ENDPOINTS_MAX)]],
        msgspec.Meta(max_length=ENDPOINTS_MAX),
    ]
    """Per endpoint: 0 for the next unused topic, or k for the k-th last one introduced."""
    descriptor_refs: Annotated[
        list[Annotated[int, msgspec.Meta(ge=0, lt=ENDPOINTS_MAX)]],
        msgspec.Meta(max_length=ENDPOINTS_MAX),
    ]


_ForeignList = Annotated[tuple[ForeignData, ...], msgspec.Meta(max_length=FOREIGN_MAX)]


class _MapBody(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, tag=1):
    participant: ParticipantData
    table: _Table
    foreign: _ForeignList
    own_ver: Count


class _DeltaBody(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, tag=2):
    participant: ParticipantData | None
    removed: _KeySteps
    table: _Table | None
    """Added and changed endpoints."""
    changed: _KeySteps
    """The keys in `table` that replace existing endpoints."""
    foreign: _ForeignList
    foreign_removed: Annotated[tuple[tuple[Text, Id], ...], msgspec.Meta(max_length=FOREIGN_MAX)]
    own_ver: Count


_Body = TypeVar("_Body", _MapBody, _DeltaBody)
_encode = msgspec.msgpack.Encoder().encode
_map_decoder = msgspec.msgpack.Decoder(_MapBody)
_delta_decoder = msgspec.msgpack.Decoder(_DeltaBody)


def encode_map(whole: Map) -> bytes:
    """Encode a MAP. Raises LocalProtocolError if it is too large."""
    return _pack(
        _MapBody(whole.participant, _table_of(whole.endpoints), whole.foreign, whole.own_ver)
    )


def decode_map(data: bytes) -> Map:
    """Decode a snapshot. Raises RemoteProtocolError."""
    body = _unpack(data, _map_decoder)
    _check_foreign(body.foreign)
    return Map(body.participant, tuple(_rows(body.table)), body.foreign, body.own_ver)


def encode_delta(delta: MapDelta) -> bytes:
    """Encode a delta. Raises LocalProtocolError if it is too large."""
    rows = sorted((*delta.added, *delta.changed), key=lambda each: each.key)
    return _pack(
        _DeltaBody(
            delta.participant,
            _steps(sorted(delta.removed)),
            _table_of(rows) if rows else None,
            _steps(sorted(each.key for each in delta.changed)),
            delta.foreign,
            delta.foreign_removed,
            delta.own_ver,
        )
    )


def decode_delta(data: bytes) -> MapDelta:
    """Decode a delta. Raises RemoteProtocolError."""
    body = _unpack(data, _delta_decoder)
    _check_foreign(body.foreign)
    rows = {} if body.table is None else {row.key: row for row in _rows(body.table)}
    changed = []
    for key in _keys(body.changed):
        if key not in rows:
            raise RemoteProtocolError(f"delta for endpoint {key} has no endpoint data")
        changed.append(rows.pop(key))
    return MapDelta(
        participant=body.participant,
        added=tuple(rows.values()),
        removed=tuple(_keys(body.removed)),
        changed=tuple(changed),
        foreign=body.foreign,
        foreign_removed=body.foreign_removed,
        own_ver=body.own_ver,
    )


def decode(record: MapRecord) -> Map:
    """Decode a record's snapshot and apply its deltas. Raises RemoteProtocolError."""
    whole = decode_map(record.full)
    for data in _checked_deltas(record):
        whole = applied(whole, decode_delta(data))
    return whole


def partial(
    record: MapRecord,
    wanted: Callable[[str], bool],
    possible: Callable[[str, list[str]], bool] = lambda separator, levels: True,
) -> Map:
    """Decode a record, building only the endpoints whose topics satisfy `wanted`.

    `possible(separator, levels)` is a prefilter: if it is false, a table's topics are not even
    built. Raises RemoteProtocolError, but does not validate what it skips.
    """
    body = _unpack(record.full, _map_decoder)
    _check_foreign(body.foreign)
    found = {}
    if possible(body.table.separator, body.table.levels):
        found = {row.key: row for row in _rows(body.table, wanted)}
    participant, foreign, own_ver = body.participant, body.foreign, body.own_ver
    for data in _checked_deltas(record):
        change = _unpack(data, _delta_decoder)
        _check_foreign(change.foreign)
        for key in (*_keys(change.removed), *_keys(change.changed)):
            found.pop(key, None)
        if change.table is not None and possible(change.table.separator, change.table.levels):
            found.update((row.key, row) for row in _rows(change.table, wanted))
        participant, own_ver = change.participant or participant, change.own_ver
        if change.foreign or change.foreign_removed:
            step = MapDelta(foreign=change.foreign, foreign_removed=change.foreign_removed)
            foreign = applied(Map(participant, (), foreign), step).foreign
    return Map(participant, tuple(found[key] for key in sorted(found)), foreign, own_ver)


def _checked_deltas(record: MapRecord) -> Sequence[bytes]:
    if len(record.deltas) > CHANGES_MAX:
        raise RemoteProtocolError(f"MAP has {len(record.deltas)} deltas; at most {CHANGES_MAX}")
    return record.deltas


class CompactMaps:
    """The `commands.MapForm` for this encoding."""

    def __init__(self, kept_bytes: int = 0) -> None:
        """Records below `kept_bytes` keep up to `DELTAS_MAX` deltas, which saves re-encoding."""
        self._kept_bytes = kept_bytes

    def difference(self, old: bytes, new: bytes) -> bytes:
        """Return the delta between two local MAPs."""
        before = decode_map(old)
        if before.endpoints or before.foreign:
            return encode_delta(difference(before, decode_map(new)))
        after = _unpack(new, _map_decoder)  # Everything is new, so the delta has the same table.
        data = None if after.participant == before.participant else after.participant
        table = after.table if after.table.key_steps else None
        return _pack(_DeltaBody(data, [], table, [], after.foreign, (), after.own_ver))

    def shortened(self, record: MapRecord) -> MapRecord:
        """Apply the deltas. A malformed or oversized record becomes empty, so it cannot grow."""
        if record.size_bytes < self._kept_bytes and len(record.deltas) <= DELTAS_MAX:
            return record
        try:
            return MapRecord(record.ver, encode_map(decode(record)))
        except (LocalProtocolError, RemoteProtocolError):  # Decoding the empty record reports it.
            return MapRecord(record.ver, b"")


def _pack(body: msgspec.Struct) -> bytes:
    plain = _encode(body)
    if len(plain) > DECODED_BYTES_MAX:
        raise LocalProtocolError(
            f"a MAP of {len(plain)} bytes before compression; at most {DECODED_BYTES_MAX}"
        )
    packer = zlib.compressobj(9, zlib.DEFLATED, -15, 9, zlib.Z_DEFAULT_STRATEGY, _PRESET)
    deflated = packer.compress(plain) + packer.flush()
    if len(deflated) < len(plain):
        return bytes((_DEFLATED,)) + deflated
    return bytes((_PLAIN,)) + plain


def _unpack(data: bytes, decoder: msgspec.msgpack.Decoder[_Body]) -> _Body:
    return parsed(decoder.decode, plain_form(data), "invalid MAP")


def plain_form(data: bytes) -> bytes:
    """Return the MessagePack of an encoded MAP or delta. Raises RemoteProtocolError."""
    form = data[0] if data else None
    if form == _DEFLATED:
        return _inflate(memoryview(data)[1:])
    if form == _PLAIN and len(data) <= DECODED_BYTES_MAX:
        return data[1:]
    raise RemoteProtocolError(f"MAP of {len(data)} bytes has unknown encoding {form}")


def _inflate(data: memoryview) -> bytes:
    unpacker = zlib.decompressobj(-15, _PRESET)
    try:
        plain = unpacker.decompress(data, DECODED_BYTES_MAX)
    except zlib.error as error:
        raise RemoteProtocolError(f"invalid MAP: {error}") from None
    if not unpacker.eof:
        raise RemoteProtocolError(
            f"MAP is truncated or exceeds {DECODED_BYTES_MAX} bytes when decompressed"
        )
    if unpacker.unused_data:
        raise RemoteProtocolError(f"MAP has {len(unpacker.unused_data)} trailing bytes")
    return plain


def _steps(keys: Iterable[int]) -> list[int]:
    steps, before = [], -1
    for key in keys:
        steps.append(key - before)
        before = key
    return steps


def _keys(steps: list[int]) -> Iterator[int]:
    return islice(accumulate(steps, initial=-1), 1, None)


def _separator(rows: Sequence[EndpointData]) -> str:
    """Choose the level separator: a slash, unless most topics have none."""
    if 2 * sum("/" in row.topic for row in rows) >= len(rows):
        return "/"
    text = "".join([row.topic for row in rows])
    return max(FLAT_SEPARATORS, key=text.count)


def _table_of(rows: Sequence[EndpointData]) -> _Table:
    separator = _separator(rows)
    levels: dict[str, int] = {}
    depths: list[int] = []
    parts: list[int] = []
    topics: dict[str, int] = {}
    types: dict[str, int] = {}
    qos: dict[Pairs, int] = {}
    descriptors: dict[tuple[EndpointKind, int, int], int] = {}
    keys: list[int] = []
    topic_refs: list[int] = []
    descriptor_refs: list[int] = []
    for row in rows:
        known = topics.get(row.topic)
        if known is None:
            topic_refs.append(0)
            topics[row.topic] = len(topics)
            split = row.topic.split(separator, DEPTH_MAX - 1)
            depths.append(len(split))
            parts += [levels.setdefault(level, len(levels)) for level in split]
        else:
            topic_refs.append(len(topics) - known)
        descriptor = (
            row.kind,
            types.setdefault(row.type, len(types)),
            qos.setdefault(row.qos, len(qos)),
        )
        descriptor_refs.append(descriptors.setdefault(descriptor, len(descriptors)))
        keys.append(row.key)
    return _Table(
        separator, list(levels), depths, parts, list(types), list(qos), list(descriptors),
        _steps(keys), topic_refs, descriptor_refs,
    )  # fmt: skip


def _topics(table: _Table) -> Iterator[str]:
    """Yield the distinct topics. Raises RemoteProtocolError."""
    levels, parts = table.levels, table.parts
    if sum(table.depths) != len(parts) or (parts and max(parts) >= len(levels)):
        raise RemoteProtocolError("MAP topics refer to missing levels")
    end = 0
    for depth in table.depths:
        start, end = end, end + depth
        topic = table.separator.join([levels[part] for part in parts[start:end]])
        if len(topic) > TEXT_MAX:
            raise RemoteProtocolError(f"a topic of {len(topic)} characters; at most {TEXT_MAX}")
        yield topic


def _rows(table: _Table, wanted: Callable[[str], bool] | None = None) -> Iterator[EndpointData]:
    """Yield the endpoints, optionally filtered by topic. Raises RemoteProtocolError."""
    count = len(table.key_steps)
    if not count == len(table.topic_refs) == len(table.descriptor_refs):
        raise RemoteProtocolError(
            f"MAP column lengths differ: {count} keys, {len(table.topic_refs)} topics and "
            f"{len(table.descriptor_refs)} endpoint descriptors"
        )
    topics = list(_topics(table))
    selected = [True] * len(topics) if wanted is None else [wanted(topic) for topic in topics]
    if wanted is not None and not any(selected):
        return
    descriptors = []
    for kind, type_ref, qos_ref in table.descriptors:
        if not (0 <= type_ref < len(table.types) and 0 <= qos_ref < len(table.qos)):
            raise RemoteProtocolError("MAP refers to a missing type or QoS")
        descriptors.append((kind, table.types[type_ref], table.qos[qos_ref]))
    if table.descriptor_refs and max(table.descriptor_refs) >= len(descriptors):
        raise RemoteProtocolError("MAP refers to a missing endpoint descriptor")
    used, key = 0, -1
    for step, topic_ref, descriptor_ref in zip(
        table.key_steps, table.topic_refs, table.descriptor_refs, strict=True
    ):
        key += step
        used += topic_ref == 0
        at = used - topic_ref if topic_ref else used - 1
        if not 0 <= at < len(topics) or key > KEY_MAX:
            raise RemoteProtocolError(
                f"MAP endpoint {key} has an invalid key or refers to a missing topic"
            )
        if selected[at]:
            kind, type_, qos = descriptors[descriptor_ref]
            yield EndpointData(key, kind, topics[at], type_, qos)
    if used != len(topics):
        raise RemoteProtocolError(f"{len(topics)} topics in a MAP, {used} of them are used")


def _check_foreign(entries: tuple[ForeignData, ...]) -> None:
    origins = [entry.origin for entry in entries]
    if any(a >= b for a, b in pairwise(origins)):
        raise RemoteProtocolError("foreign entries of a MAP out of order")
