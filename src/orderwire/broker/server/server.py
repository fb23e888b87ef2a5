"""Runs a broker core on sockets and files: listeners, timers, group commit and shutdown."""

import asyncio
import logging
import math
import secrets
import time
from asyncio import AbstractEventLoop, Server, TimerHandle
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from itertools import count
from pathlib import Path
from random import SystemRandom
from ssl import SSLContext
from typing import Any, Protocol, TypeAlias

from orderwire.base import NS_PER_MS, NS_PER_S, Instant
from orderwire.base.errors import OrderwireError, RemoteProtocolError
from orderwire.base.files import is_readable_by_all, make_private_directory
from orderwire.base.open_files import limit, raise_limit
from orderwire.broker.cluster.advertising import without_wildcard
from orderwire.broker.cluster.standalone import with_bad_disks
from orderwire.broker.commit import GroupCommit
from orderwire.broker.coordination.directory import MetadataMismatch
from orderwire.broker.flush import Flush
from orderwire.broker.log import Storage, StorageError, StorageFull, descriptors
from orderwire.broker.log.checking import CheckedRange
from orderwire.broker.metadata.topics import KafkaTopic
from orderwire.broker.node import Broker
from orderwire.broker.replica_manager.disk_health import DiskState
from orderwire.broker.replica_manager.replicas import OpenReplica, ReplicaOf
from orderwire.broker.replication.replica import BrokerReplica
from orderwire.broker.replies import Reply
from orderwire.broker.scrub import ScrubPiece
from orderwire.broker.security.guard import FileSecurityStore, Guard, SecuritySettings
from orderwire.broker.security.login import Login
from orderwire.broker.server.cluster_host import ClusterHost
from orderwire.broker.server.connection import ClientConnection, ReplySlot
from orderwire.broker.server.disk_watch import SLOW_S, DiskWatch, disconnect_clients
from orderwire.broker.server.limits import BrokerFailed, BrokerLimits
from orderwire.broker.server.listener import Listener
from orderwire.broker.server.loggers import ProcessLoggers
from orderwire.broker.server.loop_lag import LoopLag
from orderwire.broker.server.request_latency import RequestLatency
from orderwire.broker.server.users import apply_users
from orderwire.broker.settings import BrokerSettings
from orderwire.broker.storage.files import BrokerFiles
from orderwire.broker.storage.private import PrivateStorage
from orderwire.broker.storage.restored_logins import RestoredLogins
from orderwire.broker.storage.restores import StoredUptime
from orderwire.net.accepting import accept_no_more, turns
from orderwire.net.allocator import retain_freed_memory
from orderwire.net.clock import GroupClock
from orderwire.net.timer import DeadlineTimer
from orderwire.net.tls_listener import TlsListener

_LOG = logging.getLogger(__name__)
_TICK_S = 1.0
"""How often time limits of connections and free disk space are checked."""
_OPENERS = 8
"""Threads that open logs. Creating one waits for five syncs, which the disk can overlap."""
_RECOVERY_S = 1.0
"""A standalone broker waits this long for its logs. It then listens and serves the open ones."""
_RETAINED_BYTES = 24 << 20
"""Covers the copies of one replication message. glibc ignores blocks above 32 MiB."""
_DRAIN_S = 2.0
"""How long a stopping broker waits for pending replies to be sent."""
_LATE_NS = 20 * NS_PER_MS
"""A timer this late shows that the event loop stalled, so pending input is read first."""
_READ_FIRST_S = 0.001
_REFUSALS_RECORDED_MS = 30 * 86_400_000
"""For this long after a restore, a refused login may be one that the backup lacks."""
_POLL_S = 0.002
"""Polling interval while a broker recovers its logs or stops."""


ReplicaOpener: TypeAlias = Callable[[ReplicaOf, Storage, Instant], BrokerReplica]
"""Opens a replica in its partition's directory.  Raises StorageError."""


class JoinSettings(Protocol):
    """How a broker becomes a member of a cluster."""

    async def join(self, data: Path) -> ClusterHost:
        """Create the cluster host and open the internal listener. The caller has locked `data`."""
        ...

    def open_replica(self, of: ReplicaOf, storage: Storage, now: Instant) -> BrokerReplica:
        """Open a replica in this storage; see `ReplicaOpener`."""
        ...


class BrokerServer:
    """One broker and its client listeners."""

    def __init__(
        self,
        files: BrokerFiles,
        settings: BrokerSettings,
        limits: BrokerLimits,
        advertise: tuple[str, int] | None,
        host: ClusterHost | None = None,
        open_replica: ReplicaOpener | None = None,
        guard: Guard | None = None,
        tls: SSLContext | None = None,
    ) -> None:
        self.loop: AbstractEventLoop = asyncio.get_running_loop()
        self.limits = limits
        self.clock = GroupClock()
        self.deployment_ports = b""
        """Under `orderwire up`: the JSON of `deployment.Ports`."""
        self.refusals: Counter[str] = Counter()
        """Closed or refused connections by peer address."""
        self.latency = RequestLatency()
        self.loop_lag = LoopLag()
        """Runs only while metrics are served."""
        self._served_by_closed = 0
        self.address: tuple[str, int] = ("", 0)
        self.addresses: dict[str, tuple[str, int]] = {}
        """Where the named listeners are bound."""
        self.failed: asyncio.Future[BrokerFailed] = self.loop.create_future()
        """Done when the broker had to stop by itself."""
        self._failure: BaseException | None = None
        self._files = files
        if limits.disk_free_bytes_min >= 0:
            files.space.free_min_bytes = limits.disk_free_bytes_min
        self._advertise = advertise
        self._one_by_one = settings.flush is Flush.MESSAGE
        self._worker = ThreadPoolExecutor(1, thread_name_prefix="orderwire-disk")
        self._compressor = ThreadPoolExecutor(2, thread_name_prefix="orderwire-compress")
        self._login_worker = ThreadPoolExecutor(1, thread_name_prefix="orderwire-login")
        self._opener: ThreadPoolExecutor | None = None
        self._scrub_worker: ThreadPoolExecutor | None = None
        self._guard = guard
        if guard is not None:
            guard.on_deletion = self._disconnect_user
            guard.accounts.on_refusal = self._login_refused
        self.security_warnings: list[str] = []
        """Each is logged once."""
        self._tls = tls
        self._connections: set[ClientConnection] = set()
        self._by_address: Counter[str] = Counter()
        self._received_bytes = 0
        """The size of all connections' receive buffers."""
        self._parked: dict[int, ReplySlot] = {}
        """By token, the slots of the requests that the broker answers later."""
        self._unsynced: list[tuple[ReplySlot, Reply]] = []
        """The replies that wait for a commit that has not been taken yet."""
        self._commits: list[tuple[GroupCommit, list[tuple[ReplySlot, Reply]]]] = []
        """The commits that are taken but not started, each with the replies that wait for it."""
        self._committing = False
        """Whether a commit is scheduled or running. They run one at a time."""
        self._current: list[tuple[ReplySlot, Reply]] | None = None
        """The replies that wait for the running commit."""
        self._running: GroupCommit | None = None
        self._listening: list[int] = []
        """The descriptors of the listeners."""
        self._disconnected_clients = False
        """Whether the clients have been disconnected since the disk began to hang."""
        self._has_read = False  # whether a late timer has already yielded to pending input
        self._ticker: TimerHandle | None = None
        self._servers: list[Server | TlsListener] = []
        self.host = host
        """The connection to the cluster; None for a standalone broker."""
        self.next_token: Callable[[], int] = count(1).__next__
        self._uptime = StoredUptime(files.space.directory, files.storage)
        self._restored_logins = self._open_restored_logins()
        self.broker = Broker(
            settings,
            files.storage,
            lambda topic, index, config: files.open_log(topic, index, config, self.clock.now()),
            self._remove_topic,
            SystemRandom(secrets.randbits(64)),
            self.clock.now(),
            cluster=host,
            open_replica=None if open_replica is None else self._replica_opener(open_replica),
            guard=guard,
            aside=self._run_in_worker,
            space=files.space,
            remove_replica=partial(files.remove_replica, node_id=settings.node_id),
        )
        self._warn(self._uptime.start(self.broker.retention_clock, self.clock.now()))
        self.broker.compress_aside = partial(self._run_in_worker, worker=self._compressor)
        self.broker.login_aside = partial(self._run_in_worker, worker=self._login_worker)
        self.broker.loggers = ProcessLoggers()
        self._woke_at = Instant(0)
        self._timer = DeadlineTimer(self.broker.next_deadline, self.clock.now, self._wake)
        self.broker.check_space(self.clock.now())
        self.disk = DiskWatch(
            files.space,
            commit=lambda: None if settings.flush is Flush.NONE else self._running,
            changed=self._disk_changed,
            checked=self._disk_checked,
        )

    def _open_restored_logins(self) -> RestoredLogins | None:
        """Begin or read the record of the logins that may have changed since a restored backup.

        Call it before the restore is stored as recognised, and before any user changes.
        """
        directory = self._files.space.directory
        backup_ms = self._uptime.backup_ms
        try:
            if self._uptime.is_restored and backup_ms is not None:
                return RestoredLogins.begin(directory, backup_ms)
            return RestoredLogins.read(directory)
        except (OrderwireError, OSError) as error:
            _LOG.warning("cannot list the logins that changed since the backup: %s", error)
            return None

    def _login_refused(self, name: str) -> None:
        uptime = self.broker.retention_clock.uptime
        since_ms = None if uptime is None else uptime.since_restore_ms
        if self._restored_logins and since_ms is not None and since_ms < _REFUSALS_RECORDED_MS:
            self._restored_logins.refused(name)

    def _save_refused_logins(self) -> None:
        if (logins := self._restored_logins) is not None and logins.is_unsaved:
            logins.is_unsaved = False
            self._worker.submit(logins.save)

    def describe_deployment(self) -> bytes:
        """Return the response to `deployment.TCP_REQUEST`."""
        if self.host is not None:
            return self.deployment_ports
        me = str(self.broker.settings.node_id)
        bad_disks = dict[str, str]()
        if self.disk.state == DiskState.HUNG:
            bad_disks[me] = DiskState.HUNG
        elif self.broker.disk_usage.refuses_records:
            bad_disks[me] = DiskState.FULL
        return with_bad_disks(self.deployment_ports, bad_disks)

    def _disk_changed(self) -> None:
        state = self.disk.state
        level = logging.INFO if state == DiskState.OK else logging.WARNING
        _LOG.log(level, "the disk of %s is %s", self._files.space.directory, state)
        if self.host is not None:
            self.host.disk_changed(state)

    def _disk_checked(self) -> None:
        """Publish the disk's state, and disconnect the clients if the disk has blocked the loop.

        This runs in the watching thread, because clients must not wait for a blocked loop.
        """
        if self.host is None:
            return
        self.host.publish_disk(self.disk.state)
        if self.disk.state != DiskState.HUNG:
            self._disconnected_clients = False
        elif self.disk.loop_blocked_s >= SLOW_S:
            descriptors = list(self._listening)
            if not self._disconnected_clients:  # once, or a very slow disk would serve no request
                descriptors += [each.descriptor for each in list(self._connections)]
            self._disconnected_clients = True
            ports = {port for _, port in (self.address, *self.addresses.values())}
            disconnect_clients(descriptors, ports)

    def _run_in_worker(
        self,
        job: Callable[[], Any],
        then: Callable[[Any, Instant], None],
        now: Instant,
        worker: ThreadPoolExecutor | None = None,
    ) -> None:
        """Run a job in a worker thread: opening a log can outlast the ZooKeeper session timeout."""
        if self._opener is None:
            self._opener = ThreadPoolExecutor(_OPENERS, thread_name_prefix="orderwire-open")
        future = self.loop.run_in_executor(worker or self._opener, job)

        def opened(done: "asyncio.Future[Any]") -> None:
            if done.cancelled() or not self._servers or self.failed.done():
                return
            try:
                then(done.result(), self.clock.now())
            except StorageError as error:
                self.fail(error)
                return
            self.after_turn()

        future.add_done_callback(opened)

    def _replica_opener(self, opener: ReplicaOpener) -> OpenReplica:
        return lambda of: opener(of, self._files.storage_of(of.topic, of.index), self.clock.now())

    @classmethod
    async def start(
        cls,
        data: Path,
        host: str = "127.0.0.1",
        port: int = 0,
        *,
        settings: BrokerSettings | None = None,
        limits: BrokerLimits | None = None,
        advertise: tuple[str, int] | None = None,
        cluster: JoinSettings | None = None,
        security: SecuritySettings | None = None,
        tls: SSLContext | None = None,
        listeners: Sequence[Listener] = (),
        users: Mapping[str, str] | None = None,
    ) -> "BrokerServer":
        """Recover the data directory and listen; with `cluster`, as a member of one.

        Port 0 picks a free one, which `address` then holds. `advertise` is the address that clients
        are referred to; by default the one they connected to. `tls` and the mechanisms of
        `security` apply to this main listener; further `listeners` have their own. `users` is
        passed to `set_users` before the first client is accepted. Raises BrokerFailed,
        DataDirectoryInUse, and OSError when an address cannot be bound.
        """
        if security is None and any(listener.mechanisms for listener in listeners):
            security = SecuritySettings()
        raise_limit()
        retain_freed_memory(_RETAINED_BYTES)
        with suppress(OSError):  # `BrokerFiles` reports an unusable directory
            make_private_directory(data)
        files = BrokerFiles(data, alone=cluster is None)
        member: ClusterHost | None = None
        server: BrokerServer | None = None
        try:
            if cluster is not None:
                member = await cluster.join(data)
                if member.metadata is not None:
                    member.metadata.space = files.space
            server = cls(
                files,
                settings if settings is not None else BrokerSettings(),
                limits if limits is not None else BrokerLimits(),
                advertise,
                member,
                None if cluster is None else cluster.open_replica,
                None
                if security is None
                else cls._create_guard(data, security, alone=cluster is None),
                tls,
            )
            if security is None:  # users can be prepared before SASL is enabled
                server.broker.users = cls._create_guard(data, None, alone=cluster is None)
                server.broker.users.dormant = True
            elif is_readable_by_all(data):
                server._warn(
                    f"all local users can read the log, bypassing logins; chmod 700 {data}"
                )
            await server._listen(host, port, listeners)
        except BaseException:
            if server is not None:
                listening = server._servers
                server._servers = []
                for each in listening:
                    each.close()
                server._timer.close()
                if (
                    server._opener is not None
                ):  # its threads use the directory that is unlocked next
                    server._opener.shutdown(wait=True, cancel_futures=True)
            if member is not None:
                await member.close()
            files.close()
            raise
        try:
            if users is not None:
                await server.set_users(users)
            await server._accept_clients()
        except BaseException:
            await server.close()
            raise
        return server

    @staticmethod
    def _create_guard(data: Path, security: SecuritySettings | None, *, alone: bool) -> Guard:
        rng = SystemRandom()
        lazy = security is None
        security = security or SecuritySettings()
        if not alone:  # the driver loads the secret, users and ACLs later
            return Guard(security, secret=b"", chance=rng)
        store = FileSecurityStore(PrivateStorage(data), rng, lazy=lazy)
        guard = Guard(security, store.secret, rng)
        store.tell(guard)
        return guard

    async def _listen(self, host: str, port: int, listeners: Sequence[Listener]) -> None:
        main = Listener(name="", host=host, port=port, advertise=self._advertise, tls=self._tls)
        server, self.address = await main.bind(partial(ClientConnection, self), self._may_enter)
        self._servers.append(server)
        self.broker.endpoints = [main.endpoint(self.address, has_login=self.login() is not None)]
        advertised = {}
        for listener in listeners:
            accept = partial(ClientConnection, self, listener)
            server, self.addresses[listener.name] = await listener.bind(accept, self._may_enter)
            self._servers.append(server)
            bound = self.addresses[listener.name]
            endpoint = listener.endpoint(bound, has_login=bool(listener.mechanisms))
            self.broker.endpoints.append(endpoint)
            advertised[listener.name] = endpoint.advertised
        if self.host is not None:
            if self._files.space.full is not None:
                # Otherwise full peers would hand us their partitions until the first check.
                self.host.publish_disk(DiskState.FULL)
            await self.host.start(self, self.advertised_to(*self.address), advertised)
            if any(not topic.is_internal for topic in self.broker.topics):
                self._uptime.joined_used_cluster()
        topics = {topic.topic_id.hex() for topic in self.broker.topics}
        if self.host is not None and self.host.driver.knows_every_topic():
            deleted = () if self.host.metadata is None else self.host.metadata.record.deleted
            for aside in self._files.set_strays_aside(topics, self.host.cluster_id, deleted):
                self._worker.submit(self._files.discard, aside)
        else:
            self._files.report_strays(topics)
        if self.host is None:
            for topic in self.broker.topics:
                self._files.report_missing(topic)
        await self._recover()
        self.disk.start()
        self._tick()
        self._timer.rearm()

    async def _accept_clients(self) -> None:
        for server in self._servers:
            if isinstance(server, TlsListener):
                server.start()
                self._listening += [server.listening.fileno()] if server.listening else []
            else:
                await server.start_serving()
                self._listening += [each.fileno() for each in server.sockets]

    async def _recover(self) -> None:
        opening = self.broker.opening
        until = self.loop.time() + _RECOVERY_S
        opening.start(self.clock.now())
        while opening and self.loop.time() < until and not self.failed.done():
            await asyncio.sleep(_POLL_S)
        if self._failure is not None and self.host is None:
            raise self._failure
        if opening:
            _LOG.info("still recovering %d logs; their clients must retry", len(opening))

    async def close(self) -> None:
        """Stop accepting, finish pending commits and replies, then sync and close the logs."""
        if not self._servers:
            return
        if self.host is not None and not self.failed.done():
            await self.host.before_close()
        for server in self._servers:
            await accept_no_more(server)
        self._timer.fire_after(math.inf)  # not closed: requests in flight may set deadlines
        self.loop_lag.close()
        if self._ticker is not None:
            self._ticker.cancel()
        for connection in list(self._connections):
            connection.drain()
        until = self.loop.time() + _DRAIN_S
        while not self.failed.done() and (
            self._committing
            or (
                self.loop.time() < until
                and (self._parked or any(one.backlog_bytes for one in self._connections))
            )
        ):
            await asyncio.sleep(_POLL_S)
        self._timer.close()
        if self.host is not None:  # other brokers now take over our partitions
            await self.host.close()
        for connection in list(self._connections):
            connection.abort()
        await turns()
        self._servers = []
        self.disk.close()
        self._save_refused_logins()
        self._worker.shutdown(wait=True)
        if self._opener is not None:
            self._opener.shutdown(wait=True, cancel_futures=True)
        for worker in (self._compressor, self._login_worker, self._scrub_worker):
            if worker is not None:
                worker.shutdown(wait=False, cancel_futures=True)
        if not self.failed.done():
            self.broker.close(self.clock.now())
            self._uptime.observe(self.clock.now())
            self._uptime.save()
        self._files.close()

    # -- connections ------------------------------------------------------------------------

    @property
    def connection_count(self) -> int:
        """Open client connections."""
        return len(self._connections)

    @property
    def served(self) -> int:
        """Requests served since the start."""
        return self._served_by_closed + sum(each.served for each in self._connections)

    async def set_users(self, passwords: Mapping[str, str]) -> None:
        """Give these users these passwords, unless they were revoked. Raises BrokerFailed."""
        if passwords:
            assert self._guard is not None
            for warning in await apply_users(self._guard, passwords):
                self._warn(warning)
            self._warn(self._guard.warning())
        self._warn_of_restored_logins()  # only now, because `passwords` brings some back

    def _warn_of_restored_logins(self) -> None:
        logins = self._restored_logins
        users = self.broker.users
        if logins is not None and users is not None and self.broker.retention_clock.is_held:
            for warning in logins.warnings(users.accounts.stored):
                self._warn(warning)

    def _warn(self, warning: str | None) -> None:
        if warning is not None and warning not in self.security_warnings:
            self.security_warnings.append(warning)
            _LOG.warning("%s", warning)

    def _disconnect_user(self, user: str) -> None:
        closed = 0
        for connection in list(self._connections):
            login = connection.client.login
            if login is not None and login.has_lost_credential(user):
                connection.abort()
                closed += 1
        if closed:
            _LOG.warning("closed %d connections of the deleted user %r", closed, user)

    def login(self, listener: Listener | None = None) -> Login | None:
        """Start a new connection's authentication; return None if it is not required."""
        mechanisms = None if listener is None else listener.mechanisms
        return None if self._guard is None else self._guard.login(mechanisms)

    def advertised_to(self, host: str, port: int) -> tuple[str, int]:
        """Return the address advertised to clients of this socket address."""
        return without_wildcard(self._advertise, host) or (host, port)

    def _may_enter(self, host: str) -> bool:
        """Whether another TLS handshake may begin. Those in progress count as connections."""
        pending = (one.handshakes for one in self._servers if isinstance(one, TlsListener))
        return self._may_accept(host, sum(pending, Counter()))

    def _may_accept(self, host: str, handshakes: Counter[str]) -> bool:
        count = len(self._connections) + handshakes.total()
        from_there = self._by_address[host] + handshakes[host]
        if count >= self.limits.connections_max:
            self._refuse(host, f"{count} connections are open")
            return False
        all_tls = all(isinstance(server, TlsListener) for server in self._servers)
        if count >= descriptors.for_connections() // (1 if all_tls else 2):
            self._refuse(
                host,
                f"{count} connections are open, the most that a limit of {limit()} open"
                " files allows; raise the hard limit (ulimit -Hn, LimitNOFILE)",
            )
            return False
        if from_there >= self.limits.connections_per_address_max:
            self._refuse(host, f"{from_there} connections are open from that address")
            return False
        return True

    def admit(self, connection: ClientConnection) -> bool:
        """Register a connection, or return False if a limit is reached."""
        host = connection.client.host
        if not self._may_accept(host, Counter()):
            return False
        self._connections.add(connection)
        self._by_address[host] += 1
        self._received_bytes += connection.buffer_bytes
        return True

    def dismiss(self, connection: ClientConnection) -> None:
        """Unregister a connection."""
        host = connection.client.host
        self._connections.discard(connection)
        self._served_by_closed += connection.served
        self._by_address[host] -= 1
        if not self._by_address[host]:
            del self._by_address[host]
        self._received_bytes -= connection.buffer_bytes

    def reserve(self, more: int) -> None:
        """Account for a receive buffer that grows or shrinks.

        Raises RemoteProtocolError when all of them together would be too large.
        """
        if more > 0 and self._received_bytes + more > self.limits.receive_bytes_max:
            raise RemoteProtocolError(
                f"receive buffers hold {self._received_bytes} bytes and need {more} more; the "
                f"limit is {self.limits.receive_bytes_max}"
            )
        self._received_bytes += more

    def refused(self, connection: ClientConnection, error: OrderwireError) -> None:
        """Count and log the protocol or disk error for which a connection is being closed."""
        self._refuse(connection.client.host, str(error))

    def _refuse(self, host: str, why: str) -> None:
        self.refusals[host] += 1
        if self.refusals[host].bit_count() == 1:  # the 1st, 2nd, 4th, …: a flood stays readable
            _LOG.warning(
                "closed a connection from %s (%d so far): %s", host, self.refusals[host], why
            )

    # -- replies that come later ------------------------------------------------------------

    def park(self, slot: ReplySlot) -> None:
        """Keep the slot of a parked request until the broker answers it."""
        self._parked[slot.token] = slot

    def forget(self, slot: ReplySlot) -> None:
        """Drop a parked request whose connection is gone."""
        if self._parked.pop(slot.token, None) is not None:
            self.broker.parked.forget(slot.token)

    def fill_later(self, slot: ReplySlot, reply: Reply) -> None:
        """Send a reply that is held back, so that its client does not spin."""
        self.loop.call_later(reply.delay_ns / NS_PER_S, self._fill, slot, reply)

    def _fill(self, slot: ReplySlot, reply: Reply) -> None:
        if reply.durable:
            self.fill_when_durable(slot, reply)
        else:
            slot.fill(reply)

    def after_turn(self) -> None:
        """Send the replies that are ready, start background work and re-arm the timer."""
        broker = self.broker
        filled: dict[ClientConnection, None] = {}
        while broker.parked.has_ready:
            for token, reply in broker.parked.ready():
                slot = self._parked.pop(token)
                if reply.delay_ns:
                    self.fill_later(slot, reply)
                elif reply.durable:
                    self.fill_when_durable(slot, reply)
                else:
                    slot.reply = reply
                    slot.connection.take_filled(slot)
                    filled[slot.connection] = None
            for connection in filled:  # one write per connection
                connection.send_filled()
            filled.clear()
        if broker.has_unsynced:
            self._commit_soon()
        if self.host is not None:
            self.host.flush()
        piece = broker.scrub.take()
        if piece is not None:
            self._scrub_piece(piece)
        while broker.warnings.pending:
            _LOG.warning("%s", broker.warnings.pending.popitem()[1])
        for partition, reason in broker.take_damages():
            path = self._files.path_of(partition.of, partition.index)
            _LOG.error("%s-%d is corrupt: %s (%s)", partition.topic, partition.index, reason, path)
        while broker.repairs.reports:
            topic, index, message = broker.repairs.reports.pop(0)
            _LOG.error(
                "%s-%d: %s (%s)", topic.name, index, message, self._files.path_of(topic, index)
            )
        self._timer.rearm_soon()

    def _scrub_piece(self, piece: ScrubPiece) -> None:
        """Scrub part of a log in a separate thread, so that it delays no commit."""
        if self._scrub_worker is None:
            self._scrub_worker = ThreadPoolExecutor(1, thread_name_prefix="orderwire-scrub")
        future = self.loop.run_in_executor(self._scrub_worker, piece.run)

        def read(done: "asyncio.Future[CheckedRange]") -> None:
            if done.cancelled() or not self._servers or self.failed.done():
                return
            if done.exception() is None:
                self.broker.scrub.done(piece, done.result(), self.clock.now())
            else:
                self.broker.scrub.failed(self.clock.now())
            self.after_turn()

        future.add_done_callback(read)

    def _wake(self) -> None:
        now = Instant(max(self._timer.armed_for, self.clock.now()))
        due_since = max(self._timer.armed_for, self._woke_at)  # "at once" is a time long past
        if now - due_since >= _LATE_NS and not self._has_read:
            # Our own stall would make peers seem to have timed out, so read their input first.
            self._has_read = True
            self._timer.fire_after(_READ_FIRST_S)
            return
        self._has_read = False
        self._woke_at = now
        try:
            self.broker.wake(now)
        except StorageFull as full:
            self.broker.warnings.add("disk full", str(full), now)
        except StorageError as error:
            self.fail(error)
            return
        self.after_turn()

    def _tick(self) -> None:
        now = self.clock.now()
        for connection in list(self._connections):
            why = connection.overdue(now)
            if why is None:
                connection.shrink(now)
            else:
                if why != "idle":
                    self._refuse(connection.client.host, why)
                connection.abort()
        self._ticker = self.loop.call_later(_TICK_S, self._tick)
        if self._guard is not None:
            self._warn(self._guard.warning())
        descriptors.keep_spares()
        self.broker.follow_wall_clock(time.time_ns(), self.clock.now())
        if self.failed.done():
            return
        # The event loop's clock stops during a suspend, so the timer would keep requests waiting.
        if (due := self.broker.next_deadline()) is not None and now - due > NS_PER_S:
            self._timer.fire_after(_READ_FIRST_S)
        if self._uptime.observe(now):
            self._worker.submit(self._uptime.save)
        self._save_refused_logins()
        try:
            self.broker.check_space(now)
        except StorageError as error:
            self.fail(error)
            return
        self.after_turn()

    # -- group commit -----------------------------------------------------------------------

    def fill_when_durable(self, slot: ReplySlot, reply: Reply) -> None:
        """Send a reply when everything written so far is on disk."""
        self._unsynced.append((slot, reply))
        if self._one_by_one:
            self._take_commit()
        self._commit_soon()

    def _commit_soon(self) -> None:
        if not self._committing:
            self._committing = True
            self.loop.call_soon(self._begin_commit)

    def _take_commit(self) -> None:
        commit = self.broker.take_commit(self.clock.now())
        waiting = self._unsynced
        self._unsynced = []
        if commit is not None:
            self._commits.append((commit, waiting))
        elif self._commits:  # a producer's retry, whose first append the last commit covers
            self._commits[-1][1].extend(waiting)
        elif self._current is not None:
            self._current.extend(waiting)
        else:
            for slot, reply in waiting:
                slot.fill(reply)

    def _begin_commit(self) -> None:
        if not self._commits:
            self._take_commit()
        if not self._commits or self.failed.done():
            self._committing = False
            return
        commit, waiting = self._commits.pop(0)
        self._running = commit
        self._current = waiting
        future = self.loop.run_in_executor(self._worker, commit.run)
        future.add_done_callback(lambda done: self._end_commit(done, commit, waiting))

    def _end_commit(
        self,
        done: "asyncio.Future[None]",
        commit: GroupCommit,
        waiting: list[tuple[ReplySlot, Reply]],
    ) -> None:
        error = done.exception()
        self._running = None
        if error is not None:
            self.fail(error)
            return
        try:
            self.broker.committed(commit, self.clock.now())
        except StorageError as failed:
            self.fail(failed)
            return
        self._current = None
        for slot, reply in waiting:
            slot.fill(reply)
        self._committing = False
        if self._commits or self._unsynced or self.broker.has_unsynced:
            self._commit_soon()
        self.after_turn()

    def _remove_topic(self, topic: KafkaTopic) -> None:
        metadata = None if self.host is None else self.host.metadata
        if metadata is not None and topic.topic_id.hex() not in metadata.record.deleted:
            return
        aside = self._files.set_aside(topic)
        if aside is not None:
            self._worker.submit(self._files.discard, aside)

    def fail(self, error: BaseException) -> None:
        """Stop the broker. After a failed fdatasync, for example, the disk's content is unknown."""
        cause = "metadata mismatch" if isinstance(error, MetadataMismatch) else "the disk failed"
        _LOG.critical("%s, stopping the broker: %s", cause, error)
        self._committing = False
        if not self.failed.done():
            self._failure = error
            self.failed.set_result(BrokerFailed(f"{cause}: {error}"))
        for connection in list(self._connections):
            connection.abort()
