"""Readers and writers of serialised samples of any type, on the cyclonedds package."""

import ctypes
import gc
import itertools
import math
import threading
import time
from collections.abc import Callable, Collection, Iterator
from typing import Any

from orderwire.recorder.dds.domain import (
    BUILTIN_IDS,
    PARTICIPANTS,
    READERS,
    WRITERS,
    BridgeIdentity,
    DdsDomain,
    EndpointPlan,
    array,
)
from orderwire.recorder.dds.endpoints import (
    BRIDGE,
    INFINITE_NS,
    ORIGINS,
    DdsEndpoint,
    Profile,
)
from orderwire.recorder.dds.interfaces import DdsNetwork
from orderwire.recorder.dds.internals import Lease
from orderwire.recorder.dds.presence import DdsPresence
from orderwire.recorder.dds.receiver import ANY_STATE, TRAILER, DdsReceiver, Taken
from orderwire.recorder.dds.settings import CycloneSettings
from orderwire.recorder.dds.successor import Successor
from orderwire.records.node_graph import participant_of

TIMEOUT = -10
"""DDS_RETCODE_TIMEOUT."""
MATCH_S = 0.2
"""An endpoint that has not matched this long after its discovery is incompatible."""

_ROS_KEY = "enclave"
"""Every ROS 2 participant has it in its user data."""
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


class Local:
    """A reader or writer of a `DdsNode`. It outlasts a change of the participant."""

    def __init__(self, number: int, entity: Any) -> None:
        self.id = number
        self.entity = entity
        """The package's object, which belongs to the present participant."""
        self._filtered_before = self._rejected_before = 0
        """What the entities of earlier participants add to the present one's counts."""

    def __getattr__(self, name: str) -> Any:
        """Offer the methods of the package's object."""
        return getattr(self.entity, name)

    def filtered(self) -> int:
        """Return how many samples a reader has filtered by ownership. Cyclone calls them lost."""
        return self._filtered_before + int(self.entity.get_sample_lost_status().total_count)

    def rejected(self) -> int:
        """Return how many samples a reader has refused while it was full."""
        return self._rejected_before + int(self.entity.get_sample_rejected_status().total_count)

    def continue_reading(self, entity: Any) -> None:
        """Replace a reader's entity, without a change of its counts."""
        filtered, rejected = self.filtered(), self.rejected()
        self.entity = entity
        self._filtered_before += filtered - self.filtered()
        self._rejected_before += rejected - self.rejected()


class DdsNode:
    """The bridge's place in a DDS domain. Its methods raise OSError if Cyclone refuses.

    It has one participant, and for a while a `Successor` too. The ids of its own endpoints and the
    handles of the discovered ones stay the same when that takes over.
    """

    def __init__(
        self,
        domain_id: int,
        name: str,
        origins: tuple[bytes, ...] = (),
        receiver: DdsReceiver | None = None,
        *,
        settings: CycloneSettings | None = None,
        network: DdsNetwork | None = None,
    ) -> None:
        """Join the domain. Without a `network`, Cyclone chooses one interface."""
        from cyclonedds import _clayer

        self.receiver = receiver or DdsReceiver()
        self._settings = settings or CycloneSettings(domain_id)
        name = name.replace(";", "_")
        user_data = f"{BRIDGE}={name};{ORIGINS}={b' '.join(origins).decode()};"
        self._identity = BridgeIdentity(name, user_data.encode())
        self._take = _clayer.ddspy_take
        self._write = _clayer.ddspy_write
        self._domain = DdsDomain(
            self._settings, network or DdsNetwork(), self._identity, self.receiver
        )
        self._library = self._domain.library
        self.successor: Successor | None = None
        """Set from `begin_rejoin` until `finish_rejoin` or `cancel_rejoin`."""
        self._closing: threading.Thread | None = None
        """The thread that deletes the last participant which was replaced or closed."""
        self._numbers = itertools.count(max(BUILTIN_IDS) + 1)
        self._plans: dict[int, EndpointPlan] = {}
        """By `Local.id`, as are the next three fields."""
        self._locals: dict[int, Local] = {}
        self._last_values: dict[int, bytes] = {}
        """The last sample of each durable writer, which a successor sends again."""
        self._held: dict[int, list[Taken]] = {}
        """What the participant had received before it took over, by reader."""
        self.peers: set[int] = set()
        """The present participants that are not bridges. `participants` updates it."""
        self.presence = DdsPresence(self._leases)
        self.discovery = set(BUILTIN_IDS)
        """What `ready` returns when endpoints or participants have changed."""
        self.on_endpoint: Callable[[int, DdsEndpoint | None, bool], None] = lambda *_: None
        """Also receives each result of `discovered`, and whether that is a writer."""
        self.on_ros_process: Callable[[str, float], None] = lambda *_: None
        """Receives the prefix of a ROS 2 process's participant, and when it was discovered."""
        self.on_departure: Callable[[str, float], None] = lambda *_: None
        """Receives the prefix of any participant that has left, and its last packet's time."""

    def close(self) -> None:
        """Leave the domain."""
        self.cancel_rejoin()
        self._close_later(self._domain)
        assert self._closing is not None
        self._closing.join()
        self.receiver.retire_all()

    def _close_later(self, domain: DdsDomain) -> None:
        """Delete a participant in a thread, because that waits for Cyclone's threads."""
        if self._closing is not None:
            self._closing.join()
        self._closing = threading.Thread(target=domain.close, name="orderwire-dds-closing")
        self._closing.start()

    def begin_rejoin(self, network: DdsNetwork) -> None:
        """Create a successor on this network."""
        self.cancel_rejoin()
        gc.collect()  # each earlier participant has left about 1 MiB in reference cycles
        domain = DdsDomain(self._settings, network, self._identity, self.receiver, self._domain)
        self.successor = Successor(domain, self._domain)

    def cancel_rejoin(self) -> None:
        """Delete the successor, if there is one."""
        if self.successor is not None:
            self._close_later(self.successor.domain)
            self.successor = None

    def continue_rejoin(self, until_s: float) -> bool:
        """Do the successor's work, and return whether `finish_rejoin` is due."""
        assert self.successor is not None
        self.successor.advance(self._plans, until_s)
        return self.successor.is_ready()

    def finish_rejoin(self) -> None:
        """Let the successor take over. Its readers may repeat samples that have been taken."""
        assert self.successor is not None
        self.successor.advance(self._plans, math.inf)
        earlier = self._domain
        self._domain = domain = self.successor.domain
        self._held = self.successor.held()
        self.successor = None
        for number, local in self._locals.items():
            if self._plans[number].is_writer:
                local.entity = domain.entities[number]
            else:
                local.continue_reading(domain.entities[number])
        for number, data in self._last_values.items():
            self._write(domain.entities[number]._ref, data)
        for number, builtin in domain.builtins.items():
            builtin.take_over(earlier.builtins[number])
        self.receiver.take_over(domain.counters)
        self._close_later(earlier)

    def ready(self, timeout_s: float) -> list[int]:
        """Block until some readers have samples, and return their ids. Any thread may call it."""
        domain = self._domain
        queued = [number for number, each in domain.builtins.items() if each.queue]
        if queued or self._held:
            return list({*queued, *self._held, *domain.ready(0)})
        return domain.ready(timeout_s)

    def interrupt(self) -> None:
        """Make `ready` return at once from now on."""
        self._domain.set_interrupted(True)

    def resume(self) -> None:
        """Undo `interrupt`."""
        self._domain.set_interrupted(False)

    def take(self, reader: int, count: int) -> list[tuple[bytes, Any]]:
        """Return up to `count` serialised samples, each with its `SampleInfo`."""
        taken = self._take(self._domain.entities[reader]._ref, ANY_STATE, count)
        if not isinstance(taken, list):
            return []
        handles = self._domain.builtins[WRITERS].handles
        for _, info in taken:
            info.publication_handle = handles.get(info.publication_handle, 0)
        return [(data[: -TRAILER.size] if info.valid_data else data, info) for data, info in taken]

    def take_labelled(self, reader: int) -> list[Taken]:
        """Remove and return a reader's samples, with their sequence numbers."""
        domain = self._domain
        if (entity := domain.entities.get(reader)) is None:
            return []
        samples = domain.take(entity._ref)
        if self._held:
            samples[:0] = self._held.pop(reader, ())
        if self.successor is not None and self._plans[reader].is_watched:
            self.successor.on_taken(reader, samples)
        return samples

    def write(self, writer: int, data: bytes) -> int:
        """Send a serialised sample, and return Cyclone's status."""
        status: int = self._write(self._domain.entities[writer]._ref, data)
        if status >= 0 and self._plans[writer].profile.durable:
            self._last_values[writer] = data
        return status

    def matched_writers(self, reader: int) -> list[int]:
        """Return the handles of the writers that match a reader; 0 for those not `discovered`."""
        return self._matched(self._library.dds_get_matched_publications, reader, WRITERS)

    def matched_readers(self, writer: int) -> list[int]:
        """Return the same for the readers that match a writer."""
        return self._matched(self._library.dds_get_matched_subscriptions, writer, READERS)

    def _matched(self, function: Any, number: int, builtin: int) -> list[int]:
        """The package's own methods fail if another endpoint matches meanwhile."""
        entity = self._domain.entities[number]
        handles = self._domain.builtins[builtin].handles
        count = 0
        while True:
            instances = array(ctypes.c_uint64, count)
            count = function(entity._ref, instances, ctypes.c_size_t(len(instances)))
            if count <= len(instances):
                return [handles.get(each, 0) for each in instances[: max(0, count)]]

    def has_endpoints(self, prefix: str) -> bool:
        """Return whether any reader or writer of a participant is known."""
        builtins = (self._domain.builtins[each] for each in (WRITERS, READERS))
        return any(guid.startswith(prefix) for each in builtins for guid in each.present.values())

    def last_numbers(self, writer_ids: Collection[bytes]) -> dict[bytes, int]:
        """See `Internals.last_numbers`."""
        internals = self._domain.internals
        return {} if internals is None else internals.last_numbers(writer_ids)

    def _leases(self, participant_ids: Collection[bytes]) -> dict[bytes, Lease]:
        internals = self._domain.internals
        return {} if internals is None else internals.leases(participant_ids)

    def participants(self) -> Iterator[tuple[str, str, list[bytes]]]:
        """Yield the GUID of each participant that has appeared, and a bridge's name and origins."""
        while change := self._domain.builtins[PARTICIPANTS].take():
            prefix = participant_of(change.guid)
            if (found := change.user_data) is not None:
                if change.is_alive and BRIDGE not in found:
                    self.peers.add(change.handle)
                    self.presence.arrive(prefix)
                if _ROS_KEY in found:
                    self.on_ros_process(prefix, time.monotonic())
                yield change.guid, found.get(BRIDGE, ""), found.get(ORIGINS, "").encode().split()
            if not change.is_alive:
                self.peers.discard(change.handle)
                self.on_departure(prefix, self.presence.seen_s().get(prefix, time.monotonic()))
                self.presence.leave(prefix, is_unreachable=change.is_unreachable)

    def discovered(
        self, *, writers: bool, until_s: float = math.inf
    ) -> Iterator[tuple[int, DdsEndpoint | None]]:
        """Yield each endpoint of another participant that has appeared, or None if it has left.

        Once `time.monotonic()` has passed `until_s`, the rest is left for the next call.
        """
        while change := self._domain.builtins[WRITERS if writers else READERS].take():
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

    def request_heartbeats(self) -> None:
        """Send the due requests to the writers that `discovered` has yielded. See `Heartbeats`."""
        self._domain.heartbeats.send_due()

    @property
    def is_discovering(self) -> bool:
        """Whether `discovered` has run out of time before the last writer."""
        return not self._domain.builtins[WRITERS].was_empty

    def reader(self, profile: Profile, samples_max: int) -> Local:
        """Return a reader. When it is full, reliable writers wait and other samples are dropped."""
        from cyclonedds.qos import Policy

        limit = Policy.ResourceLimits(max_samples=samples_max)
        policies = Policy.History.KeepAll, limit, _any_representation()
        return self._create(
            EndpointPlan(profile, is_writer=False, policies=policies, is_watched=True)
        )

    def late_reader(self, profile: Profile, samples_max: int) -> Local:
        """Return a reader that keeps its last samples, blocks no writer and never wakes `ready`."""
        from cyclonedds.qos import Policy

        policies = Policy.History.KeepLast(samples_max), _any_representation()
        return self._create(EndpointPlan(profile, is_writer=False, policies=policies))

    def writer(
        self, profile: Profile, depth: int | None = None, lifespan_s: float | None = None
    ) -> Local:
        """Return a writer. A durable one keeps its last sample for late readers.

        With a `depth`, it overwrites unacknowledged samples instead of waiting for its readers.
        """
        from cyclonedds.qos import Policy

        policies = (
            Policy.DataRepresentation(not profile.xcdr2, profile.xcdr2),
            Policy.WriterDataLifecycle(autodispose=False),
            Policy.History.KeepAll if depth is None else Policy.History.KeepLast(depth),
            Policy.Lifespan(INFINITE_NS if lifespan_s is None else int(lifespan_s * 1e9)),
        )
        return self._create(EndpointPlan(profile, is_writer=True, policies=policies))

    def _create(self, plan: EndpointPlan) -> Local:
        number = next(self._numbers)
        self._domain.create(number, plan)
        self._plans[number] = plan
        local = self._locals[number] = Local(number, self._domain.entities[number])
        return local

    def delete(self, endpoint: Local) -> None:
        """Delete a reader or writer."""
        if (plan := self._plans.pop(endpoint.id, None)) is None:
            return
        del self._locals[endpoint.id]
        self._last_values.pop(endpoint.id, None)
        self._held.pop(endpoint.id, None)
        self._domain.delete(endpoint.id, plan.profile)
        if self.successor is not None:
            self.successor.domain.delete(endpoint.id, plan.profile)

    def is_acknowledged(self, writer: Local, timeout_s: float = 0) -> bool:
        """Return whether all reliable readers get the samples so far. Any thread may call it."""
        timeout = ctypes.c_int64(int(timeout_s * 1e9))
        return bool(self._library.dds_wait_for_acks(writer.entity._ref, timeout) != TIMEOUT)


def _any_representation() -> Any:
    from cyclonedds.qos import Policy

    return Policy.DataRepresentation(use_cdrv0_representation=True, use_xcdrv2_representation=True)


def policy_name(status: Any) -> str:
    """Name the policy in an incompatible-QoS status."""
    return _POLICIES.get(status.last_policy_id, "partition or type")
