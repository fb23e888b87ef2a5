"""Matches writers with readers by exchanging control messages with the other members.

A member is a destination of a topic while it is connected and has responded to the topic's
declaration. Until it responds, its advertised readers count, and messages name their topic.
"""

import asyncio
import contextlib
import logging
import secrets
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import NamedTuple, Protocol, assert_never

from orderwire.base import (
    Destinations,
    LocalProtocolError,
    ProcessId,
    RemoteProtocolError,
    read_varint,
)
from orderwire.messaging.control import (
    DURABILITIES,
    PERSISTENT,
    PROTOCOL_VERSION,
    TOPICS_MAX,
    VOLATILE,
    ControlBatch,
    Declarations,
    Declare,
    HistoryAck,
    HistoryChunk,
    HistoryEnds,
    HistoryMessage,
    HistoryRequest,
    Message,
    SequenceStart,
    Subscribe,
    Unsubscribe,
    Want,
    Withdraw,
    decode,
    encode,
)
from orderwire.messaging.qos import SEATED
from orderwire.messaging.routing.declared_schemas import SharedSchemas, state_parts
from orderwire.messaging.routing.mismatches import is_compatible
from orderwire.messaging.routing.outlet import Outlet
from orderwire.messaging.routing.route_table import RouteTable, Subscriber
from orderwire.messaging.routing.starts import Starts
from orderwire.messaging.routing.topic_index import NameIndex
from orderwire.messaging.subscriptions import (
    ANY_DOMAIN,
    NAMED,
    REQUESTS_DOMAIN,
    Subscriptions,
    read_name,
)
from orderwire.records.schemas import Schema

_LOG = logging.getLogger(__name__)


class Offer(NamedTuple):
    """A local writer, reader or responder, as discovery announces it."""

    key: int
    """It stays the same for as long as the endpoint exists."""
    reads: bool
    topic: str
    domain: str
    requested: int = VOLATILE
    """The durability that a reader requires."""


class Seeker(Protocol):
    """Finds readers and responders at members that are not connected; see `discovery.seeking`."""

    def has_unknown_live_readers(self, pattern: str) -> bool:
        """Whether such a member may read a topic of a pattern without replaying the log."""

    def seek_readers(self, topic: str) -> None:
        """Connect to the readers of a topic."""

    def seek_responders(self, service: str) -> None:
        """Connect to the responders of a service."""

    def awaits_responders(self, service: str) -> bool:
        """Whether the connection to a responder of a service is about to open."""

    def is_connecting(self) -> bool:
        """Whether any connection is about to open."""

    async def wait_connected(self, members: Collection[ProcessId]) -> None:
        """Give the connections to these members a moment to open."""


class Absences(Protocol):
    """Counts what readers miss while their member is unreachable."""

    def left(self, member: ProcessId, outlet: Outlet) -> None:
        """A destination has become unreachable."""

    def is_absent(self, member: ProcessId, outlet: Outlet) -> bool:
        """Whether a destination has `left` and has not been matched again."""

    def reconnected(self, member: ProcessId, reads: Callable[[Outlet], bool]) -> None:
        """A member has advertised all its readers."""

    def matched(self, member: ProcessId, outlet: Outlet) -> None:
        """A member is about to become a destination."""

    def awaits(self, member: ProcessId) -> bool:
        """Whether a disconnected member stays a destination, until `Matching.failed`."""

    def wanted(self, member: ProcessId) -> None:
        """This participant is about to request a topic from a member."""


class Matching:
    """A participant's outlets and control protocol. `table` routes topics to its readers.

    Each other member is in one of these states:

    - *Unknown*, at first and after `forget`.
    - *Connected*, after each handshake, until the last part of its `Declarations` arrives.
    - *Known* (`is_known`), after that: all its topics and readers are known.
    - *Refused* instead, if its `Declarations` has another member list. Its `Declare` and `Want` are
      ignored.
    - *Disconnected*: its topics stay, but its readers count only in total-order domains, and where
      `Absences.awaits` it.
    """

    def __init__(
        self,
        me: ProcessId,
        members: Sequence[str],
        group: str,
        send: Callable[[ProcessId, bytes], None],
    ) -> None:
        """`members` are the names by id; `group` must be the same at all of them."""
        self._me = me
        self._members = members
        self._group = group
        self._send = send
        self._connected: set[ProcessId] = set()
        self._refused: set[ProcessId] = set()
        """Members with a different member list."""
        self._outlets: dict[tuple[str, str, int, int, Schema | None], Outlet] = {}
        """By the arguments of `declare`. `_numbers` has the same outlets by their numbers."""
        self._schemas = SharedSchemas()
        self._numbers: dict[int, Outlet] = {}
        self._next_number = 0
        self._held: set[str] = set()
        """Ordering domains whose writers are in the wait after a restart; see `quiet`."""
        self._view_members: dict[str, frozenset[ProcessId]] = {}
        """Total-order domain → the participants in its group. Only their readers count."""
        self._outlets_by_name: NameIndex[Outlet] = NameIndex()
        self._partial_states: dict[ProcessId, list[Declare]] = {}
        """By member, the topics of a `Declarations` whose last part has not arrived."""
        self._subscriptions = {me: Subscriptions(me)}
        self.table = RouteTable(
            me, members, self._connected, self._view_members, self._subscriptions[me], self._want
        )
        self.routes = self.table.routes
        self.incarnations: dict[ProcessId, int] = {}
        """The transport's session of each member that has connected and not left, and its own."""
        self.starts = Starts(
            me, members, self.incarnations, self._connected, self._outlets_by_name, send
        )
        self.on_offers: Callable[[], None] | None = None
        """Called when the local writers or readers have changed."""
        self.absences: dict[str, Absences] = {}
        """By domain."""
        self.sent_live: defaultdict[str, Counter[ProcessId]] = defaultdict(Counter)
        """By domain and member: samples for readers without a log, as of `count_sent`."""
        self.logged_domains: set[str] = set()
        """Domains in which this participant has had a persistent writer."""
        self.reached: dict[str, frozenset[ProcessId]] = {}
        """Total-order domain → members that were also sent the writes made while joining it."""
        self.connection_failures: Callable[[], list[str]] = list
        """Returns why members could not be connected, for the errors of `wait_matched`."""
        self._warned = False
        self.seeking: Seeker | None = None
        """With discovery: finds the readers of the members that are not connected."""
        self._responders: dict[int, Offer] = {}
        """The local responders, by token."""
        self.adopted_domain: str | None = None
        """If set, members that adopt any order are sent only this domain's messages."""
        self.on_first_write: Callable[[Outlet], None] | None = None
        self.on_withdrawn: Callable[[Outlet], None] | None = None
        self.on_history: Callable[[ProcessId, HistoryMessage], None] | None = None
        self.on_reset: list[Callable[[ProcessId], None]] = [self.starts.disconnected]
        """Called when the connection to a member has ended or is being replaced."""
        self.on_known: Callable[[ProcessId], None] | None = None
        """Called when a member that has connected has sent its topics and readers."""
        self._known = {me}
        """Members whose advertised readers are complete."""
        self._changed = asyncio.Event()
        self.changes = 0
        """Grows whenever there may be a new advertised reader."""

    @property
    def me(self) -> ProcessId:
        """This member's id."""
        return self._me

    @contextlib.contextmanager
    def renumbering(self, new: ProcessId) -> Iterator[None]:
        """Take another member id, before there is any peer.

        Inside the block, the local writers and readers are not matched with each other.
        """
        old = self._me
        topics = list(self.table.declared[old].values())
        subscriptions, incarnation = self._subscriptions[old], self.incarnations[old]
        self.revoke(old)
        self._me, self._known = new, {new}
        self._subscriptions[new], self.incarnations[new] = subscriptions, incarnation
        self.table.renumber(new)
        self.starts.renumber(new)
        for numbers in self._numbers.values():
            numbers.renumber(new)
        yield
        for topic in topics:
            self.table.learn(new, topic)
        self.wake()

    # Local writers and readers.

    def declare(
        self,
        name: str,
        domain: str,
        durability: int = VOLATILE,
        history: int = 0,
        schema: Schema | None = None,
    ) -> Outlet:
        """Return the outlet of this topic, a new one or a shared one.

        Raises LocalProtocolError when there are TOPICS_MAX already.
        """
        outlet = self._outlets.get((name, domain, durability, history, schema))
        if outlet is None:
            if self.is_full:
                raise LocalProtocolError(
                    f"cannot write to {name!r}: this participant has reached the limit of "
                    f"{TOPICS_MAX} topics; close a writer that is no longer needed"
                )
            # Numbers are never reused, because a response in flight may refer to an earlier topic.
            number = self._next_number
            self._next_number += 1
            outlet = Outlet(
                number,
                name,
                domain,
                me=self._me,
                held=domain in self._held,
                seated=self._view_members.get(domain),
                durability=durability,
                history=history,
                schema=schema,
                sent_live=self.sent_live[domain],
                skips=self.starts.skips.get(domain),
            )
            if durability == PERSISTENT:
                self.logged_domains.add(domain)
            self._outlets[name, domain, durability, history, schema] = outlet
            self._numbers[number] = outlet
            declared = Declare(number, name, domain, durability, history, schema)
            self._outlets_by_name.add(name, outlet)
            for member in self._known - {self._me}:
                if self._advertises(member, outlet):
                    self._update_audience(member, outlet)
                    outlet.expect(member)
                for each in self._subscriptions[member].of(name):
                    self._check(self._me, declared, member, each)
            self._broadcast(self._schemas.add(declared))
            self.table.learn(self._me, declared)
            self._offers_changed()
        outlet.writers += 1
        return outlet

    @property
    def is_full(self) -> bool:
        """Whether no further topic can be declared."""
        return len(self._numbers) >= TOPICS_MAX

    def prepare(self, outlet: Outlet) -> None:
        """Complete an outlet's destinations before a writer's first message."""
        outlet.written = True
        if self.on_first_write is not None:
            self.on_first_write(outlet)
            for member in [each for each in outlet.expected if not self.is_known(each)]:
                self._update_audience(member, outlet)
        if outlet.durability == VOLATILE and outlet.held and outlet.unseated and not self._warned:
            self._warned = True
            _LOG.warning(
                "the first write to %r reaches no other member: this participant may have "
                "restarted within the order's lifetime; call wait_matched() first",
                outlet.name,
            )

    def withdraw(self, outlet: Outlet) -> None:
        """Release a closed writer's outlet. The topic is withdrawn with its last writer."""
        outlet.writers -= 1
        if outlet.writers == 0:
            outlet.record_skips()
            outlet.audience.update(outlet.samples, Destinations(0))
            del self._outlets[
                outlet.name, outlet.domain, outlet.durability, outlet.history, outlet.schema
            ]
            self._schemas.remove(outlet.number, outlet.schema)
            del self._numbers[outlet.number]
            self._outlets_by_name.remove(outlet.name, outlet)
            self._broadcast(Withdraw(outlet.number))
            self.table.retire(self._me, outlet.number)
            if self.on_withdrawn is not None:
                self.on_withdrawn(outlet)
            self._offers_changed()

    def declare_closed(self, member: ProcessId, outlet: Outlet) -> None:
        """Give a member the order and the schema of a topic that closed before it connected."""
        described = outlet.name, outlet.domain, outlet.durability, outlet.history, outlet.schema
        self._send(member, encode(Declare(outlet.number, *described)))
        self._send(member, encode(Withdraw(outlet.number)))

    def offers(self) -> list[Offer]:
        """Return the local outlets, readers and responders."""
        written = [
            Offer(2 * number, False, outlet.name, outlet.domain)
            for number, outlet in self._numbers.items()
        ]
        read = [
            Offer(2 * number + 1, True, reader.pattern.text, reader.domain_key, requested)
            for number, reader, requested in self.table.readers()
        ]
        return [*written, *read, *self._responders.values()]

    def outlets(self) -> list[Outlet]:
        """Return the topics that are written here."""
        return list(self._numbers.values())

    def topic_of(self, prefix: bytes) -> str:
        """Return the topic of an `Outlet.prefix`, or "" if it has been withdrawn."""
        if prefix.startswith(NAMED):
            return read_name(prefix)[0]
        outlet = self._numbers.get(read_varint(prefix, 0)[0] >> 1)
        return "" if outlet is None else outlet.name

    def count_sent(self, domain: str) -> Counter[ProcessId]:
        """Bring a domain's `sent_live` up to date, and return it."""
        for outlet in self._numbers.values():
            if outlet.domain == domain:
                outlet.audience.update(outlet.samples, outlet.destinations)
        return self.sent_live[domain]

    def _offers_changed(self) -> None:
        if self.on_offers is not None:
            self.on_offers()

    def hold(self, domain: str) -> None:
        """Ignore remote readers in a domain until `release`. Call it before the first `declare`."""
        self._held.add(domain)

    def release(self, domain: str) -> None:
        """Count the readers of all members in this domain."""
        self._held.discard(domain)
        for outlet in self._numbers.values():
            if outlet.domain == domain:
                outlet.release()

    def seat(self, domain: str, members: frozenset[ProcessId]) -> None:
        """Set the participants in a total-order group. Only their readers and writers count.

        Their matches outlast a broken stream, because the group's data goes through the relay.
        """
        self._view_members[domain] = members
        for outlet in self._numbers.values():
            if outlet.domain == domain:
                outlet.seat(members)
        for reader in list(self.table.numbers):
            if reader.domain_key == domain:
                reader.matches_changed()
                self.table.report_writers(reader)

    def add_reader(
        self, reader: Subscriber, durability: int = VOLATILE, asks_start: bool = False
    ) -> None:
        """Advertise and match a reader."""
        self.table.add_reader(
            reader, self.subscribe(reader.pattern.text, reader.domain_key, durability, asks_start)
        )
        self._offers_changed()

    def remove_reader(self, reader: Subscriber) -> None:
        """Withdraw and unmatch a reader."""
        self.unsubscribe(self.table.token_of(reader))
        self.table.remove_reader(reader)
        self._offers_changed()

    def add_responder(self, pattern: str) -> int:
        """Advertise a responder, and return its token."""
        token = self.subscribe(pattern, REQUESTS_DOMAIN).token
        self._responders[token] = Offer(
            2 * self.table.next_number() + 1, True, pattern, REQUESTS_DOMAIN
        )
        self._offers_changed()
        return token

    def remove_responder(self, token: int) -> None:
        """Withdraw a responder."""
        self.unsubscribe(token)
        del self._responders[token]
        self._offers_changed()

    def subscribe(
        self, pattern: str, domain: str, durability: int = VOLATILE, asks_start: bool = False
    ) -> Subscribe:
        """Advertise a reader or responder."""
        subscribe = Subscribe(secrets.randbits(63), pattern, domain, durability, asks_start)
        self._subscriptions[self._me].add(subscribe)
        self._broadcast(subscribe)
        self.wake()
        return subscribe

    def unsubscribe(self, token: int) -> None:
        """Withdraw an advertisement."""
        self._subscriptions[self._me].remove(token)
        self._broadcast(Unsubscribe(token))

    def is_known(self, member: ProcessId) -> bool:
        """Return whether a member is connected and has sent its topics and readers."""
        return member == self._me or (member in self._known and member in self._connected)

    def was_known(self, member: ProcessId) -> bool:
        """Like `is_known`, but also true if that connection has broken since."""
        return member in self._known

    def shares_topics(self, member: ProcessId) -> bool:
        """Return whether a member reads or writes a topic that is matched here."""
        return any(outlet.is_read_by(member) for outlet in self._numbers.values()) or (
            self.is_known(member) and any(self.table.wanted.get(member, {}).values())
        )

    def subscribers(self, name: str) -> list[tuple[ProcessId, Subscribe]]:
        """Return the advertisements that match a name, whatever their quality of service."""
        return [
            (member, subscribe)
            for member in sorted(self._known)
            for subscribe in self._subscriptions[member].of(name)
            if self.is_known(member) and self.table.may_read(member, name)
        ]

    def advertised(self) -> list[Subscribe]:
        """Return the advertisements of all connected members."""
        known = filter(self.is_known, self._known)
        return [each for member in known for each in self._subscriptions[member]]

    def has_closed(self, member: ProcessId, token: int) -> bool:
        """Return whether a connected member has recently withdrawn this reader."""
        return token in self._subscriptions[member].closed

    def adopters(self, name: str) -> set[ProcessId]:
        """Return the members that read a topic in whichever order it is written."""
        return {member for member, each in self.subscribers(name) if each.domain == ANY_DOMAIN}

    def wake(self) -> None:
        """Make `wait_until` check its conditions again."""
        self.changes += 1
        self._changed.set()

    async def wait_until(self, holds: Callable[[], object], timeout_s: float | None) -> None:
        """Wait until a condition on members and advertisements holds, or the timeout expires."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while not holds():
                    self._changed.clear()
                    await self._changed.wait()

    async def wait_known(
        self, members: Callable[[], Iterable[ProcessId]], timeout_s: float
    ) -> None:
        """Wait until the readers of these members are known, or the timeout expires."""
        await self.wait_until(lambda: all(map(self.is_known, members())), timeout_s)

    def histories_of(self, reader: Subscriber, *, connected: bool = True) -> Collection[int]:
        """Return the ids of the histories that connected, or all, writers keep for a reader."""
        return {
            declared.history
            for member, declared in self.table.matched(reader)
            if declared.history and (self.is_known(member) or not connected)
        }

    def stronger_readers(self, outlet: Outlet) -> list[str]:
        """Describe the readers that request more durability than an outlet offers."""
        return [
            f"{self._members[member]} requests durability {DURABILITIES[each.durability]}, but "
            f"this writer offers {DURABILITIES[outlet.durability]}"
            for member, each in self.subscribers(outlet.name)
            if each.durability > outlet.durability
        ]

    def matches_of(self, reader: Subscriber) -> list[tuple[ProcessId, str]]:
        """Return member and name of every topic that this reader reads, ascending."""
        return sorted(
            (member, declared.name)
            for member, declared in self.table.matched(reader)
            if member in self._view_members.get(declared.domain, (member,))
        )

    def incompatible_with(self, reader: Subscriber) -> list[tuple[ProcessId, str, str]]:
        """Return member, name and domain of topics it would read if their order were the same."""
        matched = set(self.matches_of(reader))
        return sorted(
            (member, declared.name, declared.domain)
            for member, declared in self.table.declared_by_name.matching(reader.pattern.text)
            if reader.domain_key not in (declared.domain, ANY_DOMAIN)
            and reader.wants(declared.name, own=member == self._me)
            and (member, declared.name) not in matched
        )

    # Remote members.

    def connected(self, member: ProcessId, incarnation: int = 0) -> None:
        """Send all our readers and topics to a member that has connected."""
        if member in self._connected:
            self.disconnected(member)
        self._connected.add(member)
        self.incarnations[member] = incarnation
        self._known.discard(member)
        self._subscriptions[member] = Subscriptions(member)
        for subscribe in self._subscriptions[self._me]:
            self._send(member, encode(subscribe))
        parts = list(state_parts(self.table.declared[self._me].values()))
        for count, part in enumerate(parts, 1):
            continues = count < len(parts)
            state = Declarations(PROTOCOL_VERSION, self._group, part, continues, is_complete=True)
            self._send(member, encode(state))
        # Wants follow the member's own State, since they are about the topics in it.

    def disconnected(self, member: ProcessId) -> None:
        """Unmatch a member's readers, except in total-order domains and where it is awaited."""
        self._connected.discard(member)
        awaiting = [domain for domain in self.absences if self._awaits(member, domain)]
        for outlet in self._numbers.values():
            if outlet.domain in awaiting and outlet.is_read_by(member):
                outlet.set_readers(member, 0)
                outlet.expect(member)
        self._forget_readers(member, [*self._view_members, *awaiting])

    def failed(self, member: ProcessId, domain: str) -> None:
        """Remove an awaited member from the destinations of an ordering domain."""
        for outlet in self._numbers.values():
            if outlet.domain == domain and outlet.is_read_by(member):
                self._unmatch(member, outlet)

    def _awaits(self, member: ProcessId, domain: str) -> bool:
        return domain in self.absences and self.absences[domain].awaits(member)

    def _unmatch(self, member: ProcessId, outlet: Outlet) -> None:
        absences = self.absences.get(outlet.domain)
        if absences and (outlet.destinations & ~outlet.audience.replaying) >> member & 1:
            absences.left(member, outlet)
        outlet.set_readers(member, 0)

    def close_readers(self, member: ProcessId) -> None:
        """Unmatch the readers of a member that left cleanly, so that it counts as missing nothing.

        It closed them first, but its goodbye takes another path and may overtake those messages.
        """
        for outlet in self._numbers.values():
            if outlet.is_read_by(member) and outlet.domain not in self._view_members:
                outlet.set_readers(member, 0)

    def forget(self, member: ProcessId) -> None:
        """Remove the writers and readers of a member that has left."""
        self._refused.discard(member)
        self._connected.discard(member)
        self._known.discard(member)
        self._subscriptions.pop(member, None)
        self._forget_readers(member)
        self.incarnations.pop(member, None)
        for number in list(self.table.declared.get(member, {})):
            self.table.retire(member, number)

    def revoke(self, member: ProcessId) -> None:
        """Discard all routes of a member id that now belongs to another certificate."""
        self.forget(member)
        for number in list(self.table.retired.get(member, ())):
            self.table.drop_retired(member, number)

    def _forget_readers(self, member: ProcessId, but: Sequence[str] = ()) -> None:
        self._partial_states.pop(member, None)
        for reader in self.table.watchers:
            self.table.report_writers(reader, member)
        for outlet in self._numbers.values():
            if outlet.is_read_by(member) and outlet.domain not in but:
                self._unmatch(member, outlet)
        self.wake()
        for reset in self.on_reset:
            reset(member)

    def control(self, member: ProcessId, data: bytes | memoryview) -> None:
        """Take a control message.  Raises RemoteProtocolError."""
        message = decode(data)
        if isinstance(message, ControlBatch):
            for each in message.messages:
                self._apply(member, decode(each))
        else:
            self._apply(member, message)

    def _apply(self, member: ProcessId, message: Message) -> None:
        match message:
            case ControlBatch():
                raise RemoteProtocolError("a batch of control messages contains another batch")
            case Declarations():
                self._replace(member, message)
            case Declare() | Want() if member in self._refused:
                pass
            case Declare():
                self.table.learn(member, message)
            case Withdraw():
                self.table.retire(member, message.number)
            case Want():
                outlet = self._numbers.get(message.number)
                if outlet is not None:  # else: withdrawn while the message was in flight
                    allowed = message.readers and self._serves(member, outlet)
                    if allowed and outlet.domain in self.absences:
                        self.absences[outlet.domain].matched(member, outlet)
                    outlet.set_readers(member, message.readers if allowed else 0)
            case Subscribe() | Unsubscribe():
                self._reader_changed(member, message)
            case SequenceStart():
                self.starts.receive(member, message)
            case HistoryChunk() | HistoryAck() | HistoryEnds() | HistoryRequest():
                if self.on_history is not None and self.is_known(member):
                    self.on_history(member, message)
            case _:
                assert_never(message)

    def _replace(self, member: ProcessId, state: Declarations) -> None:
        self._refused.discard(member)
        if state.members != self._group:
            self._refused.add(member)
            raise RemoteProtocolError(
                f"{self._members[member]} has a different member list: {state.members.split()} "
                f"there, {self._group.split()} here. Start all participants with the same members"
            )
        topics = self._partial_states.pop(member, [])
        topics += state.topics
        if state.continues and len(topics) <= TOPICS_MAX:  # else `learn` refuses them
            self._partial_states[member] = topics
            return
        kept = {declared.number for declared in topics}
        for number in [n for n in self.table.declared.get(member, {}) if n not in kept]:
            self.table.retire(member, number)
        # The member may still have our previous incarnation's Wants for total-order topics, so send
        # one for each of those, even if it is 0.
        self.table.wanted[member] = {d.number: -1 for d in topics if d.domain.startswith(SEATED)}
        for declared in topics:
            self.table.learn(member, declared)
        if member in self._connected:
            self._known.add(member)
            for absences in self.absences.values():
                absences.reconnected(member, lambda outlet: self._advertises(member, outlet))
            self.wake()
            for outlet in self.outlets():
                if not outlet.written and self._advertises(member, outlet):
                    self._update_audience(member, outlet)
                    outlet.expect(member)  # as in `declare`: its first write may precede the Want
                self._review(member, outlet, self._subscriptions[member].of(outlet.name))
            for each in self._subscriptions[member]:
                self.starts.respond(member, each)
            if self.on_known is not None:
                self.on_known(member)

    def _reader_changed(self, member: ProcessId, change: Subscribe | Unsubscribe) -> None:
        if (subscriptions := self._subscriptions.get(member)) is None:
            return
        added: tuple[Subscribe, ...] = ()
        if isinstance(change, Subscribe):
            subscriptions.add(change)
            added = (change,)
        reader = added[0] if added else subscriptions.remove(change.token)
        if reader is not None and member in self._known:
            self.wake()
            for outlet in self._outlets_by_name.matching(reader.pattern):
                self._review(member, outlet, added)
            for each in added:
                self.starts.respond(member, each)

    def _review(self, member: ProcessId, outlet: Outlet, new: Iterable[Subscribe]) -> None:
        """React to a change in a member's readers of this topic."""
        starting = False  # no sample may skip the member once its reader's start is reported
        for each in new:
            starting |= each.asks_start and each.domain == outlet.domain
            self._check(self._me, self.table.declared[self._me][outlet.number], member, each)
        # All histories for a reader are sent together, so they do not wait for each Want.
        if starting or outlet.history or member in outlet.expected:
            reads = self._advertises(member, outlet)
            if reads and outlet.domain in self.absences:
                self.absences[outlet.domain].matched(member, outlet)
            self._update_audience(member, outlet)
            outlet.expect(member, reads)

    def _update_audience(self, member: ProcessId, outlet: Outlet) -> None:
        """Use the readers that a member advertised last. Unknown ones may be volatile."""
        if outlet.durability != VOLATILE:
            known = self._subscriptions.get(member)
            requested = (
                each.durability
                for each in (() if known is None else known.of(outlet.name))
                if is_compatible(each, outlet.domain, outlet.durability)
            )
            default = outlet.durability if self.is_known(member) else VOLATILE
            outlet.audience.request(member, min(requested, default=default))
            outlet.audience.update(outlet.samples, outlet.destinations)

    def _check(
        self, writer: ProcessId, topic: Declare, member: ProcessId, reader: Subscribe
    ) -> None:
        self.table.mismatches.check(writer, topic, member, reader, self._subscriptions[member])

    def _advertises(self, member: ProcessId, outlet: Outlet) -> bool:
        is_kept = outlet.domain in self._view_members or self._awaits(member, outlet.domain)
        return (
            (member in self._connected or is_kept)
            and any(
                is_compatible(each, outlet.domain, outlet.durability)
                for each in self._subscriptions[member].of(outlet.name)
            )
            and self._serves(member, outlet)
        )

    def _serves(self, member: ProcessId, outlet: Outlet) -> bool:
        return self.table.may_read(member, outlet.name) and (
            self.adopted_domain in (None, outlet.domain) or member not in self.adopters(outlet.name)
        )

    def _want(self, member: ProcessId, number: int, readers: int) -> None:
        if member == self._me:
            self._numbers[number].set_readers(member, readers)
        elif member in self._connected:
            absences = self.absences.get(self.table.declared[member][number].domain)
            if readers and absences:
                absences.wanted(member)
            self._send(member, encode(Want(number, readers)))

    def _broadcast(self, message: Message) -> None:
        data = encode(message)
        for member in sorted(self._connected):
            self._send(member, data)
