"""Routes the topics that members declare to the local readers that match them."""

from collections import OrderedDict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Literal, Protocol, cast

from orderwire.base import LocalProtocolError, ProcessId, RemoteProtocolError, read_varint
from orderwire.base.patterns import Pattern
from orderwire.messaging.control import (
    DURABILITIES,
    READERS_MAX,
    TOPICS_MAX,
    VOLATILE,
    Declare,
    Subscribe,
)
from orderwire.messaging.routing.declared_schemas import UndeclaredError, resolved
from orderwire.messaging.routing.mismatches import Mismatches
from orderwire.messaging.routing.topic_index import NameIndex, PatternIndex
from orderwire.messaging.samples import Sample
from orderwire.messaging.subscriptions import (
    ANY_DOMAIN,
    HAS_SCHEMA,
    NAMED,
    Subscriptions,
    read_name,
)
from orderwire.records.schemas import Schema

RETIRED_MAX = TOPICS_MAX
"""Withdrawn topics per member whose last messages are still accepted."""


class RouteReceiver(Protocol):
    """The end of a route."""

    def put(self, samples: Sequence[Sample]) -> None:
        """Queue delivered samples."""
        ...


class Subscriber(RouteReceiver, Protocol):
    """The part of a reader that matching uses."""

    @property
    def domain_key(self) -> str:
        """The ordering domain it reads in."""
        ...

    @property
    def pattern(self) -> Pattern:
        """Which topics it reads."""
        ...

    def wants(self, name: str, *, own: bool) -> bool:
        """Whether it reads this topic. `own` marks a local writer."""
        ...

    def matches_changed(self) -> None:
        """Called when its set of matched writers has changed."""
        ...


WriterState = Literal["matched", "closed", "disconnected"]
Route = tuple[str, tuple[RouteReceiver, ...], Schema | None]
Routes = dict[ProcessId, dict[int, Route]]
"""Writer's member → topic number → topic name, the local readers and the schema."""


class RouteTable:
    """The receiving side of `Matching`, which owns and updates the collections passed in.

    `want(member, number, readers)` is called when the reader count of a declared topic changes.
    """

    def __init__(
        self,
        me: ProcessId,
        members: Sequence[str],
        connected: Collection[ProcessId],
        seated: Mapping[str, frozenset[ProcessId]],
        subscriptions: Subscriptions,
        want: Callable[[ProcessId, int, int], None],
    ) -> None:
        self._me, self._members = me, members
        self._connected, self._view_members = connected, seated
        self._subscriptions, self._want = subscriptions, want
        self.mismatches = Mismatches(members)
        self.may_read: Callable[[ProcessId, str], bool] = lambda member, name: True
        self.may_write: Callable[[ProcessId, str], bool] = lambda member, name: True
        self.declared: dict[ProcessId, dict[int, Declare]] = {me: {}}
        self.declared_by_name: NameIndex[tuple[ProcessId, Declare]] = NameIndex()
        self.wanted: dict[ProcessId, dict[int, int]] = {me: {}}
        """Each declared topic's reader count as last passed to `want`; -1 forces the next call."""
        self.retired: dict[ProcessId, OrderedDict[int, Declare]] = {}
        """Withdrawn topics that keep their route, since earlier writes may still be in flight."""
        self._retired_by_name: NameIndex[tuple[ProcessId, Declare]] = NameIndex()
        self.numbers: dict[Subscriber, int] = {}
        """The local readers, numbered in order of creation."""
        self._readers_created = 0
        self._readers_by_topic: PatternIndex[Subscriber] = PatternIndex()
        self._advertised: dict[Subscriber, Subscribe] = {}
        self._matches: dict[Subscriber, dict[ProcessId, set[int]]] = {}
        """The numbers of the declared topics that each reader matches."""
        self._followers: dict[Subscriber, Callable[[ProcessId, Declare], None]] = {}
        self.watchers: dict[Subscriber, Callable[[ProcessId, Declare, WriterState], None]] = {}
        """By reader: called when the state of one of its writers may have changed."""
        self.accepts_volatile: set[Subscriber] = set()
        """Readers that request history but also match writers that keep none."""
        self.routes: dict[str, Routes] = {}
        """By ordering domain. Only topics with a local reader have a route."""
        self.inboxes: dict[str, RouteReceiver] = {}
        """Domain → the receiver of all its messages, for domains without declared topics."""

    def renumber(self, me: ProcessId) -> None:
        """Take another member id, while no local topic is declared."""
        self.declared[me], self.wanted[me] = self.declared.pop(self._me), self.wanted.pop(self._me)
        self._me = me

    def require_reader_capacity(self, pattern: str) -> None:
        """Raise LocalProtocolError if no further reader can be added."""
        if len(self.numbers) >= READERS_MAX:
            raise LocalProtocolError(
                f"cannot read {pattern!r}: this participant has reached the limit of {READERS_MAX} "
                "readers; read several topics with one pattern"
            )

    def next_number(self) -> int:
        """Return the number of a new reader or responder."""
        self._readers_created += 1
        return self._readers_created - 1

    def add_reader(self, reader: Subscriber, advertised: Subscribe) -> None:
        """Route the present and future topics that match a reader to it."""
        pattern = reader.pattern.text
        self._advertised[reader] = advertised
        self.numbers[reader] = self.next_number()
        self._matches[reader] = {}
        self._readers_by_topic.add(pattern, reader)
        for member, declared in self.declared_by_name.matching(pattern):
            if self._accepts(reader, member, declared):
                self._matches[reader].setdefault(member, set()).add(declared.number)
                self._route(member, declared, (*self._routed(member, declared), reader))
        reader.matches_changed()
        self.report_writers(reader)

    def follow(self, reader: Subscriber, found: Callable[[ProcessId, Declare], None]) -> None:
        """Report each present and future topic of a reader's pattern, before it is matched.

        A topic may be reported repeatedly. If a message overtakes its declaration, the report has
        only the name, the domain and the durability.
        """
        self._followers[reader] = found
        for member, declared in list(self.declared_by_name.matching(reader.pattern.text)):
            if self.may_write(member, declared.name):
                found(member, declared)

    def remove_reader(self, reader: Subscriber) -> None:
        """Remove a reader from all routes."""
        del self.numbers[reader]
        self._followers.pop(reader, None)
        self.watchers.pop(reader, None)
        self.accepts_volatile.discard(reader)
        self._readers_by_topic.remove(reader.pattern.text, reader)
        del self._advertised[reader]
        for member, numbers in self._matches.pop(reader).items():
            for number in numbers:
                declared = self.declared[member][number]
                self._route(member, declared, _without(self._routed(member, declared), reader))
        for member, declared in self._retired_by_name.matching(reader.pattern.text):
            if left := _without(self._routed(member, declared), reader):
                self.routes[declared.domain][member][declared.number] = _route_to(declared, left)
            else:
                self.drop_retired(member, declared.number)

    def readers(self) -> list[tuple[int, Subscriber, int]]:
        """Return the local readers, each with its number and the durability that it requires."""
        return [(number, each, self._requested(each)) for each, number in self.numbers.items()]

    def token_of(self, reader: Subscriber) -> int:
        """Return the token under which a local reader is advertised."""
        return self._advertised[reader].token

    def local_readers(self, name: str) -> list[Subscriber]:
        """Return the readers whose pattern matches a topic, in order of creation."""
        return sorted(self._readers_by_topic.matching(name), key=self.numbers.__getitem__)

    def route_by_name(
        self,
        member: ProcessId,
        domain: str,
        name: str,
        durability: int,
        number: int = 0,
        patient: bool = False,
    ) -> Route | None:
        """Return the route of a message that names its topic. `patient`: raise UndeclaredError."""
        if (inbox := self.inboxes.get(domain)) is not None:
            return name, (inbox,), None
        declared = Declare(0, name, domain, durability & ~HAS_SCHEMA)
        self._notify_followers(member, declared)  # the declaration may still be in flight
        readers = tuple(
            each for each in self.local_readers(name) if self._is_match(each, member, declared)
        )
        if readers and durability & HAS_SCHEMA:
            known = self.declared.get(member, {}).get(number)
            known = known or self.retired.get(member, OrderedDict()).get(number)
            if known is not None and known.name == name:
                declared = known
            elif patient:
                raise UndeclaredError
        return _route_to(declared, readers) if readers else None

    def is_wanted(self, member: ProcessId, domain: str, field: bytes) -> bool:
        """Return whether an open reader accepts a burst's topic field, whatever the routes are."""
        if field.startswith(NAMED):
            name, durability, _ = read_name(field)
        elif declared := self.declared.get(member, {}).get(read_varint(field, 0)[0] >> 1):
            name, durability = declared.name, declared.durability
        else:
            return False
        return any(
            self._is_match(
                each, member, Declare(0, name, each.domain_key, durability & ~HAS_SCHEMA)
            )
            for each in self._readers_by_topic.matching(name)
            if each.domain_key in (domain, ANY_DOMAIN)
        )

    def is_durable(self, member: ProcessId, number: int) -> bool:
        """Return whether a member's present or withdrawn topic is known to be durable."""
        declared = self.declared.get(member, {}).get(number)
        declared = declared or self.retired.get(member, OrderedDict()).get(number)
        return declared is not None and declared.durability != VOLATILE

    def weaker_writers(self, reader: Subscriber) -> list[str]:
        """Describe the topics that a reader would match if it requested less durability."""
        requested = self._requested(reader)
        return sorted(
            f"{self._members[member]} writes {declared.name!r} with durability "
            f"{DURABILITIES[declared.durability]}, but this reader requests "
            f"{DURABILITIES[requested]}"
            for member, declared in self.declared_by_name.matching(reader.pattern.text)
            if declared.durability < requested
            and reader.wants(declared.name, own=member == self._me)
        )

    def live_writers(self, reader: Subscriber) -> list[tuple[ProcessId, Declare]]:
        """Return the matched topics of connected members, and with total order of the view."""
        return [each for each in self.matched(reader) if self._state_of(*each) == "matched"]

    def count_matches(self, reader: Subscriber) -> int:
        """Return `len(matches_of(reader))` without listing the topics."""
        matches, seated = self._matches.get(reader, {}), self._view_members.get(reader.domain_key)
        if seated is None:
            return sum(map(len, matches.values()))
        return sum(len(numbers) for member, numbers in matches.items() if member in seated)

    def _state_of(self, member: ProcessId, declared: Declare) -> WriterState:
        connected = member == self._me or member in self._connected
        seated = member in self._view_members.get(declared.domain, (member,))
        return "matched" if connected and seated else "disconnected"

    def report_writers(self, reader: Subscriber, only: ProcessId | None = None) -> None:
        """Report the state of a reader's writers, or of one member's, to its watcher."""
        if (watcher := self.watchers.get(reader)) is not None:
            for member, numbers in self._matches.get(reader, {}).items():
                for number in sorted(numbers) if only in (None, member) else ():
                    declared = self.declared[member][number]
                    watcher(member, declared, self._state_of(member, declared))

    def learn(self, member: ProcessId, declared: Declare) -> None:
        """Add or replace a declared topic, and match it. Raises RemoteProtocolError."""
        self._notify_followers(member, declared)
        topics = self.declared.setdefault(member, {})
        declared = resolved(declared, topics)
        self.drop_retired(member, declared.number)
        if topics.get(declared.number, declared) != declared:  # a new incarnation's
            self._forget(member, declared.number)
        if declared.number not in topics and len(topics) >= TOPICS_MAX:
            raise RemoteProtocolError(
                f"{self._members[member]} declares more than {TOPICS_MAX} topics"
            )
        topics[declared.number] = declared
        self.declared_by_name.add(declared.name, (member, declared))
        if any(self._subscriptions.of(declared.name)):  # the writer may expect readers
            self.wanted.setdefault(member, {})[declared.number] = -1
        before = self._unmatch(member, declared)  # it is declared again after a reconnection
        readers = tuple(
            each
            for each in self.local_readers(declared.name)
            if self._accepts(each, member, declared)
        )
        for reader in readers:
            self._matches[reader].setdefault(member, set()).add(declared.number)
        self._route(member, declared, readers)
        for reader in dict.fromkeys((*before, *readers)):
            reader.matches_changed()
            if (watcher := self.watchers.get(reader)) is not None:
                state = self._state_of(member, declared) if reader in readers else "closed"
                watcher(member, declared, state)

    def _notify_followers(self, member: ProcessId, declared: Declare) -> None:
        if self._followers and self.may_write(member, declared.name):
            for reader in self.local_readers(declared.name):
                if (found := self._followers.get(reader)) is not None:
                    found(member, declared)

    def _forget(self, member: ProcessId, number: int) -> None:
        declared = self.declared[member].pop(number)
        self.declared_by_name.remove(declared.name, (member, declared))
        self.wanted.get(member, {}).pop(number, None)
        readers = self._unmatch(member, declared)
        self.routes[declared.domain][member].pop(number, None)
        for reader in readers:
            reader.matches_changed()
            if (watcher := self.watchers.get(reader)) is not None:
                watcher(member, declared, "closed")

    def retire(self, member: ProcessId, number: int) -> None:
        """Unmatch a withdrawn topic, but keep its route: the withdrawal may overtake its data."""
        declared = self.declared.get(member, {}).get(number)
        if declared is None:
            return
        readers = self._routed(member, declared)
        self._forget(member, number)
        if readers:
            self.routes[declared.domain][member][number] = _route_to(declared, readers)
            retired = self.retired.setdefault(member, OrderedDict())
            retired[number] = declared
            self._retired_by_name.add(declared.name, (member, declared))
            if len(retired) > RETIRED_MAX:
                self.drop_retired(member, next(iter(retired)))

    def drop_retired(self, member: ProcessId, number: int) -> None:
        """Remove the route of a withdrawn topic, if it has one."""
        if number in self.retired.get(member, ()):
            declared = self.retired[member].pop(number)
            self._retired_by_name.remove(declared.name, (member, declared))
            del self.routes[declared.domain][member][number]

    def matched(self, reader: Subscriber) -> Iterator[tuple[ProcessId, Declare]]:
        """Yield the declared topics that a reader matches, each with its member."""
        for member, numbers in self._matches.get(reader, {}).items():
            for number in numbers:
                yield member, self.declared[member][number]

    def _accepts(self, reader: Subscriber, member: ProcessId, declared: Declare) -> bool:
        """Like `_is_match`, and log a difference in quality of service."""
        if self._is_match(reader, member, declared):
            return True
        if reader.wants(declared.name, own=member == self._me):
            self.mismatches.check(
                member, declared, self._me, self._advertised[reader], self._subscriptions
            )
        return False

    def _is_match(self, reader: Subscriber, member: ProcessId, declared: Declare) -> bool:
        return (
            declared.domain == reader.domain_key
            and reader.wants(declared.name, own=member == self._me)
            and declared.durability >= self._requested(reader)
            and self.may_write(member, declared.name)
            and self.may_read(self._me, declared.name)
        )

    def _requested(self, reader: Subscriber) -> int:
        advertised = self._advertised.get(reader)
        if advertised is None or reader in self.accepts_volatile:
            return VOLATILE
        return advertised.durability

    def _routed(self, member: ProcessId, declared: Declare) -> tuple[Subscriber, ...]:
        route = self.routes.get(declared.domain, {}).get(member, {}).get(declared.number)
        return () if route is None else cast("tuple[Subscriber, ...]", route[1])

    def _unmatch(self, member: ProcessId, declared: Declare) -> tuple[Subscriber, ...]:
        """Remove a topic from the matches of its readers, and return them."""
        readers = self._routed(member, declared)
        for reader in readers:
            self._matches[reader][member].discard(declared.number)
        return readers

    def _route(self, member: ProcessId, declared: Declare, readers: tuple[Subscriber, ...]) -> None:
        """Deliver a topic to these readers, and report a new count to its writer."""
        routes = self.routes.setdefault(declared.domain, {}).setdefault(member, {})
        if readers:
            routes[declared.number] = _route_to(declared, readers)
        else:
            routes.pop(declared.number, None)
        wanted = self.wanted.setdefault(member, {})
        if wanted.get(declared.number, 0) != len(readers):
            wanted[declared.number] = len(readers)
            self._want(member, declared.number, len(readers))


def _route_to(declared: Declare, readers: tuple[Subscriber, ...]) -> Route:
    return declared.name, readers, cast("Schema | None", declared.schema)


def _without(readers: tuple[Subscriber, ...], reader: Subscriber) -> tuple[Subscriber, ...]:
    if reader not in readers:
        return readers
    at = readers.index(reader)
    return readers[:at] + readers[at + 1 :]
