"""Adapt the broker's callback-based cluster interface to the coroutines of `ClusterZookeeper`."""

import asyncio
import contextlib
import logging
from collections import deque
from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import Any

from orderwire.base import LocalProtocolError, OrderwireError
from orderwire.base.znodes import ZkFailure
from orderwire.broker.cluster.advertising import routable
from orderwire.broker.cluster.dynamic_config import SharedConfig
from orderwire.broker.cluster.links import BrokerPeer, peer_of
from orderwire.broker.cluster.metadata import LocalMetadata
from orderwire.broker.cluster.security import STARTUP_TIMEOUT_NS, ClusterSecurity
from orderwire.broker.cluster.session import SessionKeyFile
from orderwire.broker.cluster.zookeeper import ClusterZookeeper
from orderwire.broker.cluster.zookeeper_partition import Depose
from orderwire.broker.cluster.zookeeper_protection import protect_cluster
from orderwire.broker.cluster.zookeeper_topics import TopicRefused
from orderwire.broker.coordination.layout import BrokerData
from orderwire.broker.metadata.cluster import BrokerAddress, ClusterMember, Done
from orderwire.broker.metadata.topic_config import Refusal
from orderwire.broker.metadata.topics import KafkaTopic
from orderwire.broker.replica_manager.disk_health import DiskState
from orderwire.broker.replication.effects import (
    ChangeIsr,
    Effect,
    Elect,
    Evict,
    Lock,
    RecordLoss,
    Replace,
    Resign,
    SetSync,
    SwitchIsr,
    Unlock,
)
from orderwire.broker.replication.settings import Coordination
from orderwire.broker.replication.view import BrokerId, PartitionView
from orderwire.broker.security.guard import Guard
from orderwire.kafka.error_codes import ErrorCode
from orderwire.net.addresses import join_address, split_address
from orderwire.net.zookeeper.access import ZookeeperAccess
from orderwire.net.zookeeper.client import ClientSettings, Ensemble

_LOG = logging.getLogger(__name__)

PRODUCER_ID_BLOCK = 1_000
"""Producer ids reserved at a time. A block's unused ids are skipped, never reused."""
WAITING_MAX = 10_000
"""Limit on producer id requests that wait for a block."""


class ZookeeperDriver:
    """The `Driver` of a cluster member. After `close`, pending `done` callbacks never run."""

    def __init__(
        self,
        ensemble: str,
        me: BrokerId,
        incarnation: str,
        *,
        client: ClientSettings | None = None,
        access: ZookeeperAccess | None = None,
        kept: SessionKeyFile | None = None,
        metadata: LocalMetadata | None = None,
        dynamic: SharedConfig | None = None,
    ) -> None:
        """Create the driver of broker `me`, which connects to ZooKeeper in `start`.

        `kept` stores the session key, so that a restart can close the previous session.
        """
        self._ensemble = ensemble
        self._me = me
        self._incarnation = incarnation
        self._client = client
        self._access = access
        self._key_file = kept
        self._metadata = metadata
        self._dynamic = dynamic or SharedConfig()
        self._zookeeper: ClusterZookeeper | None = None
        self._initial_disk = DiskState.OK
        """The state that `start` registers with."""
        self._security: ClusterSecurity | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        self._cached_brokers: Mapping[BrokerId, BrokerData] | None = None
        self._addresses: tuple[BrokerAddress, ...] = ()
        """Cached result of `brokers`, valid while `_cached_brokers` is the current mapping."""
        self._free_ids = range(0)
        """The unused part of the reserved block of producer ids."""
        self._reserving = False
        self._id_requests: deque[Callable[[int | Refusal], None]] = deque()

    @property
    def cluster_id(self) -> str:
        """The id shared by all brokers; empty before `start`."""
        return "" if self._zookeeper is None else self._zookeeper.cluster_id

    async def start(
        self,
        member: ClusterMember,
        client: tuple[str, int],
        internal: tuple[str, int],
        listeners: Mapping[str, tuple[str, int]] | None = None,
        rack: str | None = None,
    ) -> None:
        """Register this broker and read the cluster's metadata.

        Raises BrokerIdTaken, MetadataMismatch, ZookeeperUnavailable, ZookeeperRefused, Malformed.
        """
        servers = Ensemble.parse(self._ensemble).servers
        client = await routable(client, servers, "--advertise")
        internal = await routable(internal, servers, "--internal-advertise")
        named = {
            name: join_address(*await routable(address, servers, f"advertise of --listener {name}"))
            for name, address in (listeners or {}).items()
        }
        own = join_address(*internal), self._incarnation
        broker = BrokerData(*client, *own, named, rack=rack, disk=self._initial_disk.value)
        self._zookeeper = ClusterZookeeper(
            self._ensemble,
            self._me,
            broker,
            member,
            client=self._client,
            access=self._access,
            by_zookeeper=_by_zookeeper,
            predecessor=None if self._key_file is None else self._key_file.read(),
            keep=None if self._key_file is None else self._key_file.keep,
            metadata=self._metadata,
        )
        self._dynamic.follow(self._zookeeper.config)
        await self._zookeeper.open()
        self._dynamic.current()  # Raises if the stored settings are corrupt.
        if self._access is not None and self._access.digest is not None:
            scope = self._zookeeper.config.scope
            await scope.retry(lambda: protect_cluster(scope.client), STARTUP_TIMEOUT_NS)
        self._reserve_soon()

    def knows_every_topic(self) -> bool:
        """Whether every topic in ZooKeeper has been reported to the broker."""
        return self._zookeeper is not None and self._zookeeper.topics.is_complete

    async def secure(self, guard: Guard, settled: Callable[[], None]) -> None:
        """Load the cluster's users and ACLs into a guard, and keep it current."""
        assert self._zookeeper is not None
        self._security = ClusterSecurity(self._zookeeper.config, self._zookeeper.users, settled)
        await self._security.tell(guard)

    async def close(self) -> None:
        """Cancel pending requests and close the session."""
        self._dynamic.close()
        if self._security is not None:
            self._security.close()
        for task in list(self._tasks):
            task.cancel()
        if self._zookeeper is not None:
            await self._zookeeper.close()
            if self._key_file is not None:
                self._key_file.forget()

    def is_sure(self) -> bool:
        """Whether the session lease is valid."""
        return self._zookeeper is not None and self._zookeeper.is_sure()

    def brokers(self) -> Sequence[BrokerAddress]:
        """Return the registered brokers by ascending id."""
        known = self._registered()
        if known is not self._cached_brokers:  # The mapping is replaced, never mutated.
            self._cached_brokers = known
            self._addresses = tuple(
                BrokerAddress(
                    broker,
                    data.host,
                    data.port,
                    data.rack,
                    _listeners(data),
                    self._zookeeper is not None and self._zookeeper.is_decommissioned(broker),
                )
                for broker, data in known.items()
            )
        return self._addresses

    def peers(self) -> Mapping[BrokerId, BrokerPeer]:
        """Return the other brokers' internal listeners; warn of missing client listeners."""
        peers = {}
        for broker, data in self._registered().items():
            if broker != self._me:
                with contextlib.suppress(LocalProtocolError):
                    peers[broker] = peer_of(data.internal, data.incarnation)
            if missing := self._registered().get(self._me, data).listeners.keys() - data.listeners:
                _LOG.warning(
                    "broker %d has no --listener %s, whose clients cannot reach its partitions",
                    broker,
                    ", ".join(sorted(missing)),
                )
        return peers

    def disks(self) -> Mapping[BrokerId, str]:
        """The disk state of every registered broker."""
        return {broker: data.disk for broker, data in self._registered().items()}

    def publish_disk(self, state: DiskState) -> None:
        """Report our disk's state to the other brokers; needs no event loop."""
        if self._zookeeper is None:
            self._initial_disk = state
        else:
            self._zookeeper.publish_disk(state.value)

    def _registered(self) -> Mapping[BrokerId, BrokerData]:
        return {} if self._zookeeper is None else self._zookeeper.brokers

    def view(self, topic: KafkaTopic, index: int) -> PartitionView | None:
        """Return a partition's latest view, or None if it has not been read."""
        if self._zookeeper is None:
            return None
        partitions = self._zookeeper.partitions.get(topic.topic_id, ())
        return partitions[index].view if index < len(partitions) else None

    def process_ended(self, broker: BrokerId, incarnation: str) -> None:
        """Depose an exited broker without waiting for its session to expire."""
        if self._zookeeper is not None:
            self._zookeeper.process_ended(broker, incarnation)

    def create(self, topic: KafkaTopic, done: Done) -> None:
        """Create a topic."""
        if self._zookeeper is not None:
            self._change(self._zookeeper.topics.create(topic), done)

    def delete(self, topic: KafkaTopic, done: Done) -> None:
        """Delete a topic."""
        if self._zookeeper is not None:
            self._change(self._zookeeper.topics.delete(topic), done)

    def change(self, topic: KafkaTopic, done: Done) -> None:
        """Update the topic with the same id."""
        if self._zookeeper is not None:
            self._change(self._zookeeper.topics.change(topic), done)

    def learn(self, topics: Sequence[str], done: Callable[[], None]) -> None:
        """Refresh the topic list and the named topics. Calls `done` even if ZooKeeper is down."""

        async def refresh() -> None:
            try:
                if self._zookeeper is not None:
                    await self._zookeeper.topics.learn(topics)
            except (OSError, OrderwireError) as error:
                _LOG.info("cannot list topics in ZooKeeper: %s", error)
            done()

        self._spawn(refresh())

    def _change(self, work: Coroutine[Any, Any, None], done: Done) -> None:
        async def changed() -> None:
            refusal: Refusal | None = None
            try:
                await work
            except TopicRefused as error:
                refusal = Refusal(_ERROR_CODES.get(error.failure, _DEFAULT_ERROR), str(error))
            except LocalProtocolError as error:
                refusal = Refusal(ErrorCode.INVALID_REQUEST, str(error))
            except (OSError, OrderwireError) as error:
                refusal = Refusal(ErrorCode.REQUEST_TIMED_OUT, str(error))
            done(refusal)

        self._spawn(changed())

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: "asyncio.Task[None]") -> None:
        self._tasks.discard(task)
        if not task.cancelled() and task.exception() is not None:
            _LOG.error("a cluster metadata update failed", exc_info=task.exception())

    def producer_id(self, done: Callable[[int | Refusal], None]) -> None:
        """Allocate a producer id, waiting for a new block if necessary."""
        if self._free_ids:
            first = self._free_ids[0]
            self._free_ids = self._free_ids[1:]
            done(first)
            if len(self._free_ids) < PRODUCER_ID_BLOCK // 2:
                self._reserve_soon()
        elif len(self._id_requests) >= WAITING_MAX:
            done(
                Refusal(
                    ErrorCode.COORDINATOR_NOT_AVAILABLE, "too many pending producer id requests"
                )
            )
        else:
            self._id_requests.append(done)
            self._reserve_soon()

    def _reserve_soon(self) -> None:
        """Reserve ids before they are needed, so that producers can start without ZooKeeper."""
        if not self._reserving:
            self._reserving = True
            self._spawn(self._reserve())

    async def _reserve(self) -> None:
        assert self._zookeeper is not None
        refusal: Refusal | None = None
        try:
            first = await self._zookeeper.take_producer_ids(PRODUCER_ID_BLOCK)
            self._free_ids = range(first, first + PRODUCER_ID_BLOCK)
        except (OSError, OrderwireError) as error:
            refusal = Refusal(ErrorCode.COORDINATOR_NOT_AVAILABLE, str(error))
        self._reserving = False
        waiting = self._id_requests
        self._id_requests = deque()
        for done in waiting:
            if refusal is not None:
                done(refusal)
            else:
                self.producer_id(done)

    def carry_out(self, topic: KafkaTopic, index: int, effect: Effect) -> None:
        """Queue a replica's effect. The outcome arrives as a view."""
        if self._zookeeper is None:
            return
        match effect:
            case SetSync():
                lazily = not _by_zookeeper(topic)
                self._zookeeper.carry_out(topic, index, effect, lazily=lazily)
            case Replace(member):
                view = self.view(topic, index)
                _LOG.warning(
                    "%s-%d: unclean leader election: broker %d replaces the ISR %s",
                    topic.name,
                    index,
                    member,
                    () if view is None else view.isr,
                )
                self._zookeeper.carry_out(topic, index, effect)
            case Evict(leader):
                if (data := self._registered().get(leader)) is not None:
                    self._zookeeper.carry_out(topic, index, Depose(leader, data.incarnation))
            case Elect() | Resign() | ChangeIsr() | SwitchIsr() | RecordLoss() | Lock() | Unlock():
                self._zookeeper.carry_out(topic, index, effect)
            case _:
                raise LocalProtocolError(f"not a ZooKeeper operation: {effect!r}")


_DEFAULT_ERROR = ErrorCode.INVALID_REQUEST
_ERROR_CODES = {
    ZkFailure.ZNODE_EXISTS: ErrorCode.TOPIC_ALREADY_EXISTS,
    ZkFailure.NO_ZNODE: ErrorCode.UNKNOWN_TOPIC_OR_PARTITION,
    ZkFailure.BAD_VERSION: ErrorCode.REQUEST_TIMED_OUT,
}


def _listeners(data: BrokerData) -> dict[str, tuple[str, int]]:
    found = {}
    for name, address in data.listeners.items():
        with contextlib.suppress(LocalProtocolError):
            found[name] = split_address(address)
    return found


def _by_zookeeper(topic: KafkaTopic) -> bool:
    """Whether znodes drive a topic's rounds. Only the topic's own config can select this."""
    return topic.configs.get("orderwire.coordination") == Coordination.ZOOKEEPER.value
