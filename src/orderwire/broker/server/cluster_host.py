"""Connects a broker to its cluster: applies the replicas' effects, and passes events to them.

The driver handles ZooKeeper and the links handle other brokers, both on the broker's event loop.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import count
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

import msgspec

from orderwire.base import Instant
from orderwire.broker.cluster.advertising import without_wildcard
from orderwire.broker.cluster.dynamic_config import SharedConfig
from orderwire.broker.cluster.frames import (
    MESSAGE_KINDS,
    LinkFrameKind,
    PeerRequest,
    PeerResponse,
    ReplicationCodec,
)
from orderwire.broker.cluster.links import BrokerPeer, ClusterLinks
from orderwire.broker.cluster.metadata import LocalMetadata
from orderwire.broker.health import offline_partitions
from orderwire.broker.log import Refused, StorageError
from orderwire.broker.metadata.cluster import (
    UNREACHABLE,
    BrokerAddress,
    ClusterMember,
    ClusterRegistry,
    Done,
    Question,
)
from orderwire.broker.metadata.cluster import Told as Answered
from orderwire.broker.metadata.topic_config import Refusal
from orderwire.broker.metadata.topics import KafkaTopic
from orderwire.broker.node import Broker
from orderwire.broker.replica_manager.disk_health import DiskState
from orderwire.broker.replica_manager.leases import read_claims
from orderwire.broker.replica_manager.replicas import mode_of
from orderwire.broker.replication.effects import (
    Committed,
    Effect,
    Event,
    LostRange,
    ReportEvent,
    RoundOpened,
    Sealed,
    Tell,
)
from orderwire.broker.replication.view import BrokerId, PartitionView
from orderwire.broker.security.guard import Guard
from orderwire.broker.server.limits import BrokerFailed
from orderwire.kafka.error_codes import ErrorCode
from orderwire.net.clock import GroupClock
from orderwire.net.tls import Credentials

if TYPE_CHECKING:
    from orderwire.broker.server.cluster_history import ClusterHistory

T = TypeVar("T")
_LOG = logging.getLogger(__name__)
_FREQUENT_EVENTS = (RoundOpened, Committed, Sealed)
"""Events whose rate grows with the load, and which are therefore logged at DEBUG.

Each orphan is still logged at INFO, with its old and new offset. [R8]
"""
QUESTIONS_MAX = 10_000
"""Limit on inter-broker requests in flight."""


class Driver(ClusterRegistry, Protocol):
    """The broker's interface to ZooKeeper."""

    async def start(
        self,
        member: ClusterMember,
        client: tuple[str, int],
        internal: tuple[str, int],
        listeners: Mapping[str, tuple[str, int]] | None = None,
        rack: str | None = None,
    ) -> None:
        """Register this broker's listeners, and report the cluster's metadata to `member`.

        Returns once all existing topics have been reported.
        """
        ...

    def knows_every_topic(self) -> bool:
        """Whether all topics have been reported, so that an unknown topic does not exist."""
        ...

    async def secure(self, guard: Guard, settled: Callable[[], None]) -> None:
        """Load the cluster's users and ACLs into a guard, and keep it current.

        `settled` is called after each asynchronous response of the guard's store.
        """
        ...

    async def close(self) -> None:
        """End the session, so that other brokers can lead our partitions at once."""
        ...

    def peers(self) -> Mapping[BrokerId, BrokerPeer]:
        """Return the other brokers' internal listeners."""
        ...

    def disks(self) -> Mapping[BrokerId, str]:
        """Return the disk state of every registered broker."""
        ...

    def publish_disk(self, state: DiskState) -> None:
        """Report our disk's state to the other brokers."""
        ...

    def process_ended(self, broker: BrokerId, incarnation: str) -> None:
        """Report that a broker's process has exited, although its session may not have expired."""
        ...

    def learn(self, topics: Sequence[str], done: Callable[[], None]) -> None:
        """As `Cluster.learn`."""
        ...

    def carry_out(self, topic: KafkaTopic, index: int, effect: Effect) -> None:
        """Apply a ZooKeeper effect, such as Elect, Resign, ChangeIsr, SetSync, Lock or Unlock."""
        ...


class HostOwner(Protocol):
    """What a cluster host uses of the server that runs its broker."""

    broker: Broker
    clock: GroupClock
    address: tuple[str, int]

    @property
    def failed(self) -> "asyncio.Future[BrokerFailed]":
        """A future that is done once the broker has had to stop."""

    def fail(self, error: BaseException) -> None:
        """Stop the broker."""

    def after_turn(self) -> None:
        """Send the replies that are ready and rearm the timer."""


class ClusterHost:
    """The `Cluster` of a broker core, and the `ClusterMember` of a driver."""

    def __init__(
        self,
        me: BrokerId,
        driver: Driver,
        incarnation: str,
        codec: ReplicationCodec,
        *,
        tls: Credentials | None = None,
        advertised: tuple[str, int] | None = None,
        history: "ClusterHistory | None" = None,
        metadata: LocalMetadata | None = None,
        dynamic: SharedConfig | None = None,
    ) -> None:
        self.driver = driver
        self.metadata = metadata
        self._dynamic = dynamic
        self.events: Counter[str] = Counter()
        """Counts of the replicas' events, by type."""
        self._me = me
        self._advertised = advertised
        self._history = history
        self._kinds: dict[bytes, LinkFrameKind] = {}
        self._requests: dict[int, tuple[BrokerId, Answered]] = {}
        self._next_number = count(1).__next__
        self._breaking = False
        self._server: HostOwner | None = None
        self.links = ClusterLinks(
            me,
            lambda: driver.cluster_id,
            incarnation,
            codec,
            tls=tls,
            connected=self.connected,
            disconnected=self.disconnected,
            received=lambda source, topic_id, index, message: self.receive(
                topic_id, index, source, message
            ),
            requested=self._requested,
            process_ended=self._process_ended,
            settled=self._settle,
            status=self.status_bytes,
            congested=lambda other: self._step(
                lambda replicas, now: replicas.congested(other, now)
            ),
            saturated=lambda other: self._step(
                lambda replicas, now: replicas.saturated(other, now)
            ),
        )

    async def start(
        self,
        server: HostOwner,
        client: tuple[str, int],
        listeners: Mapping[str, tuple[str, int]] | None = None,
    ) -> None:
        """Join the cluster. The internal listener must already be open."""
        self._server = server
        history = self._history
        if history is not None:
            assert server.broker.replicas is not None
            server.broker.replicas.on_advance = history.advanced
        if (shared := self._dynamic) is not None:
            dynamic = server.broker.dynamic
            dynamic.shared = lambda change, done: shared.change(change, self._then(done))
            shared.on_change = lambda new: self._step(lambda _, now: dynamic.take(new, now))
        internal = without_wildcard(self._advertised, self.links.address[0]) or self.links.address
        await self.driver.start(self, client, internal, listeners, server.broker.settings.rack)
        if self.metadata is not None:
            self.metadata.on_mismatch = server.fail
            self._broker.replicas.has_seen_peers |= self.metadata.has_peers
        guard = server.broker.users
        if guard is not None:
            await self.driver.secure(guard, self._settle)
        if history is not None:
            history.start(server.broker, self.cluster_id, server.address)

    async def before_close(self) -> None:
        """Publish the remaining history while the broker still serves clients."""
        if self._history is not None:
            await self._history.settle()

    async def close(self) -> None:
        """Leave the cluster, releasing our leaderships before the links close."""
        await self.driver.close()
        await self.links.close()
        if self._history is not None:
            self._history.close()

    def publish_disk(self, state: DiskState) -> None:
        """Report our disk's state: before `start`, or from a thread."""
        self.driver.publish_disk(state)

    def disk_changed(self, state: DiskState) -> None:
        """Report a change of our disk's state to the replicas."""
        self._step(lambda replicas, now: replicas.own_disk_changed(state, now))

    def flush(self) -> None:
        """Send the queued replication messages, and spool the history."""
        self.links.flush()
        if self._history is not None:
            self._history.flush()

    # -- calls from the core ----------------------------------------------------------------

    @property
    def cluster_id(self) -> str:
        """The id that all brokers of the cluster share."""
        return self.driver.cluster_id

    @property
    def me(self) -> BrokerId:
        """This broker's id."""
        return self._me

    def is_sure(self) -> bool:
        """Whether the lease on our ZooKeeper session is valid."""
        return self.driver.is_sure()

    def now(self) -> Instant:
        """The broker's monotonic time."""
        assert self._server is not None
        return self._server.clock.now()

    def brokers(self) -> Sequence[BrokerAddress]:
        """Return the live brokers by ascending id."""
        return self.driver.brokers()

    def may_have_ended(self, broker: BrokerId) -> bool:
        """Whether another broker's process has exited, or is suspected to have."""
        return self.links.may_have_ended(broker)

    def view(self, topic: KafkaTopic, index: int) -> PartitionView | None:
        """The newest view of a partition."""
        return self.driver.view(topic, index)

    def create(self, topic: KafkaTopic, done: Done) -> None:
        """Create a topic."""
        self.driver.create(topic, self._then(done))

    def delete(self, topic: KafkaTopic, done: Done) -> None:
        """Delete a topic."""
        self.driver.delete(topic, self._then(done))

    def change(self, topic: KafkaTopic, done: Done) -> None:
        """Change a topic."""
        self.driver.change(topic, self._then(done))

    def learn(self, topics: Sequence[str], done: Callable[[Instant], None]) -> None:
        """Refresh the topic list and the metadata of these topics."""
        self.driver.learn(topics, lambda: self._step(lambda replicas, now: done(now)))

    def producer_id(self, done: Callable[[int | Refusal], None]) -> None:
        """Allocate a producer id."""

        self.driver.producer_id(self._then(done))

    def ask(
        self,
        to: BrokerId,
        question: Question,
        topic: KafkaTopic,
        index: int,
        value: int,
        done: Answered,
        detail: bytes = b"",
    ) -> None:
        """Send a request to another broker. `done` gets the result or a refusal."""
        if len(self._requests) >= QUESTIONS_MAX:
            done(
                Refused(ErrorCode.POLICY_VIOLATION, "too many inter-broker requests are in flight")
            )
            return
        number = self._next_number()
        request = PeerRequest(number, question, topic.topic_id, index, value, detail)
        if self.links.send_control(to, LinkFrameKind.REQUEST, request):
            self._requests[number] = (to, done)
        else:
            done(UNREACHABLE)

    def _requested(self, source: BrokerId, message: PeerRequest | PeerResponse) -> None:
        """Handle another broker's request or response. The link calls `settled` afterwards."""
        if isinstance(message, PeerResponse):
            waiting = self._requests.pop(message.number, None)
            if waiting is not None:
                error = ErrorCode(message.error)
                failed = Refused(error, message.message)
                result: Any = message.data or message.result
                result = failed if error is not ErrorCode.NONE else result
                self._work(lambda replicas, now: waiting[1](result))
            return
        number = message.number

        def respond(result: int | bytes | Refused) -> None:
            if isinstance(result, Refused):
                response = PeerResponse(
                    number, result=-1, error=result.error, message=result.message
                )
            elif isinstance(result, bytes):
                response = PeerResponse(
                    number, result=0, error=ErrorCode.NONE, message="", data=result
                )
            else:
                response = PeerResponse(number, result, ErrorCode.NONE, message="")
            self.links.send_control(source, LinkFrameKind.RESPONSE, response)

        def serve(replicas: Any, now: Instant) -> None:
            question = message.question
            place = (message.topic_id, message.index)
            value = message.value
            if question is Question.OFFLINE:
                replicas.peer_closed(*place, source, now)
                respond(0)
            elif question is Question.LEASE:
                respond(replicas.leases.grant(source, read_claims(message.detail), now))
            elif message.detail:
                partition = replicas.found(*place)
                self._broker.transactions.answer(
                    question, partition, value, message.detail, respond, now
                )
            elif question is Question.START and value > 0:
                respond(self._broker.repairs.answer(replicas.found(*place), value - 1))
            else:
                replicas.questions.answer(question, *place, value, respond, now)

        self._work(serve)

    def carry_out(self, topic: KafkaTopic, index: int, effect: Effect) -> None:
        """Apply a replica's effect: send a message, log an event, or pass it to the driver."""
        kind = type(effect)
        if kind is Tell:
            frame_kind = self._kinds.get(topic.topic_id)
            if frame_kind is None:
                assert self._server is not None
                frame_kind = MESSAGE_KINDS[mode_of(self._server.broker.topics, topic)]
                self._kinds[topic.topic_id] = frame_kind
            assert isinstance(effect, Tell)
            self.links.send_message(effect.to, frame_kind, topic.topic_id, index, effect.message)
        elif kind is ReportEvent:
            assert isinstance(effect, ReportEvent)
            self._log_event(topic, index, effect.event)
        else:
            self.driver.carry_out(topic, index, effect)

    def break_links(self) -> None:
        """Restart all links in the next event-loop iteration."""
        if not self._breaking:
            self._breaking = True
            asyncio.get_running_loop().call_soon(self.links_broken)

    def links_broken(self) -> None:
        """Restart all links now, and notify the replicas."""
        self._breaking = False
        self.links.restart("a replica is restarting")
        self._step(lambda replicas, now: replicas.lost.links_broken(now))

    def _log_event(self, topic: KafkaTopic, index: int, event: Event) -> None:
        self.events[type(event).__name__] += 1
        if isinstance(event, LostRange):
            certain = event.unclean or event.end > event.start
            level = logging.ERROR if certain else logging.WARNING
            _LOG.log(level, "%s-%d: %s", topic.name, index, _describe_loss(event))
        often = isinstance(event, _FREQUENT_EVENTS)
        _LOG.log(logging.DEBUG if often else logging.INFO, "%s-%d: %s", topic.name, index, event)
        if self._history is not None:
            self._history.noted(topic.name, index, event)

    def _then(self, done: Callable[[T], None]) -> Callable[[T], None]:
        def then(result: T) -> None:
            done(result)
            self._settle()

        return then

    def _settle(self) -> None:
        if self._server is not None:
            self._server.after_turn()

    # -- events from the driver and the links -----------------------------------------------

    def _step(self, work: Callable[[Any, Any], None]) -> None:
        """Call `work(replicas, now)`, then send the responses that have become ready."""
        if self._work(work):
            self._settle()

    def _work(self, work: Callable[[Any, Any], None]) -> bool:
        """Call `work(replicas, now)` unless the broker has failed; return whether it succeeded."""
        server = self._server
        if server is None or server.failed.done():
            return False
        replicas = server.broker.replicas
        assert replicas is not None
        try:
            work(replicas, server.clock.now())
        except StorageError as error:
            server.fail(error)
            return False
        return True

    def topic_changed(self, topic: KafkaTopic) -> None:
        """A topic was created or changed."""
        self._step(lambda replicas, now: self._broker.topic_changed(topic, now))

    def topic_gone(self, topic_id: bytes) -> None:
        """A topic was deleted."""
        self._kinds.pop(topic_id, None)
        self._step(lambda replicas, now: self._broker.topic_gone(topic_id, now))

    @property
    def _broker(self) -> Any:
        assert self._server is not None
        return self._server.broker

    def brokers_changed(self) -> None:
        """The brokers' registrations have changed."""
        peers = self.driver.peers()
        self.links.set_peers(peers)
        if peers and self._server is not None:
            self._broker.replicas.has_seen_peers = True
        disks = self.driver.disks()
        self._step(lambda replicas, now: replicas.disks_changed(disks, now))
        self._step(lambda replicas, now: replicas.upkeep.look_soon(now))

    def viewed(self, topic_id: bytes, index: int, view: PartitionView) -> None:
        """Pass a partition's latest view to its replica."""
        self._step(lambda replicas, now: replicas.viewed(topic_id, index, view, now))

    def session_in_doubt(self, in_doubt: bool) -> None:
        """Notify the replicas whether the ZooKeeper session may have ended."""
        self._step(lambda replicas, now: replicas.session_in_doubt(in_doubt))

    def session_lost(self) -> None:
        """The ZooKeeper session has ended."""
        _LOG.warning("the ZooKeeper session is lost; resigning leadership of all partitions")
        self._step(lambda replicas, now: replicas.session_lost(now))

    def connected(self, broker: BrokerId) -> None:
        """A link to another broker is established."""
        self._step(lambda replicas, now: replicas.connected(broker, now))

    def _process_ended(self, broker: BrokerId, incarnation: str) -> None:
        self.driver.process_ended(broker, incarnation)
        self._step(lambda replicas, now: replicas.process_ended(broker, now))

    def disconnected(self, broker: BrokerId) -> None:
        """A link has closed, which fails its pending requests."""
        for number, (to, done) in list(self._requests.items()):
            if to == broker:
                del self._requests[number]
                self._step(partial(_unanswered, done))
        self._step(lambda replicas, now: replicas.disconnected(broker, now))

    def locked(self, topic_id: bytes, index: int) -> None:
        """A replica has requested a round."""
        self._step(lambda replicas, now: replicas.locked(topic_id, index, now))

    def sync_end_seen(self, topic_id: bytes, index: int, end: int, epoch: int, round: int) -> None:
        """`syncEnd` was written."""
        self._step(
            lambda replicas, now: replicas.sync_end_seen(topic_id, index, end, epoch, round, now)
        )

    def receive(
        self, topic_id: bytes, index: int, source: BrokerId, message: msgspec.Struct
    ) -> None:
        """Handle a replication message; `settled` follows. Raises RemoteProtocolError."""
        server = self._server  # `_work`, inlined for the most frequent call
        if server is not None and not server.failed.done():
            replicas = server.broker.replicas
            assert replicas is not None
            try:
                replicas.receive(topic_id, index, source, message, server.clock.now())
            except StorageError as error:
                server.fail(error)

    # -- status -----------------------------------------------------------------------------

    def status(self) -> dict[str, Any]:
        """What `orderwire cluster status` shows of this broker."""
        assert self._server is not None
        broker = self._server.broker
        partitions = []
        for partition in broker.all_partitions():
            assert partition.replica is not None
            assert partition.mode is not None
            view = partition.replica.view
            partitions.append(
                {
                    "topic": partition.topic,
                    "partition": partition.index,
                    "mode": partition.mode.value,
                    "replicas": partition.of.replicas[partition.index],
                    "adding": partition.of.adding(partition.index),
                    "removing": partition.of.removing(partition.index),
                    "epoch": partition.leader_epoch,
                    "original": None if view is None else view.original,
                    "isr": () if view is None else view.isr,
                    "lost": [
                        {
                            "epoch": loss.epoch,
                            "from": loss.start,
                            "to": loss.end,
                            "unclean": loss.unclean,
                        }
                        for loss in (() if view is None else view.losses)
                    ],
                    "damaged": [hole.status() for hole in partition.log.damaged_ranges],
                    "start_offset": partition.log.start_offset,
                    "end_offset": partition.log.end_offset,
                    "high_watermark": partition.high_watermark,
                    "taken_bytes": partition.taken_bytes,
                    "sent_bytes": partition.sent_bytes,
                    **partition.replica.status(),
                }
            )
        own_disk = {self._me: str(DiskState.FULL)} if broker.disk_usage.refuses_records else {}
        return {
            "broker": self._me,
            "cluster_id": self.cluster_id,
            "brokers": [
                {"id": one.broker_id, "host": one.host, "port": one.port} for one in self.brokers()
            ],
            "connected": self.links.reached,
            "events": dict(self.events),
            "links_ended": dict(self.links.ends),
            "malformed": dict(self.links.malformed),
            "reassignments": sum(len(topic.moves) for topic in broker.topics),
            "scrub": broker.scrub.status(),
            "partitions": partitions,
            "offline": list(offline_partitions(broker)),
            "bad_disks": own_disk | self._broker.replicas.disks.bad(),
            "disk_warning": broker.disk_usage.warning,
        }

    def status_bytes(self) -> bytes:
        """Return `status` as JSON."""
        return msgspec.json.encode(self.status())


def _unanswered(done: Answered, replicas: Any, now: Any) -> None:
    done(UNREACHABLE)


def _describe_loss(event: LostRange) -> str:
    if event.unclean:
        known = f"; offsets below {event.end} were committed" if event.end > event.start else ""
        return (
            "unclean leader election: the ISR is unavailable, and committed records from offset "
            f"{event.start} that this replica lacks are lost{known}; continuing in epoch "
            f"{event.epoch}"
        )
    if event.end > event.start:
        return (
            f"offsets {event.start} … {event.end - 1} were committed and are lost: no in-sync "
            f"replica has them; epoch {event.epoch} continues at {event.start}"
        )
    return (
        "all in-sync replicas shut down uncleanly while running without fsync: any records "
        f"committed from offset {event.start} are lost"
    )
