"""A group whose members find each other: ids, addresses and endpoints come from discovery.

A member's id in the group is its id in the discovery domain, so the group is as large as the
domain's id space.  Its MAP names the address of its data sockets and lists its writers and readers;
two members connect when one of them reads what the other writes.  Which topic has which number is
agreed on the data streams, as in a group by address list.  Decision 0018.
"""

import asyncio
import hashlib
import logging
import time
import uuid
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from random import Random
from typing import TYPE_CHECKING, Any

from orderwire.aio.discovery.faults import Fault, Reason, Refusal
from orderwire.aio.discovery.host import DiscoveryHost, monotonic_now
from orderwire.aio.discovery.local import LocalRegistry, registry_path
from orderwire.aio.discovery.transport import DiscoveryTransport
from orderwire.aio.net.addresses import (
    interface_to,
    is_bindable,
    is_loopback,
    join_address,
    resolved,
    split_address,
)
from orderwire.aio.net.clock import GroupClock
from orderwire.aio.pubsub.endpoint import Address, Endpoint
from orderwire.aio.pubsub.stream import TOKEN_BYTES
from orderwire.discovery.commands import (
    Change,
    Command,
    End,
    Ended,
    Gone,
    Granted,
    IdWanted,
    Joined,
    Learnt,
    Meet,
    Refused,
    Start,
    Unreachable,
)
from orderwire.discovery.domains import GATEWAY_PROPERTY
from orderwire.discovery.entrance import ExternalIdSource, IdSource, SeedIdSource, ServerIdSource
from orderwire.discovery.fdp import FdpNode
from orderwire.discovery.gateway import ForeignChanged
from orderwire.discovery.interest import InterestNode, Listed, Unreadable
from orderwire.discovery.map_codec import CompactMaps, encode_map
from orderwire.discovery.maps import EndpointData, Map, ParticipantData
from orderwire.discovery.messages import MapRecord
from orderwire.discovery.summaries import Summary
from orderwire.kernel import (
    GROUP_SIZE_MAX,
    NS_PER_S,
    LocalProtocolError,
    ProcessId,
    RemoteProtocolError,
)
from orderwire.participant.discovery.backbone import Backbones
from orderwire.participant.discovery.domain_settings import DomainSettings
from orderwire.participant.discovery.foreign import Foreigners
from orderwire.participant.discovery.kinds import Kinds
from orderwire.participant.discovery.locating import MDNS_GROUP
from orderwire.participant.discovery.peers import (
    DATA,
    FOLLOWS,
    OBSERVER,
    AnnouncedReaders,
    Concern,
    Offers,
    Peer,
    entrance_text,
    is_observer,
    means,
    orders_property,
    read_peer,
    read_summary,
)
from orderwire.participant.discovery.settling import await_announcements, settle_id
from orderwire.participant.discovery.trace import (
    DiscoveryJournal,
    DiscoveryRecorder,
    run_settings,
)
from orderwire.participant.samples import DiscoveryCounters

if TYPE_CHECKING:
    from orderwire.aio.discovery.mdns import MdnsSeeds
    from orderwire.aio.discovery.zookeeper import ZookeeperBootstrap
    from orderwire.trace.sinks import Sink

_LOG = logging.getLogger(__name__)

LOOK_PAUSES = 4
"""Announcing our changes and matching them with all MAPs takes at most a fifth of the time."""
CHANGE_PAUSE_S = 0.005
"""Shortest time between two announcements of our endpoints."""
PART_S = 0.5
"""How long a connection outlasts the last shared topic, since MAPs lag behind the matching."""
UNFOLDED_BYTES_MAX = 16 << 10
CONNECT_ALL = ("connect", "all")
"""The MAP property of a member that connects to all others, whatever their topics."""


class JoinRefusedError(ConnectionRefusedError, TimeoutError):
    """The bootstrap server or all seeds refuse this member. Earlier releases timed out instead."""


class AddressInUseError(JoinRefusedError):
    """A member behind another NAT has the same private address and port."""


class Discovering:
    """One member's part in its domain.

    `found(peer)` is called when a member is there whose data we share, or has moved; `lost(id)`
    when it has gone or shares nothing with us any more; `failed(why)` when our id was taken, or the
    domain is another kind than ours.
    """

    def __init__(
        self,
        name: str,
        settings: DomainSettings,
        *,
        found: Callable[[Peer], None],
        lost: Callable[[ProcessId], None],
        failed: Callable[[str], None],
        traced: bool = False,
    ) -> None:
        """`traced` keeps what happens until `trace` says where it is recorded."""
        self._name = name
        self._settings = settings
        self._found = found
        self._lost = lost
        self._failed = failed
        self._traced = traced
        self._recorder: DiscoveryRecorder | None = None
        self._journal: DiscoveryJournal | None = None
        self._guid = uuid.uuid4().hex
        self._loop = asyncio.get_running_loop()
        self._host: DiscoveryHost[Command, Any] | None = None
        self._core: FdpNode | None = None
        self._registry: ZookeeperBootstrap | LocalRegistry | None = None
        self._mdns: MdnsSeeds | None = None
        self._local = registry_path(settings.domain) if settings.is_local else None
        self.backbones: Backbones | None = None
        """If we are ready to be a gateway."""
        self.foreign = Foreigners()
        self._joined: asyncio.Future[None] = self._loop.create_future()
        self._gone = asyncio.Event()
        self._fell_out = False
        """Our id is another's, and we have left."""
        self._leaving: asyncio.Task[None] | None = None
        self._refused = ""
        self._refusals: dict[str, Refusal] = {}
        self._contacts: tuple[str, ...] = ()
        self.id: ProcessId | None = None
        self.inc = 0
        self.names: list[str] = []
        """By id; those that are not there have a number."""
        self.peers: dict[ProcessId, Peer] = {}
        self.follows: tuple[str, ...] = ()
        """The patterns that this observer follows. Call `offers_changed` when they change."""
        self._followed: dict[tuple[ProcessId, int], list[str]] = {}
        self._shared: set[ProcessId] = set()
        """Members that we were told to share data with."""
        self._connects_all = False
        self._earlier: set[int] | None = None
        self.list_endpoints: Callable[[], Iterable[EndpointData]] = tuple
        """Returns what we write and read. Call `offers_changed` when that changes."""
        self.is_in_use: Callable[[ProcessId], bool] = lambda member: False
        """Whether a member's connection carries a matched topic."""
        self.on_goodbye: Callable[[ProcessId], None] = lambda member: None
        """Called before `lost` for a member that left cleanly."""
        self._endpoints: tuple[EndpointData, ...] = ()
        self._offers = Offers(())
        self._concern = Concern(self._offers)
        self._stale = False
        """Whether the three above are out of date."""
        self._announce_at = 0.0
        self._summaries: dict[ProcessId, Summary] = {}
        self._readers: dict[ProcessId, AnnouncedReaders] = {}
        self._parting: dict[ProcessId, asyncio.TimerHandle] = {}
        self._news = asyncio.Event()
        self._address: str | None = None
        self._timer: asyncio.TimerHandle | None = None
        self.malformed = 0
        """MAPs that could not be read."""
        self._kinds = Kinds(
            f"in domain {settings.domain!r} {name!r}",
            interest_only=settings.interest_only,
            incarnations=self._incarnations,
            wrong=self._fall_out,
        )

    # -- life -------------------------------------------------------------------------------

    async def open(self, *, wait_for_peers: bool = False) -> None:
        """Join the domain; `id` is set then.  Raises TimeoutError, LocalProtocolError, OSError."""
        settings = self._settings
        self._connects_all = wait_for_peers and not settings.interest_only
        bootstrap = None if settings.bootstrap is None else await resolved(settings.bootstrap)
        seeds = tuple([await resolved(each) for each in settings.seeds])
        contacts = self._contacts = seeds if bootstrap is None else (bootstrap,)
        transport = await DiscoveryTransport.open(
            settings.listen,
            # A reused port must not merge the local domains of different users or directories.
            domain=settings.domain if self._local is None else self._local.name,
            credentials=settings.credentials,
            advertise=settings.advertise,
            insecure=settings.insecure,
            named=self._own_host,
        )
        transport.on_refused = self._refused_by
        try:
            if (
                contacts
                and is_loopback(split_address(settings.listen)[0])
                and not any(is_bindable(split_address(each)[0]) for each in contacts)
            ):
                raise LocalProtocolError(
                    f"{contacts[0]} is on another host and cannot be reached from "
                    f"{settings.listen}; give --listen (listen= in Python) an address of this host "
                    "on that network"
                )
            if settings.gateway:
                self.backbones = await Backbones.open(settings.gateway, settings.discovery)
            if settings.mdns:
                from orderwire.aio.discovery.mdns import MdnsSeeds  # zeroconf is slow to import

                self._mdns = MdnsSeeds(settings.domain, transport.address, transport.source)
                await self._mdns.open()
                seeds = self._mdns.seeds
            host = self._begin(transport, bootstrap, seeds)
        except BaseException:
            await self._deregister()
            if self.backbones is not None:
                await self.backbones.close()
            await transport.close()
            raise
        try:
            if settings.rendezvous is not None:
                servers = []
                for each in settings.rendezvous.split(","):
                    with suppress(OSError):  # the name of a host that is down may be unknown
                        servers.append(await resolved(each))
                await transport.attach(servers, members=True, now=True)
            else:
                await transport.attach(contacts, members=bootstrap is None)
            if self._registry is not None:
                await self._registry.open()
            host.submit(Start(map=self._own_map()))
            async with asyncio.timeout(settings.join_s):
                await self._joined
                assert self._core is not None
                if seeds:
                    await settle_id(self._core)
                    if error := self._refusal():  # it came after we had started alone
                        raise error
            if not settings.observer:
                await self.await_announcements()
        except JoinRefusedError:
            await self._abandon()
            raise
        except TimeoutError:
            await self._abandon()
            where = settings.bootstrap or settings.zookeeper or ", ".join(settings.seeds)
            where = where or str(self._local or "mDNS")
            if self._registry is not None and self._registry.trouble is not None:
                self._refused = self._registry.trouble
            taken = [each.failure for each in transport.rendezvous if each.failure]
            why = self._refused or next(iter(taken), transport.last_failure) or "no response"
            raise TimeoutError(
                f"{self._name!r} has not joined domain {settings.domain!r} through {where} within"
                f" {settings.join_s} s: {why}"
            ) from None
        except BaseException:
            await self._abandon()
            raise
        core = self._core
        assert core is not None
        assert core.id is not None
        self.id = ProcessId(core.id)
        self.inc = core.roster.inc

    async def _own_host(self) -> str:
        """Return the host by which a member on a wildcard is known: that towards its domain."""
        zookeepers = (self._settings.zookeeper or "").partition("/")[0]
        servers = self._contacts or (zookeepers.split(",") if zookeepers else [MDNS_GROUP])
        hosts = [await interface_to(each) for each in servers]
        return min(hosts, key=is_loopback)

    def _refused_by(self, contact: str, refusal: Refusal) -> None:
        """End the wait to join if retrying is pointless. A seed may start the domain alone."""
        is_free_port = not split_address(self._settings.listen)[1]
        if refusal.reason is Reason.PERMANENT or (refusal.reason is Reason.IN_USE and is_free_port):
            self._refusals[contact] = refusal
        if not self._joined.done() and (error := self._refusal()):
            self._joined.set_exception(error)

    def _refusal(self) -> JoinRefusedError | None:
        problem = f"{self._name!r} cannot join domain {self._settings.domain!r}"
        for contact, refusal in self._refusals.items():
            if refusal.reason is Reason.IN_USE:
                return AddressInUseError(f"{problem} through {contact}: {refusal}")
            if self._refusals.keys() == set(self._contacts):
                return JoinRefusedError(f"{problem} through {contact}: {refusal}")
        return None

    def _begin(
        self, transport: DiscoveryTransport, bootstrap: str | None, seeds: tuple[str, ...]
    ) -> DiscoveryHost[Command, Any]:
        """Put a core on this transport.  Raises LocalProtocolError."""
        settings = self._settings
        chance = Random(self._guid)
        entrance = self._entrance(transport.address, bootstrap, seeds, chance)
        member = transport.address, entrance, settings.discovery, chance
        node: FdpNode | InterestNode
        if settings.interest_only:
            node = InterestNode(*member, matches=means)
            core = self._core = node.fdp
        else:
            node = core = self._core = FdpNode(*member, CompactMaps(UNFOLDED_BYTES_MAX))
        self.foreign.call_from(transport.source)
        if settings.zookeeper is not None:
            from orderwire.aio.discovery.zookeeper import ZookeeperBootstrap  # kazoo takes a while

            self._registry = ZookeeperBootstrap(
                settings.zookeeper,
                settings.domain,
                transport.address,
                self._submit,
                id_space=settings.group_size,
                wish=settings.wish,
                access=settings.zookeeper_access,
            )
        elif self._local is not None:
            self._registry = LocalRegistry(
                self._local,
                transport.address,
                self._submit,
                id_space=settings.group_size,
                wish=settings.wish,
            )
        host: DiscoveryHost[Command, Any]
        if self.backbones is not None:
            way = entrance_text(bootstrap, seeds, settings.zookeeper)
            gateway = self.backbones.gateway(settings.domain, way, core, means)
            host = self.backbones.host(gateway, transport, self._tell)
        else:
            host = DiscoveryHost(
                node,
                transport,
                self._tell,
                unreachable=lambda address: Unreachable(address=address),
            )
        self._host = host
        if self._traced:
            host.record = self._recorder = DiscoveryRecorder(core, host.now)
        return host

    def _entrance(
        self, address: str, bootstrap: str | None, seeds: tuple[str, ...], chance: Random
    ) -> IdSource:
        settings = self._settings
        if bootstrap is not None:
            return ServerIdSource(
                self._guid, address, bootstrap, settings.discovery, wish=settings.wish
            )
        if settings.zookeeper is not None or settings.is_local:
            return ExternalIdSource()
        entrance = SeedIdSource(
            self._guid,
            address,
            seeds,
            settings.discovery,
            chance,
            started_ms=time.time_ns() // 1_000_000,
            id_space=settings.group_size,
        )
        if self._mdns is not None:
            self._mdns.on_change = lambda found: setattr(entrance, "seeds", found)
        return entrance

    async def _deregister(self) -> None:
        for service in (self._registry, self._mdns):
            if service is not None:
                await service.close()

    def _be_still(self) -> None:
        """Do nothing more of our own accord."""
        self.foreign.close()
        self._kinds.close()
        for timer in (self._timer, *self._parting.values()):
            if timer is not None:
                timer.cancel()

    async def _abandon(self) -> None:
        """Close without a goodbye."""
        self._be_still()
        await self._deregister()
        assert self._host is not None
        await self._host.close()

    async def close(self) -> None:
        """Say goodbye and close."""
        self._be_still()
        host = self._host
        if host is None:
            return
        await self._deregister()  # first, so that newcomers do not hear of us
        if self._recorder is not None:
            self._recorder.leaving(host.now)
        try:
            host.submit(End())
            async with asyncio.timeout(self._settings.discovery.leave_ns / NS_PER_S + 1):
                await self._gone.wait()
        except (TimeoutError, LocalProtocolError):
            _LOG.debug("%s left without an acknowledgement", self._name)
        await host.close()
        if self._journal is not None:
            self._journal.close(host.now)

    def trace(self, run: str, sink: "Sink", clock: GroupClock, *, timer_slack_ns: int) -> None:
        """Record in this sink what has happened and will happen, as the run `RUN/discovery`."""
        host, core, recorder = self._host, self._core, self._recorder
        assert host is not None
        assert core is not None
        assert recorder is not None
        assert self.id is not None
        settings = run_settings(
            self._settings.discovery,
            members=core.roster.id_space,
            one_machine=self.on_one_machine,
            timer_slack_ns=timer_slack_ns,
        )
        ahead_ns = clock.now() - monotonic_now()
        self._journal = DiscoveryJournal(run, sink, settings, ahead_ns, recorder)
        self._journal.begin(self.id, recorder.began)
        self._journal.flush()

    def trace_gone(self, member: ProcessId) -> None:
        """Record that this member was killed: it cannot say so itself."""
        if self._journal is not None:
            assert self._host is not None
            self._journal.gone(self._host.now, member)

    def flush_trace(self) -> None:
        """Hand the events that wait to the sink."""
        if self._journal is not None:
            self._journal.flush()

    @property
    def listens(self) -> str:
        """Where others reach this member's discovery."""
        assert self._host is not None
        return self._host.address

    def counters(self, data_strangers: int) -> DiscoveryCounters:
        """Return what was counted so far."""
        assert self._host is not None
        hosts = self._host.hosts
        faults, refusals = Counter[Fault](), Counter[str]()
        for each in hosts:
            faults.update(each.transport.faults)
            refusals.update(each.transport.refusals)
        malformed = self.malformed + self.foreign.malformed
        malformed += 0 if self._registry is None else self._registry.malformed
        malformed += 0 if self.backbones is None else self.backbones.malformed
        return DiscoveryCounters(
            sent=sum(each.posted.total() for each in hosts),
            received=sum(each.received.total() for each in hosts),
            unsent=sum(each.transport.dropped.total() for each in hosts),
            malformed=sum(each.malformed.total() for each in hosts) + malformed,
            refused={str(fault): count for fault, count in faults.items()},
            refused_hosts=dict(refusals),
            dropped={} if self._core is None else self._core.dropped,
            data_strangers=data_strangers,
        )

    @property
    def on_one_machine(self) -> bool:
        """Whether only members of this machine can be reached."""
        assert self._host is not None
        is_shared = any(each.is_alias for each in self._host.transport.rendezvous)
        return is_loopback(split_address(self.listens)[0]) and not is_shared

    @property
    def endpoints(self) -> tuple[EndpointData, ...]:
        """What we write and read."""
        self._update_offers()
        return self._endpoints

    @property
    def offers(self) -> Offers:
        """The topics that we write and read."""
        self._update_offers()
        return self._offers

    @property
    def present(self) -> dict[ProcessId, str]:
        """Names of the members that are there, by id."""
        assert self.id is not None
        there = {self.id: self._name} | {at: peer.name for at, peer in self.peers.items()}
        return dict(sorted(there.items()))

    @property
    def followed(self) -> list[str]:
        """The patterns that observers follow."""
        return [pattern for patterns in self._followed.values() for pattern in patterns]

    @property
    def group(self) -> str:
        """What must be the same at all members."""
        return self._settings.domain

    def address_of(self, member: ProcessId) -> Address:
        """Return where our data sockets are to be: on the host that discovery calls from."""
        assert member == self.id, f"{member} is another member"
        assert self._host is not None
        return self._host.transport.source, self._settings.data_port

    # -- what we offer ----------------------------------------------------------------------

    def tell_address(self, address: Address) -> None:
        """Say at which port our data sockets are: the others may connect from now on."""
        self._address = join_address(split_address(self.listens)[0], address[1])
        self._consider_all()

    def offer_tunnels(self, endpoint: Endpoint) -> None:
        """Let the data connections that fail directly pass through a rendezvous server."""
        assert self._host is not None
        transport, connections = self._host.transport, endpoint.connections
        if transport.rendezvous:
            accept = self._loop.connect_accepted_socket
            transport.on_tunnel = partial(accept, partial(connections.protocol, None, True))
            connections.dialler.open_tunnel = lambda member: transport.open_tunnel(
                self.peers[member].listens
            )

    def ticket_for(self, peer: Peer) -> bytes:
        """Return what both members present in their data handshake, from whichever address."""
        guids = " ".join(sorted((self._guid, peer.known.participant.guid)))
        return hashlib.sha256(guids.encode()).digest()[:TOKEN_BYTES]

    def connect_to_all(self) -> None:
        """Connect to every member from now on, also to those that share no topic."""
        self._connects_all = True
        self._consider_all()

    def _consider_all(self) -> None:
        self.offers_changed()
        for peer in list(self.peers.values()):
            self._consider(peer)

    async def await_announcements(self) -> None:
        """Wait, the first time, until the members that are already running are known."""
        assert self._core is not None
        if self._earlier is None:
            self._earlier = set(self._core.roster.ring)
            await await_announcements(self._core, self._news)

    def connection_failures(self) -> list[str]:
        """Describe why other participants may be missing."""
        return [] if self._host is None else self._host.transport.connection_failures()

    def awaited(self) -> set[ProcessId]:
        """Return the members that were running when this one joined, and that it connects to."""
        assert self._core is not None
        return self._shared.intersection(self._earlier or (), self._core.roster.ring)

    def offer(self, endpoints: Iterable[EndpointData]) -> None:
        """Announce this fixed list of endpoints, in place of `list_endpoints`."""
        self.list_endpoints = list(endpoints).copy
        self.offers_changed()

    def offers_changed(self) -> None:
        """Announce our endpoints soon, together with the changes that follow until then."""
        self._stale = True
        if self._timer is None:
            self._timer = self._loop.call_at(self._announce_at, self._announce)

    def _update_offers(self) -> None:
        if self._stale:
            self._stale = False
            self._endpoints = tuple(self.list_endpoints())
            self._offers = Offers(self._endpoints)
            self._concern = Concern(self._offers)
            self.foreign.offer(self._offers)

    def _own_map(self) -> bytes:
        addresses = () if self._address is None else ((DATA, self._address),)
        properties = ((GATEWAY_PROPERTY, "willing"),) if self._settings.gateway else ()
        connect = (CONNECT_ALL,) if self._connects_all else ()
        follows = ((FOLLOWS, pattern) for pattern in self.follows)
        role = (OBSERVER, *follows) if self._settings.observer else ()
        orders = (orders_property(self._endpoints),) if self._settings.interest_only else ()
        data = ParticipantData(
            self._guid, self._name, addresses, connect + properties + role + orders
        )
        return encode_map(Map.of(data, self._endpoints))

    def _announce(self) -> None:
        """Broadcast our MAP, and read again what matters to it in those of the others."""
        self._timer = None
        if self._host is None or self._gone.is_set() or self._fell_out:
            return
        began = time.thread_time()
        self._update_offers()
        self._host.submit(Change(map=self._own_map()))
        if self._recorder is not None:
            self._recorder.changed(self._host.now)
        for peer in list(self.peers.values()):
            if peer.record is not None and peer.address is not None and self._endpoints:
                self._learn(peer.id, peer.inc, peer.listens, peer.record)
            else:
                self._consider(peer)
        pause_s = max(CHANGE_PAUSE_S, LOOK_PAUSES * (time.thread_time() - began))
        self._announce_at = self._loop.time() + pause_s

    # -- what the others offer --------------------------------------------------------------

    def _tell(self, indication: object) -> None:
        self._news.set()
        if self._recorder is not None:
            assert self._host is not None
            self._record(self._recorder, indication, self._host.now)
        if isinstance(indication, Joined):
            self._adopted(indication)
        elif isinstance(indication, Learnt):
            self._learn(indication.id, indication.inc, indication.addr, indication.map)
        elif isinstance(indication, Listed):
            self._list(indication)
        elif isinstance(indication, Unreadable):
            self._unreadable(indication.id, indication.inc, indication.map)
        elif isinstance(indication, Ended):
            peer = self.peers.get(ProcessId(indication.id))
            if indication.left and peer is not None and peer.inc == indication.inc:
                self.on_goodbye(peer.id)
            self._forget(ProcessId(indication.id), indication.inc)
        elif isinstance(indication, IdWanted):
            assert self._registry is not None
            self._registry.wanted(indication)
        elif isinstance(indication, Refused):
            self._was_refused(indication)
        elif isinstance(indication, Gone):
            self._gone.set()
        elif isinstance(indication, ForeignChanged):
            self.foreign.tell(None, indication.entries)
        elif self.backbones is not None:
            self.backbones.note(indication)

    def _record(self, recorder: DiscoveryRecorder, indication: object, now: int) -> None:
        if isinstance(indication, Learnt | Listed) and is_observer(
            indication.map if isinstance(indication, Learnt) else indication.summary
        ):
            return  # it has no trace, which would leave the audit incomplete
        if isinstance(indication, Joined) and self._journal is not None:
            self._journal.begin(indication.id, now)  # it has lost its id: another participant
        if isinstance(indication, ForeignChanged):
            recorder.changed(now)  # they are a part of our MAP
        elif isinstance(indication, Listed):
            recorder.learnt(now, indication.id, indication.inc, indication.ver)
        elif not (self._settings.interest_only and isinstance(indication, Learnt)):
            recorder.told(now, indication)  # details are no MAP's version

    def _was_refused(self, refused: Refused) -> None:
        """Keep why, and say it when joining takes long for that."""
        before = self._refused
        self._refused = (
            "the bootstrap server is checking which ids are in use "
            "(--first skips this for a new domain)"
            if refused.recovering
            else f"the domain is full: all {refused.limit} ids are in use"
        )
        if self._refused != before:
            _LOG.warning(
                "%s is waiting for an id in domain %r: %s; retrying in %.1f s",
                self._name,
                self._settings.domain,
                self._refused,
                refused.retry_ms / 1_000,
            )

    def _submit(self, command: Granted | Meet) -> None:
        assert self._host is not None
        self._host.submit(command)

    def _adopted(self, joined: Joined) -> None:
        assert self._core is not None
        if self.id is not None:  # our data streams are known by an id that is another's
            self._fall_out(
                f"another participant has taken the id {self.id} of {self._name!r} in domain "
                f"{self._settings.domain!r}; create a new participant"
            )
            return
        size = self._core.roster.id_space
        if size > GROUP_SIZE_MAX:
            if not self._joined.done():
                self._joined.set_exception(
                    LocalProtocolError(
                        f"domain {self._settings.domain!r} has {size} ids; groups have at most"
                        f" {GROUP_SIZE_MAX} members: start its server with --id-space"
                    )
                )
            return
        self.names = [f"#{each}" for each in range(size)]
        for identity, peer in self.peers.items():  # Known before we lost an id that was drawn.
            self.names[identity] = peer.name
        self.names[joined.id] = self._name
        if not self._joined.done():
            self._joined.set_result(None)

    def _fall_out(self, why: str) -> None:
        """Leave, since we cannot take part any more."""
        if self._fell_out:
            return
        self._fell_out = True
        self._failed(why)
        assert self._host is not None
        self._host.submit(End())
        if self._registry is not None:
            self._leaving = self._loop.create_task(self._registry.close())

    def _learn(self, identity: int, inc: int, listens: str, record: MapRecord) -> None:
        try:
            self._take(
                read_peer(
                    ProcessId(identity), inc, record, listens, self._settings.domain, self._concern
                )
            )
        except (RemoteProtocolError, LocalProtocolError) as error:
            _LOG.debug("invalid announcement (MAP) from %s at %s: %s", identity, listens, error)
            self._unreadable(identity, inc, record)

    def _list(self, listed: Listed) -> None:
        """Take a summary: its endpoints are told when some match."""
        before = self.peers.get(ProcessId(listed.id))
        self._summaries[ProcessId(listed.id)] = listed.summary
        known = before.map.endpoints if before is not None and before.inc == listed.inc else ()
        try:
            self._take(read_summary(listed, known, self._settings.domain))
        except RemoteProtocolError as error:
            self.malformed += 1
            _LOG.warning("invalid summary from %s at %s: %s", listed.id, listed.addr, error)

    def _take(self, peer: Peer) -> None:
        """Know this member."""
        before = self.peers.get(peer.id)
        if OBSERVER in (properties := peer.known.participant.properties):
            if before is not None:
                self._forget(peer.id, before.inc)
            self._followed[peer.id, peer.inc] = [v for name, v in properties if name == FOLLOWS]
            return
        if before is not None and (
            before.name != peer.name or (before.inc, before.address) != (peer.inc, peer.address)
        ):
            self._part(peer.id)
        self.peers[peer.id] = peer
        self.names[peer.id] = peer.name
        self.foreign.tell(peer.id, peer.known.foreign)
        self._consider(peer)

    def readers_of(self, peer: Peer) -> AnnouncedReaders:
        """Return a member's readers, also those of topics that we have only just begun to write."""
        announced = self._summaries.get(peer.id) or peer.record
        assert announced is not None
        readers = self._readers.get(peer.id)
        if readers is None or readers.announced is not announced:
            readers = self._readers[peer.id] = AnnouncedReaders(announced)
        return readers

    def share(self, peer: Peer) -> None:
        """Connect to a member that has a data address."""
        if peer.id not in self._shared:
            self._shared.add(peer.id)
            self._found(peer)

    def reconnect(self, member: ProcessId) -> None:
        """Drop the messages queued for a member and start connecting again."""
        self._part(member)
        if member in self.peers:
            self._consider(self.peers[member])

    def _unreadable(self, identity: int, inc: int, record: MapRecord) -> None:
        """Count a MAP that could not be read."""
        if is_observer(record):  # it adopts the domain's kind
            return
        self.malformed += 1
        if not self._kinds.met(identity, inc, record):
            _LOG.warning("the announcement (MAP) of %s is malformed", identity)

    def _incarnations(self) -> list[int]:
        """Return ours and those of the members that we can read."""
        assert self._core is not None
        own = 1 << 64 if self._settings.observer else self._core.roster.inc  # never the oldest
        return [own, *(peer.inc for peer in self.peers.values())]

    def _consider(self, peer: Peer) -> None:
        """Share data with this member, or no longer."""
        if peer.address is None or self._address is None:
            self._part(peer.id)
        elif self._is_wanted(peer):
            self.share(peer)
        elif peer.id in self._shared and peer.id not in self._parting:
            self._parting[peer.id] = self._loop.call_later(PART_S, self._part_if_unused, peer.id)

    def _is_wanted(self, peer: Peer) -> bool:
        always = self._connects_all or CONNECT_ALL in peer.known.participant.properties
        return always or peer.offers.meets(self._offers)

    def _part_if_unused(self, member: ProcessId) -> None:
        del self._parting[member]
        peer = self.peers[member]
        if self._timer is not None or self._is_wanted(peer) or self.is_in_use(member):
            self._consider(peer)
        else:
            self._part(member)

    def _forget(self, identity: ProcessId, inc: int) -> None:
        self._kinds.gone(identity, inc)
        self._followed.pop((identity, inc), None)
        peer = self.peers.get(identity)
        if peer is not None and peer.inc == inc:
            del self.peers[identity]
            self._summaries.pop(identity, None)
            self._readers.pop(identity, None)
            self.foreign.tell(identity, ())
            self._part(identity)

    def _part(self, identity: ProcessId) -> None:
        if (timer := self._parting.pop(identity, None)) is not None:
            timer.cancel()
        if identity in self._shared:
            self._shared.discard(identity)
            self._lost(identity)
