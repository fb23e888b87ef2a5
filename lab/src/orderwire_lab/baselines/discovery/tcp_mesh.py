"""A baseline for FDP's broadcast tree: each participant sends its MAP directly to every peer.

Most of FDP's gain over SDP comes from merging a participant's endpoints into one message. This
baseline does only that. Peers come from the server's member list; each update, heartbeat and LEAVE
takes n − 1 messages from its originator, so every pair is connected. [FDP/1 6]
"""

from collections.abc import Callable
from random import Random

from orderwire.base import Indicate, Instant, RemoteProtocolError
from orderwire.messaging.discovery.core.commands import Learnt, MapForm
from orderwire.messaging.discovery.core.effects import Address, DiscoveryEffects, Post
from orderwire.messaging.discovery.core.entrance import IdSource
from orderwire.messaging.discovery.core.messages import (
    Addressed,
    Contact,
    Have,
    Heartbeat,
    Leave,
    LeaveAck,
    MapRecord,
    Maps,
    Pull,
    Row,
    Update,
)
from orderwire.messaging.discovery.core.node import DiscoveryNode
from orderwire.messaging.discovery.core.ring import UP
from orderwire.messaging.discovery.core.settings import DiscoverySettings


class MeshNode(DiscoveryNode):
    """A participant in the full mesh. It ignores the broadcast and anti-entropy settings."""

    def __init__(
        self,
        address: Address,
        entrance: IdSource,
        settings: DiscoverySettings,
        chance: Random,
        form: MapForm | None = None,
    ) -> None:
        super().__init__(address, entrance, settings, chance, form)
        self._sent_to: dict[int, int] = {}
        """By id, the latest incarnation to which our MAP was sent."""
        self._unacknowledged: set[int] = set()
        """Peers that have yet to acknowledge our LEAVE."""

    def _announce_join(self, now: Instant) -> DiscoveryEffects:
        self.own.beat()
        roster = self.roster
        effects: DiscoveryEffects = []
        for contact in list(roster.all_contacts()):
            effects += self._send_map(contact.id, contact.inc)
        return effects

    def _on_id_lost(self) -> None:
        self._sent_to.clear()

    def _on_contact(self, contact: Contact, now: Instant) -> DiscoveryEffects:
        self.roster.learn_contact(contact, now)
        return self._send_map(contact.id, contact.inc)

    def _send_map(self, identity: int, inc: int) -> DiscoveryEffects:
        """Send our MAP to a peer, once per incarnation."""
        roster = self.roster
        addr = roster.address_of(identity)
        if roster.me is None or addr is None or self._sent_to.get(identity, -1) >= inc:
            return []
        self._sent_to[identity] = inc
        return [Post(addr, self._maps(identity))]

    def _maps(self, to: int) -> Maps:
        assert self.roster.me is not None
        return Maps(to, self.roster.me, (self.own.carried(),))

    def _announce_update(self, now: Instant) -> DiscoveryEffects:
        return self._send_heartbeat(now)

    def _send_heartbeat(self, now: Instant) -> DiscoveryEffects:
        own, roster = self.own, self.roster
        me = roster.me
        assert me is not None
        self._restart_heartbeat(now)
        change = own.announce_delta() if own.map is not own.told else None
        row, seq = own.next_row(), own.next_seq()
        return self._send_to_all(
            lambda to: (
                Heartbeat(to, me, row, seq, 1, to, UP)
                if change is None
                else Update(to, me, row, seq, 1, to, UP, *change)
            )
        )

    def _announce_leave(self, row: Row, seq: int, now: Instant) -> DiscoveryEffects:
        me = self.roster.me
        assert me is not None
        self._unacknowledged = set(self.roster.ring)
        return self._send_to_all(lambda to: Leave(to, me, row, seq, 1, to, UP))

    @property
    def _is_leave_acked(self) -> bool:
        return not self._unacknowledged

    def _send_to_all(
        self, message_to: Callable[[int], Update | Heartbeat | Leave]
    ) -> DiscoveryEffects:
        posts: DiscoveryEffects = []
        for identity in self.roster.ring:
            addr = self.roster.address_of(identity)
            assert addr is not None, f"{identity} has no address"
            posts.append(Post(addr, message_to(identity)))
        return posts

    def _on_peer_message(
        self, source: Address, message: Addressed, now: Instant
    ) -> DiscoveryEffects:
        roster = self.roster
        assert roster.me is not None
        if message.to != roster.me:
            return []
        roster.heard(message.frm, source)
        if isinstance(message, Maps):
            effects: DiscoveryEffects = []
            for each in message.maps:
                roster.merge(each.row, now)
                effects += self._store(each.row, each.map)
                effects += self._send_map(each.row.id, each.row.inc)
            return effects
        if isinstance(message, Update):
            return self._on_update(source, message, now)
        if isinstance(message, Heartbeat):
            roster.merge(message.row, now)
            return self._pull_if_missing(source, message.row)
        if isinstance(message, Leave):
            roster.merge(message.row, now)
            row = message.row
            return [
                Post(source, LeaveAck(message.frm, roster.me, row.id, row.inc, message.seq, UP))
            ]
        if isinstance(message, LeaveAck):
            self._unacknowledged.discard(message.frm)
            return []
        if isinstance(message, Pull):
            return [Post(source, self._maps(message.frm))]
        raise RemoteProtocolError(f"{type(message).__name__} is not for a participant of the mesh")

    def _on_update(self, source: Address, message: Update, now: Instant) -> DiscoveryEffects:
        roster, row = self.roster, message.row
        entry = roster.entries.get(row.id)
        held = None if entry is None or entry.inc != row.inc else entry.map
        roster.merge(row, now)
        if held is None or held.ver != message.base:
            return self._pull_if_missing(source, row)
        return self._store(row, held.with_delta(row.ver, message.delta))

    def _pull_if_missing(self, source: Address, row: Row) -> DiscoveryEffects:
        entry = self.roster.entries.get(row.id)
        if entry is None or entry.inc != row.inc or not entry.is_live or not entry.lacks_map:
            return []
        assert self.roster.me is not None
        return [Post(source, Pull(row.id, self.roster.me, (Have(row.id, row.inc, 0),)))]

    def _store(self, row: Row, record: MapRecord) -> DiscoveryEffects:
        record = self.own.folded(record)
        if not self.roster.put_map(row, record):
            return []
        entry = self.roster.entries[row.id]
        return [Indicate(Learnt(row.id, entry.inc, record.ver, entry.addr, record, 1))]

    def _on_not_me(self, identity: int, now: Instant) -> DiscoveryEffects:
        """Mesh nodes never send NOT_ME."""
        return []

    def _on_unreachable(self, address: Address, now: Instant) -> DiscoveryEffects:
        holder = self.roster.holder(address)
        if holder is not None:
            self.roster.suspect(holder)
            self._unacknowledged.discard(holder)
        return []
