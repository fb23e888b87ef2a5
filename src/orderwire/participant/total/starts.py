"""The exchange of `routing.starts` inside a group, whose members may have no direct connection."""

from collections.abc import Callable, Collection, Hashable, Iterable, Mapping

from orderwire.kernel import ProcessId
from orderwire.ordering.total.pdu import Member
from orderwire.participant.control import Start, Subscribe
from orderwire.participant.routing.gate import Gate
from orderwire.participant.routing.skips import Skips
from orderwire.participant.total.payload import REPORTS_STARTS, Greeting
from orderwire.participant.total.seats import Seat, Seats


class GroupStarts:
    """Translates between a group's members and the sources that its readers wait for.

    Args:
        seats: The group's seats.
        gates: The gates of the group's readers, by token.
        next_number: See `Skips`.
        is_fixed: Whether the group has a static member list. Only direct connections then respond.
    """

    def __init__(
        self,
        seats: Seats,
        gates: Mapping[int, Gate],
        next_number: Callable[[], int],
        *,
        is_fixed: bool,
    ) -> None:
        self.is_fixed = is_fixed
        self.skips = Skips(next_number)
        """By member id in the view."""
        self._seats, self._gates = seats, gates
        self._view: Collection[Member] = ()
        self._older: set[Member] = set()
        """Members of releases that do not respond."""

    def sources(self) -> dict[Hashable, bool]:
        """Return the members whose greeting lacked a new reader, and whether each may respond."""
        sources: dict[Hashable, bool] = {}
        for member in self._view:
            if self._seats.greeted_among([member]):
                seat = self._seats.at(member.process)
                sources[member if seat is None else seat.name] = member not in self._older
        return sources

    def first_number(self, member: ProcessId, pattern: str) -> int | None:
        """`Skips.first_number` for a participant; None if it has no seat yet."""
        if self.is_fixed:
            return self.skips.first_number(member, pattern)
        seat = self._seats.of(member)
        return None if seat is None else self.skips.first_number(seat.member.process, pattern)

    def responses(
        self, process: ProcessId, readers: Iterable[Subscribe], may_read: Callable[[str], bool]
    ) -> list[Start]:
        """Return the responses to an announcement, which may come long after the match."""
        return [
            Start(each.token, self.skips.first_number(process, each.pattern, may_read))
            for each in readers
            if each.asks_start
        ]

    def receive(self, process: ProcessId, starts: Iterable[Start]) -> None:
        """Take a member's responses."""
        seat = self._seats.at(process)
        for start in starts:
            if (gate := self._gates.get(start.token)) is None:
                continue
            if seat is None:  # none of its samples has been delivered yet
                gate.confirm(self._seats.member(process), 0)
            else:
                gate.confirm(seat.name, start.number)

    def seated(self, seat: Seat, greeting: Greeting, *, own: bool) -> None:
        """Take a member's first greeting."""
        if self.is_fixed:
            return
        if REPORTS_STARTS not in greeting.closed:
            self._older.add(seat.member)
        for gate in list(self._gates.values()):
            gate.identify(seat.member, seat.name)
            if own:
                gate.confirm(seat.name, 0)
            elif seat.member in self._older:
                gate.estimate(seat.name)

    def install(self, view: Collection[Member], left: Iterable[Seat]) -> None:
        """Stop waiting for the members that a new view excludes."""
        names = {seat.name for seat in left}.difference(self._seats.names)
        members = set(self._view).difference(view)
        self._view = view
        self._older -= members
        for gate in list(self._gates.values()):
            for name in names:
                gate.estimate(name)
            for member in members:
                gate.confirm(member, 0)
