"""The readers, writers and participants that DDS discovery reports.

This module uses Cyclone's public C interface. The cyclonedds package converts every QoS policy of
every endpoint, which is slow, and it never frees the copies of user data and partitions.
"""

import ctypes
import struct
import time
from collections import deque
from collections.abc import Callable, Container
from ctypes import POINTER, byref, c_char_p, c_int, c_int64, c_size_t, c_uint32, c_uint64, c_void_p
from typing import Any, NamedTuple

import msgspec

from orderwire.records.node_graph import participant_of

BRIDGE = "orderwirebridge"
"""Key in USER_DATA whose value names the bridge. ROS 2 accepts only letters and digits in keys."""
ORIGINS = "orderwireorigins"
"""Key in a participant's USER_DATA whose value lists a bridge's names for the domain."""
TYPE_HASH = "typehash"
INFINITE_NS = 2**63 - 1
FAST_DDS = "010f"
"""The vendor id with which the GUIDs of Fast DDS begin."""
REDISCOVERY_S = 10.0
"""How long a participant that has taken over may need to find what its predecessor knew."""

_TOPICS = {"participants": 0x7FFF0001, "writers": 0x7FFF0003, "readers": 0x7FFF0004}
_ADDRESSES = b"__NetworkAddresses"
_ALIVE = 16
_KEYED_KINDS = (0x02, 0x07)
"""The last byte of the GUID of a writer or reader with a key (RTPS 9.3.1.2)."""
_RELIABLE = _EXCLUSIVE = _KEEP_ALL = 1
_VOLATILE = _XCDR1 = 0
_GUID = struct.Struct("=4I")
_HALVES = struct.Struct("=QQ")
_MIXER = 0x9E3779B97F4A7C15


class Profile(msgspec.Struct, frozen=True, kw_only=True):
    """The topic, type and QoS that decide whether a reader and a writer match."""

    topic: str
    type_name: str
    keyed: bool = False
    reliable: bool = True
    durable: bool = False
    exclusive: bool = False
    partitions: tuple[str, ...] = ()
    xcdr2: bool = False
    """A writer uses XCDR2, or a reader accepts nothing else."""
    type_hash: str = ""


class DdsEndpoint(msgspec.Struct, frozen=True):
    """A discovered reader or writer."""

    handle: int
    guid: str
    profile: Profile
    depth: int
    """Samples that a writer keeps per instance: -1 for all, and 1 if it does not advertise that."""
    bridge: str
    """The name of the bridge that it belongs to, if any."""
    lifespan_ns: int = INFINITE_NS
    created_ns: int = 0
    """When it was announced, by its own host's clock."""

    @property
    def has_lifespan(self) -> bool:
        """Whether its samples expire."""
        return self.lifespan_ns < INFINITE_NS


class EndpointChange(NamedTuple):
    """A sample of a built-in topic. One sample can report both an arrival and its departure."""

    handle: int
    guid: str
    is_alive: bool
    user_data: dict[str, str] | None = None
    """Of a participant that has appeared."""
    endpoint: DdsEndpoint | None = None
    """One of another participant that has appeared."""
    is_unreachable: bool = False
    """Whether it has left only in that a new participant has not found it."""
    addresses: str = ""
    """Those of a participant that has appeared, as Cyclone lists them."""


def writer_id(guid: str) -> bytes:
    """Return a GUID as Cyclone leaves it in a packet: as words in the host's byte order."""
    return _GUID.pack(*struct.unpack(">4I", bytes.fromhex(guid)))


def handle_of(entity_id: bytes) -> int:
    """Return 64 bits for a `writer_id`. Unlike Cyclone's handles, they outlast a participant."""
    first, second = _HALVES.unpack(entity_id)
    return int(first * _MIXER + second) % 2**64


class _SampleInfo(ctypes.Structure):
    _fields_ = (
        ("sample_and_view_state", c_int * 2),
        ("instance_state", c_int),
        ("valid_data", ctypes.c_bool),
        ("source_timestamp", c_int64),
        ("instance_handle", c_uint64),
        ("publication_handle", c_uint64),
        ("counts_and_ranks", c_uint32 * 5),
    )


class _ParticipantSample(ctypes.Structure):
    _fields_ = (("key", ctypes.c_uint8 * 16), ("qos", c_void_p))


class _EndpointSample(ctypes.Structure):
    _fields_ = (
        ("key", ctypes.c_uint8 * 16),
        ("participant_key", ctypes.c_uint8 * 16),
        ("participant_instance_handle", c_uint64),
        ("topic_name", c_char_p),
        ("type_name", c_char_p),
        ("qos", c_void_p),
    )


class BuiltinReader:
    """Reads the built-in topic of `participants`, `writers` or `readers`."""

    def __init__(self, library: Any, participant: Any, topic: str, ignored: Container[str]) -> None:
        """Create the reader of a built-in topic. It omits the endpoints of `ignored` participants.

        `library` is a `ctypes.PyDLL`, because releasing the GIL for each policy is slow.
        """
        qos = listener = None
        self.id: int = library.dds_create_reader(participant._ref, _TOPICS[topic], qos, listener)
        self.was_empty = False
        """Whether the last `take` found nothing."""
        self._library = library
        self._topic = topic
        self._ignored = ignored
        self.handles: dict[int, int] = {}
        """Cyclone's instance handle → the bridge's handle, for the present entities."""
        self.present: dict[int, str] = {}
        """The GUID of each present entity that is not ignored, by its handle."""
        self.queue: deque[EndpointChange] = deque()
        """Changes that have been read, but not taken."""
        self._known: set[int] | None = None
        """The entities that have been present since `begin_overlap`; `None` before it."""
        self._unconfirmed: dict[int, str] = {}
        """Those of the predecessor that have not been found yet."""
        self._confirm_by_s = 0.0
        """When the `_unconfirmed` entities are reported as unreachable."""
        self.on_read: Callable[[EndpointChange], None] = lambda _: None
        """Receives each change that this participant has found itself, before it is taken."""

    def take(self) -> EndpointChange | None:
        """Remove and return the next change, if there is one."""
        if self._unconfirmed and time.monotonic() > self._confirm_by_s:
            for handle, guid in self._unconfirmed.items():
                self.queue.append(EndpointChange(handle, guid, is_alive=False, is_unreachable=True))
            self._unconfirmed = {}
        change = self.queue.popleft() if self.queue else self._read()
        self.was_empty = change is None
        return change

    def look_ahead(self, until_s: float) -> None:
        """Update `present`, and leave the changes for `take`."""
        while change := self._read():
            self.queue.append(change)
            if time.monotonic() > until_s:
                return

    def begin_overlap(self) -> None:
        """Prepare for a successor's `take_over`."""
        self._known = {*self.present, *self._unconfirmed}

    def take_over(self, earlier: "BuiltinReader") -> None:
        """Continue another participant's changes, without those that it has had itself."""
        assert earlier._known is not None
        remaining = earlier._unconfirmed | earlier.present
        own, self.queue = self.queue, earlier.queue
        departed = {each.handle for each in own if not each.is_alive}
        for change in own:
            is_stale = change.handle not in remaining and change.handle not in self.present
            is_repeated = change.is_alive and change.handle in remaining
            if change.handle not in earlier._known or not (is_stale or is_repeated):
                self.queue.append(change)
        for handle, guid in remaining.items():
            if handle not in self.present and handle not in departed:
                self._unconfirmed[handle] = guid
        self._confirm_by_s = time.monotonic() + REDISCOVERY_S

    def _read(self) -> EndpointChange | None:
        loan = c_void_p()
        info = _SampleInfo()
        count_max = 1
        count = self._library.dds_take(
            self.id, byref(loan), byref(info), c_size_t(count_max), count_max
        )
        if count < 1:
            return None
        assert loan.value
        try:
            change = self._change(loan.value, info)
        finally:
            self._library.dds_return_loan(self.id, byref(loan), count)
        self._unconfirmed.pop(change.handle, None)
        if participant_of(change.guid) in self._ignored:
            return change
        if self._known is not None:
            self._known.add(change.handle)
        if change.is_alive:
            self.handles[info.instance_handle] = change.handle
            self.present[change.handle] = change.guid
        else:
            self.handles.pop(info.instance_handle, None)
            self.present.pop(change.handle, None)
        self.on_read(change)
        return change

    def _change(self, address: int, info: _SampleInfo) -> EndpointChange:
        layout = _ParticipantSample if self._topic == "participants" else _EndpointSample
        sample = layout.from_address(address)
        guid = bytes(sample.key).hex()
        change = EndpointChange(handle_of(writer_id(guid)), guid, info.instance_state == _ALIVE)
        if not info.valid_data:
            return change
        qos = _Qos(self._library, sample.qos)
        user_data = qos.user_data()
        if layout is _ParticipantSample:
            return change._replace(user_data=user_data, addresses=qos.addresses())
        if participant_of(guid) in self._ignored:
            return change
        profile = Profile(
            topic=sample.topic_name.decode(errors="replace"),
            type_name=sample.type_name.decode(errors="replace"),
            keyed=sample.key[-1] & 0x3F in _KEYED_KINDS,
            reliable=qos.is_reliable(),
            durable=qos.is_durable(),
            exclusive=qos.is_exclusive(),
            partitions=qos.partitions(),
            xcdr2=self._topic == "readers" and not qos.accepts_xcdr1(),
            type_hash=user_data.get(TYPE_HASH, ""),
        )
        endpoint = DdsEndpoint(
            change.handle,
            guid,
            profile,
            depth=qos.depth(),
            bridge=user_data.get(BRIDGE, ""),
            lifespan_ns=qos.lifespan_ns(),
            created_ns=info.source_timestamp,
        )
        return change._replace(endpoint=endpoint)


class _Qos:
    """A `dds_qos_t`. Cyclone leaves a result at its initial value if the policy is absent."""

    def __init__(self, library: Any, address: int) -> None:
        self._library = library
        self._qos = c_void_p(address)

    def is_reliable(self) -> bool:
        kind = c_int()
        max_blocking_time = None  # an output that is not needed
        self._library.dds_qget_reliability(self._qos, byref(kind), max_blocking_time)
        return kind.value == _RELIABLE

    def is_durable(self) -> bool:
        kind = c_int(_VOLATILE)
        self._library.dds_qget_durability(self._qos, byref(kind))
        return kind.value != _VOLATILE

    def is_exclusive(self) -> bool:
        kind = c_int()
        self._library.dds_qget_ownership(self._qos, byref(kind))
        return kind.value == _EXCLUSIVE

    def depth(self) -> int:
        kind = c_int()
        depth = c_int(1)
        self._library.dds_qget_history(self._qos, byref(kind), byref(depth))
        return -1 if kind.value == _KEEP_ALL else depth.value

    def lifespan_ns(self) -> int:
        lifespan = c_int64(INFINITE_NS)
        self._library.dds_qget_lifespan(self._qos, byref(lifespan))
        return lifespan.value

    def user_data(self) -> dict[str, str]:
        data = c_void_p()
        size = c_size_t()
        self._library.dds_qget_userdata(self._qos, byref(data), byref(size))
        text = ctypes.string_at(data, size.value).decode(errors="replace")
        self._library.dds_free(data)
        return {key: value for key, _, value in (each.partition("=") for each in text.split(";"))}

    def addresses(self) -> str:
        value = c_void_p()
        self._library.dds_qget_prop(self._qos, _ADDRESSES, byref(value))
        text = ctypes.string_at(value).decode(errors="replace") if value else ""
        self._library.dds_free(value)
        return text

    def partitions(self) -> tuple[str, ...]:
        count = c_uint32()
        addresses = POINTER(c_void_p)()
        self._library.dds_qget_partition(self._qos, byref(count), byref(addresses))
        names = []
        for address in addresses[: count.value]:
            names.append(ctypes.string_at(address).decode(errors="replace"))
            self._library.dds_free(c_void_p(address))
        self._library.dds_free(addresses)
        return tuple(sorted(names))

    def accepts_xcdr1(self) -> bool:
        count = c_uint32()
        values = POINTER(ctypes.c_int16)()
        self._library.dds_qget_data_representation(self._qos, byref(count), byref(values))
        accepted = values[: count.value]
        self._library.dds_free(values)
        return not accepted or _XCDR1 in accepted
