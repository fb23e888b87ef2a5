"""A participant's lifecycle: id assignment, heartbeats, failure detection and leaving.

The subclasses `FdpNode` and `MeshNode` implement dissemination and repair.
"""

from abc import ABC, abstractmethod
from collections.abc import Hashable
from random import Random

from orderwire.base import Indicate, Instant, LocalProtocolError, RemoteProtocolError, probe
from orderwire.base.time import earliest
from orderwire.messaging.discovery.core.commands import (
    Change,
    Command,
    End,
    Ended,
    Gone,
    Granted,
    Joined,
    MapForm,
    Meet,
    Start,
    Unreachable,
    WholeMaps,
)
from orderwire.messaging.discovery.core.effects import Address, DiscoveryEffects
from orderwire.messaging.discovery.core.entrance import IdEffects, IdSource, LostId
from orderwire.messaging.discovery.core.messages import (
    Addressed,
    Contact,
    Join,
    JoinAck,
    MapRecord,
    Maps,
    Message,
    NotMe,
    Row,
    Status,
    Update,
    aged,
    nominal_bytes,
)
from orderwire.messaging.discovery.core.own import Own
from orderwire.messaging.discovery.core.roster import Roster
from orderwire.messaging.discovery.core.settings import (
    DELTAS_MAX,
    EARLY_BYTES_MAX,
    EARLY_MESSAGES_MAX,
    MAP_BYTES_MAX,
    MEMBERS_MAX,
    DiscoverySettings,
)
from orderwire.messaging.discovery.core.timers import Timers

HEARTBEAT = "heartbeat"
CHECK = "check"
LEAVE = "leave"


class DiscoveryNode(ABC):
    """One participant: its own MAP and its membership view.

    States and transitions:

    - *New*, until `Start`.
    - *Requesting* an id (`id` is None), until one is granted. Peers' messages wait in `_early`.
    - *Joined*: it sends heartbeats and expires peers. If it loses its id, it requests another.
    - *Leaving*, after `End`, until its LEAVE is acknowledged or `leave_ns` has passed. Without an
      id it does not wait.
    - *Gone*, for good.
    """

    def __init__(
        self,
        address: Address,
        entrance: IdSource,
        settings: DiscoverySettings,
        chance: Random,
        form: MapForm | None = None,
    ) -> None:
        self.settings = settings
        self._mechanisms = settings.mechanisms
        self._id_source = entrance
        self._rng = chance
        self._timers = Timers()
        self.roster = Roster(settings, address)
        self.own = Own(address, self.roster, form if form is not None else WholeMaps())
        self._early: list[tuple[Instant, Address, Addressed]] = []
        """Messages that arrived without a local id, with arrival time and source. [FDP/1 R4]"""
        self._early_bytes = 0
        self._early_dropped = 0
        self.leaving = False
        self.gone = False
        """Leaving has finished. Implies `leaving`; received messages are ignored from then on."""

    def submit(self, command: Command, now: Instant) -> DiscoveryEffects:
        """Execute a command. Raises LocalProtocolError if it is out of order or too large."""
        own = self.own
        if isinstance(command, Unreachable):
            effects = self._apply_id_effects(self._id_source.unreachable(command.address, now), now)
            if self.roster.me is not None:
                effects += self._on_unreachable(command.address, now)
        elif isinstance(command, Granted):
            effects = self._adopt(command, now)
        elif isinstance(command, Meet):
            effects = self._apply_id_effects([*command.members], now)
        elif isinstance(command, Start):
            if own.map.ver:
                raise LocalProtocolError("duplicate Start: a participant starts once")
            _check_map_size(command.map)
            own.map = MapRecord(1, command.map)
            effects = self._apply_id_effects(self._id_source.ask(0, now), now)
        elif isinstance(command, Change):
            if self.leaving or not own.map.ver:
                raise LocalProtocolError("Change before Start or after End")
            _check_map_size(command.map)
            own.map = MapRecord(own.told.ver + 1, command.map)
            wait = command.collect or self.roster.me is None
            effects = [] if wait else self._announce_update(now)
        else:
            assert isinstance(command, End), command
            if not own.map.ver or self.leaving:
                raise LocalProtocolError("End before Start, or twice")
            effects = self._leave(now)
        return self._after_input(effects, now)

    def receive(self, source: Address, message: Message, now: Instant) -> DiscoveryEffects:
        """Handle a message from the peer listening at `source`. Raises RemoteProtocolError."""
        if self.gone:
            return []
        effects: DiscoveryEffects = []
        if isinstance(message, Addressed):
            _check_lengths(message)
            if self.roster.me is None:
                self._buffer_early(source, message, now)
            else:
                effects = self._on_peer_message(source, message, now)
        elif isinstance(message, NotMe):
            if self.roster.me is not None and self.roster.address_of(message.asked) == source:
                effects = self._on_not_me(message.asked, now)
        else:
            id_effects = self._id_source.receive(source, message, now, self.roster)
            effects = self._apply_id_effects(id_effects, now)
        return self._after_input(effects, now)

    def wake(self, now: Instant) -> DiscoveryEffects:
        """Run the timers that are due at `now`."""
        effects: DiscoveryEffects = []
        for name in self._timers.pop_due(now):
            effects += self._on_timer(name, now)
        due = self._id_source.next_deadline()
        if due is not None and due <= now:
            effects += self._apply_id_effects(self._id_source.wake(now), now)
        return self._after_input(effects, now)

    def next_deadline(self) -> Instant | None:
        """Return when `wake` must next be called."""
        return None if self.gone else earliest(self._timers.next(), self._id_source.next_deadline())

    @property
    def id(self) -> int | None:
        """The local id; None before the first assignment and while a lost id is being replaced."""
        return self.roster.me

    @property
    def dropped(self) -> dict[str, int]:
        """Counts of items dropped at a resource limit, by kind. Anti-entropy repairs most."""
        roster = self.roster
        return {
            "early messages": self._early_dropped,
            "participants": roster.refused,
            "MAPs": roster.maps_refused,
        }

    # -- hooks for subclasses --------------------------------------------------------------

    @abstractmethod
    def _announce_join(self, now: Instant) -> DiscoveryEffects:
        """Announce this participant under its new id."""

    @abstractmethod
    def _on_id_lost(self) -> None:
        """Discard the state that belongs to the lost id."""

    @abstractmethod
    def _on_contact(self, contact: Contact, now: Instant) -> DiscoveryEffects:
        """Handle a member listed by the server, a seed or a registry."""

    @abstractmethod
    def _announce_update(self, now: Instant) -> DiscoveryEffects:
        """Announce a change of the local MAP. [FDP/1 R12]"""

    @abstractmethod
    def _send_heartbeat(self, now: Instant) -> DiscoveryEffects:
        """Send a heartbeat, or a deferred update in its place."""

    @abstractmethod
    def _announce_leave(self, row: Row, seq: int, now: Instant) -> DiscoveryEffects:
        """Announce the departure. [FDP/1 R17]"""

    @property
    @abstractmethod
    def _is_leave_acked(self) -> bool:
        """Whether no acknowledgement is outstanding, so that leaving can finish."""

    @abstractmethod
    def _on_peer_message(
        self, source: Address, message: Addressed, now: Instant
    ) -> DiscoveryEffects:
        """Handle a peer's message while this node has an id. Raises RemoteProtocolError."""

    @abstractmethod
    def _on_not_me(self, identity: int, now: Instant) -> DiscoveryEffects:
        """Handle NOT_ME: another participant now listens at this id's address. [FDP/1 R5]"""

    @abstractmethod
    def _on_unreachable(self, address: Address, now: Instant) -> DiscoveryEffects:
        """Handle a failed connection. [FDP/1 R14]"""

    def _on_timer(self, name: Hashable, now: Instant) -> DiscoveryEffects:
        if name == HEARTBEAT:
            return self._send_heartbeat(now)
        if name == CHECK:
            self._check_peers(now)
            return []
        assert name == LEAVE, name
        return self._finish_leave()

    def _check_peers(self, now: Instant) -> None:
        """Expire unresponsive peers. If this process was behind, they get another timeout."""
        fail_ns = self.settings.fail_ns
        grace_ns = self._timers.lateness.grace_ns(self.roster.stale(now), now)
        self.roster.expire(Instant(now - grace_ns))
        self._timers.set(CHECK, Instant(now + (fail_ns if grace_ns else fail_ns // 4)))

    # -- joining and leaving ------------------------------------------------------------------

    def _apply_id_effects(self, id_effects: IdEffects, now: Instant) -> DiscoveryEffects:
        effects: DiscoveryEffects = []
        for each in id_effects:
            if isinstance(each, Granted):
                effects += self._adopt(each, now)
            elif isinstance(each, Contact):
                effects += self._on_contact(each, now)
            elif isinstance(each, LostId):
                self.roster.lost |= each.inc == self.roster.inc
            else:
                effects.append(each)
        return effects

    def _adopt(self, granted: Granted, now: Instant) -> DiscoveryEffects:
        """Start using an id, announce it, and replay the buffered messages. [FDP/1 R2 R4 R6]"""
        roster = self.roster
        if roster.me is not None or self.leaving:
            return []
        roster.adopt(granted.id, granted.inc, granted.id_space)
        self._id_source.adopted(granted.id, granted.inc, now)
        for contact in granted.members:
            roster.learn_contact(contact, now)
        self.own.announce_snapshot()
        self._restart_heartbeat(now)
        if self._mechanisms.detect:
            self._timers.lateness.restart(now)
            self._timers.set(CHECK, Instant(now + self.settings.fail_ns // 4))
        effects = [Indicate(Joined(granted.id, granted.inc)), *self._announce_join(now)]
        early, self._early, self._early_bytes = self._early, [], 0
        for received_at, source, message in early:
            try:
                effects += self._on_peer_message(source, aged(message, now - received_at), now)
            except RemoteProtocolError:  # A peer's bad message must not fail our join.
                probe("fdp: early message refused")
        return effects

    def _buffer_early(self, source: Address, message: Addressed, now: Instant) -> None:
        if not self._mechanisms.early:
            return
        probe("fdp: early message")
        size = nominal_bytes(message)
        if len(self._early) >= EARLY_MESSAGES_MAX or self._early_bytes + size > EARLY_BYTES_MAX:
            probe("fdp: early message dropped")
            self._early_dropped += 1
            return
        self._early_bytes += size
        self._early.append((now, source, message))

    def _restart_heartbeat(self, now: Instant) -> None:
        settings = self.settings
        if self._mechanisms.heartbeats:
            period = self._rng.uniform(settings.heartbeat_min_ns, settings.heartbeat_max_ns)
            self._timers.set(HEARTBEAT, Instant(now + int(period)))

    def _lose_id(self, now: Instant) -> DiscoveryEffects:
        """Yield the id to a newer incarnation and request another. [FDP/1 R11.1]"""
        probe("fdp: id lost")
        lost = self.roster.inc
        self.roster.lose()
        for name in (HEARTBEAT, CHECK):
            self._timers.cancel(name)
        self._on_id_lost()
        if self.leaving:
            return self._finish_leave()
        return self._apply_id_effects(self._id_source.ask(lost, now), now)

    def _leave(self, now: Instant) -> DiscoveryEffects:
        """Send LEAVE and wait for acknowledgements, for at most `leave_ns`. [FDP/1 R17]"""
        self.leaving = True
        self._timers.cancel(HEARTBEAT)
        if self.roster.me is None:
            return self._apply_id_effects(self._id_source.release(now), now) + self._finish_leave()
        self.own.left = True
        row, seq = self.own.next_row(), self.own.next_seq()
        effects = self._announce_leave(row, seq, now)
        effects += self._apply_id_effects(self._id_source.release(now), now)
        self._timers.set(LEAVE, Instant(now + self.settings.leave_ns))
        return effects

    def _finish_leave(self) -> DiscoveryEffects:
        if self.gone:
            return []
        self.gone = True
        self._timers.clear()
        return [Indicate(Gone())]

    def _after_input(self, effects: DiscoveryEffects, now: Instant) -> DiscoveryEffects:
        """Finish every input: replace a lost id, report ended peers and complete a departure."""
        roster = self.roster
        while roster.lost and not self.gone:
            effects += self._lose_id(now)
        if roster.ended:
            for identity, inc, status in roster.ended:
                effects.append(Indicate(Ended(identity, inc, status is Status.LEFT)))
            roster.ended.clear()
        if self.leaving and self._is_leave_acked:
            effects += self._finish_leave()
        return effects


def _check_map_size(map_bytes: bytes) -> None:
    if len(map_bytes) > MAP_BYTES_MAX:
        raise LocalProtocolError(f"a MAP of {len(map_bytes)} bytes; at most {MAP_BYTES_MAX}")


def _check_lengths(message: Addressed) -> None:
    """Reject payloads too large to store or forward, so that our own messages stay in bounds."""
    size = 0
    if isinstance(message, Join):
        size = message.map.size_bytes
        if len(message.have) > MEMBERS_MAX:
            raise RemoteProtocolError(
                f"a JOIN that lists {len(message.have)} MAPs; at most {MEMBERS_MAX}"
            )
    elif isinstance(message, Update):
        size = len(message.delta)
    elif isinstance(message, JoinAck):
        if message.maps:
            size = max([each.map.size_bytes for each in message.maps])
    elif isinstance(message, Maps):
        sizes = [each.map.size_bytes for each in message.maps]
        for chain in message.chains:
            sizes.append(sum(map(len, chain.deltas)))
            if len(chain.deltas) > DELTAS_MAX:
                raise RemoteProtocolError(
                    f"a chain of {len(chain.deltas)} changes; at most {DELTAS_MAX}"
                )
        size = max(sizes, default=0)
    if size > MAP_BYTES_MAX:
        raise RemoteProtocolError(
            f"a MAP of {size} bytes in a {type(message).__name__}; at most {MAP_BYTES_MAX}"
        )
