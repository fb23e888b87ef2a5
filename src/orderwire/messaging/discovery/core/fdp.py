"""FDP/1 and BiFDP: each participant converges on the latest MAPs of all live peers. [S002]

FDP/1 completes the published protocol with explicit member lists, pulls by the later joiner,
incarnations, timeout-based failure detection, rerouting and anti-entropy [FDP/1 4]. BiFDP
broadcasts around half the ring in each direction; it is chosen per message, by size.
"""

from collections.abc import Hashable
from random import Random

from orderwire.base import Instant, RemoteProtocolError, probe
from orderwire.messaging.discovery.core.antientropy import SYNC, AntiEntropy
from orderwire.messaging.discovery.core.broadcasting import Broadcasts, heartbeat
from orderwire.messaging.discovery.core.commands import MapForm
from orderwire.messaging.discovery.core.effects import Address, DiscoveryEffects, Post
from orderwire.messaging.discovery.core.entrance import IdSource
from orderwire.messaging.discovery.core.exchange import FETCH, MapExchange
from orderwire.messaging.discovery.core.messages import (
    Addressed,
    Broadcast,
    Carried,
    Contact,
    Heartbeat,
    Join,
    JoinAck,
    Leave,
    LeaveAck,
    Maps,
    NotMe,
    Pull,
    Row,
    Sync,
    SyncReply,
    Update,
    listed_bytes,
    nominal_bytes,
)
from orderwire.messaging.discovery.core.node import DiscoveryNode
from orderwire.messaging.discovery.core.ring import UP, between, within
from orderwire.messaging.discovery.core.roster import RosterEntry, RosterMerge
from orderwire.messaging.discovery.core.settings import CARRIED_BYTES_MAX, DiscoverySettings

BUSY_PULLS = 5
"""A join that takes longer than this multiple of `pull_ns` indicates overloaded hosts."""
REVIVED_MAX = 2
"""Connections to expired members that one member list may cause. [FDP/1 R19]"""


class FdpNode(DiscoveryNode):
    """A participant that disseminates by DHT broadcast and repairs by pulls and anti-entropy."""

    def __init__(
        self,
        address: Address,
        entrance: IdSource,
        settings: DiscoverySettings,
        chance: Random,
        form: MapForm | None = None,
    ) -> None:
        super().__init__(address, entrance, settings, chance, form)
        roster, own, timers = self.roster, self.own, self._timers
        self.broadcasts = Broadcasts(settings, roster, timers)
        self._exchange = exchange = MapExchange(settings, roster, own, timers)
        self._anti_entropy = AntiEntropy(settings, roster, own, exchange, entrance, timers, chance)
        self._joined_at = Instant(0)
        self._revivable: list[Contact] = []
        """The expired members that the current input lists as alive."""

    def live(self) -> dict[int, RosterEntry]:
        """Return the live peers whose MAPs are known, by id."""
        return {each.id: each for each in self.roster.live()}

    @property
    def dropped(self) -> dict[str, int]:
        """Counts of items dropped at a resource limit, including retained broadcasts."""
        broadcasts = self.broadcasts
        return super().dropped | {
            "copies to send again": broadcasts.unkept,
            "copies to reroute": broadcasts.forgotten,
        }

    def _on_timer(self, name: Hashable, now: Instant) -> DiscoveryEffects:
        if isinstance(name, tuple):
            return self.broadcasts.overdue(name, now)
        if name == SYNC:
            return self._anti_entropy.due(now)
        if name == FETCH:
            return self._exchange.fetch(now)
        return super()._on_timer(name, now)

    def _announce_join(self, now: Instant) -> DiscoveryEffects:
        self._exchange.joining = True
        self._joined_at = now
        own = self.own
        row, seq = own.next_row(), own.next_seq()
        join = Join(0, 0, row, seq, 1, 0, UP, False, own.told, self.roster.holdings(), ())
        effects = self.broadcasts.originate(join, now)
        self._anti_entropy.begin(now)
        return effects

    def _on_id_lost(self) -> None:
        self.broadcasts.drop_all()
        self._exchange.joining = False
        self._timers.cancel(SYNC)

    def _on_contact(self, contact: Contact, now: Instant) -> DiscoveryEffects:
        """Catch up with a listed member that is unknown or has expired here. [FDP/1 R16 R19]"""
        roster = self.roster
        if roster.me is None:
            return []
        if roster.learn_contact(contact, now) is RosterMerge.NOTHING and not roster.has_expired(
            contact
        ):
            return []
        if self.settings.reuse_connections and contact.id in roster.contacts:
            self._exchange.want_contacts(Instant(now + self.settings.ask_ns))  # A JOIN may come.
            return []
        if self.settings.reuse_connections:
            self._revivable.append(contact)
            return []
        return [Post(contact.addr, self._anti_entropy.message(contact.id, now))]

    def _revive_some(self, now: Instant) -> DiscoveryEffects:
        """Synchronise with a few expired members, whose responses also cover the others."""
        listed, self._revivable = self._revivable, []
        chosen = self._rng.sample(listed, min(len(listed), REVIVED_MAX))
        return [Post(each.addr, self._anti_entropy.message(each.id, now)) for each in chosen]

    def _announce_update(self, now: Instant) -> DiscoveryEffects:
        own = self.own
        change = own.announce_delta()
        self._restart_heartbeat(now)
        row, seq = own.next_row(), own.next_seq()
        if change is None:  # The delta is too large: peers see the new version and pull.
            return self.broadcasts.originate(heartbeat(row, seq), now)
        return self.broadcasts.originate(Update(0, 0, row, seq, 1, 0, UP, *change), now)

    def _send_heartbeat(self, now: Instant) -> DiscoveryEffects:
        own = self.own
        if own.map is not own.told:
            return self._announce_update(now)
        self._restart_heartbeat(now)
        if self.settings.gossip_heartbeats:
            own.beat()
            return []
        return self.broadcasts.originate(heartbeat(own.next_row(), own.next_seq()), now)

    def _announce_leave(self, row: Row, seq: int, now: Instant) -> DiscoveryEffects:
        self._timers.cancel(SYNC)
        return self.broadcasts.originate(Leave(0, 0, row, seq, 1, 0, UP), now)

    @property
    def _is_leave_acked(self) -> bool:
        return not self.broadcasts.pending

    def _on_peer_message(
        self, source: Address, message: Addressed, now: Instant
    ) -> DiscoveryEffects:
        roster = self.roster
        assert roster.me is not None
        if message.to != roster.me and message.to is not None:
            probe("fdp: not me")  # NOT_ME gets no response, so it cannot loop. [FDP/1 R5]
            return [Post(source, NotMe(message.to, roster.me))]
        self._validate(message)
        roster.heard(message.frm, source)
        if isinstance(message, Join):
            return self._on_join(source, message, now)
        if isinstance(message, JoinAck | LeaveAck):
            return self._on_ack(source, message, now)
        if isinstance(message, Update):
            return self._on_update(source, message, now)
        if isinstance(message, Heartbeat):
            return self._on_heartbeat(source, message, now)
        if isinstance(message, Leave):
            return self._on_leave(source, message, now)
        if isinstance(message, Pull):
            return self._exchange.on_pull(source, message.frm, message.have, now)
        if isinstance(message, Maps):
            return self._exchange.on_maps(source, message, now)
        if isinstance(message, Sync):
            return self._anti_entropy.on_sync(source, message, now)
        return self._anti_entropy.on_reply(source, message, now)

    def _validate(self, message: Addressed) -> None:
        """Reject out-of-range ids, invalid broadcast routing, and MAPs newer than their headers."""
        size = self.roster.id_space
        if isinstance(message, JoinAck) and message.maps is None and message.frm < size:
            return
        ids = [message.frm]
        if isinstance(message, Broadcast):
            ids += (message.row.id, message.hi)
            if not message.direction or message.hop < 1:
                raise RemoteProtocolError(
                    f"a {type(message).__name__} with direction {message.direction}"
                    f" and hop {message.hop}; expected -1 or 1, and 1 or more"
                )
        if isinstance(message, Join):
            ids += [contact.id for contact in message.members]
        elif isinstance(message, Sync | SyncReply):
            ids += [row.id for row in message.rows]
        elif isinstance(message, JoinAck | Maps):
            ids += [each.row.id for each in message.maps or ()]
            ahead = any(each.map.ver > each.row.ver for each in message.maps or ())
            if isinstance(message, Maps):
                ids += [chain.row.id for chain in message.chains]
                ahead |= any(
                    chain.base + len(chain.deltas) > chain.row.ver for chain in message.chains
                )
            if ahead and self._mechanisms.versions:
                raise RemoteProtocolError(
                    f"a {type(message).__name__} with a MAP newer than its header"
                )
        largest = max(ids)
        if largest >= size:
            raise RemoteProtocolError(
                f"id {largest} in a {type(message).__name__}: ids are below {size}"
            )

    def _on_join(self, source: Address, message: Join, now: Instant) -> DiscoveryEffects:
        """Add the range's members before forwarding, so that none is skipped. [FDP/1 R7 R8]"""
        roster, row = self.roster, message.row
        for contact in message.members:
            roster.learn_contact(contact, now)
        self._exchange.merge(row, source, now)
        roster.link(message.frm, source)
        effects = self._exchange.store(row, message.map, message.hop)
        maps = self._join_ack_maps(message, now) if message.hop == 1 else None
        assert roster.me is not None
        ack = JoinAck(message.frm, roster.me, row.id, row.inc, message.seq, message.direction, maps)
        effects.append(Post(source, ack))
        return effects + self.broadcasts.relay(message, now)

    def _join_ack_maps(self, message: Join, now: Instant) -> tuple[Carried, ...]:
        """Return the MAPs in our range that the joiner lacks. [FDP/1 R8]

        The nearest target also covers the ids between the joiner and itself, which are in no range.
        """
        roster = self.roster
        assert roster.me is not None
        have = {each.id: (each.inc, each.ver) for each in message.have}
        size, direction = roster.id_space, message.direction
        room = CARRIED_BYTES_MAX
        maps = []
        if self.own.left or have.get(roster.me) != (roster.inc, self.own.told.ver):
            maps.append(self.own.carried())
            room -= _carried_bytes(maps[0])
        ranges = [(roster.me, message.hi)]
        if message.first:
            ranges.append((message.row.id, (roster.me - direction) % size))
        reported: list[int] = []
        for lo, hi in ranges:
            reported += between(roster.ring, lo, hi, size, direction)
            reported += (  # Suspects are off the ring, but may be alive.
                each for each in roster.suspects() if within(each, lo, hi, size, direction)
            )
        for identity in reported:
            entry = roster.entries.get(identity)
            if entry is None or entry.map is None or identity == message.row.id:
                continue
            if have.get(identity) == (entry.inc, entry.map.ver):
                continue
            found = Carried(roster.row_of(entry, now), entry.map)
            room -= _carried_bytes(found)
            if room < 0:  # The joiner pulls the rest from their owners. [FDP/1 R9]
                probe("fdp: report cut")
                break
            maps.append(found)
        return tuple(maps)

    def _on_ack(
        self, source: Address, message: JoinAck | LeaveAck, now: Instant
    ) -> DiscoveryEffects:
        effects: DiscoveryEffects = []
        if isinstance(message, JoinAck) and message.maps is not None:
            effects += self._exchange.carried(message.maps, source, now)
        key = (message.src, message.inc, message.seq, message.direction, message.frm)
        self.broadcasts.acknowledged(key, nominal_bytes(message), now)
        return effects

    def _on_update(self, source: Address, message: Update, now: Instant) -> DiscoveryEffects:
        effects = self._exchange.apply_delta(
            message.row, message.base, message.delta, message.hop, source, now
        )
        return effects + self.broadcasts.relay(message, now)

    def _on_heartbeat(self, source: Address, message: Heartbeat, now: Instant) -> DiscoveryEffects:
        if self._mechanisms.versions:  # As published, a heartbeat carries only an id.
            self._exchange.merge(message.row, source, now)
        return self.broadcasts.relay(message, now)

    def _on_leave(self, source: Address, message: Leave, now: Instant) -> DiscoveryEffects:
        row = message.row
        self._exchange.merge(row, source, now)
        assert self.roster.me is not None
        ack = LeaveAck(message.frm, self.roster.me, row.id, row.inc, message.seq, message.direction)
        return [Post(source, ack), *self.broadcasts.relay(message, now)]

    def _on_not_me(self, identity: int, now: Instant) -> DiscoveryEffects:
        return self.broadcasts.fail(identity, now)

    def _on_unreachable(self, address: Address, now: Instant) -> DiscoveryEffects:
        holder = self.roster.holder(address)
        failed = self.broadcasts.targets_at(address)  # Includes peers that left without an ack.
        effects: DiscoveryEffects = []
        for identity in sorted(failed if holder is None else {*failed, holder}):
            effects += self.broadcasts.fail(identity, now)
        return effects

    def _pull_wait_ns(self, took_ns: int) -> int:
        """Return how long a joiner waits for MAPs in flight before pulling them. [decision 0022]

        Concurrent joins take about as long as ours did [S002:dec.8]. After a slow join the hosts
        are overloaded, and a connection to each owner would add load; JOINs and anti-entropy
        deliver most MAPs anyway. Pulls through the tree open no connection.
        """
        settings = self.settings
        if settings.reuse_connections or took_ns <= BUSY_PULLS * settings.pull_ns:
            return min(settings.pull_ns, took_ns)
        return min(took_ns, settings.ask_ns)

    def _after_input(self, effects: DiscoveryEffects, now: Instant) -> DiscoveryEffects:
        """Also start repair once the JOIN's acknowledgements have arrived or timed out."""
        effects = super()._after_input(effects, now)
        exchange = self._exchange
        if self.gone:
            return effects
        if exchange.joining and not self.broadcasts.own_joins:
            exchange.joining = False
            self._anti_entropy.begin(now)
            if self._mechanisms.members:
                exchange.want_contacts(Instant(now + self._pull_wait_ns(now - self._joined_at)))
        if self._revivable:
            effects += self._revive_some(now)
        exchange.arm(now)
        return effects + exchange.serve_deferred(now)


def _carried_bytes(each: Carried) -> int:
    return listed_bytes(each.row) + each.map.size_bytes
