"""Maps the members of a total-order group to participants. One such pair is a *seat*.

Views assign member ids independently of participant ids. A member's first message to each other
member is a greeting that names its participant. Greetings are totally ordered like all messages, so
a receiver knows the source of every sample.
"""

from collections.abc import Iterable
from typing import NamedTuple

from orderwire.base import GROUP_SIZE_MAX, ProcessId, members_of
from orderwire.messaging.total.core.pdu import Member
from orderwire.messaging.total.payload import Greeting


def incarnation_of(member: Member) -> int:
    """Return the `Sample.incarnation` of a member's samples. It is never 0."""
    return member.incarnation * GROUP_SIZE_MAX + member.process + 1


class Seat(NamedTuple):
    """A member of the view, and its participant."""

    member: Member
    participant: ProcessId
    name: str

    @property
    def incarnation(self) -> int:
        """The `Sample.incarnation` of its samples."""
        return incarnation_of(self.member)


class Seats:
    """A group's seats, as of the last message that was read."""

    def __init__(self) -> None:
        self._members: dict[ProcessId, Member] = {}
        """The view of the messages that are being read."""
        self._seats: dict[ProcessId, Seat] = {}
        """By member id."""
        self._handshake_sent: set[Member] = set()
        """Members to which our greeting was sent, so that it precedes all our later messages."""
        self._of: dict[ProcessId, Seat] = {}
        """By participant: its newest seat, if we have greeted it."""
        self._masks: dict[int, int] = {}
        self._masks_view = -1
        self._first: frozenset[Member] = frozenset()
        """The members of the view in which this one joined."""

    def install(self, members: Iterable[Member]) -> list[Seat]:
        """Advance to the next view; return the seats of the members that have left."""
        self._members = {member.process: member for member in members}
        self._first = self._first or frozenset(self._members.values())
        left = [
            seat
            for process, seat in sorted(self._seats.items())
            if self._members.get(process) != seat.member
        ]
        for seat in left:
            del self._seats[seat.member.process]
            if self._of.get(seat.participant) == seat:
                del self._of[seat.participant]
        self._handshake_sent &= set(self._members.values())
        self._masks.clear()
        return left

    @property
    def strangers(self) -> list[Member]:
        """Return the members of this view that we have not greeted."""
        return [m for m in self._members.values() if m not in self._handshake_sent]

    def handshake_sent_among(self, members: Iterable[Member]) -> list[ProcessId]:
        """Return the ids of those of these members that we have greeted."""
        return [member.process for member in members if member in self._handshake_sent]

    def greeted(self, members: Iterable[Member]) -> None:
        """Record that our greeting was sent to these members."""
        self._handshake_sent.update(members)
        for member in members:
            seat = self._seats.get(member.process)
            if seat is not None and seat.member == member:
                self._of[seat.participant] = seat
        self._masks.clear()

    def greet(self, process: ProcessId, greeting: Greeting) -> Seat | None:
        """Handle a member's greeting; return its seat if that is new."""
        member = self._members.get(process)
        before = self._seats.get(process)
        if member is None or (before is not None and before.member == member):
            return None
        seat = Seat(member, greeting.participant, greeting.name)
        self._seats[process] = seat
        if member in self._handshake_sent:
            self._of[seat.participant] = seat
        self._masks.clear()
        return seat

    def member(self, process: ProcessId) -> Member | None:
        """Return the member with this id in the view that is being read."""
        return self._members.get(process)

    def at(self, process: ProcessId) -> Seat | None:
        """Return the seat of this member."""
        return self._seats.get(process)

    def of(self, participant: ProcessId) -> Seat | None:
        """Return a participant's newest seat, if it can be written to."""
        return self._of.get(participant)

    def only(self, participant: ProcessId) -> Seat | None:
        """Return a participant's seat, unless another incarnation may have the same id."""
        seats = [each for each in self._seats.values() if each.participant == participant]
        return seats[0] if len(seats) == 1 and len(self._seats) == len(self._members) else None

    def has(self, incarnation: int) -> bool:
        """Return whether this incarnation has a seat. Any thread may call it."""
        return any(each.incarnation == incarnation for each in list(self._seats.values()))

    @property
    def names(self) -> list[str]:
        """Names of the participants that have seats, ascending."""
        return sorted(seat.name for seat in self._seats.values())

    @property
    def participants(self) -> frozenset[ProcessId]:
        """Return the participants that can be written to."""
        return frozenset(self._of)

    @property
    def first_participants(self) -> frozenset[ProcessId]:
        """Return the participants that were in the group when this one joined."""
        return frozenset(each for each, seat in self._of.items() if seat.member in self._first)

    def unidentified(self, members: Iterable[Member]) -> int:
        """Return, as a mask, these members of the first view whose greeting has not arrived."""
        waited_for = self._first.intersection(members) - {s.member for s in self._of.values()}
        return sum(1 << member.process for member in waited_for)

    def mask(self, participants: int, view: int, members: Iterable[Member]) -> int:
        """Convert a bit mask of participant ids to one of member ids.

        `view` and `members` describe the installed view, which may be ahead of the one that is
        being read. Members that are no longer in it are left out.
        """
        if view != self._masks_view:
            self._masks.clear()
            self._masks_view = view
        mask = self._masks.get(participants)
        if mask is None:
            there = set(members)
            mask = 0
            for each in members_of(participants):
                seat = self._of.get(each)
                if seat is not None and seat.member in there:
                    mask |= 1 << seat.member.process
            self._masks[participants] = mask
        return mask
