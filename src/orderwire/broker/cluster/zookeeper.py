"""A broker's ZooKeeper session: registration, metadata watches and the session lease.  [S004:4.6]

There is no controller: every broker watches all metadata, and replicas change their partition's
znodes by compare-and-set. `ClusterMember` methods run on the event loop, in the order of the
reads.

Leadership is an ephemeral znode, so it ends with the session. A broker that is cut off cannot
observe that, and therefore holds a lease of 90 % of the session timeout, counted from the sending
of its last answered request. An expired lease is reported as `session_in_doubt`, and is renewed if
ZooKeeper responds in the same session. After `session_lost` the broker leads no partition; it
registers in a new session and reads everything again.
"""

import asyncio
import contextlib
import logging
import secrets
import time
from base64 import urlsafe_b64encode
from collections.abc import Callable, Coroutine
from types import TracebackType
from typing import Any, Self

import msgspec

from orderwire.base import NS_PER_MS, NS_PER_S, LocalProtocolError, OrderwireError
from orderwire.base.znodes import Malformed
from orderwire.broker.cluster.metadata import LocalMetadata
from orderwire.broker.cluster.zookeeper_marks import LazyMarks
from orderwire.broker.cluster.zookeeper_partition import (
    Coordinated,
    Depose,
    FollowedPartition,
)
from orderwire.broker.cluster.zookeeper_topics import FollowedTopics
from orderwire.broker.coordination.layout import (
    BROKER_ID_MAX,
    BROKERS,
    CLUSTER_ID,
    CONFIG,
    DECOMMISSIONED,
    FOLDERS,
    PRODUCER_IDS,
    USERS,
    BrokerData,
    ProtocolMismatch,
    broker_path,
    decode,
    decode_broker,
    decode_broker_id,
    decode_number,
    encode,
)
from orderwire.broker.metadata.cluster import ClusterMember
from orderwire.broker.metadata.topics import KafkaTopic
from orderwire.broker.replication.effects import SetSync
from orderwire.broker.replication.view import BrokerId
from orderwire.net.zookeeper.access import ZookeeperAccess
from orderwire.net.zookeeper.client import ClientSettings, SessionKey, ZkSession, ZookeeperClient
from orderwire.net.zookeeper.errors import (
    BadVersion,
    NoZnode,
    ZnodeExists,
    ZnodeFailure,
    ZookeeperRefused,
    ZookeeperUnavailable,
)
from orderwire.net.zookeeper.folder import ZnodeFolder
from orderwire.net.zookeeper.scope import SessionScope
from orderwire.net.zookeeper.verified import VerifiedClient

_LOG = logging.getLogger(__name__)
_CLUSTER_ID_BYTES = 16
_CLUSTER_ID_CHARACTERS_MAX = 64
_HEARTBEATS = 8
"""Heartbeats per session timeout."""
_EXPIRY_POLL_S = 0.2


class BrokerIdTaken(OrderwireError):
    """Another live broker is registered with this id."""


_FATAL = (BrokerIdTaken, ZookeeperRefused, Malformed)
"""Errors that fail the startup at once, because retrying would not help."""


class ClusterTimes(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Timeouts and intervals of the ZooKeeper session, in nanoseconds."""

    join_ns: int = 60 * NS_PER_S
    """Timeout for registering at startup."""
    predecessor_ns: int = 25 * NS_PER_S
    """Wait for a conflicting registration to expire. Must exceed the session timeout."""
    end_ns: int = 3 * NS_PER_S
    """Timeout for closing the previous process's session, if its key is known."""
    change_ns: int = 15 * NS_PER_S
    """Timeout for creating, changing or deleting a topic."""
    lazy_ns: int = 1 * NS_PER_S
    """Interval between batched writes of `syncStart` and `syncEnd`."""
    sure_permille: int = 900
    """The lease, in thousandths of the session timeout. It must end before the session can."""
    silent_permille: int = 666
    """Reconnect after this share of the session timeout without a response."""


class ClusterZookeeper:
    """Registers a broker, reports metadata changes to it, and applies its replicas' effects."""

    def __init__(
        self,
        ensemble: str,
        me: BrokerId,
        broker: BrokerData,
        member: ClusterMember,
        *,
        times: ClusterTimes | None = None,
        client: ClientSettings | None = None,
        access: ZookeeperAccess | None = None,
        by_zookeeper: Callable[[KafkaTopic], bool] = lambda topic: False,
        predecessor: SessionKey | None = None,
        keep: Callable[[SessionKey], None] | None = None,
        metadata: LocalMetadata | None = None,
    ) -> None:
        """Prepare a broker's session. Raises LocalProtocolError for an invalid broker id.

        `by_zookeeper` selects the topics whose `lock` and `syncEnd` znodes are watched. With
        `metadata`, every connection is checked against the broker's data directory.

        `keep` receives the secret key of each registered session. Pass the last one as
        `predecessor` after a restart, to close that session instead of waiting for it to expire.
        The previous process must have exited, which the data directory's lock proves.
        """
        if not 0 <= me <= BROKER_ID_MAX:
            raise LocalProtocolError(f"broker id {me}; expected 0 … {BROKER_ID_MAX}")
        self.me = me
        self.broker = broker
        self.brokers: dict[BrokerId, BrokerData] = {}
        """Registered brokers by ascending id. Replaced on every change, never mutated."""
        self.cluster_id = ""
        """Immutable and shared by all brokers; empty until `open`."""
        self.client = VerifiedClient(ensemble, client, access=access, on_session=self._on_session)
        self.scope = SessionScope(self.client)
        self.partitions: dict[bytes, list[FollowedPartition]] = {}
        """By topic id, then partition index. A topic's list only grows."""
        self.sessions = 0
        """Number of sessions in which we have registered."""
        self._member = member
        self._by_zookeeper = by_zookeeper
        self._predecessor = predecessor
        self._save_key = keep
        self._access = access
        self._times = times or ClusterTimes()
        self._registrations = ZnodeFolder(self.scope, BROKERS, self._on_brokers)
        self.topics = FollowedTopics(
            self.scope,
            self._on_topic,
            self._on_topic_deleted,
            change_ns=self._times.change_ns,
            metadata=metadata,
        )
        self.config = ZnodeFolder(self.scope, CONFIG, self._on_config)
        """ACLs, dynamic settings and decommissioning marks."""
        self.users = ZnodeFolder(self.scope, USERS)
        """Opaque credentials by user name."""
        self._joined: asyncio.Future[None] | None = None
        """The outcome of the first registration, which `open` awaits."""
        self._joining: asyncio.Task[None] | None = None
        self._background: list[asyncio.Task[None]] = []
        self._reconnected_for_ns = 0
        """`client.heard_ns` at the last forced reconnect, so that each outage forces only one."""
        self._in_doubt = False
        self._registered_session: int | None = None
        """Id of the last registered session. Also read by the thread of `publish_disk`."""
        self._published: tuple[tuple[int, str], Any] | None = None
        """The session and disk state of the last `publish_disk`, and its result."""
        self._disk_has_changed = False
        """Until it has, every registration is correct as it was created."""
        self.marks = LazyMarks(self.scope)
        self._metadata = metadata
        if metadata is not None:
            self.client.verify = metadata.verify
            self.config.listeners.append(self._security_changed)
            self.users.listeners.append(self._security_changed)

    async def open(self) -> None:
        """Register, and read the brokers and topics. Partition views arrive asynchronously.

        Raises BrokerIdTaken, MetadataMismatch, ZookeeperUnavailable, ZookeeperRefused, Malformed.
        """
        loop = asyncio.get_running_loop()
        self._joined = loop.create_future()
        await self._close_previous_session()
        await self.client.open()
        logging_task = loop.create_task(self._log_startup_delay())
        try:
            async with asyncio.timeout(self._times.join_ns / NS_PER_S):
                await self._joined
        except BaseException as error:
            why = ""
            if isinstance(error, TimeoutError):
                why = f": {self.scope.trouble}" if self.scope.trouble else await self.client.why()
            await self.close()
            if isinstance(error, TimeoutError):
                raise ZookeeperUnavailable(
                    f"broker {self.me} could not join its cluster at {self.client.ensemble} in"
                    f" {self._times.join_ns // NS_PER_MS} ms{why}"
                ) from None
            raise
        finally:
            logging_task.cancel()
        self._background = [_spawn(self._heartbeat()), _spawn(self._flush_marks())]
        if self._metadata is not None:
            self._background.append(_spawn(self._metadata.run(self.client)))

    async def _log_startup_delay(self) -> None:
        """Periodically log why the startup is blocked."""
        while True:
            await asyncio.sleep(self.client.settings.reply_ns / NS_PER_S)
            if self.client.session is not ZkSession.CONNECTED:
                why = await self.client.why()
                _LOG.warning("waiting for ZooKeeper at %s%s", self.client.ensemble, why)
            elif not self.cluster_id:
                _LOG.warning(
                    "broker id %d is still registered, or a broker of another protocol version is;"
                    " waiting for that session to expire",
                    self.me,
                )

    async def _close_previous_session(self) -> None:
        """Resume the previous process's session and close it, to delete its ephemeral znodes."""
        key = self._predecessor
        self._predecessor = None
        if key is None:
            return
        client = self.client
        short = msgspec.structs.replace(client.settings, reply_ns=self._times.end_ns)
        with contextlib.suppress(ZookeeperUnavailable, ZookeeperRefused):  # It will expire.
            async with ZookeeperClient(
                client.ensemble, short, access=self._access, key=key
            ) as before:
                await before.exists("/")

    async def close(self) -> None:
        """Close the session, which ends our registration and all our leaderships."""
        tasks = [*self._background, *([self._joining] if self._joining is not None else [])]
        self._background = []
        self._joining = None
        for task in tasks:
            task.cancel()
        self.scope.cancel()
        await self.scope.ended()
        for task in tasks:
            with contextlib.suppress(asyncio.CancelledError):
                await task
        if self._metadata is not None:
            if self.client.session is ZkSession.CONNECTED:
                with contextlib.suppress(ZookeeperUnavailable, ZookeeperRefused):
                    await self._metadata.leave(self.client)
            await self._metadata.drain()
        await self.client.close()

    async def __aenter__(self) -> Self:
        await self.open()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self.close()

    def is_sure(self, now_ns: int | None = None) -> bool:
        """Whether the lease is valid. Reads the clock, so a process pause cannot fool it."""
        if now_ns is None:
            now_ns = time.monotonic_ns()
        return self.scope.live and now_ns < self._lease_end_ns()

    def _lease_end_ns(self) -> int:
        return self.client.heard_ns + self.client.session_ns * self._times.sure_permille // 1_000

    # -- requests ---------------------------------------------------------------------------

    def carry_out(
        self, topic: KafkaTopic, index: int, effect: Coordinated, *, lazily: bool = False
    ) -> None:
        """Queue a replica's effect, or drop it if we are not registered.

        With `lazily`, a SetSync waits for the next batch, and a later one may replace it.
        """
        partitions = self.partitions.get(topic.topic_id, [])
        if self.scope.live and index < len(partitions):
            if lazily and isinstance(effect, SetSync):
                self.marks.take(partitions[index], effect)
            else:
                partitions[index].carry_out(effect)

    def process_ended(self, broker: BrokerId, incarnation: str) -> None:
        """Depose an exited leader wherever we are in the ISR, before its session expires."""
        for partition in self._all_partitions():
            view = partition.view
            if view is not None and view.original == broker and self.me in view.isr:
                self.carry_out(partition.topic, partition.index, Depose(broker, incarnation))

    def publish_disk(self, state: str) -> None:
        """Put the disk's state in our registration. Call it periodically, from one thread."""
        if state != self.broker.disk:
            self.broker = msgspec.structs.replace(self.broker, disk=state)  # for new sessions too
            self._disk_has_changed = True
        session = self._registered_session
        published = self._published
        if session is None or not self._disk_has_changed:
            return
        if published and published[0] == (session, state) and published[1].exception is None:
            return
        result = self.client.set_from_thread(broker_path(self.me), encode(self.broker), session)
        if result is not None:
            self._published = (session, state), result

    async def take_producer_ids(self, count: int) -> int:
        """Reserve `count` consecutive, never used producer ids, and return the first.

        Raises ZookeeperUnavailable (the ids may be skipped), ZookeeperRefused, Malformed.
        """
        while True:
            try:
                znode = await self.client.get(PRODUCER_IDS)
                first = decode_number(PRODUCER_IDS, znode.data)
                await self.client.set(PRODUCER_IDS, b"%d" % (first + count), znode.version)
                if self._metadata is not None:
                    self._metadata.producer_ids_taken(first + count)
                return first
            except NoZnode:
                with contextlib.suppress(ZnodeExists):
                    await self.client.create(PRODUCER_IDS, b"0")
            except BadVersion:
                continue

    # -- the session ------------------------------------------------------------------------

    def _on_session(self, session: ZkSession) -> None:
        match session:
            case ZkSession.CONNECTED if self.scope.live:
                self._reread()
            case ZkSession.CONNECTED:
                if self._joining is None or self._joining.done():
                    self._joining = _spawn(self._join())
            case ZkSession.LOST:
                self._on_session_lost("the session ended")
            case ZkSession.SUSPENDED:
                pass  # The session may survive; `_heartbeat` enforces the lease.

    def _on_session_lost(self, why: str) -> None:
        """Discard the session's pending work and views, and notify the broker."""
        if self._joining is not None:
            self._joining.cancel()
            self._joining = None
        if not self.scope.live:
            return
        _LOG.warning("broker %d has lost its ZooKeeper session: %s", self.me, why)
        self.scope.cancel()
        for folder in self._folders():
            folder.abandon()
        for partition in self._all_partitions():
            partition.abandon()
        self.marks.abandon()
        self._member.session_lost()
        self._set_in_doubt(False)

    def _set_in_doubt(self, in_doubt: bool) -> None:
        if in_doubt != self._in_doubt:
            self._in_doubt = in_doubt
            self._member.session_in_doubt(in_doubt)

    async def _join(self) -> None:
        """Register in a new session and start the watches. Retries after a transient error."""
        try:
            await self._register()
        except (ZookeeperUnavailable, ZnodeFailure, *_FATAL) as e:
            self.scope.failed(e)
            joined = self._joined
            mismatch = None if self._metadata is None else self._metadata.mismatch
            if joined is not None and not joined.done() and (isinstance(e, _FATAL) or mismatch):
                joined.set_exception(mismatch or e)
                return
            if mismatch is not None:
                return
            _LOG.warning("broker %d cannot register: %s", self.me, e)
            await asyncio.sleep(self.scope.limits.retry_max_ns / NS_PER_S)
            if self.client.session is ZkSession.CONNECTED:
                self._joining = _spawn(self._join())
            return
        self.scope.live = True
        self.scope.trouble = None
        self.sessions += 1
        key = self.client.session_key
        self._registered_session = None if key is None else key[0]
        if self._save_key is not None and key is not None:
            self._save_key(key)
        for worker in (*self._folders(), *self._all_partitions()):
            worker.kick()
        if self._joined is not None and not self._joined.done():
            self._joined.set_result(None)

    async def _register(self) -> None:
        client = self.client
        for path in FOLDERS:
            await client.ensure(path)
        end_ns = time.monotonic_ns() + self._times.predecessor_ns
        if not self.sessions:
            await self._await_same_protocol(end_ns)
        path = broker_path(self.me)
        while not await self._try_register():
            changed = asyncio.Event()
            if await client.exists(path, changed.set):
                left_ns = end_ns - time.monotonic_ns()
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(max(0, left_ns) / NS_PER_S):
                        await changed.wait()
                if time.monotonic_ns() >= end_ns:
                    await self._raise_id_taken(path)
        self.cluster_id = await self._read_cluster_id()
        for folder in self._folders():
            folder.again()
            await folder.read()
        if self._metadata is not None:
            await self._metadata.join(client, self.cluster_id)

    async def _await_same_protocol(self, end_ns: int) -> None:
        """Raise ProtocolMismatch if a broker of another protocol is still registered at `end_ns`.

        The registration of a stopped broker can outlive it by a session timeout. A broker of
        another protocol that registers after us is logged and ignored, like any invalid znode.
        """
        for name in await self.client.children(BROKERS):
            path = f"{BROKERS}/{name}"
            while True:
                try:
                    decode_broker(path, (await self.client.get(path)).data)
                    break
                except ProtocolMismatch:
                    if time.monotonic_ns() >= end_ns:
                        raise
                except (NoZnode, Malformed):
                    break
                await asyncio.sleep(_EXPIRY_POLL_S)

    async def _try_register(self) -> bool:
        """Create our ephemeral registration. False means that another session's was in the way."""
        client = self.client
        path = broker_path(self.me)
        try:
            await client.create(path, encode(self.broker), ephemeral=True)
            return True
        except ZnodeExists:
            pass
        try:
            znode = await client.get(path)
            key = client.session_key
            if key is None:
                raise ZookeeperUnavailable("the connection was lost")
            if znode.owner == key[0]:  # The response to an earlier attempt was lost.
                return True
            with contextlib.suppress(Malformed):
                other = decode(BrokerData, path, znode.data)
                if other.incarnation == self.broker.incarnation:  # From our abandoned session.
                    await client.delete(path)
        except NoZnode:
            pass
        return False

    async def _raise_id_taken(self, path: str) -> None:
        """Raise BrokerIdTaken, unless the other registration has gone."""
        with contextlib.suppress(NoZnode):
            znode = await self.client.get(path)
            holder = znode.data[:200]
            with contextlib.suppress(Malformed):
                other = decode(BrokerData, path, znode.data)
                holder = f"{other.host}:{other.port}, internal {other.internal}".encode()
            raise BrokerIdTaken(
                f"broker {self.me} is already running at {holder.decode(errors='replace')}; choose "
                "another --node-id, or stop that broker"
            )

    async def _read_cluster_id(self) -> str:
        """Return the cluster id. The first broker generates it."""
        generated = urlsafe_b64encode(secrets.token_bytes(_CLUSTER_ID_BYTES)).rstrip(b"=")
        with contextlib.suppress(ZnodeExists):
            await self.client.create(CLUSTER_ID, generated)
        data = (await self.client.get(CLUSTER_ID)).data
        if not (data.isascii() and 0 < len(data) <= _CLUSTER_ID_CHARACTERS_MAX):
            raise Malformed(f"{CLUSTER_ID} holds {data[:100]!r}; expected a cluster's id")
        return data.decode("ascii")

    async def _heartbeat(self) -> None:
        """Send heartbeats, check the lease, and replace an unresponsive connection.

        An expired lease does not make the broker resign. A ZooKeeper that stalls on its disk
        answers no broker but keeps all sessions, and resigning would re-elect every leader.
        """
        client = self.client
        times = self._times
        while True:
            now_ns = time.monotonic_ns()
            session_ns = client.session_ns
            wait_ns = session_ns // _HEARTBEATS
            if self.scope.live:
                left_ns = self._lease_end_ns() - now_ns
                idle_ns = now_ns - client.heard_ns
                if left_ns <= 0 and not self._in_doubt:
                    _LOG.warning("no response from ZooKeeper for %d ms", idle_ns // NS_PER_MS)
                self._set_in_doubt(left_ns <= 0)
                if (
                    idle_ns * 1_000 > session_ns * times.silent_permille
                    and self._reconnected_for_ns != client.heard_ns
                ):
                    self._reconnected_for_ns = client.heard_ns
                    client.hang_up()
                if left_ns > 0:
                    wait_ns = min(wait_ns, left_ns)
            if self.scope.usable and now_ns - client.heard_ns >= session_ns // _HEARTBEATS:
                self.scope.spawn(self._ping())
            await asyncio.sleep(wait_ns / NS_PER_S)

    async def _ping(self) -> None:
        with contextlib.suppress(ZookeeperUnavailable, ZookeeperRefused):
            await self.client.exists("/")

    async def _flush_marks(self) -> None:
        while True:
            await asyncio.sleep(self._times.lazy_ns / NS_PER_S)
            self.marks.flush()

    # -- metadata ---------------------------------------------------------------------------

    def _folders(self) -> tuple[ZnodeFolder, ...]:
        return self._registrations, self.config, self.topics.folder, self.users

    def _all_partitions(self) -> list[FollowedPartition]:
        return [each for partitions in self.partitions.values() for each in partitions]

    def _reread(self) -> None:
        """Read everything again after a reconnect, which loses all watches."""
        for folder in self._folders():
            folder.again()
        for partition in self._all_partitions():
            partition.again()
        self.marks.kick()

    def _security_changed(self, names: set[str]) -> None:
        assert self._metadata is not None
        self._metadata.security_changed(
            {
                f"{folder.path}/{name}": znode.data
                for folder in (self.config, self.users)
                for name, znode in folder.znodes.items()
            }
        )

    def is_decommissioned(self, broker: BrokerId) -> bool:
        """Whether a broker must not get new replicas."""
        return f"{DECOMMISSIONED}{broker}" in self.config.znodes

    def _on_config(self, names: set[str]) -> None:
        if any(name.startswith(DECOMMISSIONED) for name in names):
            self.brokers = dict(self.brokers)  # The driver caches addresses by its identity.
            self._member.brokers_changed()

    def _on_brokers(self, names: set[str]) -> None:
        brokers: dict[BrokerId, BrokerData] = {}
        for name, znode in self._registrations.znodes.items():
            path = f"{BROKERS}/{name}"
            try:
                brokers[decode_broker_id(path, name)] = decode_broker(path, znode.data)
            except Malformed as error:
                self.scope.found_malformed(error)
        if brokers != self.brokers:
            self.brokers = dict(sorted(brokers.items()))
            self._member.brokers_changed()

    def _on_topic(self, topic: KafkaTopic) -> None:
        partitions = self.partitions.setdefault(topic.topic_id, [])
        for partition in partitions:
            partition.topic_changed(topic)
        for index in range(len(partitions), topic.partitions):
            partitions.append(
                FollowedPartition(
                    self.scope,
                    self._member,
                    self.me,
                    self.broker.incarnation,
                    topic,
                    index,
                    by_zookeeper=self._by_zookeeper(topic),
                    metadata=self._metadata,
                )
            )
        self._member.topic_changed(topic)
        for partition in partitions:
            partition.kick()

    def _on_topic_deleted(self, topic: KafkaTopic) -> None:
        for partition in self.partitions.pop(topic.topic_id, []):
            partition.close()
        self._member.topic_gone(topic.topic_id)


def _spawn(work: Coroutine[Any, Any, None]) -> "asyncio.Task[None]":
    task = asyncio.get_running_loop().create_task(work)
    task.add_done_callback(_report_failure)
    return task


def _report_failure(task: "asyncio.Task[None]") -> None:
    """Report an unexpected exception now, instead of when `close` awaits the task."""
    if not task.cancelled() and task.exception() is not None:
        context = {"message": "a ZooKeeper task failed", "exception": task.exception()}
        task.get_loop().call_exception_handler(context)
