"""Decides when one member speaks in each of its rooms. It uses no sockets or clocks."""

from collections.abc import Sequence

from orderwire.base import Instant
from orderwire.demo.script import Room

Turn = tuple[int, int]
"""A room's index in the script and an utterance's index in the room."""


class Conversation:
    """The member speaks once it has read the previous utterance, or has timed out waiting."""

    def __init__(self, rooms: Sequence[Room], me: int, *, patience_ns: int) -> None:
        self._rooms = rooms
        self._timeout_ns = patience_ns
        self._mine = {
            at: [k for k in range(len(room.utterances)) if room.speaker(k) == me]
            for at, room in enumerate(rooms)
            if me in room.members
        }
        self._spoken = dict.fromkeys(self._mine, 0)
        """By room, the number of utterances that this member has sent."""
        self._moved: dict[int, Instant] = {}
        """By room, when this member last read or sent an utterance."""

    @property
    def finished(self) -> bool:
        """Whether this member has sent all its utterances."""
        return all(self._spoken[at] == len(mine) for at, mine in self._mine.items())

    @property
    def spoken(self) -> int:
        """The number of utterances that this member has sent."""
        return sum(self._spoken.values())

    def start(self, now: Instant) -> list[Turn]:
        """Return this member's utterances that open a room."""
        self._moved = dict.fromkeys(self._mine, now)
        return self._due(dict.fromkeys(self._mine, 0), now)

    def read(self, room: int, index: int, now: Instant) -> list[Turn]:
        """Record that an utterance was read, and return this member's that are now due."""
        self._moved[room] = now
        return self._due({room: index + 1}, now)

    def overdue(self, now: Instant) -> list[Turn]:
        """Return the next utterance in each room that timed out, presuming the previous lost."""
        turns: list[Turn] = []
        for at, mine in self._mine.items():
            if self._spoken[at] < len(mine) and now - self._moved[at] > self._timeout_ns:
                turns += self._due({at: mine[self._spoken[at]]}, now)
        return turns

    def _due(self, upto: dict[int, int], now: Instant) -> list[Turn]:
        """Return the unsent utterances up to each room's index, including any skipped earlier."""
        turns: list[Turn] = []
        for at, limit in upto.items():
            mine = self._mine[at]
            while self._spoken[at] < len(mine) and mine[self._spoken[at]] <= limit:
                turns.append((at, mine[self._spoken[at]]))
                self._spoken[at] += 1
                self._moved[at] = now
        return turns
