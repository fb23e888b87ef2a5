"""One participant in a Cyclone domain of its own, whose network interfaces are fixed."""

import contextlib
import ctypes
import itertools
import logging
from collections import Counter
from collections.abc import Iterator
from typing import Any, NamedTuple

from orderwire.recorder.dds.endpoints import (
    BRIDGE,
    INFINITE_NS,
    TYPE_HASH,
    BuiltinReader,
    Profile,
    writer_id,
)
from orderwire.recorder.dds.heartbeats import Heartbeats
from orderwire.recorder.dds.interfaces import DdsNetwork
from orderwire.recorder.dds.internals import Internals
from orderwire.recorder.dds.lost_addresses import Loopback, lost_addresses
from orderwire.recorder.dds.receiver import ANY_STATE, DdsReceiver, WriterCounters
from orderwire.recorder.dds.sertypes import Sertypes, domain_address
from orderwire.recorder.dds.settings import CycloneSettings
from orderwire.recorder.dds.versions import VERSION
from orderwire.records.node_graph import participant_of

_LOG = logging.getLogger(__name__)

WRITERS, READERS, PARTICIPANTS = BUILTIN_IDS = 1, 2, 3
"""What `DdsDomain.ready` returns for the built-in topics."""
_WARNINGS = 4
"""DDS_LC_WARNING."""
_BUILTIN_TOPICS = "writers", "readers", "participants"
_BLOCKING_NS = 1_000_000
"""A write blocks with the GIL held. Fast DDS also needs a value other than the default."""
_LOCAL_IDS = itertools.cycle(range(1 << 16, 2 << 16))
"""Cyclone tells the domains of one process apart by these. Its peers see the real id."""
_CUT_OFF = "<Internal><ControlTopic><Deaf>true</Deaf><Mute>true</Mute></ControlTopic></Internal>"


class EndpointPlan(NamedTuple):
    """What is needed to create a reader or a writer."""

    profile: Profile
    is_writer: bool
    policies: tuple[Any, ...]
    is_watched: bool = False
    """Whether its samples wake `DdsDomain.ready`."""


class BridgeIdentity(NamedTuple):
    """How a bridge appears to other bridges."""

    name: str
    user_data: bytes


class DdsDomain:
    """A participant with its readers and writers. Its methods raise OSError if Cyclone refuses."""

    def __init__(
        self,
        settings: CycloneSettings,
        network: DdsNetwork,
        identity: BridgeIdentity,
        receiver: DdsReceiver,
        earlier: "DdsDomain | None" = None,
    ) -> None:
        """Join. Until it is closed, `earlier` ignores this participant, and is ignored by it."""
        from cyclonedds.domain import DomainParticipant
        from cyclonedds.internal import load_cyclonedds
        from cyclonedds.qos import Policy, Qos

        self.network = network
        self._name = identity.name
        self._disposals = receiver.disposals
        self.library = library = load_cyclonedds()
        with_gil = ctypes.PyDLL(library._name, handle=library._handle)
        with_gil.ddsi_serdata_unref.argtypes = [ctypes.c_void_p]
        with_gil.ddsi_serdata_unref.restype = None
        self.take = receiver.taker(with_gil)
        local_id = next(_LOCAL_IDS)
        lost = lost_addresses() if network.interfaces else set()
        text = settings.text(network, is_rejoining=earlier is not None)
        # No peer may be discovered before its lost address can be replaced.
        with _muted(library, _WARNINGS if lost else 0):  # that setting is deprecated
            text += f",{_CUT_OFF}" if lost else ""
            self._domain = library.dds_create_domain(local_id, text.encode())
        if self._domain < 0:
            raise OSError(
                f"cannot join DDS domain {settings.domain_id}; check the network and CYCLONEDDS_URI"
            )
        qos = Qos(Policy.Userdata(identity.user_data))
        self._participant: Any
        if lost:
            probe = DomainParticipant(local_id)
            self.internals = _internals(with_gil, probe)
            probe.__del__()
            with self._reaching(lost, identity.user_data):
                self._participant = DomainParticipant(local_id, qos)
        else:
            self._participant = DomainParticipant(local_id, qos)
            self.internals = _internals(with_gil, self._participant)
        self.counters = WriterCounters() if earlier else receiver.counters
        self._sertypes = Sertypes(library, self._participant, receiver, self.counters)
        self.entities: dict[int, Any] = {}
        """The package's readers and writers, by the ids that `create` was given."""
        self._topic_users: Counter[tuple[str, str]] = Counter()
        """By topic and type name, the number of readers and writers."""
        self._waitset = library.dds_create_waitset(self._participant._ref)
        library.dds_waitset_attach(self._waitset, self._waitset, ctypes.c_ssize_t(0))
        self.prefix = participant_of(self._participant.guid.hex)
        self.ignored = {self.prefix}
        """The participants whose endpoints are not reported."""
        if earlier is not None:
            self.ignored.add(earlier.prefix)
            earlier.ignored.add(self.prefix)
            if earlier.internals is not None:  # it would log each packet that it cannot send
                earlier.internals.stop_logging()
        self.builtins = {
            number: BuiltinReader(with_gil, self._participant, topic, self.ignored)
            for number, topic in zip(BUILTIN_IDS, _BUILTIN_TOPICS, strict=True)
        }
        for number, reader in self.builtins.items():
            self._watch(reader.id, number)
        self.heartbeats = Heartbeats()
        self.builtins[PARTICIPANTS].on_read = self.heartbeats.follow_participant
        self.builtins[WRITERS].on_read = self.heartbeats.follow_writer

    @contextlib.contextmanager
    def _reaching(self, lost: set[str], user_data: bytes) -> Iterator[None]:
        """Connect a domain that was created cut off, for a participant that the block creates."""
        announcing: contextlib.AbstractContextManager[None] = contextlib.nullcontext()
        if self.internals is not None:
            self._loopback = Loopback(self.internals, lost)
            if outer := [each.address for each in self.network.interfaces if not each.is_loopback]:
                announcing = self._loopback.announcing(outer, user_data)
        with announcing:
            forever = ctypes.c_int64(INFINITE_NS)
            self.library.dds_domain_set_deafmute(self._domain, False, False, forever)
            yield

    def close(self) -> None:
        """Leave the domain. Any thread may call it."""
        self._sertypes.close()
        self.library.dds_delete(self._domain)

    def _watch(self, reader: int, number: int) -> None:
        condition = self.library.dds_create_readcondition(reader, ANY_STATE)
        self.library.dds_waitset_attach(self._waitset, condition, ctypes.c_ssize_t(number))

    def ready(self, timeout_s: float) -> list[int]:
        """Block until some readers have samples, and return their ids. Any thread may call it."""
        found = array(ctypes.c_ssize_t, len(self.entities) + len(BUILTIN_IDS) + 1)
        timeout = ctypes.c_int64(int(timeout_s * 1e9))
        size = ctypes.c_size_t(len(found))
        count = self.library.dds_waitset_wait(self._waitset, found, size, timeout)
        return list(found[: max(0, count)])

    def set_interrupted(self, is_interrupted: bool) -> None:
        """Set whether `ready` returns at once."""
        self.library.dds_waitset_set_trigger(self._waitset, is_interrupted)

    def create(self, number: int, plan: EndpointPlan) -> None:
        """Add a reader or a writer to `entities`."""
        from cyclonedds.core import DDSException
        from cyclonedds.pub import DataWriter, Publisher
        from cyclonedds.qos import Policy, Qos
        from cyclonedds.sub import DataReader, Subscriber

        profile = plan.profile
        user_data = f"{TYPE_HASH}={profile.type_hash};" if profile.type_hash else ""
        reliability = Policy.Reliability
        qos = Qos(
            reliability.Reliable(_BLOCKING_NS) if profile.reliable else reliability.BestEffort,
            Policy.Durability.TransientLocal if profile.durable else Policy.Durability.Volatile,
            Policy.Ownership.Exclusive if profile.exclusive else Policy.Ownership.Shared,
            Policy.IgnoreLocal.Participant,
            Policy.Userdata(f"{user_data}{BRIDGE}={self._name};".encode()),
            *plan.policies,
        )
        partitions = Qos(Policy.Partition(profile.partitions)) if profile.partitions else None
        group: Any = Publisher if plan.is_writer else Subscriber
        kind: Any = DataWriter if plan.is_writer else DataReader
        self._topic_users[profile.topic, profile.type_name] += 1
        try:
            topic = self._sertypes.create_topic(profile, self._disposals.counter(profile))
            entity = kind(group(self._participant, partitions), topic, qos)
        except (DDSException, UnicodeError) as error:
            self._release_topic(profile)
            raise OSError(f"cannot use the DDS topic {profile.topic!r}: {error}") from None
        self.entities[number] = entity
        if not plan.is_writer:
            self.heartbeats.add_reader(number, profile, entity.guid.hex)
        if plan.is_watched:
            self._watch(entity._ref, number)

    def delete(self, number: int, profile: Profile) -> None:
        """Delete a reader or writer, with its subscriber or publisher and its topic."""
        if (entity := self.entities.pop(number, None)) is not None:
            self.library.dds_delete(self.library.dds_get_parent(entity._ref))
            entity.topic.__del__()
            self.heartbeats.remove_reader(number, profile)
            self._release_topic(profile)

    def _release_topic(self, profile: Profile) -> None:
        key = profile.topic, profile.type_name
        self._topic_users[key] -= 1
        if not self._topic_users[key]:
            del self._topic_users[key]
            self._disposals.release(profile)


def _internals(library: Any, participant: Any) -> Internals | None:
    own_id = writer_id(participant.guid.hex)
    try:
        return Internals(library, domain_address(library, participant), own_id)
    except LookupError:
        _LOG.warning(
            "this build of Cyclone DDS has an unknown layout, so the bridge may miss losses and "
            "changed addresses; install cyclonedds %s from its wheel",
            VERSION,
        )
        return None


@contextlib.contextmanager
def _muted(library: Any, categories: int) -> Iterator[None]:
    """Keep Cyclone from logging these categories."""
    before = library.dds_get_log_mask()
    library.dds_set_log_mask(before & ~categories)
    try:
        yield
    finally:
        library.dds_set_log_mask(before)


def array(item: Any, size: int) -> Any:
    """Return an array of more than this size. ctypes makes a class for each exact size."""
    return (item * (1 << size.bit_length()))()
