"""Decides whether a submitted command is new, with the same result at every replica.

Each open `Replica` is a session, which numbers its commands and writes them in that order, also
when it retries. One number per session therefore identifies the repeats.
"""

import re
from collections.abc import Mapping
from enum import Enum, auto
from typing import NamedTuple

import msgspec

from orderwire.base.caches import trim

HEADER = "orderwire-command"
"""Name of the header that holds a `CommandId`, as three words."""
SESSIONS_MAX = 10_000
"""The table remembers this many sessions. All replicas must use the same value."""
_ID = re.compile(rb"([0-9a-f]{16}) (\d{1,19}) (\d{1,19})")


class CommandId(NamedTuple):
    """Identifies a command and all its retries."""

    session: str
    number: int
    since: int
    """The session's `Repeats.position` before it first wrote the command."""

    def headers(self) -> dict[str, str]:
        """Return the headers with which to write the command."""
        return {HEADER: f"{self.session} {self.number} {self.since}"}


def id_of(headers: Mapping[str, bytes]) -> CommandId | None:
    """Return a sample's id, or `None` if a plain writer wrote it."""
    found = _ID.fullmatch(headers.get(HEADER, b""))
    return CommandId(found[1].decode(), int(found[2]), int(found[3])) if found else None


class CommandVerdict(Enum):
    """Only a `NEW` command is applied."""

    NEW = auto()
    REPEAT = auto()
    TOO_OLD = auto()
    """It may repeat a command of a forgotten session. Its submitter knows whether it does."""


class Repeats(msgspec.Struct):
    """The last command of each recent session. It is part of a snapshot."""

    position: int = 0
    """The number of new commands so far."""
    forgotten: int = 0
    """The position of the last command whose session is no longer in the table."""
    sessions: dict[str, tuple[int, int]] = {}
    """Session → the number and position of its last command, in the order of the positions."""

    def admit(self, command: CommandId) -> CommandVerdict:
        """Check the next command in the group's order, and remember it if it is new."""
        if (last := self.sessions.get(command.session)) is not None:
            if command.number <= last[0]:
                return CommandVerdict.REPEAT
            del self.sessions[command.session]
        elif command.since < self.forgotten:
            return CommandVerdict.TOO_OLD
        self.position += 1
        self.sessions[command.session] = command.number, self.position
        for _, (_, position) in trim(self.sessions, SESSIONS_MAX):
            self.forgotten = position
        return CommandVerdict.NEW
