"""Finds a bridge's MQTT session again after its patterns have changed.

A new session's client id derives from the patterns, so that the bridges of one host differ. A file
per session records its present patterns, and a lock shows that a bridge is using it.

Without `--mqtt-client-id`, the bridge prefers the session of the same patterns. It then tries
unused sessions with overlapping patterns, and the ids that subsets of its patterns would have had.
If the server has none of them, the bridge starts a new session and warns about the recorded ones,
in which messages may be waiting.
"""

import contextlib
import hashlib
import logging
import os
from collections.abc import Iterator, Sequence
from itertools import combinations, count, islice, product
from pathlib import Path
from typing import IO

import msgspec

from orderwire.base import LocalProtocolError
from orderwire.base.files import make_directories, write_atomically
from orderwire.base.locks import try_lock
from orderwire.base.names import overlap
from orderwire.base.parsing import UNREADABLE
from orderwire.base.patterns import Pattern
from orderwire.base.state import state_directories
from orderwire.recorder.mqtt.names import unshared

_LOG = logging.getLogger(__name__)

CLIENT_ID_MAX = 23
"""Every server accepts this many letters and digits."""
GUESSES_MAX = 16
"""Subsets of the patterns whose client ids are tried, in case their session has no file."""


class MqttSession(msgspec.Struct, frozen=True):
    """The content of a session's file."""

    server: str
    client_id: str
    owner: str
    """`--me` or the host name; empty if the user chose the client id."""
    patterns: tuple[str, ...] | None
    """`None` if they are unknown."""
    version: int = 2
    """1 if the session may have the patterns' `merged_filters`, as one without a file may."""


def derived_id(owner: str, patterns: Sequence[str]) -> str:
    """Return the client id of a new session. Servers store it, so it must never change."""
    digest = hashlib.sha256(repr((owner, sorted(patterns))).encode()).hexdigest()
    return f"orderwire{digest}"[:CLIENT_ID_MAX]


class MqttSessions:
    """The sessions that may be this bridge's, most likely first. The last one may be new.

    Attributes:
        current (Session): The one to connect to.
    """

    def __init__(
        self, server: str, owner: str, patterns: Sequence[str], client_id: str | None
    ) -> None:
        places = [each / "mqtt-sessions" for each in state_directories()]
        self._directory = next((each for each in places if os.access(each, os.W_OK)), places[0])
        self._server, self._patterns = server, tuple(sorted(patterns))
        self._owner = "" if client_id else owner
        self._lock: IO[bytes] | None = None
        """The locked file that shows that `current` is in use."""
        self._saved = False
        recorded = list(self._read())
        self._known = {each.client_id: each for each in recorded if each.server == server}
        """By client id, the recorded sessions on this server."""
        self._mine = [each for each in recorded if each.owner == owner]
        """The recorded sessions of this owner, on any server."""
        self._alternatives: list[MqttSession] = []
        """The sessions to try if the server does not have `current`. `choose` clears it."""
        same = (
            each for each in self._mine if (each.server, each.patterns) == (server, self._patterns)
        )
        if client_id:
            self.current = self._known.get(client_id) or MqttSession(server, client_id, "", None)
        elif found := next(same, None):
            self.current = found
        else:
            ids = (derived_id(owner + "+" * salt, patterns) for salt in count())
            unused = next(each for each in ids if each not in self._known)
            self.current = MqttSession(server, unused, owner, self._patterns, version=1)
            if others := list(self._related()):
                self._alternatives = [*others, self.current]
        self._own = self.current
        """The first choice for these patterns. Any other value of `current` is a guess."""
        self._take(self.current)

    @property
    def has_alternative(self) -> bool:
        """Whether to try another client id if the server has no session for this one."""
        return bool(self._alternatives)

    @property
    def is_guess(self) -> bool:
        """Whether to try another client id if the server refuses this one."""
        return self.has_alternative and self.current is not self._own

    def path(self, suffix: str) -> Path:
        """Return the path of a further file that belongs to the current session."""
        return self._path(self.current, suffix)

    def skip(self) -> None:
        """Continue with the next session that no running bridge uses."""
        self.current = self._alternatives.pop(0)
        while not self._take(self.current) and self._alternatives:
            self.current = self._alternatives.pop(0)

    def choose(self) -> None:
        """Keep the current session."""
        self._alternatives.clear()

    def save(self, resumed: bool) -> None:
        """Record that the session now has this bridge's patterns."""
        if self._saved:
            return
        self._saved, client_id = True, self.current.client_id
        session, before = (
            MqttSession(self._server, client_id, self._owner, self._patterns),
            self._known.get(client_id),
        )
        if before is not None and not resumed:
            _LOG.warning("the MQTT server no longer has session %s or its messages", client_id)
        if session == before:
            return
        for other in self._mine if self._owner else ():
            if (
                other.server == self._server
                and other.client_id != client_id
                and self._is_free(other)
            ):
                _LOG.warning(
                    "this bridge does not read session %s, in which the server may be queueing "
                    "messages for --in %s; start a bridge with those patterns to receive them",
                    *(other.client_id, " ".join(other.patterns or ())),
                )
        self._take(session)
        try:
            make_directories(self._directory)
            write_atomically(self._path(session, "json"), msgspec.json.encode(session), sync=True)
        except OSError as error:
            _LOG.warning(
                "cannot record the MQTT session in %s (%s), so a change of --in may abandon it; "
                "set $STATE_DIRECTORY, or give --mqtt-client-id %s",
                *(self._directory, error.strerror, client_id),
            )

    def _related(self) -> Iterator[MqttSession]:
        """Yield the sessions of overlapping patterns, and those that subsets would have made."""
        # Another address may lead to the same server.
        for each in sorted(self._mine, key=lambda each: each.server != self._server):
            is_distinct = each.server == self._server or (
                each.client_id != self.current.client_id and each.client_id not in self._known
            )
            pairs = product(map(unshared, each.patterns or ()), map(unshared, self._patterns))
            if is_distinct and any(overlap(*pair) for pair in pairs):
                yield each
        sizes = range(len(self._patterns) - 1, 0, -1)
        subsets = (each for size in sizes for each in combinations(self._patterns, size))
        recorded = self._known.keys() | {each.client_id for each in self._mine}
        for subset in islice(subsets, GUESSES_MAX):
            if (client_id := derived_id(self._owner, subset)) not in recorded:
                yield MqttSession(self._server, client_id, self._owner, subset, version=1)

    def _read(self) -> Iterator[MqttSession]:
        paths = []
        with contextlib.suppress(OSError):
            paths = sorted(self._directory.glob("*.json"), key=lambda path: -path.stat().st_mtime)
        for path in paths:
            try:
                session = msgspec.json.decode(path.read_bytes(), type=MqttSession)
                for text in session.patterns or ():
                    Pattern(text)
            except (OSError, LocalProtocolError, *UNREADABLE) as error:
                _LOG.warning("ignoring the MQTT session file %s: %s", path, error)
            else:
                yield session

    def _path(self, session: MqttSession, suffix: str) -> Path:
        digest = hashlib.sha256(repr((session.server, session.client_id)).encode()).hexdigest()
        return self._directory / f"{digest[:32]}.{suffix}"

    def _take(self, session: MqttSession) -> bool:
        """Lock this session instead of the previous one; return False if another bridge has it."""
        self.close()
        try:
            make_directories(self._directory)
            self._lock = self._path(session, "lock").open("ab")
            return try_lock(self._lock)
        except OSError:  # `save` reports an unusable directory
            return True

    def _is_free(self, session: MqttSession) -> bool:
        try:
            with self._path(session, "lock").open("rb") as file:
                return try_lock(file)
        except OSError:
            return True

    def close(self) -> None:
        """Release the lock."""
        if self._lock is not None:
            self._lock.close()
            self._lock = None
