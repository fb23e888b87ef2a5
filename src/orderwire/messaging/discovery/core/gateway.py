"""Gateways: domains with separate rings exchange the endpoints that may match.

A candidate runs a `Gateway` around its `FdpNode`. The two candidates with the lowest ids in the
membership view are active. They also join a backbone, another FDP ring whose MAPs are summaries of
domains. When a summary may match an endpoint of the home domain, the gateway requests the details
and announces them at home as `foreign` entries of its own MAP. [FDP/1 5]

Updates cannot loop: a gateway exports only its home domain's endpoints (split horizon), under
versions that ignore changes of foreign entries.
"""

from typing import Any, Protocol, TypeAlias

import msgspec

from orderwire.base import NS_PER_MS, NS_PER_S, Indicate, Instant, RemoteProtocolError
from orderwire.base.time import earliest
from orderwire.messaging.discovery.core.asking import Asking, SummarySource
from orderwire.messaging.discovery.core.commands import (
    Change,
    Command,
    End,
    Ended,
    Gone,
    Joined,
    JoinRefused,
    Learnt,
    Start,
)
from orderwire.messaging.discovery.core.domains import (
    GATEWAYS,
    backbone_guid,
    gateways,
    is_willing,
    own_version,
    with_entrance,
)
from orderwire.messaging.discovery.core.effects import Address, DiscoveryEffects, Post
from orderwire.messaging.discovery.core.fdp import FdpNode
from orderwire.messaging.discovery.core.foreign import ForeignCache
from orderwire.messaging.discovery.core.map_codec import decode, decode_map, encode_map
from orderwire.messaging.discovery.core.maps import EndpointData, ForeignData, Map, ParticipantData
from orderwire.messaging.discovery.core.messages import Ask, Detail, Details, MapRecord, Message
from orderwire.messaging.discovery.core.summaries import (
    EndpointIndex,
    Interests,
    Matches,
    Summary,
    Wanted,
    encode_summary,
    same_topic,
    summary_of,
    unpack_hashes,
)
from orderwire.messaging.discovery.core.timers import Timers

COLLECT = "collect"
ROLE = "role"
EXPIRE = "expire"


class GatewaySettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Settings that must be the same for all gateway candidates of a domain."""

    count: int = GATEWAYS
    """Number of active gateways."""
    settle_ns: int = NS_PER_S
    """The view must call for a role change for this long before it happens, to damp flapping."""
    collect_ns: int = 100 * NS_PER_MS
    """Local and foreign changes are batched for this long."""
    ask_ns: int = NS_PER_S
    """Initial retry interval for ASK."""
    expire_ns: int = 15 * NS_PER_S
    """Lifetime of an unconfirmed foreign entry, measured from its latest evidence.

    It should exceed the sum of both rings' `fail_ns`, so that a replacement gateway can take over.
    """

    def __post_init__(self) -> None:
        for name in ("count", "settle_ns", "collect_ns", "ask_ns", "expire_ns"):
            if getattr(self, name) <= 0:
                raise ValueError(f"{name}={getattr(self, name)} must be positive")


class PostOn(msgspec.Struct, frozen=True):
    """Send a message through this gateway's transport on a backbone."""

    backbone: str
    to: Address
    message: Message


class RoleChanged(msgspec.Struct, frozen=True):
    """This participant became, or stopped being, an active gateway."""

    is_gateway: bool


class OnBackbone(msgspec.Struct, frozen=True):
    """The gateway obtained an id on a backbone, or was refused one and will retry."""

    backbone: str
    told: Joined | JoinRefused


class ForeignChanged(msgspec.Struct, frozen=True):
    """The foreign entries that this gateway announces have changed; this is the full list."""

    entries: tuple[ForeignData, ...]


GatewayEffects: TypeAlias = list[Post | PostOn | Indicate[Any]]


class MakeNode(Protocol):
    """A factory for backbone participants."""

    def __call__(self, backbone: str, guid: str) -> FdpNode:
        """Return an unstarted node whose `MapForm` is `CompactSummaries`."""


class _Member:
    """A participant of the home domain, without its foreign entries."""

    def __init__(self, inc: int, ver: int, whole: Map, matches: Matches) -> None:
        self.inc = inc
        self.ver = ver
        """Its `own_version`."""
        self.participant = whole.participant
        self.endpoints = whole.endpoints
        self.willing = is_willing(whole)
        self._matches = matches
        self._offer: EndpointIndex | None = None

    def matching(self, wanted: Wanted) -> list[EndpointData]:
        if self._offer is None:
            self._offer = EndpointIndex(self.endpoints, self._matches)
        return self._offer.matching(wanted)


class _Backbone:
    """This gateway's membership of one backbone."""

    def __init__(self, name: str, node: FdpNode, ask_ns: int) -> None:
        self.name = name
        self.node = node
        self.asking = Asking(ask_ns)
        """Requests to the backbone's other gateways. Those of the home domain are only listed."""
        self.inc = 0

    @property
    def can_request(self) -> bool:
        return self.node.id is not None and not self.node.leaving


class Gateway:
    """A member of its home domain that is a gateway candidate."""

    def __init__(
        self,
        domain: str,
        home: FdpNode,
        backbones: tuple[str, ...],
        make_node: MakeNode,
        *,
        settings: GatewaySettings | None = None,
        matches: Matches = same_topic,
        entrance: str = "",
    ) -> None:
        """`entrance` specifies to other domains how to join this one; at most 512 characters."""
        self.domain = domain
        self.home = home
        self.settings = settings if settings is not None else GatewaySettings()
        self._names = backbones
        self._make_node = make_node
        self._matches = matches
        self._entrance = entrance
        self._timers = Timers()
        self._own = Map(ParticipantData(""))
        self._own_ver = 0
        """Version of the application's MAP. Foreign entries do not advance it."""
        self._inc = 0
        self._members: dict[int, _Member] = {}
        self._me: _Member | None = None
        """Cache of the local `_Member`; reset when the MAP or the incarnation changes."""
        self._interests = Interests(())
        self._summary = Summary(0, 0, b"", domain=domain)
        self._contents: frozenset[tuple[int, int, int]] = frozenset()
        """The (id, incarnation, version) of each member covered by `_summary`."""
        self._backbones: dict[str, _Backbone] = {}
        """Non-empty exactly while active. A backbone stays until leaving it has finished."""
        self._cache = ForeignCache(self.settings.expire_ns, home.settings.fail_ns)
        self._foreign: tuple[ForeignData, ...] = ()
        self._ending = False
        self.malformed = 0
        """Count of invalid MAPs and summaries received."""

    def submit(self, command: Command, now: Instant, backbone: str = "") -> GatewayEffects:
        """Execute a command at home, or on the named backbone. Raises LocalProtocolError."""
        if backbone:
            ring = self._backbones.get(backbone)
            return (
                []
                if ring is None
                else self._on_backbone_effects(ring, ring.node.submit(command, now), now)
            )
        if isinstance(command, Start | Change):
            self._own = decode_map(command.map)
            self._own_ver += 1
            self._me = None
            self._schedule_flush(now)
            command = msgspec.structs.replace(command, map=self._own_bytes())
        effects = self._on_home_effects(self.home.submit(command, now), now)
        if isinstance(command, End):
            self._ending = True
            self._timers.clear()
            for ring in list(self._backbones.values()):
                effects += self._leave_backbone(ring, now)
        return effects

    def receive(
        self, source: Address, message: Message, now: Instant, backbone: str = ""
    ) -> GatewayEffects:
        """Handle a message from home or the named backbone. Raises RemoteProtocolError."""
        if not backbone:
            return self._on_home_effects(self.home.receive(source, message, now), now)
        ring = self._backbones.get(backbone)
        if ring is None:
            return []
        if isinstance(message, Ask):
            return self._on_ask(ring, source, message, now)
        if isinstance(message, Details):
            return self._on_details(ring, source, message, now)
        return self._on_backbone_effects(ring, ring.node.receive(source, message, now), now)

    def wake(self, now: Instant) -> GatewayEffects:
        """Run the timers that are due at `now`."""
        effects = self._on_home_effects(self.home.wake(now), now)
        for ring in list(self._backbones.values()):
            effects += self._on_backbone_effects(ring, ring.node.wake(now), now)
            if ring.node.id is not None and ring.can_request:
                effects += _backbone_posts(ring, ring.asking.wake(ring.node.id, now))
        for name in self._timers.pop_due(now):
            if name == ROLE:
                effects += self._switch_role(now)
            elif name == COLLECT:
                effects += self._flush_changes(now)
            else:
                assert name == EXPIRE, name
                effects += self._announce(now)
        return effects

    def next_deadline(self) -> Instant | None:
        """Return when `wake` must next be called."""
        due = earliest(self.home.next_deadline(), self._timers.next())
        for ring in self._backbones.values():
            due = earliest(due, ring.node.next_deadline())
            if ring.can_request:
                due = earliest(due, ring.asking.next_deadline())
        return due

    @property
    def is_gateway(self) -> bool:
        """Whether this candidate is active."""
        return bool(self._backbones)

    @property
    def foreign(self) -> tuple[ForeignData, ...]:
        """The foreign entries in its MAP."""
        return self._foreign

    @property
    def ids(self) -> dict[str, int | None]:
        """Its id on each backbone; None while joining."""
        return {name: ring.node.id for name, ring in self._backbones.items()}

    @property
    def domains(self) -> tuple[str, ...]:
        """The other domains that have gateways on its backbones."""
        known = {
            remote.summary.domain
            for ring in self._backbones.values()
            for remote in ring.asking.sources.values()
        }
        return tuple(sorted(known - {self.domain}))

    # -- home domain -----------------------------------------------------------------------

    def _on_home_effects(self, effects: DiscoveryEffects, now: Instant) -> GatewayEffects:
        """Track membership from the home node's effects, and pass them on."""
        passed: GatewayEffects = []
        for effect in effects:
            indication = effect.indication if isinstance(effect, Indicate) else None
            if isinstance(indication, Gone) and self._backbones:
                continue  # Indicated once the last backbone has been left too.
            if isinstance(indication, Joined):
                self._inc = indication.inc
                self._me = None
                self._schedule_flush(now)
            elif isinstance(indication, Learnt):
                self._members[indication.id] = self._member(indication.inc, indication.map)
                self._schedule_flush(now)
            elif isinstance(indication, Ended):
                member = self._members.get(indication.id)
                if member is not None and member.inc == indication.inc:
                    del self._members[indication.id]
                    self._schedule_flush(now)
            passed.append(effect)
        return passed

    def _member(self, inc: int, record: MapRecord) -> _Member:
        try:
            whole = decode(record)
        except RemoteProtocolError:
            self.malformed += 1
            whole = Map(ParticipantData(""))
        return _Member(inc, own_version(whole, record), whole, self._matches)

    def _all_members(self) -> dict[int, _Member]:
        """Return the home domain's members, including this one if it has an id."""
        me = self.home.id
        if me is None:
            return self._members
        if self._me is None:
            self._me = _Member(self._inc, self._own_ver, self._own, self._matches)
        return {**self._members, me: self._me}

    def _schedule_flush(self, now: Instant) -> None:
        if not self._ending and not self._timers.is_set(COLLECT):
            self._timers.set(COLLECT, Instant(now + self.settings.collect_ns))

    def _own_bytes(self) -> bytes:
        return encode_map(
            msgspec.structs.replace(self._own, foreign=self._foreign, own_ver=self._own_ver)
        )

    # -- the role -------------------------------------------------------------------------------

    @property
    def _should_be_active(self) -> bool:
        me = self.home.id
        willing = [each for each, member in self._all_members().items() if member.willing]
        return me is not None and me in gateways(willing, self.settings.count)

    def _check_role(self, now: Instant) -> None:
        if self._should_be_active == self.is_gateway:
            self._timers.cancel(ROLE)
        elif not self._timers.is_set(ROLE):
            self._timers.set(ROLE, Instant(now + self.settings.settle_ns))

    def _switch_role(self, now: Instant) -> GatewayEffects:
        effects: GatewayEffects = []
        if self._should_be_active == self.is_gateway:
            return effects
        if self.is_gateway:
            for ring in list(self._backbones.values()):
                effects += self._leave_backbone(ring, now)
            return effects
        assert self.home.id is not None
        guid = backbone_guid(self.domain, self.home.id)
        self._summarise()
        start = Start(map=encode_summary(self._summary))
        for name in self._names:
            ring = _Backbone(name, self._make_node(name, guid), self.settings.ask_ns)
            self._backbones[name] = ring
            effects += self._on_backbone_effects(ring, ring.node.submit(start, now), now)
        return [*effects, Indicate(RoleChanged(is_gateway=True))]

    def _leave_backbone(self, ring: _Backbone, now: Instant) -> GatewayEffects:
        if ring.node.leaving:
            return []
        return self._on_backbone_effects(ring, ring.node.submit(End(), now), now)

    # -- export and import -----------------------------------------------------------------

    def _flush_changes(self, now: Instant) -> GatewayEffects:
        """Process batched changes: check the role, export the summary, and import details."""
        self._check_role(now)
        effects: GatewayEffects = []
        if self.is_gateway and self._summarise():
            change = Change(map=encode_summary(self._summary))
            for ring in list(self._backbones.values()):
                if not ring.node.leaving:
                    effects += self._on_backbone_effects(ring, ring.node.submit(change, now), now)
                    effects += self._request_all_details(ring, now)
        return effects + self._announce(now)

    def _summarise(self) -> bool:
        """Rebuild the domain's summary and interests if a member changed; return whether so."""
        members = self._all_members()
        contents = frozenset((each, member.inc, member.ver) for each, member in members.items())
        if contents == self._contents:
            return False
        self._contents = contents
        endpoints = [each for member in members.values() for each in member.endpoints]
        self._interests = Interests(endpoints, self._matches)
        self._summary = summary_of(self._summary.ver + 1, endpoints, domain=self.domain)
        return True

    def _announce(self, now: Instant) -> GatewayEffects:
        """Update the foreign entries in the home MAP, and schedule their next expiry."""
        foreign, due = self._cache.report(self._interests, now)
        if due is None:
            self._timers.cancel(EXPIRE)
        else:
            self._timers.set(EXPIRE, due)
        if foreign == self._foreign or self._ending:
            return []
        self._foreign = foreign
        change = Change(map=self._own_bytes())
        effects = self._on_home_effects(self.home.submit(change, now), now)
        return [*effects, Indicate(ForeignChanged(foreign))]

    # -- the backbone ---------------------------------------------------------------------------

    def _on_backbone_effects(
        self, ring: _Backbone, effects: DiscoveryEffects, now: Instant
    ) -> GatewayEffects:
        passed: GatewayEffects = []
        for effect in effects:
            if isinstance(effect, Post):
                passed.append(PostOn(ring.name, effect.to, effect.message))
            elif isinstance(effect.indication, Joined):
                ring.inc = effect.indication.inc
                passed += [Indicate(OnBackbone(ring.name, effect.indication))]
                passed += self._request_all_details(ring, now)
            elif isinstance(effect.indication, JoinRefused):
                passed += [Indicate(OnBackbone(ring.name, effect.indication))]
            elif isinstance(effect.indication, Learnt):
                passed += self._on_remote_summary(ring, effect.indication, now)
            elif isinstance(effect.indication, Ended):
                self._on_remote_ended(ring, effect.indication, now)
            elif isinstance(effect.indication, Gone):
                passed += self._on_gone(ring, now)
        return passed

    def _on_gone(self, ring: _Backbone, now: Instant) -> GatewayEffects:
        del self._backbones[ring.name]
        self._cache.drop(ring.name)
        if self._backbones:
            return []
        if self._ending:
            return [Indicate(Gone())] if self.home.gone else []
        self._check_role(now)
        self._schedule_flush(now)
        return [Indicate(RoleChanged(is_gateway=False))]

    def _on_remote_summary(self, ring: _Backbone, learnt: Learnt, now: Instant) -> GatewayEffects:
        try:
            remote = ring.asking.learn(learnt)
        except RemoteProtocolError:
            self.malformed += 1
            return []
        return self._request_details(ring, remote, now)

    def _on_remote_ended(self, ring: _Backbone, ended: Ended, now: Instant) -> None:
        remote = ring.asking.forget(ended)
        if remote is None:
            return
        # A gateway that expired was last known to be alive `fail_ns` ago.
        undetected_ns = 0 if ended.left else ring.node.settings.fail_ns
        self._cache.end((ring.name, remote.id, remote.inc), Instant(now - undetected_ns))
        self._schedule_flush(now)

    def _request_all_details(self, ring: _Backbone, now: Instant) -> GatewayEffects:
        effects: GatewayEffects = []
        for remote in ring.asking.sources.values():
            effects += self._request_details(ring, remote, now)
        return effects

    def _request_details(
        self, ring: _Backbone, remote: SummarySource, now: Instant
    ) -> GatewayEffects:
        """Request what may match at home from a remote gateway, and update its cached response."""
        me = ring.node.id
        if me is None or not ring.can_request or remote.summary.domain == self.domain:
            return []
        wanted = self._interests.wanted(remote.summary)
        posts = ring.asking.want(remote, me, wanted, now)
        key = ring.name, remote.id, remote.inc
        if not wanted:  # Its cached entries no longer match, or no longer exist.
            self._cache.remove(key)
        elif remote.satisfied:
            self._cache.confirm(key)
        else:
            self._cache.mark_stale(key, now)
        self._schedule_flush(now)
        return _backbone_posts(ring, posts)

    def _on_ask(
        self, ring: _Backbone, source: Address, message: Ask, now: Instant
    ) -> GatewayEffects:
        """Respond with the home domain's matching endpoints, never with foreign entries."""
        if (message.to, message.inc) != (ring.node.id, ring.inc):
            return []
        wanted = Wanted(frozenset(unpack_hashes(message.hashes)), message.patterns)
        live = self.home.live()
        entries = []
        for identity, member in sorted(self._all_members().items()):
            matching = member.matching(wanted)
            if not matching:
                continue
            entry = live.get(identity)
            age_ms = 0 if entry is None else -((entry.fresh - now) // NS_PER_MS)
            exported = with_entrance(member.participant, self._entrance)
            data = encode_map(Map(exported, tuple(matching)))
            entries.append(Detail(identity, member.inc, member.ver, max(0, age_ms), data))
        assert ring.node.id is not None
        response = Details(
            message.frm, ring.node.id, ring.inc, message.number, self._summary.ver, tuple(entries)
        )
        return [PostOn(ring.name, source, response)]

    def _on_details(
        self, ring: _Backbone, source: Address, message: Details, now: Instant
    ) -> GatewayEffects:
        remote = ring.asking.answered(source, message, now)
        if remote is None:
            return []
        assert remote.held is not None
        key = ring.name, remote.id, remote.inc
        self._cache.remove(key)
        self._cache.put(key, remote.summary.domain, remote.held)
        return self._request_details(ring, remote, now)


def _backbone_posts(ring: _Backbone, posts: list[Post]) -> GatewayEffects:
    return [PostOn(ring.name, post.to, post.message) for post in posts]
