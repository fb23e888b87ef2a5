"""Dynamic membership: a participant's id, peers and their endpoints come from discovery.

A member's id in the group is its id in the discovery domain, so the id space bounds the group. Its
MAP lists its data address, writers and readers. Two members connect when one reads what the other
writes, and agree on topic numbers over that connection. Decision 0018.
"""

import asyncio
import hashlib
import logging
import time
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from random import Random
from typing import TYPE_CHECKING, Any

from orderwire.base import GROUP_SIZE_MAX, NS_PER_S, LocalProtocolError, ProcessId
from orderwire.messaging.discovery import announcer
from orderwire.messaging.discovery.backbone import Backbones
from orderwire.messaging.discovery.connector import Connector
from orderwire.messaging.discovery.core.commands import (
    Change,
    Command,
    End,
    Ended,
    Gone,
    Granted,
    IdWanted,
    Joined,
    JoinRefused,
    Learnt,
    Meet,
    Start,
    Unreachable,
)
from orderwire.messaging.discovery.core.entrance import (
    ExternalIdSource,
    IdSource,
    SeedIdSource,
    ServerIdSource,
)
from orderwire.messaging.discovery.core.fdp import FdpNode
from orderwire.messaging.discovery.core.gateway import ForeignChanged
from orderwire.messaging.discovery.core.interest import InterestNode, Listed, Unreadable
from orderwire.messaging.discovery.core.map_codec import CompactMaps
from orderwire.messaging.discovery.core.maps import EndpointData
from orderwire.messaging.discovery.core.messages import Note, encode, encode_plain
from orderwire.messaging.discovery.domain_settings import GROUP_SIZE, DomainSettings
from orderwire.messaging.discovery.expiries import Expiries
from orderwire.messaging.discovery.kinds import Kinds
from orderwire.messaging.discovery.locating import MDNS_GROUP
from orderwire.messaging.discovery.peer_table import PeerTable
from orderwire.messaging.discovery.peers import (
    Offers,
    Peer,
    entrance_text,
    is_observer,
    is_responder,
    means,
)
from orderwire.messaging.discovery.refusals import (
    JoinRefusals,
    JoinRefusedError,
)
from orderwire.messaging.discovery.settling import await_announcements, settle_id
from orderwire.messaging.discovery.sockets.faults import LinkFault, LinkRefusal
from orderwire.messaging.discovery.sockets.host import DiscoveryHost, monotonic_now
from orderwire.messaging.discovery.sockets.local import LocalRegistry, registry_path
from orderwire.messaging.discovery.sockets.transport import DiscoveryTransport
from orderwire.messaging.discovery.trace import DiscoveryJournal, DiscoveryRecorder, run_settings
from orderwire.messaging.samples import DiscoveryCounters
from orderwire.messaging.transport.endpoint import Endpoint
from orderwire.messaging.transport.stream import TOKEN_BYTES
from orderwire.net.addresses import (
    interface_to,
    is_bindable,
    is_loopback,
    join_address,
    resolved,
    split_address,
)
from orderwire.net.clock import GroupClock
from orderwire.net.connecting import attach_accepted
from orderwire.net.datagram import Address

if TYPE_CHECKING:
    from orderwire.messaging.discovery.sockets.mdns import MdnsSeeds
    from orderwire.messaging.discovery.sockets.zookeeper import ZookeeperBootstrap
    from orderwire.trace.sinks import Sink

_LOG = logging.getLogger(__name__)

UNFOLDED_BYTES_MAX = 16 << 10
"""Peers' MAPs below this size keep their deltas, which saves re-encoding them."""


class Discovering:
    """Joins a discovery domain, runs its protocol and leaves it.

    `found(peer)` is called when a peer needs a data connection, and `lost(id)` when it has gone or
    no longer needs one; a peer that moves causes both. `failed(why)` is called if another
    participant takes our id, or if the domain differs in `interest_only`.

    States and transitions:

    - *Joining*, until `open` has an id and the running members' announcements, or fails.
    - *Joined*: it knows its peers, but opens no data connections before `tell_address`.
    - *Member* (`is_member`): it announces its data address, and connects to the peers that it
      needs.
    - *Leaving*, after `close` or once it `_has_failed`.
    - *Gone* (`_gone` is set), when the core has finished leaving.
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
        """Prepare to join a discovery domain.

        With `traced`, events are buffered until `trace` supplies a sink.
        """
        self._name = name
        self._settings = settings
        self._failed = failed
        self._traced = traced
        self._recorder: DiscoveryRecorder | None = None
        self._journal: DiscoveryJournal | None = None
        self._loop = asyncio.get_running_loop()
        self._host: DiscoveryHost[Command, Any] | None = None
        self._core: FdpNode | None = None
        self._registry: ZookeeperBootstrap | LocalRegistry | None = None
        """Grants the id, unless a bootstrap server or seeds do."""
        self._mdns: MdnsSeeds | None = None
        self._registry_path = registry_path(settings.domain) if settings.is_local else None
        self.backbones: Backbones | None = None
        """Set if this member is a gateway candidate."""
        self._refusals = JoinRefusals(name, settings.domain)
        self._joined: asyncio.Future[None] = self._loop.create_future()
        self._gone = asyncio.Event()
        self._has_failed = False
        """`failed` has been called and the member is leaving; it announces nothing more."""
        self._leaving: asyncio.Task[None] | None = None
        """Closes the registry after a failure."""
        self.id: ProcessId | None = None
        """None until `open` returns. Data streams depend on it, so only `LateJoin` changes it."""
        self.inc = 0
        """The incarnation number under which this member has joined; 0 before that."""
        self._has_awaited_announcements = False
        self._updated = asyncio.Event()
        """Set by each indication of the core."""
        self.follows: tuple[str, ...] = ()
        """The patterns that this observer follows. Call `offers_changed` when they change."""
        self.list_endpoints: Callable[[], Iterable[EndpointData]] = tuple
        """Returns the local writers and readers. Call `offers_changed` when they change."""
        self.is_in_use: Callable[[ProcessId], bool] = lambda member: False
        """Whether a member's connection carries a matched topic."""
        self.on_goodbye: Callable[[ProcessId], None] = lambda member: None
        """Called before `lost` for a member that left cleanly."""
        self.on_ready: Callable[[], None] = lambda: None
        """Called when `is_member` has become true."""
        self.on_note: Callable[[Note], None] | None = None
        """Takes what a peer has passed to its `send_note`. It may raise RemoteProtocolError."""
        self.peers: dict[ProcessId, Peer] = {}
        self._announcer = announcer.Announcer(self._announce)
        self._announced = b""
        """The MAP of the last `Change`; empty before the first."""
        self._matched = self._announcer.offers
        """The local offers with which the peers' announcements were last matched."""
        self.connector = Connector(
            name, self.peers, self._announcer, found, lost, lambda member: self.is_in_use(member)
        )
        kinds = Kinds(
            f"in domain {settings.domain!r} {name!r}",
            interest_only=settings.interest_only,
            incarnations=self._incarnations,
            wrong=self._fail,
        )
        self.table = PeerTable(settings.domain, self.peers, self._announcer, self.connector, kinds)
        self.expiries = Expiries(settings.discovery, self.table.remove)
        self.foreign = self.table.foreign
        self.names = self.table.names
        """Member names by id, `#id` if never seen. Shared with the table: modify it in place."""

    # -- lifecycle -------------------------------------------------------------------------

    async def open(self) -> None:
        """Join the domain and set `id`. Raises TimeoutError, LocalProtocolError or OSError."""
        settings = self._settings
        bootstrap = None if settings.bootstrap is None else await resolved(settings.bootstrap)
        seeds = tuple([await resolved(each) for each in settings.seeds])
        contacts = self._refusals.contacts = seeds if bootstrap is None else (bootstrap,)
        transport = await DiscoveryTransport.open(
            settings.listen,
            # A reused port must not merge the local domains of different users or directories.
            domain=settings.domain if self._registry_path is None else self._registry_path.name,
            credentials=settings.credentials,
            advertise=settings.advertise,
            insecure=settings.insecure,
            named=self._advertised_host,
        )
        transport.on_refused = self._on_refused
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
                from orderwire.messaging.discovery.sockets.mdns import (
                    MdnsSeeds,  # zeroconf is slow to import
                )

                self._mdns = MdnsSeeds(settings.domain, transport.address, transport.source)
                await self._mdns.open()
                seeds = self._mdns.seeds
            host = self._create_host(transport, bootstrap, seeds)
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
            host.submit(Start(map=self._announcer.encode(self._name, settings, self.follows)))
            async with asyncio.timeout(settings.join_s):
                await self._joined
                assert self._core is not None
                if seeds:
                    await settle_id(self._core)
                    if error := self._refusals.error():  # it arrived after we had started alone
                        raise error
            if not settings.observer:
                await self.await_announcements()
        except JoinRefusedError:
            await self._abort()
            raise
        except TimeoutError:
            await self._abort()
            where = settings.bootstrap or settings.zookeeper or ", ".join(settings.seeds)
            where = where or str(self._registry_path or "mDNS")
            if self._registry is not None and self._registry.trouble is not None:
                self._refusals.temporary = self._registry.trouble
            taken = [each.failure for each in transport.rendezvous if each.failure]
            why = self._refusals.temporary or next(iter(taken), transport.last_failure)
            raise TimeoutError(
                f"{self._name!r} has not joined domain {settings.domain!r} through {where} within"
                f" {settings.join_s} s: {why or 'no response'}"
            ) from None
        except BaseException:
            await self._abort()
            raise
        core = self._core
        assert core is not None
        assert core.id is not None
        self.id = ProcessId(core.id)
        self.inc = core.roster.inc

    async def _advertised_host(self) -> str:
        """Return the host to advertise when listening on a wildcard: that facing the domain."""
        zookeepers = (self._settings.zookeeper or "").partition("/")[0]
        servers = self._refusals.contacts or (zookeepers.split(",") if zookeepers else [MDNS_GROUP])
        hosts = [await interface_to(each) for each in servers]
        return min(hosts, key=is_loopback)

    def _on_refused(self, contact: str, refusal: LinkRefusal) -> None:
        """End the wait to join if retrying is pointless. A seed may start the domain alone."""
        any_port = not split_address(self._settings.listen)[1]
        self._refusals.on_handshake(contact, refusal, any_port=any_port)
        if not self._joined.done() and (error := self._refusals.error()):
            self._joined.set_exception(error)

    def _create_host(
        self, transport: DiscoveryTransport, bootstrap: str | None, seeds: tuple[str, ...]
    ) -> DiscoveryHost[Command, Any]:
        """Create the protocol core and its driver. Raises LocalProtocolError."""
        settings = self._settings
        rng = Random(self._announcer.guid)
        id_source = self._id_source(transport.address, bootstrap, seeds, rng)
        member = transport.address, id_source, settings.discovery, rng
        node: FdpNode | InterestNode
        if settings.interest_only:
            node = InterestNode(*member, matches=means)
            core = self._core = node.fdp
        else:
            node = core = self._core = FdpNode(*member, CompactMaps(UNFOLDED_BYTES_MAX))
        self.foreign.call_from(transport.source)
        if settings.zookeeper is not None:
            from orderwire.messaging.discovery.sockets.zookeeper import (
                ZookeeperBootstrap,  # kazoo loads slowly
            )

            self._registry = ZookeeperBootstrap(
                settings.zookeeper,
                settings.domain,
                transport.address,
                self._submit,
                id_space=GROUP_SIZE,
                wish=settings.wish,
                access=settings.zookeeper_access,
            )
        elif self._registry_path is not None:
            self._registry = LocalRegistry(
                self._registry_path,
                transport.address,
                self._submit,
                id_space=GROUP_SIZE,
                wish=settings.wish,
                domain=settings.domain,
                known=core.roster.ring,
            )
        host: DiscoveryHost[Command, Any]
        if self.backbones is not None:
            entrance = entrance_text(bootstrap, seeds, settings.zookeeper)
            gateway = self.backbones.gateway(settings.domain, entrance, core, means)
            host = self.backbones.host(gateway, transport, self._on_indication)
        else:
            host = DiscoveryHost(
                node,
                transport,
                self._on_indication,
                unreachable=lambda address: Unreachable(address=address),
                encode=encode_plain if is_loopback(transport.source) else encode,
            )
        self._host = host
        host.on_note = self._on_note
        if self._traced:
            host.record = self._recorder = DiscoveryRecorder(core, host.now)
        return host

    def _id_source(
        self, address: str, bootstrap: str | None, seeds: tuple[str, ...], rng: Random
    ) -> IdSource:
        settings = self._settings
        if bootstrap is not None:
            return ServerIdSource(
                self._announcer.guid, address, bootstrap, settings.discovery, wish=settings.wish
            )
        if settings.zookeeper is not None or settings.is_local:
            return ExternalIdSource()
        id_source = SeedIdSource(
            self._announcer.guid,
            address,
            seeds,
            settings.discovery,
            rng,
            started_ms=time.time_ns() // 1_000_000,
            id_space=GROUP_SIZE,
        )
        if self._mdns is not None:
            self._mdns.on_change = lambda found: setattr(id_source, "seeds", found)
        return id_source

    async def _deregister(self) -> None:
        for service in (self._registry, self._mdns):
            if service is not None:
                await service.close()

    def _stop_timers(self) -> None:
        self.foreign.close()
        self.expiries.close()
        self.table.kinds.close()
        for timer in (self._announcer.timer, *self.connector.lingering.values()):
            if timer is not None:
                timer.cancel()

    async def _abort(self) -> None:
        """Close without sending LEAVE."""
        self._stop_timers()
        await self._deregister()
        assert self._host is not None
        await self._host.close()

    async def close(self) -> None:
        """Send LEAVE, wait for its acknowledgements and close."""
        self._stop_timers()
        host = self._host
        if host is None:
            return
        await self._deregister()  # first, so that joiners do not find us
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
        """Write buffered and future events to this sink, as the run `RUN/discovery`."""
        host = self._host
        core = self._core
        recorder = self._recorder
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
        """Record that a member was killed, which it cannot record itself."""
        if self._journal is not None:
            assert self._host is not None
            self._journal.gone(self._host.now, member)

    def flush_trace(self) -> None:
        """Write pending events to the sink."""
        if self._journal is not None:
            self._journal.flush()

    @property
    def listens(self) -> str:
        """The advertised discovery address."""
        assert self._host is not None
        return self._host.address

    def counters(self, data_strangers: int) -> DiscoveryCounters:
        """Return the traffic and error counters, including those of backbones."""
        assert self._host is not None
        hosts = self._host.hosts
        faults = Counter[LinkFault]()
        refusals = Counter[str]()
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
    def malformed(self) -> int:
        """Count of the peers' announcements that could not be decoded."""
        return self.table.malformed

    @property
    def on_one_machine(self) -> bool:
        """Whether only members on this host are reachable."""
        assert self._host is not None
        is_shared = any(each.is_alias for each in self._host.transport.rendezvous)
        return is_loopback(split_address(self.listens)[0]) and not is_shared

    @property
    def endpoints(self) -> tuple[EndpointData, ...]:
        """The local writers and readers."""
        return tuple(each for each in self._refreshed().endpoints if not is_responder(each))

    @property
    def offers(self) -> Offers:
        """The topics of the local writers and readers."""
        return self._refreshed().offers

    @property
    def announced_offers(self) -> Offers:
        """Like `offers`, but possibly without the changes since the last announcement."""
        return self._announcer.offers

    @property
    def is_announcing(self) -> bool:
        """Whether an announcement is scheduled."""
        return self._announcer.timer is not None

    @property
    def is_member(self) -> bool:
        """Whether it has joined, and has announced its data address or is about to."""
        return self._announcer.address is not None

    @property
    def neighbours(self) -> set[int]:
        """The members that share a discovery connection with this one."""
        assert self._core is not None
        return self._core.roster.linked

    @property
    def present(self) -> dict[ProcessId, str]:
        """Names of the current members, including this one, by id."""
        assert self.id is not None
        members = {self.id: self._name} | {at: peer.name for at, peer in self.peers.items()}
        return dict(sorted(members.items()))

    @property
    def followed(self) -> list[str]:
        """The patterns that observers follow."""
        return [pattern for patterns in self.table.followed.values() for pattern in patterns]

    @property
    def group(self) -> str:
        """The domain's name, which all members must have in common."""
        return self._settings.domain

    def address_of(self, member: ProcessId) -> Address:
        """Return the address to bind for data, on the host that discovery connects from."""
        assert member == self.id, f"{member} is another member"
        assert self._host is not None
        return self._host.transport.source, self._settings.data_port

    # -- local announcement and connections ------------------------------------------------

    def tell_address(self, address: Address) -> None:
        """Announce the data sockets' port, which enables data connections."""
        self._announcer.address = join_address(split_address(self.listens)[0], address[1])
        self.offers_changed()
        self.connector.update_all()
        self.on_ready()

    def offer_tunnels(self, endpoint: Endpoint) -> None:
        """Let the data connections that fail directly pass through a rendezvous server."""
        assert self._host is not None
        transport = self._host.transport
        connections = endpoint.connections
        if transport.rendezvous:
            tunnelled = partial(connections.protocol, None, True)
            transport.on_tunnel = partial(attach_accepted, tunnelled)
            connections.dialler.open_tunnel = lambda member: transport.open_tunnel(
                self.peers[member].listens
            )

    def ticket_for(self, peer: Peer) -> bytes:
        """Return the token that both members present in their data handshake, from any address."""
        guids = " ".join(sorted((self._announcer.guid, peer.known.participant.guid)))
        return hashlib.sha256(guids.encode()).digest()[:TOKEN_BYTES]

    def add_properties(self, *properties: tuple[str, str]) -> None:
        """Add to the next announcement's participant data."""
        self._announcer.properties += properties

    def seek_names(self, names: Iterable[str]) -> None:
        """Connect to the present and future members with these names."""
        self.connector.names.update(names)
        self.offers_changed()

    def announce_now(self) -> None:
        """Skip the pause before a scheduled announcement."""
        self._announcer.flush()

    def send_note(self, member: ProcessId, data: bytes) -> None:
        """Send a few bytes to a peer without a data connection. They may be lost."""
        if (peer := self.peers.get(member)) is not None and self._host is not None:
            assert self.id is not None
            self._host.send_note(peer.listens, Note(self.id, self.inc, data))

    async def await_announcements(self) -> None:
        """Wait, the first time, until the members that are already running are known."""
        assert self._core is not None
        if not self._has_awaited_announcements:
            self._has_awaited_announcements = True
            await await_announcements(self._core, self._updated)

    def connection_failures(self) -> list[str]:
        """Describe why other participants may be missing."""
        failures = [] if self._host is None else self._host.transport.connection_failures()
        return [*self.table.incompatible.values(), *failures]

    def offer(self, endpoints: Iterable[EndpointData]) -> None:
        """Announce this fixed list of endpoints, in place of `list_endpoints`."""
        self.list_endpoints = list(endpoints).copy
        self.offers_changed()

    def offers_changed(self) -> None:
        """Announce our endpoints soon, together with the changes that follow until then."""
        self._announcer.changed()

    def _refreshed(self) -> announcer.Announcer:
        if self._announcer.stale:
            self._announcer.update(self.list_endpoints)
            self.foreign.offer(self._announcer.offers)
        return self._announcer

    def _announce(self) -> bool:
        """Broadcast the MAP and match it against the peers', unless outside the domain."""
        if self._host is None or self._gone.is_set() or self._has_failed:
            return False
        offers = self._refreshed().offers
        if offers is not self._matched:
            self._matched = offers
            self.table.rematch()
        self.connector.list_wanted()
        data = self._announcer.encode(self._name, self._settings, self.follows)
        if data != self._announced:
            self._announced = data
            self._host.submit(Change(map=data))
            if self._recorder is not None:
                self._recorder.changed(self._host.now)
        return True

    # -- indications of the core -----------------------------------------------------------

    def _on_indication(self, indication: object) -> None:
        self._updated.set()
        if self._recorder is not None:
            assert self._host is not None
            self._record(self._recorder, indication, self._host.now)
        if isinstance(indication, Learnt | Listed):
            self.expiries.revived(ProcessId(indication.id), indication.inc)
        if isinstance(indication, Joined):
            self._on_joined(indication)
        elif isinstance(indication, Learnt):
            self.table.on_map(indication.id, indication.inc, indication.addr, indication.map)
        elif isinstance(indication, Listed):
            self.table.on_summary(indication)
        elif isinstance(indication, Unreadable):
            self.table.on_unreadable(indication.id, indication.inc, indication.map)
        elif isinstance(indication, Ended):
            self._on_ended(indication)
        elif isinstance(indication, IdWanted):
            assert self._registry is not None
            self._registry.wanted(indication)
        elif isinstance(indication, JoinRefused):
            self._refusals.on_id_request(indication)
        elif isinstance(indication, Gone):
            self._gone.set()
        elif isinstance(indication, ForeignChanged):
            self.foreign.tell(None, indication.entries)
        elif self.backbones is not None:
            self.backbones.note(indication)

    def _on_ended(self, ended: Ended) -> None:
        peer = self.peers.get(ProcessId(ended.id))
        if peer is None or peer.inc != ended.inc:
            self.table.remove(ProcessId(ended.id), ended.inc)
        elif ended.left:
            self.on_goodbye(peer.id)
            self.table.remove(peer.id, peer.inc)
        else:
            self.expiries.expired(peer)

    def _record(self, recorder: DiscoveryRecorder, indication: object, now: int) -> None:
        if isinstance(indication, Learnt | Listed) and is_observer(
            indication.map if isinstance(indication, Learnt) else indication.summary
        ):
            return  # it has no trace, which would leave the audit incomplete
        if isinstance(indication, Joined) and self._journal is not None:
            self._journal.begin(indication.id, now)  # a new id starts a new timeline
        if isinstance(indication, ForeignChanged):
            recorder.changed(now)  # foreign entries are part of our MAP
        elif isinstance(indication, Listed):
            recorder.learnt(now, indication.id, indication.inc, indication.ver)
        elif not (self._settings.interest_only and isinstance(indication, Learnt)):
            recorder.told(now, indication)  # details do not count as a MAP version

    def _on_note(self, note: Note) -> None:
        if self.on_note is not None:
            self.on_note(note)

    def _submit(self, command: Granted | Meet) -> None:
        assert self._host is not None
        self._host.submit(command)

    def _on_joined(self, joined: Joined) -> None:
        assert self._core is not None
        if self.id is not None:  # we lost the id that our data streams use
            self._fail(
                f"another participant has taken the id {self.id} of {self._name!r} in domain "
                f"{self._settings.domain!r}; create a new participant"
            )
            return
        size = self._core.roster.id_space
        if size > GROUP_SIZE_MAX:
            self._refuse_size(size)
            return
        self._name_members(joined.id, size)
        if not self._joined.done():
            self._joined.set_result(None)

    def _refuse_size(self, size: int) -> None:
        if not self._joined.done():
            self._joined.set_exception(
                LocalProtocolError(
                    f"domain {self._settings.domain!r} has {size} ids; groups have at most"
                    f" {GROUP_SIZE_MAX} members: start its server with --id-space"
                )
            )

    def _name_members(self, own: int, size: int) -> None:
        self.names[:] = [f"#{each}" for each in range(size)]
        for identity, peer in self.peers.items():  # peers found before an id conflict
            self.names[identity] = peer.name
        self.names[own] = self._name

    def _fail(self, why: str) -> None:
        """Report a fatal condition once, and leave the domain."""
        if self._has_failed:
            return
        self._has_failed = True
        self._failed(why)
        assert self._host is not None
        self._host.submit(End())
        if self._registry is not None:
            self._leaving = self._loop.create_task(self._registry.close())

    def _incarnations(self) -> list[int]:
        """Return our incarnation and those of the peers whose MAPs we can decode."""
        assert self._core is not None
        own = 1 << 64 if self._settings.observer else self._core.roster.inc  # never the oldest
        return [own, *(peer.inc for peer in self.peers.values())]
