"""Readers and writers of serialised samples of any type, on the cyclonedds package.

The package accepts only typed topics. Each topic here has a placeholder type of one octet under
the peer's type name, so the rest of a sample is never parsed. The placeholder's type information
is hidden from discovery, which makes DDS match by type name.
"""

import ctypes
import dataclasses
from collections.abc import Callable, Iterator
from typing import Any

import msgspec

from orderwire.bridges.dds.receiver import ANY_STATE, CONTEXT, OPERATIONS, TRAILER, Receiver, Taken
from orderwire.bridges.dds.settings import configuration as configuration

BRIDGE = "orderwirebridge"
"""Key in USER_DATA whose value names the bridge. ROS 2 accepts only letters and digits in keys."""
ORIGINS = "orderwireorigins"
"""Key in a participant's USER_DATA whose value lists a bridge's names for the domain."""
TYPE_HASH = "typehash"
TIMEOUT = -10
"""DDS_RETCODE_TIMEOUT."""
MATCH_S = 0.2
"""An endpoint that has not matched this long after its discovery is incompatible."""

_INFINITE_NS = 2**63 - 1
_ALIVE = 16
_CONTAINS_KEY = 1 << 12
_KEYED_KINDS = (0x02, 0x07)
"""The last byte of the GUID of a writer or reader with a key (RTPS 9.3.1.2)."""
_SERTYPE_OPS, _TYPE_INFORMATION_OPS = 14, (8, 9, 10)
"""Pointers in `struct ddsi_sertype_ops`, and the indexes of type_id, type_map and type_info."""
_SERDATA_OPS_AT, _FLAGS_AT, _REQUEST_KEY_HASH = 8, 20, 2
"""Offsets in `struct ddsi_sertype`, and the flag that makes Cyclone's writers send key hashes."""
_BLOCKING_NS = 1_000_000
"""A write blocks with the GIL held. Fast DDS also needs a value other than the default."""
_READY_MAX = 1_024
_MATCHED_MAX = 65_536
_POLICIES = {
    2: "durability",
    3: "presentation",
    4: "deadline",
    5: "latency budget",
    6: "ownership",
    8: "liveliness",
    11: "reliability",
    12: "destination order",
    24: "type consistency",
    25: "data representation",
}


class Profile(msgspec.Struct, frozen=True, kw_only=True):
    """What decides whether a reader and a writer match."""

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


class Endpoint(msgspec.Struct, frozen=True):
    """A discovered reader or writer."""

    handle: int
    guid: str
    profile: Profile
    depth: int
    """Samples that a writer keeps per instance: -1 for all, and 1 if it does not advertise that."""
    bridge: str
    """The name of the bridge that it belongs to, if any."""
    has_lifespan: bool = False
    created_ns: int = 0
    """When it was announced, by its own host's clock."""


class Node:
    """A DDS participant. Its methods raise OSError if Cyclone refuses."""

    def __init__(
        self,
        domain_id: int,
        name: str,
        origins: tuple[bytes, ...] = (),
        receiver: Receiver | None = None,
    ) -> None:
        from cyclonedds import _clayer, builtin
        from cyclonedds.domain import DomainParticipant
        from cyclonedds.internal import load_cyclonedds
        from cyclonedds.qos import Policy, Qos

        self.receiver = receiver or Receiver()
        self._name = name.replace(";", "_")
        self._library = library = load_cyclonedds()
        self._with_gil = ctypes.PyDLL(library._name, handle=library._handle)
        self._with_gil.ddsi_serdata_unref.argtypes = [ctypes.c_void_p]
        self._with_gil.ddsi_serdata_unref.restype = None
        self.peers: set[int] = set()
        """The present participants that are not bridges. `participants` updates it."""
        self._take, self.write = _clayer.ddspy_take, _clayer.ddspy_write
        self._domain = library.dds_create_domain(domain_id, configuration().encode())
        if self._domain < 0:
            raise OSError(
                f"cannot join DDS domain {domain_id}; check the network and CYCLONEDDS_URI"
            )
        user_data = f"{BRIDGE}={self._name};{ORIGINS}={b' '.join(origins).decode()};".encode()
        self._participant: Any = DomainParticipant(domain_id, Qos(Policy.Userdata(user_data)))
        self._waitset = library.dds_create_waitset(self._participant._ref)
        library.dds_waitset_attach(self._waitset, self._waitset, ctypes.c_ssize_t(0))
        self._topics: dict[tuple[str | bool, ...], Any] = {}
        self._callbacks: list[Any] = []
        self._replaced: list[tuple[ctypes.c_void_p, int, Any]] = []
        self._writers, self._readers, self._participants = builtins = [
            builtin.BuiltinDataReader(self._participant, topic)
            for topic in (
                builtin.BuiltinTopicDcpsPublication,
                builtin.BuiltinTopicDcpsSubscription,
                builtin.BuiltinTopicDcpsParticipant,
            )
        ]
        self.discovery = {*map(self._watch, builtins)}
        """What `ready` returns when endpoints or participants have changed."""
        self.on_endpoint: Callable[[int, Endpoint | None, bool], None] = lambda *_: None
        """Also receives each result of `discovered`, and whether that is a writer."""

    def close(self) -> None:
        """Leave the domain."""
        for pointer, original, _ in self._replaced:
            pointer.value = original
        self._library.dds_delete(self._domain)

    def _watch(self, reader: Any) -> int:
        condition = self._library.dds_create_readcondition(reader._ref, ANY_STATE)
        self._library.dds_waitset_attach(self._waitset, condition, ctypes.c_ssize_t(reader._ref))
        return int(reader._ref)

    def ready(self, timeout_s: float) -> list[int]:
        """Block until some readers have samples, and return their ids. Any thread may call it."""
        found = (ctypes.c_ssize_t * _READY_MAX)()
        timeout = ctypes.c_int64(int(timeout_s * 1e9))
        size = ctypes.c_size_t(_READY_MAX)
        count = self._library.dds_waitset_wait(self._waitset, found, size, timeout)
        return found[: max(0, count)]

    def interrupt(self) -> None:
        """Make `ready` return at once from now on."""
        self._library.dds_waitset_set_trigger(self._waitset, True)

    def resume(self) -> None:
        """Undo `interrupt`."""
        self._library.dds_waitset_set_trigger(self._waitset, False)

    def take(self, reader: int, count: int) -> list[tuple[bytes, Any]]:
        """Return up to `count` serialised samples, each with its `SampleInfo`."""
        taken = self._take(reader, ANY_STATE, count)
        if not isinstance(taken, list):
            return []
        return [(data[: -TRAILER.size] if info.valid_data else data, info) for data, info in taken]

    def take_labelled(self, reader: int) -> list[Taken]:
        """Return a reader's samples with their sequence numbers."""
        return self.receiver.take(self._with_gil, reader)

    def matched_writers(self, reader: int) -> list[int]:
        """Return their handles. The package's method fails if another writer matches meanwhile."""
        handles, size = (ctypes.c_uint64 * _MATCHED_MAX)(), ctypes.c_size_t(_MATCHED_MAX)
        count = self._library.dds_get_matched_publications(reader, handles, size)
        return handles[: max(0, count)]

    def participants(self) -> Iterator[tuple[str, str, list[bytes]]]:
        """Yield the GUID of each participant that has appeared, and a bridge's name and origins."""
        while batch := self._participants.take(64):
            for each in batch:
                info = each.sample_info
                if info.instance_state != _ALIVE:
                    self.peers.discard(info.instance_handle)
                if info.valid_data:
                    found = _user_data(each.qos)
                    if info.instance_state == _ALIVE and BRIDGE not in found:
                        self.peers.add(info.instance_handle)
                    origins = found.get(ORIGINS, "").encode().split()
                    yield each.key.hex, found.get(BRIDGE, ""), origins

    def discovered(self, *, writers: bool) -> Iterator[tuple[int, Endpoint | None]]:
        """Yield each endpoint of another participant that has appeared, or None if it has left."""
        while batch := (self._writers if writers else self._readers).take(64):
            for each in batch:
                info = each.sample_info
                if info.valid_data and each.participant_key != self._participant.guid:
                    endpoint = _endpoint(each, writes=writers)
                    self.on_endpoint(info.instance_handle, endpoint, writers)
                    yield info.instance_handle, endpoint
                if info.instance_state != _ALIVE:
                    self.on_endpoint(info.instance_handle, None, writers)
                    yield info.instance_handle, None

    def reader(self, profile: Profile, samples_max: int) -> Any:
        """Return a reader. When it is full, reliable writers wait and other samples are dropped."""
        from cyclonedds.qos import Policy
        from cyclonedds.sub import DataReader, Subscriber

        own = (
            Policy.History.KeepAll,
            Policy.ResourceLimits(max_samples=samples_max),
            Policy.DataRepresentation(True, True),
        )
        reader = self._create(Subscriber, DataReader, profile, own)
        self._watch(reader)
        return reader

    def writer(
        self, profile: Profile, depth: int | None = None, lifespan_s: float | None = None
    ) -> Any:
        """Return a writer. A durable one keeps its last sample for late readers.

        With a `depth`, it overwrites unacknowledged samples instead of waiting for its readers.
        """
        from cyclonedds.pub import DataWriter, Publisher
        from cyclonedds.qos import Policy

        own = (
            Policy.DataRepresentation(not profile.xcdr2, profile.xcdr2),
            Policy.WriterDataLifecycle(autodispose=False),
            Policy.History.KeepAll if depth is None else Policy.History.KeepLast(depth),
            Policy.Lifespan(_INFINITE_NS if lifespan_s is None else int(lifespan_s * 1e9)),
        )
        return self._create(Publisher, DataWriter, profile, own)

    def delete(self, endpoint: Any) -> None:
        """Delete a reader or writer, with its subscriber or publisher."""
        self._library.dds_delete(self._library.dds_get_parent(endpoint._ref))

    def is_acknowledged(self, writer: Any, timeout_s: float = 0) -> bool:
        """Return whether all reliable readers get the samples so far. Any thread may call it."""
        timeout = ctypes.c_int64(int(timeout_s * 1e9))
        return bool(self._library.dds_wait_for_acks(writer._ref, timeout) != TIMEOUT)

    def _create(self, group: Any, kind: Any, profile: Profile, own: tuple[Any, ...]) -> Any:
        from cyclonedds.core import DDSException
        from cyclonedds.qos import Policy, Qos

        user_data = f"{TYPE_HASH}={profile.type_hash};" if profile.type_hash else ""
        reliability = Policy.Reliability
        qos = Qos(
            reliability.Reliable(_BLOCKING_NS) if profile.reliable else reliability.BestEffort,
            Policy.Durability.TransientLocal if profile.durable else Policy.Durability.Volatile,
            Policy.Ownership.Exclusive if profile.exclusive else Policy.Ownership.Shared,
            Policy.IgnoreLocal.Participant,
            Policy.Userdata(f"{user_data}{BRIDGE}={self._name};".encode()),
            *own,
        )
        partitions = Qos(Policy.Partition(profile.partitions)) if profile.partitions else None
        try:
            return kind(group(self._participant, partitions), self._topic(profile), qos)
        except (DDSException, UnicodeError) as error:
            raise OSError(f"cannot use the DDS topic {profile.topic!r}: {error}") from None

    def _topic(self, profile: Profile) -> Any:
        from cyclonedds.idl import make_idl_struct, types
        from cyclonedds.topic import Topic

        instances, gaps = profile.keyed and profile.exclusive, profile.keyed and profile.durable
        key = profile.topic, profile.type_name, profile.keyed, instances, gaps
        if key not in self._topics:
            placeholder: Any = make_idl_struct("Opaque", "Opaque", {"first": types.uint8})
            description = dataclasses.dataclass(placeholder).__idl__
            description.fill_type_data()
            description.idl_transformed_typename = profile.type_name
            if profile.keyed:  # without `instances`, all samples still belong to one
                description.data_type_props |= _CONTAINS_KEY
            self._topics[key] = topic = Topic(self._participant, profile.topic, placeholder)
            self._adapt_type(topic, profile.topic, instances=instances, gaps=gaps)
        return self._topics[key]

    def _adapt_type(self, topic: Any, name: str, *, instances: bool, gaps: bool) -> None:
        """Hide the type's information, and let the receiver see its packets."""
        sertype = ctypes.c_void_p()
        self._library.dds_get_entity_sertype(topic._ref, ctypes.byref(sertype))
        assert sertype.value
        operations = self._copy_table(sertype.value, _SERTYPE_OPS)
        for index in _TYPE_INFORMATION_OPS:
            operations[index] = None
        operations = self._copy_table(sertype.value + _SERDATA_OPS_AT, OPERATIONS, CONTEXT)
        self._callbacks += self.receiver.install(
            self._library, operations, name, instances=instances, gaps=gaps
        )
        if instances or gaps:
            ctypes.c_uint32.from_address(sertype.value + _FLAGS_AT).value |= _REQUEST_KEY_HASH

    def _copy_table(self, address: int, size: int, extra: int = 0) -> Any:
        """Make the pointer at this address refer to a copy of its table, and return the copy."""
        pointer = ctypes.c_void_p.from_address(address)
        assert pointer.value
        original = (ctypes.c_void_p * size).from_address(pointer.value)
        operations = (ctypes.c_void_p * (size + extra))(*original)
        self._replaced.append((pointer, pointer.value, operations))
        pointer.value = ctypes.addressof(operations)
        return operations


def policy_name(status: Any) -> str:
    """Name the policy in an incompatible-QoS status."""
    return _POLICIES.get(status.last_policy_id, "partition or type")


def _user_data(qos: Any) -> dict[str, str]:
    from cyclonedds.qos import Policy

    text = getattr(qos[Policy.Userdata], "data", b"").decode(errors="replace")
    return {key: value for key, _, value in (each.partition("=") for each in text.split(";"))}


def _endpoint(found: Any, *, writes: bool) -> Endpoint:
    from cyclonedds.qos import Policy

    qos = found.qos
    user_data = _user_data(qos)
    representation = qos[Policy.DataRepresentation]
    history = qos[Policy.History]
    profile = Profile(
        topic=found.topic_name,
        type_name=found.type_name,
        keyed=found.key.bytes[-1] & 0x3F in _KEYED_KINDS,
        reliable=isinstance(qos[Policy.Reliability], Policy.Reliability.Reliable),
        durable=qos[Policy.Durability] not in (None, Policy.Durability.Volatile),
        exclusive=qos[Policy.Ownership] == Policy.Ownership.Exclusive,
        partitions=tuple(sorted(getattr(qos[Policy.Partition], "partitions", ()))),
        xcdr2=not writes and not getattr(representation, "use_cdrv0_representation", True),
        type_hash=user_data.get(TYPE_HASH, ""),
    )
    return Endpoint(
        found.sample_info.instance_handle,
        found.key.hex,
        profile,
        1 if history is None else getattr(history, "depth", -1),
        user_data.get(BRIDGE, ""),
        getattr(qos[Policy.Lifespan], "lifespan", _INFINITE_NS) < _INFINITE_NS,
        found.sample_info.source_timestamp,
    )
