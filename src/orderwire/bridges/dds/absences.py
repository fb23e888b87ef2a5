"""Remembers the participants that a network outage has cut off, for a run that starts within it."""

import time
from collections.abc import Collection, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Literal, NamedTuple

from orderwire.bridges.dds.progress import Moment
from orderwire.bridges.report import Report
from orderwire.bridges.state_files import Checked, read_state, write_state
from orderwire.kernel.parsing import UNREADABLE

FILE = "dds-absent.json"


class Absence(NamedTuple):
    """A participant's topics, and since when they are unknown, by `time.monotonic()`."""

    topics: frozenset[str]
    since_s: float


class Saved(Checked, frozen=True):
    """The content of the file."""

    version: Literal[1]
    interfaces: list[str]
    """The names of those that are down."""
    participants: dict[str, tuple[list[str], Moment]]
    """By their GUID's prefix."""


class AbsenceFile:
    """The file in a spool's directory. It is written only when an outage changes."""

    def __init__(self, directory: Path | None, report: Report) -> None:
        """Read what the previous run has left. Without a directory, nothing is remembered."""
        self._path = None if directory is None else directory / FILE
        self._report = report
        self._disk = ThreadPoolExecutor(1, "orderwire-dds-absent")
        self.interfaces: list[str] = []
        self.absences: dict[str, Absence] = {}
        if self._path is None:
            return
        try:
            saved = read_state(self._path, Saved)
        except FileNotFoundError:
            return
        except (OSError, *UNREADABLE) as error:
            report.warn(f"cannot tell which DDS nodes were out of reach: {self._path}: {error}")
            return
        self.interfaces = saved.interfaces
        for prefix, (topics, since) in saved.participants.items():
            since_s = min(since.monotonic_s(), time.monotonic())
            self.absences[prefix] = Absence(frozenset(topics), since_s)

    def save(self, interfaces: Collection[str], absences: Mapping[str, Absence]) -> None:
        """Replace the content in the background, if it differs."""
        names = sorted(interfaces) if absences else []
        if self._path is None or (names, absences) == (self.interfaces, self.absences):
            return
        self.interfaces = names
        self.absences = dict(absences)
        participants = {
            prefix: (sorted(topics), Moment.of(since_s))
            for prefix, (topics, since_s) in absences.items()
        }
        saved = Saved(version=1, interfaces=names, participants=participants)
        self._disk.submit(self._write, self._path, saved)

    def _write(self, path: Path, saved: Saved) -> None:
        try:
            write_state(path, saved, sync=True)
        except OSError as error:
            self._report.warn(f"a restart may not list the DDS nodes out of reach: {error}")

    def close(self) -> None:
        """Wait for the last write."""
        self._disk.shutdown()
