"""Remembers the participants that a network outage has cut off, for a run that starts within it."""

import time
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Literal, NamedTuple

from orderwire.recorder.dds.progress import PortableTime
from orderwire.recorder.report import Report
from orderwire.recorder.state_files import CheckedFile, StateFile

FILE = "dds-absent.json"


class Absence(NamedTuple):
    """A participant's topics, and since when they are unknown, by `time.monotonic()`."""

    topics: frozenset[str]
    since_s: float


class SavedAbsences(CheckedFile, frozen=True):
    """The content of the file."""

    version: Literal[1]
    interfaces: list[str]
    """The names of those that are down."""
    participants: dict[str, tuple[list[str], PortableTime]]
    """By their GUID's prefix."""


class AbsenceFile:
    """The file in a spool's directory. It is written only when an outage changes."""

    def __init__(self, directory: Path | None, report: Report) -> None:
        """Read what the previous run has left. Without a directory, nothing is remembered."""
        self._file = StateFile(
            SavedAbsences,
            report.warn,
            unread="cannot tell which DDS nodes were out of reach",
            unwritten="a restart may not list the DDS nodes out of reach",
        )
        self.interfaces: list[str] = []
        self.absences: dict[str, Absence] = {}
        if directory is None or (saved := self._file.open(directory / FILE)) is None:
            return
        self.interfaces = saved.interfaces
        for prefix, (topics, since) in saved.participants.items():
            since_s = min(since.monotonic_s(), time.monotonic())
            self.absences[prefix] = Absence(frozenset(topics), since_s)

    def save(self, interfaces: Collection[str], absences: Mapping[str, Absence]) -> None:
        """Replace the content in the background, if it differs."""
        names = sorted(interfaces) if absences else []
        self._file.is_outdated |= (names, absences) != (self.interfaces, self.absences)
        self.interfaces = names
        self.absences = dict(absences)
        self._file.save(self._content)

    def _content(self) -> SavedAbsences:
        participants = {
            prefix: (sorted(topics), PortableTime.of(since_s))
            for prefix, (topics, since_s) in self.absences.items()
        }
        return SavedAbsences(version=1, interfaces=self.interfaces, participants=participants)

    def close(self) -> None:
        """Wait for the last write."""
        self._file.close()
