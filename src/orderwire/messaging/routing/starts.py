"""Where a reader's sequence begins: after the last sample that was not sent to its member.

Samples are addressed to members, so a new reader may see some that were meant for another one, or
that a joining writer sent to its whole group. The writer may have skipped the member since then.
Such a reader sets `Subscribe.asks_start`. Each writer then keeps the member as a destination, and
responds with a `SequenceStart` from its `Skips`. The reader's `Gate` applies the responses.

A reader without an order subscribes in an ordering domain only when it meets a topic of it. Its own
advertisement asks for a `SequenceStart` too: a member's response follows all its earlier
declarations, so its later topics never skip this member, and a later part of the reader need not
ask it again. It must if the response is not 0, which means that topics have skipped this member and
then closed.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Protocol

from orderwire.base import ProcessId
from orderwire.messaging.control import SequenceStart, Subscribe, encode
from orderwire.messaging.routing.gate import Gate
from orderwire.messaging.routing.outlet import Outlet
from orderwire.messaging.routing.skips import Skips
from orderwire.messaging.routing.topic_index import NameIndex
from orderwire.messaging.subscriptions import ANY_DOMAIN


class RoutedGroup(Protocol):
    """A total-order group, whose members are not those of the direct connections."""

    is_fixed: bool

    def sources(self) -> list[int]:
        """Return the incarnations that a new reader must ask."""

    def incarnation_of(self, member: ProcessId) -> int:
        """Return a participant's incarnation in the group, or 0 if that is not certain."""

    def first_number(self, member: ProcessId, pattern: str) -> int | None:
        """`Skips.first_number` for a participant; None if only the group can respond to it."""


class Starts:
    """Both sides of the exchange. `Matching` owns and updates the collections passed in."""

    def __init__(
        self,
        me: ProcessId,
        members: Sequence[str],
        incarnations: Mapping[ProcessId, int],
        connected: Collection[ProcessId],
        outlets: NameIndex[Outlet],
        send: Callable[[ProcessId, bytes], None],
    ) -> None:
        self._me, self._members, self._connected = me, members, connected
        self._incarnations, self._outlets, self._send = incarnations, outlets, send
        self.skips: dict[str, Skips] = {}
        self.groups: dict[str, RoutedGroup] = {}
        self.gates: dict[str, dict[int, Gate]] = {}
        """By ordering domain and the reader's token."""
        self.withdrawn_ns: dict[str, int] = {}
        """By ordering domain: the monotonic time of the last reason to skip this member."""
        self.unaware: dict[int, set[ProcessId]] = {}
        """By the token of a reader without an order: the members that its parts must ask."""

    def renumber(self, me: ProcessId) -> None:
        """Take another member id. Outside groups, its message numbers start again."""
        self._me = me
        for domain in self.gates.keys() - self.groups.keys():
            for gate in list(self.gates[domain].values()):
                gate.forget(self._incarnations[me])

    def last_withdrawn_ns(self, domain: str) -> int | None:
        """Return when a writer of this domain was last given a reason to skip this member."""
        keys = {domain, ANY_DOMAIN} & self.withdrawn_ns.keys()
        return max((self.withdrawn_ns[key] for key in keys), default=None)

    def follow(self, token: int) -> None:
        """Collect the responses for a new reader without an order. It removes its `unaware`."""
        self.unaware[token] = set(self._connected)

    def watch(
        self, token: int, pattern: str, domain: str, gate: Gate, parent: int | None = None
    ) -> None:
        """Pass the responses for a new reader to its gate. A part gives its `parent`'s token."""
        self.gates.setdefault(domain, {})[token] = gate
        group = self.groups.get(domain)
        if group is None:
            asked = self._connected if parent is None else self.unaware[parent]
            sources = [self._incarnation_of(it, domain) for it in asked if it in self._connected]
        elif group.is_fixed:
            sources = [group.incarnation_of(ProcessId(it)) for it in range(len(self._members))]
        else:
            sources = group.sources()
        own = self._incarnation_of(self._me, domain)
        gate.awaited.update(sources, [own])
        gate.confirm(own, self._first_number(self._me, pattern, domain) or 0)

    def _incarnation_of(self, member: ProcessId, domain: str) -> int:
        group = self.groups.get(domain)
        return self._incarnations.get(member, 0) if group is None else group.incarnation_of(member)

    def respond(self, member: ProcessId, reader: Subscribe) -> None:
        """Report where a reader begins. Its member must already be a destination of its topics."""
        if reader.asks_start:
            number = self._first_number(member, reader.pattern, reader.domain)
            if number is not None:
                self._send(member, encode(SequenceStart(reader.token, number)))

    def _first_number(self, member: ProcessId, pattern: str, domain: str) -> int | None:
        declared = set()
        for outlet in self._outlets.matching(pattern):
            outlet.record_skips()
            declared.add(outlet.domain)
        if domain == ANY_DOMAIN:
            closed = (skips for key, skips in self.skips.items() if key not in declared)
            return max((skips.first_number(member, pattern) for skips in closed), default=0)
        skips = self.groups.get(domain) or self.skips.get(domain)
        return 0 if skips is None else skips.first_number(member, pattern)

    def receive(self, member: ProcessId, start: SequenceStart) -> None:
        """Take a response."""
        if start.token in self.unaware and not start.number:
            self.unaware[start.token].discard(member)
        for domain, gates in self.gates.items():
            if (gate := gates.get(start.token)) is not None:
                gate.confirm(self._incarnation_of(member, domain), start.number)

    def disconnected(self, member: ProcessId) -> None:
        """Stop waiting for a member, unless it can still respond through a group."""
        for domain, gates in self.gates.items():
            group = self.groups.get(domain)
            if group is None or group.is_fixed:
                for gate in list(gates.values()):
                    gate.estimate(self._incarnation_of(member, domain))
