"""Remembers the topics that have had writers, so that a restarted bridge subscribes ahead.

A volatile writer sends only to the readers that it has discovered. A one-off publisher would be
gone before the bridge had created a reader for it. The list is kept in the spool, or else in the
state directory. If the file cannot be read or written, the bridge warns and continues without that
head start.
"""

import contextlib
import hashlib
import time
from pathlib import Path
from typing import Literal

import msgspec

from orderwire.base.caches import remember
from orderwire.base.state import state_directories
from orderwire.recorder.dds.endpoints import Profile
from orderwire.recorder.report import Report
from orderwire.recorder.state_files import CheckedFile, StateFile

FILE = "dds-topics.json"
TOPICS_MAX = 1_024
"""Topics that are remembered, and readers that are kept without a writer."""
SAVED_TOPICS_PER_S = 20
"""A larger file is saved less often, so that changing topics do not wear out the disk."""


class SavedTopics(CheckedFile, frozen=True):
    """The content of the file of known topics."""

    version: Literal[1]
    topics: list[Profile]


def default_directory(identity: object) -> Path | None:
    """Return a directory for a bridge without a spool, if it can have one."""
    name = hashlib.sha256(repr(identity).encode()).hexdigest()[:10]
    directory = state_directories()[0] / "dds" / name
    if directory.is_absolute():
        with contextlib.suppress(OSError):
            directory.mkdir(parents=True, exist_ok=True)
            return directory
    return None


class KnownTopics:
    """The topics that have had DDS writers, with those writers' QoS.

    It lasts as long as the process. When it is full, it forgets the least recently seen topic.
    """

    def __init__(self, report: Report) -> None:
        self._file = StateFile(
            SavedTopics,
            report.warn,
            unread="cannot subscribe ahead to earlier topics",
            unwritten="a restart cannot subscribe ahead",
        )
        self._profiles: dict[Profile, Profile] = {}
        """The key lacks the type hash, so that a changed definition replaces the old one."""
        self._save_at = 0.0

    @property
    def profiles(self) -> list[Profile]:
        """The topics with their writers' QoS, oldest first."""
        return list(self._profiles.values())

    @property
    def directory(self) -> Path | None:
        """Where the bridge keeps its state, after `open`."""
        return self._file.path and self._file.path.parent

    def __contains__(self, profile: Profile) -> bool:
        return self._profiles.get(_key(profile)) == profile

    def add(self, profile: Profile) -> None:
        """Record that a writer has appeared."""
        key = _key(profile)
        self._file.is_outdated |= self._profiles.get(key) != profile
        remember(self._profiles, key, profile, TOPICS_MAX)

    def open(self, directory: Path) -> None:
        """Load the topics of earlier runs with this directory, once."""
        if saved := self._file.open(directory / FILE):
            for profile in saved.topics:
                self.add(profile)
            self._file.is_outdated = False

    def save_if_due(self) -> None:
        """Like `save`, unless the last change was saved too recently."""
        if self._file.is_outdated and time.monotonic() >= self._save_at:
            self._save_at = time.monotonic() + len(self._profiles) / SAVED_TOPICS_PER_S
            self.save()

    def save(self) -> None:
        """Write the file in a worker thread, if the topics have changed."""
        self._file.save(lambda: SavedTopics(version=1, topics=self.profiles))


def _key(profile: Profile) -> Profile:
    return msgspec.structs.replace(profile, type_hash="")
