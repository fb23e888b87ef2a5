"""The exchange of `routing.starts` inside a group, whose members may have no direct connection."""

from collections.abc import Callable, Collection, Iterable, Mapping

from orderwire.base import ProcessId
from orderwire.messaging.control import SequenceStart, Subscribe
from orderwire.messaging.routing.gate import Gate
from orderwire.messaging.routing.skips import Skips
from orderwire.messaging.total.core.pdu import Member
from orderwire.messaging.total.seats import Seat, Seats, incarnation_of

_UNSEEN = -1
"""As a source: the members that join before a reader's announcement has its position."""


class GroupStarts:
    """Translates between a group's members and the sources that its readers wait for.

    Args:
        me: This participant's id.
        seats: The group's seats.
        gates: The gates of the group's readers, by token.
        next_number: See `Skips`.
        is_fixed: Whether the group has a static member list. Only direct connections then respond.
        has_hubs: Whether a new member learns of this one's readers before this one learns of it.
    """

    def __init__(
        self,
        me: ProcessId,
        seats: Seats,
        gates: Mapping[int, Gate],
        next_number: Callable[[], int],
        *,
        is_fixed: bool,
        has_hubs: bool,
    ) -> None:
        self.is_fixed = is_fixed
        self._has_hubs = has_hubs
        self.skips = Skips(next_number)
        """By member id in the view."""
        self._me, self._seats, self._gates = me, seats, gates
        self._own = 0
        """This member's incarnation, once it has a seat."""
        self._view: Collection[Member] = ()

    def sources(self) -> list[int]:
        """Return the members whose greeting lacked a new reader."""
        sources = [
            incarnation_of(member)
            for member in self._view
            if self._seats.handshake_sent_among([member])
        ]
        return [*sources, _UNSEEN] if sources and self._has_hubs else sources

    def announced(self, readers: Iterable[Subscribe]) -> None:
        """Take this member's own announcement. Later members know these readers from the start."""
        for each in readers:
            if (gate := self._gates.get(each.token)) is not None:
                gate.confirm(_UNSEEN, 0)

    def incarnation_of(self, member: ProcessId) -> int:
        """Return a participant's incarnation in the group, or 0 if that is not certain."""
        if self.is_fixed:
            return incarnation_of(Member(member))
        if member == self._me:
            return self._own
        seat = self._seats.only(member)
        return 0 if seat is None else seat.incarnation

    def first_number(self, member: ProcessId, pattern: str) -> int | None:
        """`Skips.first_number` for a participant; None if it has no seat yet."""
        if self.is_fixed:
            return self.skips.first_number(member, pattern)
        seat = self._seats.of(member)
        return None if seat is None else self.skips.first_number(seat.member.process, pattern)

    def responses(
        self, process: ProcessId, readers: Iterable[Subscribe], may_read: Callable[[str], bool]
    ) -> list[SequenceStart]:
        """Return the responses to an announcement, which may come long after the match."""
        return [
            SequenceStart(each.token, self.skips.first_number(process, each.pattern, may_read))
            for each in readers
            if each.asks_start
        ]

    def receive(self, process: ProcessId, starts: Iterable[SequenceStart]) -> None:
        """Take a member's responses."""
        member = self._seats.member(process)
        for start in starts:
            if member is not None and (gate := self._gates.get(start.token)) is not None:
                gate.confirm(incarnation_of(member), start.number)

    def seated(self, own: Seat) -> None:
        """Take this member's own first greeting."""
        if not self.is_fixed:
            self._own = own.incarnation
            for gate in list(self._gates.values()):
                gate.confirm(own.incarnation, 0)

    def install(self, view: Collection[Member]) -> None:
        """Stop waiting for the members that a new view excludes."""
        members = set(self._view).difference(view)
        for gate in self._gates.values():
            if _UNSEEN in gate.awaited:
                gate.awaited.update(map(incarnation_of, set(view).difference(self._view)))
        self._view = view
        for gate in list(self._gates.values()):
            for member in members:
                gate.forget(incarnation_of(member))
