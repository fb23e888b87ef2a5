"""A participant: one member of a group, with its writers and readers.

A participant has these states:

- *New* (`_components` is None), until `async with` has opened every component.
- *Open*. With a spool it may still be alone; see `LateJoin`.
- *Failed* (`_lost_id` is set), if discovery reports that it cannot stay in its domain. It drops all
  peers and loses its writers and readers, and can then only be closed.
- *Closed* for good, from the beginning of `close`.
"""

import asyncio
import contextlib
import errno
import logging
import os
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Any, Self
from weakref import WeakKeyDictionary

from msgspec.structs import replace

from orderwire.base import (
    ClosedError,
    LocalProtocolError,
    MembershipLostError,
    PersistenceError,
    ProcessId,
)
from orderwire.messaging.causal.core.clock_sync import PeerClock
from orderwire.messaging.clocks import Clocks
from orderwire.messaging.discovery.backbone import Backbone, checked
from orderwire.messaging.discovery.discovering import Discovering
from orderwire.messaging.discovery.domain_settings import JOIN_S, DomainSettings
from orderwire.messaging.discovery.late_join import FIRST_ATTEMPT_S, LateJoin, offline_settings
from orderwire.messaging.discovery.locating import (
    locate,
    refusing_deployment,
    zookeeper_access_of,
)
from orderwire.messaging.discovery.peers import Peer
from orderwire.messaging.discovery.refusals import AddressInUseError, JoinRefusedError
from orderwire.messaging.discovery.renumbering import Renumbering
from orderwire.messaging.discovery.seeking import CONNECT_S
from orderwire.messaging.domains import Domains, Surroundings
from orderwire.messaging.drops import Dropped, DropWatch
from orderwire.messaging.flow.flushing import report_losses
from orderwire.messaging.loop_thread import LoopThread
from orderwire.messaging.matching import Matching
from orderwire.messaging.members import GroupMembers, listed
from orderwire.messaging.metrics import start_monitor
from orderwire.messaging.permissions import require_name, require_publish
from orderwire.messaging.persistent.endpoints import CLOSE_LINGERS, PersistentEndpoints
from orderwire.messaging.persistent.spooling import Spooling
from orderwire.messaging.persistent.writer import CausalWriter
from orderwire.messaging.process.exits import Unclosed, flush_at_exit
from orderwire.messaging.process.log_records import call_before_handlers
from orderwire.messaging.process.recorders import Recorders
from orderwire.messaging.process.waits import Waits
from orderwire.messaging.process.write_queue import WriteQueue
from orderwire.messaging.qos import Order
from orderwire.messaging.reader import Reader
from orderwire.messaging.reporting import Reporter
from orderwire.messaging.routing.control_plane import ControlPlane
from orderwire.messaging.routing.outbox import MemberOutbox
from orderwire.messaging.samples import Counters, add_counters, add_rejected
from orderwire.messaging.services.exchange import ServiceExchange
from orderwire.messaging.services.requesting import Requesting
from orderwire.messaging.subscriber.subscribing import Subscribing
from orderwire.messaging.subscriptions import REQUESTS
from orderwire.messaging.topics import Topic
from orderwire.messaging.total.group_domain import GroupDomain
from orderwire.messaging.tracing import Trace
from orderwire.messaging.transient.transfers import Transfers
from orderwire.messaging.transient.writer import TransientWriter
from orderwire.messaging.transport.binding import EndpointSettings
from orderwire.messaging.transport.endpoint import Endpoint
from orderwire.messaging.writer import Writer
from orderwire.net.clock import GroupClock, is_synchronised, shared_origin_ns
from orderwire.net.deployment import DEFAULT_DOMAIN, Deployment, address_from_environment
from orderwire.net.identity import Identity
from orderwire.net.impairment import Fates, Impairment
from orderwire.net.tls import Credentials, require_valid, why_invalid
from orderwire.net.zookeeper.access import ZookeeperAccess
from orderwire.records.durability import Persistent, TransientLocal, spool_settings
from orderwire.spool.upload.brokers import Brokers
from orderwire.spool.wall_time import WallTime

_LOG = logging.getLogger(__name__)

LINGER_S = 2.0
"""The longest wait for messages in flight when leaving `async with`."""


class Participant(Subscribing, Requesting, Spooling, Renumbering):
    """A member of a publish/subscribe group, which owns writers and readers.

    Use it as `async with Participant(...) as participant:`. A participant can be opened once. It,
    its writers and its readers must be used from the thread of their event loop. Calls from other
    threads or a forked child raise `LocalProtocolError`; see `Writer.write_threadsafe` and
    `orderwire.sync.Participant`.

    With only a name, it joins the deployment in the environment variable `ORDERWIRE_ADDRESS`, or
    else finds this user's other participants on this machine. For another method, pass one of
    `address`, `mdns`, `bootstrap`, `seeds`, `zookeeper` and `members`.

    Args:
        me: Name of this participant. With `members`, one of its keys.
        members: The `host:port` of every member by name, including this one.
        domain: Name of the discovery domain to join; `"default"` if omitted.
        address: The `host:port`, or list of them, that `orderwire up` prints. It supplies
            discovery, total order and the brokers.
        mdns: Find participants on the LAN with multicast DNS.
        bootstrap: `host:port` of the domain's bootstrap server (`orderwire bootstrap`).
        seeds: Discovery addresses (`host:port`) of long-running members.
        zookeeper: ZooKeeper connection string: `host:port,...`, with an optional chroot path.
        zookeeper_access: TLS and authentication settings for ZooKeeper.
        listen: `host:port` for discovery; port 0 picks a free one. Data sockets bind to the same
            host. `0.0.0.0` or `[::]` serves every network. With `address` or `mdns`, the default
            is the interface that leads there.
        advertise: `host` or `host:port` that peers connect to instead of `listen`.
        data_port: TCP and UDP port for data when using discovery. 0 picks a free port.
        wish: Preferred member id, granted if it is free.
        gateway: Backbones on which this participant may act as its domain's gateway. Participants
            discovered in other domains appear in `peers`.
        interest_only: Advertise endpoints only to members with a matching endpoint, which saves
            traffic in domains with thousands of members. All members must use the same value.
        credentials: The certificate that authenticates this participant and encrypts all traffic
            with its peers. Either all members have credentials, or none.
        join_s: Timeout for joining the discovery domain, in seconds.
        brokers: Comma-separated `host:port` of the Orderwire or Kafka brokers that store
            `Persistent` topics.
        broker_config: librdkafka properties for those connections, such as TLS and SASL settings.
        spool: Directory that keeps unacknowledged `Persistent` samples on disk, for this
            participant or the next one with that directory. Opening then succeeds even if the
            discovery server is unreachable or a certificate has expired, and the participant joins
            when that has changed.
        spool_bytes_max: Size limit of the spool; 10 GiB by default.
        spool_sync_ms: Interval between the spool's writes to disk; 100 by default. A longer one
            wears flash less, and a kill or a power cut costs that much more.
        state: Directory in which a voter of `SelectiveTotal` groups keeps its promises, so that any
            majority resumes a group after a restart. Other participants do not use it.
        trace: Where to write an event trace for `orderwire audit`.
        record: Directory for recorded protocol inputs, one file per ordering domain. Replay them
            with `orderwire sim replay --inputs FILE`.
        insecure: Allow non-loopback addresses without `credentials`, and brokers without TLS.
        restarted: Whether this member was running within the last lifetime plus clock error (Δ +
            ε). If `None`, it finds out from its peers. Until they have responded, and for at most Δ
            + ε, its Δ-causal writers match no readers.
        on_member: Called as `on_member(name, reachable)` when a member becomes reachable, and when
            it leaves or is unresponsive for `EndpointSettings.silence_s`. Without a common topic,
            discovery notices a failure after 9 s, or later if this process is busy.
        on_drop: Called with a `Dropped` shortly after messages are dropped. Each drop is reported
            once.
        impairment: Simulated delay, loss, duplication and reordering of outgoing datagrams.
        clock: Replacement for the local clock, for tests. It is not modified.
        settings: Transport settings.
        http: Serve `/metrics`, `/healthz` and `/readyz` at this HOST:PORT while open; requires
            prometheus-client. The attribute `http` then holds the bound address.

    Raises:
        LocalProtocolError: The arguments are invalid or conflict, or without a spool, `credentials`
            are outside their validity period.
        TimeoutError: On opening, the domain could not be joined within `join_s`, or refused this
            participant; then it is also a `ConnectionRefusedError`. The message gives the reason.
        OSError: On opening, an address could not be bound or a file could not be created, or
            another participant is using the spool.
    """

    def __init__(
        self,
        me: str | int,
        *,
        members: Mapping[str, str] | Mapping[int, str] | None = None,
        domain: str | None = None,
        address: str | None = None,
        mdns: bool = False,
        bootstrap: str | None = None,
        seeds: Sequence[str] = (),
        zookeeper: str | None = None,
        zookeeper_access: ZookeeperAccess | None = None,
        listen: str = "127.0.0.1:0",
        advertise: str | None = None,
        data_port: int = 0,
        wish: int | None = None,
        gateway: Backbone | Sequence[Backbone] | None = None,
        interest_only: bool = False,
        credentials: Credentials | None = None,
        join_s: float = JOIN_S,
        brokers: str | None = None,
        broker_config: Mapping[str, Any] | None = None,
        spool: Path | str | None = None,
        spool_bytes_max: int | None = None,
        spool_sync_ms: int | None = None,
        state: Path | str | None = None,
        trace: Trace | None = None,
        record: Path | str | None = None,
        insecure: bool = False,
        restarted: bool | None = None,
        on_member: Callable[[str, bool], None] | None = None,
        on_drop: Callable[[Dropped], None] | None = None,
        impairment: Impairment | Fates | None = None,
        clock: GroupClock | None = None,
        settings: EndpointSettings | None = None,
        http: str | None = None,
    ) -> None:
        self._members: GroupMembers | Discovering
        self._discovery: DomainSettings | None = None
        if members is not None and (domain is not None or address is not None or mdns):
            raise LocalProtocolError(
                f"participant {me!r} needs either members={{'name': 'host:port', …}} or discovery "
                "(domain=, address=, mdns=), but not both"
            )
        self.id: ProcessId
        """Member id. With discovery, it is assigned when the participant is opened."""
        if members is not None:
            self._members = listed(members, me, insecure=insecure or credentials is not None)
            self.id = self._members.id_of(me)
            self.name = self._members.names[self.id]
        else:
            domain = DEFAULT_DOMAIN if domain is None else domain
            if address is None and not (bootstrap or seeds or zookeeper or mdns):
                address = address_from_environment()
            self.name = str(me)
            self._discovery = DomainSettings(
                domain=domain,
                address=address,
                mdns=mdns,
                bootstrap=bootstrap,
                seeds=tuple(seeds),
                zookeeper=zookeeper,
                zookeeper_access=zookeeper_access,
                listen=listen,
                advertise=advertise,
                data_port=data_port,
                wish=wish,
                gateway=checked(gateway, domain),
                interest_only=interest_only,
                credentials=credentials,
                insecure=insecure,
                join_s=join_s,
            )
        self._credentials = credentials
        self._identity = Identity() if credentials is None else credentials.identity
        require_name(self._identity, self.name)
        self._brokers = Brokers(
            brokers,
            broker_config,
            secured=credentials is not None and not insecure,
            credentials=credentials,
        )
        self._persistent = PersistentEndpoints(
            self.name, self._brokers, None if trace is None else trace.run
        )
        self._spool_settings = spool_settings(spool, spool_bytes_max, spool_sync_ms)
        if self._spool_settings is None:
            require_valid(credentials)
        if state is not None and not (state and isinstance(state, str | os.PathLike)):
            raise LocalProtocolError(f"state={state!r} must be the path of a directory")
        self._state = None if state is None else Path(state).absolute()
        self._excluded = ""
        """Why a participant that started without its discovery domain cannot join it."""
        self._recorders = Recorders(trace, record)
        self._impairment = impairment
        self._clock = clock
        self._wall_time: WallTime | None = None
        """Set by a `Recorder`, whose clock continues across its participants."""
        self._on_failed: Callable[[], None] = lambda: None
        """Set by a `Recorder`, and called when this participant has failed."""
        self._settings = settings
        self._endpoint: Endpoint | None = None
        self._matching: Matching | None = None
        self._exchange: ServiceExchange | None = None
        self._control = ControlPlane(restarted, on_member)
        self._on_drop = on_drop
        self._drops: DropWatch | None = None
        self._domains: Domains | None = None
        self._zookeeper = zookeeper
        self._zookeeper_access = zookeeper_access
        self._insecure = insecure
        self._writers: WeakKeyDictionary[Writer, None] = WeakKeyDictionary()
        self._readers: WeakKeyDictionary[Reader, None] = WeakKeyDictionary()
        """In order of creation. An open reader or writer is kept alive by its ordering domain."""
        self._closed = False
        self._waits = Waits()
        self._write_queues: dict[WriteQueue, None] = {}
        self._lost_id = ""
        """Why this participant has failed; empty unless it has."""
        self._loss_waiters: list[asyncio.Future[None]] = []
        self.http = http
        self._components: contextlib.AsyncExitStack | None = None
        """Closes everything that `__aenter__` has opened."""
        self._linger_s = 0.0
        """The argument of `close`, for those components; 0 once that call is interrupted."""

    # Lifecycle.

    async def __aenter__(self) -> Self:
        if self._endpoint is not None or self._closed:
            raise LocalProtocolError(
                f"participant {self.name!r} has been opened before; create a new one"
            )
        self._owner = LoopThread()
        async with contextlib.AsyncExitStack() as stack:
            # Components close in reverse order, except for those on the two inner stacks.
            outputs = await stack.enter_async_context(contextlib.AsyncExitStack())
            transport = await stack.enter_async_context(contextlib.AsyncExitStack())
            outputs.callback(call_before_handlers(self._leave_fast_path))
            if self._recorders.trace is not None:
                self._recorders.trace.load()  # slow, so do it before peers depend on this member
            if self._discovery is not None:
                stack.push_async_callback((await self._join_or_defer(self._discovery)).close)
            origin_ns = shared_origin_ns() if self._members.on_one_machine else None
            endpoint = await Endpoint.open(
                self.id,
                {self.id: self._members.address_of(self.id)},
                clock=self._clock or GroupClock(origin_ns=origin_ns),
                settings=self._settings,
                impairment=self._impairment,
                credentials=self._credentials,
            )
            transport.push_async_callback(endpoint.close)
            matching = self._open_control(endpoint, origin_ns, stack)
            outputs.callback(self._reporter.stop_sampling)
            outputs.callback(self._reporter.tap.stop)
            # Peers are added once callbacks are set, so that no message of theirs is missed.
            if isinstance(self._members, GroupMembers):
                for peer, address in sorted(self._members.addresses.items()):
                    if peer != self.id:
                        await endpoint.add_peer(peer, address)
            self._open_recorders(origin_ns, outputs)
            domains = self._open_domains(endpoint, matching, stack)
            if self._on_drop is not None:
                self._drops = DropWatch(self._on_drop, domains.__iter__, self._readers)
                outputs.callback(self._drops.close)
            stack.push(lambda *_: setattr(self, "_closed", True))
            if self._spool_settings is not None and not self._persistent.stores_first:
                await self._persistent.open_spool(self._spool_settings, self._live_count)
            if isinstance(self._members, Discovering) and self._members.is_member:
                await self._await_sponsor(self._members)
            if self.http is not None:
                monitor = start_monitor(self.http, self, self._readers)
                self.http = monitor.address
                outputs.push_async_callback(asyncio.to_thread, monitor.close)
            unclosed = Unclosed(self.name, self._owner.loop, self._flush_at_exit, self._has_written)
            outputs.callback(flush_at_exit(unclosed))
            self._components = stack.pop_all()
        return self

    async def _await_sponsor(self, members: Discovering) -> None:
        """Wait for the group time and for the report on a restart, which a first write needs."""
        assert self._control.sponsors is not None
        has_group_time = self._clock is None and members.on_one_machine
        if self._control.quiet.must_ask or not has_group_time:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(CONNECT_S):
                    await self._control.sponsors.informed.wait()

    async def _join_or_defer(self, settings: DomainSettings) -> Discovering:
        if self._spool_settings is None:
            return await self._join(settings)
        if not (obstacle := why_invalid(self._credentials)):
            has_server = settings.address or settings.bootstrap or settings.zookeeper
            join_s = min(settings.join_s, FIRST_ATTEMPT_S) if has_server else settings.join_s
            try:
                return await self._join(replace(settings, join_s=join_s))
            except OSError as error:
                if isinstance(error, JoinRefusedError):
                    may_pass = self._credentials is not None  # with the other side's renewal
                else:
                    may_pass = bool(has_server) and error.errno != errno.EADDRINUSE
                if not may_pass:
                    raise
                obstacle = str(error)
        _LOG.warning("%s. Starting alone, and joining later", obstacle)
        self._brokers.servers = self._brokers.servers or settings.address
        late = self._members = LateJoin(
            self.name,
            await offline_settings(settings),
            located=partial(self._located_late, settings),
            excluded=self._exclude,
            renumber=self._renumber,
            found=self._found,
            lost=self._lost,
            failed=self._failed,
        )
        assert late.id is not None
        self.id = late.id
        return late

    def _located_late(self, settings: DomainSettings, deployment: Deployment) -> None:
        assert self._domains is not None
        self._domains.use_zookeeper(deployment.zookeeper, zookeeper_access_of(settings))

    def _exclude(self, why: str) -> None:
        _LOG.error("%s", why)
        self._excluded = why
        self._notify_membership_lost(why)

    async def _join(self, settings: DomainSettings, retries: int = 3) -> Discovering:
        located, deployment = await locate(settings)
        if deployment is not None:
            self._zookeeper = deployment.zookeeper
            self._brokers.servers = self._brokers.servers or deployment.brokers
            self._zookeeper_access = zookeeper_access_of(settings)
        discovering = self._members = Discovering(
            self.name,
            located,
            found=self._found,
            lost=self._lost,
            failed=self._failed,
            traced=self._recorders.trace is not None,
        )
        try:
            async with refusing_deployment(settings.bootstrap):
                await discovering.open()
        except AddressInUseError:
            if not retries:
                raise
            return await self._join(settings, retries - 1)  # with another free port
        assert discovering.id is not None
        self.id = discovering.id
        return discovering

    def _open_control(
        self, endpoint: Endpoint, origin_ns: int | None, stack: contextlib.AsyncExitStack
    ) -> Matching:
        """Create the components that exchange control messages with peers."""
        outbox = MemberOutbox(endpoint.send_control)
        stack.callback(outbox.flush)
        matching = Matching(self.id, self._members.names, self._members.group, outbox.send)
        matching.on_reset.append(outbox.discard)
        matching.table.mismatches.ignored.add(REQUESTS.key)
        self._matching = matching
        self._transfers = Transfers(self.id, matching, outbox.send)
        self._connect_by = asyncio.get_running_loop().time() + CONNECT_S
        self._clocks = clocks = Clocks(
            endpoint,
            self._members.names,
            trusted=self._clock is None and (self._members.on_one_machine or is_synchronised()),
            clock_id=origin_ns if self._clock is None else None,
            wall_time=self._wall_time,
        )
        self._group_clock = clocks.clock
        self._persistent.use_wall_time(clocks.wall_time)
        self._transfers.catch_up = clocks.catch_up
        if isinstance(self._members, Discovering):
            # Peers ignore acknowledgements from a member that has left the discovery domain.
            stack.callback(endpoint.acknowledge)
        self._control.open(endpoint, self._members, matching, clocks)
        stack.callback(self._control.quiet.close)
        self._control.voting.directory = self._state
        stack.push_async_callback(self._control.voting.close)
        if self._credentials is not None:
            self._control.enforce_permissions(self.id, self._identity)
        self._reporter = Reporter(
            self._identity, matching, clocks, lambda: self.counters, self._writers
        )
        endpoint.connections.on_statistics = self._reporter.respond
        return matching

    def _open_recorders(self, origin_ns: int | None, stack: contextlib.AsyncExitStack) -> None:
        self._recorders.open(self.name, self._brokers, stack)
        trace = self._recorders.trace
        sink = self._recorders.sink
        if trace is not None and sink is not None and isinstance(self._members, Discovering):
            start = partial(
                self._members.trace, trace.run, sink, timer_slack_ns=trace.timer_slack_ns
            )
            if self._members.on_one_machine:
                start(GroupClock(origin_ns=origin_ns))
            else:
                self._clocks.on_settled = partial(start, self._clocks.clock)

    def _open_domains(
        self, endpoint: Endpoint, matching: Matching, stack: contextlib.AsyncExitStack
    ) -> Domains:
        self._endpoint = endpoint
        self._domains = domains = Domains(
            Surroundings(
                me=self.id,
                name=self.name,
                members=self._members,
                endpoint=endpoint,
                matching=matching,
                quiet=self._control.quiet,
                inputs=self._recorders.inputs,
                trace=self._recorders.trace,
                sink=self._recorders.sink,
                zookeeper=self._zookeeper,
                access=self._zookeeper_access,
                insecure=self._insecure,
                out=self._notify_membership_lost,
                clocks=self._clocks,
                voting=self._control.voting,
                links=self._control.hub_links,
                brokers=self._brokers,
            )
        )
        if isinstance(discovering := self._members, Discovering):
            matching.on_offers = self._offer
            self._control.advertise(discovering, self._settle, stack)
        stack.push_async_callback(lambda: domains.close(self._linger_s))
        stack.callback(self._clocks.close)
        if not self._persistent.stores_first:
            stack.push_async_callback(lambda: self._persistent.close(self._linger_s))
        self._recorders.flush_periodically(self._flush_traces, stack)
        return domains

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        try:
            await self.close(linger_s=0.0 if kind is GeneratorExit else LINGER_S)
        except PersistenceError as failure:
            if error is None or isinstance(error, SystemExit):  # which prints no notes
                raise
            error.add_note(str(failure))

    async def close(self, *, linger_s: float = LINGER_S) -> None:
        """Close all writers and readers and leave the group. Closing twice has no effect.

        Leaving `async with` calls this, also on an exception or a cancellation. Cancelling this
        call ends its waits.

        Args:
            linger_s: Maximum wait, in seconds, for each shutdown step: for in-flight messages to be
                acknowledged, and for callbacks to process queued samples. A connection that is
                still opening gets three times as long. The log gets five times as long, and at
                least 2 s. With a spool, what it has not acknowledged by then, or once it is
                unreachable, stays there.

        Raises:
            PersistenceError: Persistent samples are neither in the log nor in the spool.
            TraceError: The trace is incomplete.
            OSError: The recorded protocol inputs are incomplete.
        """
        if self._components is None or self._closed or self._owner.forked:
            return
        self._owner.check()
        self._closed = True
        self._linger_s = linger_s
        async with self._components as last:  # each step runs even if an earlier one fails
            for reader in list(self._readers):
                last.callback(reader.abandon)
            if self._exchange is not None:
                last.callback(
                    self._exchange.end, ClosedError(f"participant {self.name!r} is closed")
                )
            last.callback(self._waits.end, f"participant {self.name!r} was closed during the wait")
            last.callback(self._close_endpoints)
            try:
                await self._linger(linger_s)
            except (asyncio.CancelledError, KeyboardInterrupt):
                self._linger_s = 0.0
                if self._has_written():
                    _LOG.warning(
                        "%s was interrupted while closing; messages may be lost", self.name
                    )
                raise

    async def _flush_at_exit(self) -> None:
        # A full close needs worker threads, which an exiting interpreter no longer provides.
        await self._reporter.tap.collected()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LINGER_S):
                for reader in list(self._readers):
                    await reader.stopped()
        await self._flush_writers_at_exit()
        await self._persistent.stop_status()

    async def _flush_writers_at_exit(self) -> None:
        await self._linger_for_first_writes(LINGER_S)
        if (spool := self._persistent.spool) is not None:
            try:
                await asyncio.wait_for(self._settle(), LINGER_S)
            finally:
                await self._persistent.flush_stored(2 * LINGER_S)
                await spool.settle(CLOSE_LINGERS * LINGER_S)
                spool.warn_of_backlog()
            return
        try:
            await self.flush(LINGER_S)
        except (TimeoutError, LocalProtocolError) as error:
            await self._persistent.flush(CLOSE_LINGERS * LINGER_S)  # as long as in `close`
            if not isinstance(error, TimeoutError):
                raise
            await self.flush(0.01)

    def _has_written(self) -> bool:
        return self.counters.written > 0 or self.counters.unread > 0

    def _live_count(self) -> int:
        return (counters := self.counters).copies + counters.delivered

    async def _settle(self) -> None:
        for queue in list(self._write_queues):
            await queue.sent()
        if self._domains is not None:
            await self._domains.settle()
        await self._transfers.sent()

    async def _linger_for_first_writes(self, linger_s: float) -> None:
        if self._control.first_writes is not None:
            await self._control.first_writes.linger(linger_s)

    async def _linger(self, linger_s: float) -> None:
        """Wait for in-flight messages and for callbacks, for at most `linger_s` per step."""
        if self._exchange is not None:
            await self._exchange.finish(linger_s)
        await self._linger_for_first_writes(linger_s)
        try:
            async with asyncio.timeout(linger_s):
                await self._settle()
        except TimeoutError:
            _LOG.warning(
                "%s is closing with unacknowledged messages after waiting %g s; await flush() "
                "before closing",
                self.name,
                linger_s,
            )
        if linger_s:
            await self._reporter.tap.collected()
        self._close_endpoints()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(linger_s):
                for reader in list(self._readers):
                    await reader.stopped()

    def _leave_fast_path(self) -> None:
        for writer in list(self._writers):
            writer._ready = False

    def _close_endpoints(self) -> None:
        for writer in list(self._writers):
            writer.close()
        for reader in list(self._readers):
            reader.close()

    # Topics.

    def writer(self, topic: Topic) -> Writer:
        """Create a writer.

        Args:
            topic: The topic to publish to.

        Returns:
            The writer. Its first samples wait for the connections to the running readers, within
            their lifetime. Await `Writer.wait_matched` if that is short, or if readers may still be
            starting.

        Raises:
            ClosedError: The participant is not open.
            MembershipLostError: The participant was excluded from its discovery domain.
            PermissionDeniedError: The certificate does not allow publishing to the topic.
            LocalProtocolError: The topic is invalid, its order conflicts with this participant's
                configuration, or the topic limit is reached.
        """
        if not isinstance(topic, Topic):
            raise LocalProtocolError(f"writer({topic!r}): a writer needs a Topic('name', order=…)")
        permit = partial(require_publish, self._identity)
        if "*" not in topic.name:  # otherwise each write is checked
            permit(topic.name)
        domain = self._opened_domains().of(topic.order)
        writer: Writer
        if isinstance(topic.durability, TransientLocal):
            writer = TransientWriter(domain, topic, topic.durability.depth, self._transfers)
        elif isinstance(topic.durability, Persistent):
            writer = self._persistent.writer(domain, topic, self.id, self._transfers, permit)
        elif domain.causal:
            writer = CausalWriter(domain, topic)
        else:
            writer = Writer(domain, topic)
        self._writers[writer] = None
        self._write_queues[writer._queued] = None
        writer._flushes = self._waits
        followed = self._members.followed if isinstance(self._members, Discovering) else ()
        self._reporter.tap.add_writer(writer, followed)
        return writer

    async def _connected_writer(self, topic: Topic) -> Writer:
        """Create a writer, and give the connections to its running readers a moment to open."""
        writer = self.writer(topic)
        if self._control.first_writes is not None:
            await self._control.first_writes.wait_connected(writer._outlet)
        return writer

    async def flush(
        self, timeout_s: float | None = None, *, strict: bool = False
    ) -> dict[str, int]:
        """Wait until each message written so far has reached every destination or been dropped.

        Then wait, with the same timeout, until the log has acknowledged all persistent samples,
        including those that earlier processes left in the spool.

        Args:
            timeout_s: Timeout in seconds, or `None` to wait indefinitely.
            strict: As for `Writer.flush`.

        Returns:
            As for `Writer.flush`, over all ordering domains.

        Raises:
            TimeoutError: The timeout expired. The message names what is pending.
            MessagesDroppedError: As for `Writer.flush`.
            ClosedError: The participant is not open.
            MembershipLostError: The participant was excluded from its discovery domain or a group.
        """
        domains = self._opened_domains()
        waiting = None
        with self._waits:
            for queue in list(self._write_queues):
                await queue.flush(timeout_s)
        try:
            async with asyncio.timeout(timeout_s):
                with self._waits:
                    for waiting in domains.current():
                        await waiting.sent()
                    waiting = None
                    await self._transfers.sent()
        except MembershipLostError:
            if isinstance(waiting, GroupDomain):
                waiting.doubts_reported()
            raise
        except TimeoutError:
            pending = waiting.unacknowledged if waiting else "histories are still being sent"
            raise TimeoutError(f"after {timeout_s} s, {pending}") from None
        await self._persistent.flush(timeout_s)
        return report_losses([domain.take_losses() for domain in domains], strict)

    async def drain(self, timeout_s: float | None = None) -> None:
        """Flush, then wait until the queues of all local readers are empty.

        Closed readers without a callback are skipped. All drops so far have been reported to
        `on_drop` when this returns.

        Args:
            timeout_s: Timeout in seconds, or `None` to wait indefinitely.

        Raises:
            TimeoutError: The timeout expired, for example because a reader is not being read.
            LocalProtocolError: As for `flush`.
        """
        began = self._owner.loop.time() if self._endpoint is not None else 0.0
        await self.flush(timeout_s)
        for reader in list(self._readers):
            try:
                async with asyncio.timeout_at(None if timeout_s is None else began + timeout_s):
                    with self._waits:
                        await (reader.stopped() if reader.closed else reader.drain())
            except TimeoutError:
                raise TimeoutError(
                    f"after {timeout_s} s, the reader of {reader.pattern.text!r} still has "
                    f"{reader.pending} samples queued; read them, or close the reader"
                ) from None
        if self._drops is not None:
            self._drops.look()

    def trace_gone(self, member: ProcessId) -> None:
        """Record in the trace that another member was killed.

        The audit then accepts that member's truncated trace as complete.

        Args:
            member: Id of the killed member.

        Raises:
            LocalProtocolError: This participant has no trace or uses static membership.
        """
        self._opened_domains()
        if self._recorders.trace is None:
            raise LocalProtocolError(f"{self.name!r} has no trace; create it with trace=…")
        self._require_discovery().trace_gone(member)
        for domain in self._opened_domains():
            domain.trace_gone(member)

    async def lost(self) -> None:
        """Wait until this participant loses its membership, then raise. Never returns normally.

        An exclusion from a `SelectiveTotal` group does not count if all writers and readers
        continue, as persistent ones do unless a write was in flight.

        Raises:
            MembershipLostError: It was excluded from the discovery domain, for example because
                another participant took its id; create a new participant. Or it could not join, or
                was excluded from, a `SelectiveTotal` group; create new writers and readers.
                Or it started alone with a spool, and its settings do not fit the domain; its
                writers still work.
            ClosedError: The participant was closed.
        """
        if self._excluded and not self._closed:
            raise MembershipLostError(self._excluded)
        for domain in self._opened_domains():
            if domain.lost:
                raise MembershipLostError(domain.lost)
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._loss_waiters.append(waiter)
        try:
            with self._waits:
                await waiter
        finally:
            self._loss_waiters.remove(waiter)

    # Status.

    @property
    def members(self) -> tuple[str, ...]:
        """Names of the current members, ordered by id."""
        self._opened()
        return tuple(self._members.present.values())

    def is_connected(self, peer: ProcessId) -> bool:
        """Return whether a data connection to a member is established.

        Args:
            peer: The member's id.
        """
        return self._opened().is_connected(peer)

    @property
    def connected(self) -> tuple[str, ...]:
        """Names of the other members with a data connection. Discovery opens those on demand."""
        endpoint = self._opened()
        return tuple(
            name
            for at, name in self._members.present.items()
            if at != self.id and endpoint.is_connected(at)
        )

    @property
    def clocks(self) -> dict[str, PeerClock]:
        """Measured clock offset and error bounds of each connected member, by name."""
        self._opened()
        return self._clocks.measured()

    def now_ns(self) -> int:
        """Return the group time, in which `Sample.stamp` and lifetimes are measured."""
        self._opened()
        return self._clocks.clock.now()

    @property
    def counters(self) -> Counters:
        """Counters summed over all ordering domains."""
        total = Counters()
        for domain in self._domains or ():
            add_counters(total, domain.counters)
        total.malformed += self.malformed
        if self._endpoint is not None:
            add_rejected(total, self._endpoint.rejected)
        return total

    def counters_of(self, order: Order) -> Counters:
        """Return the counters of one ordering domain, or zeros if it is unused.

        Args:
            order: The order that identifies the domain.
        """
        domain = None if self._domains is None else self._domains.get(order.key)
        return Counters() if domain is None else domain.counters

    @property
    def control_bytes(self) -> int:
        """Total bytes of ordering metadata sent."""
        return self.counters.control_bytes

    @property
    def malformed(self) -> int:
        """Number of invalid control messages received."""
        return self._control.malformed

    @malformed.setter
    def malformed(self, count: int) -> None:
        self._control.malformed = count

    # Internals.

    def _opened(self) -> Endpoint:
        if self._endpoint is None:
            raise ClosedError(
                f"participant {self.name!r} is not open; use it inside `async with Participant(…) "
                "as participant:`"
            )
        if self._closed:
            raise ClosedError(f"participant {self.name!r} is closed; create a new one")
        if self._lost_id:
            raise MembershipLostError(self._lost_id)
        return self._endpoint

    def _opened_domains(self) -> Domains:
        self._opened()
        self._owner.check()
        assert self._domains is not None
        return self._domains

    def _opened_exchange(self) -> ServiceExchange:
        domains = self._opened_domains()
        if self._exchange is None:
            self._exchange = ServiceExchange(self.id, domains.of(REQUESTS), self._is_connecting)
        return self._exchange

    def _is_connecting(self) -> bool:
        """Whether this participant has yet to learn the topics of a member that concerns it."""
        assert self._matching is not None
        if self._matching.seeking is not None:
            return self._matching.seeking.is_connecting()
        return asyncio.get_running_loop().time() < self._connect_by and not all(
            map(self._matching.is_known, self._members.present)
        )

    def _found(self, peer: Peer) -> None:
        if self._endpoint is not None and not self._closed and not self._lost_id:
            assert peer.address is not None
            self._endpoint.add_peer_at(
                peer.id, peer.address, self._require_discovery().ticket_for(peer)
            )
            self._control.found(peer.id)

    def _lost(self, peer: ProcessId) -> None:
        if self._endpoint is not None and not self._closed:
            assert self._matching is not None
            self._matching.forget(peer)
            self._endpoint.remove_peer(peer)
            self._control.lost(peer)

    def _failed(self, why: str) -> None:
        """Stop sending at once, because this participant's id may now belong to another."""
        self._lost_id = why
        if self._exchange is not None:
            self._exchange.end(MembershipLostError(why))
        _LOG.error("%s", why)
        if self._endpoint is not None and not self._closed:
            for peer in self._endpoint.peers:
                self._lost(peer)
        self._on_failed()
        for writer in list(self._writers):
            writer.lose(why)
        for reader in list(self._readers):
            reader.lose(why)
        self._notify_membership_lost(why)

    def _notify_membership_lost(self, why: str) -> None:
        for waiter in self._loss_waiters:
            if not waiter.done():
                waiter.set_exception(MembershipLostError(why))

    def _flush_traces(self) -> None:
        if self._domains is not None:
            self._domains.flush_traces()

    def _offer(self) -> None:
        if not self._closed and not self._lost_id:
            self._require_discovery().offers_changed()
