"""Readers and writers of serialised samples of any type, on the cyclonedds package."""

import ctypes
import math
import time
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any

from orderwire.bridges.dds.endpoints import BRIDGE as BRIDGE
from orderwire.bridges.dds.endpoints import INFINITE_NS, ORIGINS, BuiltinReader
from orderwire.bridges.dds.endpoints import TYPE_HASH as TYPE_HASH
from orderwire.bridges.dds.endpoints import Endpoint as Endpoint
from orderwire.bridges.dds.endpoints import Profile as Profile
from orderwire.bridges.dds.interfaces import Interfaces
from orderwire.bridges.dds.receiver import ANY_STATE, TRAILER, Receiver
from orderwire.bridges.dds.sertypes import Sertypes
from orderwire.bridges.dds.settings import configuration as configuration

TIMEOUT = -10
"""DDS_RETCODE_TIMEOUT."""
MATCH_S = 0.2
"""An endpoint that has not matched this long after its discovery is incompatible."""

_BLOCKING_NS = 1_000_000
"""A write blocks with the GIL held. Fast DDS also needs a value other than the default."""
_OTHER_CONDITIONS = 4
"""The waitset's own trigger, and the readers of the built-in topics."""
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


class Node:
    """A DDS participant. Its methods raise OSError if Cyclone refuses."""

    def __init__(
        self,
        domain_id: int,
        name: str,
        origins: tuple[bytes, ...] = (),
        receiver: Receiver | None = None,
        *,
        key_hashes: bool = True,
        interfaces: Interfaces | None = None,
    ) -> None:
        """See `configuration` for `key_hashes` and `interfaces`."""
        from cyclonedds import _clayer
        from cyclonedds.domain import DomainParticipant
        from cyclonedds.internal import load_cyclonedds
        from cyclonedds.qos import Policy, Qos

        self.receiver = receiver or Receiver()
        self._name = name.replace(";", "_")
        self._library = library = load_cyclonedds()
        self._with_gil = ctypes.PyDLL(library._name, handle=library._handle)
        self._with_gil.ddsi_serdata_unref.argtypes = [ctypes.c_void_p]
        self._with_gil.ddsi_serdata_unref.restype = None
        self.take_labelled = self.receiver.taker(self._with_gil)
        """Returns a reader's samples with their sequence numbers."""
        self.peers: set[int] = set()
        """The present participants that are not bridges. `participants` updates it."""
        self._take = _clayer.ddspy_take
        self.write = _clayer.ddspy_write
        settings = configuration(key_hashes=key_hashes, interfaces=interfaces)
        self._domain = library.dds_create_domain(domain_id, settings.encode())
        if self._domain < 0:
            raise OSError(
                f"cannot join DDS domain {domain_id}; check the network and CYCLONEDDS_URI"
            )
        user_data = f"{BRIDGE}={self._name};{ORIGINS}={b' '.join(origins).decode()};".encode()
        self._participant: Any = DomainParticipant(domain_id, Qos(Policy.Userdata(user_data)))
        self._waitset = library.dds_create_waitset(self._participant._ref)
        library.dds_waitset_attach(self._waitset, self._waitset, ctypes.c_ssize_t(0))
        self._sertypes = Sertypes(library, self._participant, self.receiver)
        self._profiles: dict[int, Profile] = {}
        """Of this node's readers and writers, by id."""
        self._topic_users: Counter[tuple[str, str]] = Counter()
        """Their number per topic and type."""
        self._writers, self._readers, self._participants = builtins = [
            BuiltinReader(self._with_gil, self._participant, topic)
            for topic in ("writers", "readers", "participants")
        ]
        self.discovery = {self._watch(each.id) for each in builtins}
        """What `ready` returns when endpoints or participants have changed."""
        self.on_endpoint: Callable[[int, Endpoint | None, bool], None] = lambda *_: None
        """Also receives each result of `discovered`, and whether that is a writer."""

    def close(self) -> None:
        """Leave the domain."""
        self._sertypes.close()
        self._library.dds_delete(self._domain)
        self.receiver.retire_all()

    def _watch(self, reader: int) -> int:
        condition = self._library.dds_create_readcondition(reader, ANY_STATE)
        self._library.dds_waitset_attach(self._waitset, condition, ctypes.c_ssize_t(reader))
        return reader

    def ready(self, timeout_s: float) -> list[int]:
        """Block until some readers have samples, and return their ids. Any thread may call it."""
        found = _array(ctypes.c_ssize_t, len(self._profiles) + _OTHER_CONDITIONS)
        timeout = ctypes.c_int64(int(timeout_s * 1e9))
        size = ctypes.c_size_t(len(found))
        count = self._library.dds_waitset_wait(self._waitset, found, size, timeout)
        return list(found[: max(0, count)])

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

    def matched_writers(self, reader: int) -> list[int]:
        """Return the handles of the writers that match a reader.

        The package's own method fails if another writer matches meanwhile.
        """
        count = 0
        while True:
            handles = _array(ctypes.c_uint64, count)
            size = ctypes.c_size_t(len(handles))
            count = self._library.dds_get_matched_publications(reader, handles, size)
            if count <= len(handles):
                return list(handles[: max(0, count)])

    def participants(self) -> Iterator[tuple[str, str, list[bytes]]]:
        """Yield the GUID of each participant that has appeared, and a bridge's name and origins."""
        while change := self._participants.take():
            if not change.is_alive:
                self.peers.discard(change.handle)
            if (found := change.user_data) is not None:
                if change.is_alive and BRIDGE not in found:
                    self.peers.add(change.handle)
                yield change.guid, found.get(BRIDGE, ""), found.get(ORIGINS, "").encode().split()

    def discovered(
        self, *, writers: bool, until_s: float = math.inf
    ) -> Iterator[tuple[int, Endpoint | None]]:
        """Yield each endpoint of another participant that has appeared, or None if it has left.

        Once `time.monotonic()` has passed `until_s`, the rest is left for the next call.
        """
        while change := (self._writers if writers else self._readers).take():
            if writers:
                self.receiver.set_present(change.guid, change.is_alive)
            if change.endpoint is not None:
                self.on_endpoint(change.handle, change.endpoint, writers)
                yield change.handle, change.endpoint
            if not change.is_alive:
                self.on_endpoint(change.handle, None, writers)
                yield change.handle, None
            if time.monotonic() > until_s:
                return

    @property
    def is_discovering(self) -> bool:
        """Whether `discovered` has run out of time before the last writer."""
        return not self._writers.was_empty

    def reader(self, profile: Profile, samples_max: int) -> Any:
        """Return a reader. When it is full, reliable writers wait and other samples are dropped."""
        from cyclonedds.qos import Policy
        from cyclonedds.sub import DataReader, Subscriber

        own = (
            Policy.History.KeepAll,
            Policy.ResourceLimits(max_samples=samples_max),
            Policy.DataRepresentation(
                use_cdrv0_representation=True, use_xcdrv2_representation=True
            ),
        )
        reader = self._create(Subscriber, DataReader, profile, own)
        self._watch(reader._ref)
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
            Policy.Lifespan(INFINITE_NS if lifespan_s is None else int(lifespan_s * 1e9)),
        )
        return self._create(Publisher, DataWriter, profile, own)

    def delete(self, endpoint: Any) -> None:
        """Delete a reader or writer, with its subscriber or publisher and its topic."""
        if profile := self._profiles.pop(endpoint._ref, None):
            self._library.dds_delete(self._library.dds_get_parent(endpoint._ref))
            endpoint.topic.__del__()
            self._release_topic(profile)

    def _release_topic(self, profile: Profile) -> None:
        key = profile.topic, profile.type_name
        self._topic_users[key] -= 1
        if not self._topic_users[key]:
            del self._topic_users[key]
            self.receiver.disposals.release(profile)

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
        self._topic_users[profile.topic, profile.type_name] += 1
        try:
            topic = self._sertypes.create_topic(profile, self.receiver.disposals.counter(profile))
            endpoint = kind(group(self._participant, partitions), topic, qos)
        except (DDSException, UnicodeError) as error:
            self._release_topic(profile)
            raise OSError(f"cannot use the DDS topic {profile.topic!r}: {error}") from None
        self._profiles[endpoint._ref] = profile
        return endpoint


def policy_name(status: Any) -> str:
    """Name the policy in an incompatible-QoS status."""
    return _POLICIES.get(status.last_policy_id, "partition or type")


def _array(item: Any, size: int) -> Any:
    """Return an array of more than this size. ctypes makes a class for each exact size."""
    return (item * (1 << size.bit_length()))()
