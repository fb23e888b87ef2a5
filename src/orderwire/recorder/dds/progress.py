"""Remembers each DDS writer's last stored sample, so that the next run can count what it missed.

The file may be older than the log, so after a kill the count is an upper bound.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Container
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Literal, NamedTuple, Self, TypeAlias

from msgspec import field
from msgspec.structs import replace

from orderwire.base import NS_PER_S
from orderwire.base.parsing import UNREADABLE
from orderwire.net.clock import GroupClock
from orderwire.recorder.dds.boot import BootEvidence
from orderwire.recorder.report import Report
from orderwire.recorder.state_files import CheckedFile, read_state, write_state

FILE = "dds-writers.json"
SAVE_S = 0.5
SAVED_WRITERS_PER_S = 100
"""A larger file is saved less often, so that a large robot does not wear out its disk."""
GONE_S = 15.0
"""A writer of the previous run that has not been discovered by then has left."""

Writers: TypeAlias = dict[str, tuple[str, int]]
"""GUID → DDS topic and sequence number."""


class PortableTime(NamedTuple):
    """A time that another process can interpret, even after the wall clock was set."""

    boot: str
    uptime_ns: int
    wall_ns: int

    @classmethod
    def of(cls, monotonic_s: float) -> Self:
        """Return the moment for a value of `time.monotonic()`."""
        clock = GroupClock()
        age_ns = round((time.monotonic() - monotonic_s) * NS_PER_S)
        return cls(clock.boot_id, clock.monotonic_ns() - age_ns, clock.wall_ns() - age_ns)

    def monotonic_s(self) -> float:
        """Return the moment as a value of `time.monotonic()`."""
        clock = GroupClock()
        if self.boot and self.boot == clock.boot_id:
            age_ns = clock.monotonic_ns() - self.uptime_ns
        else:
            age_ns = clock.wall_ns() - self.wall_ns
        return time.monotonic() - age_ns / NS_PER_S


class SavedProgress(CheckedFile, frozen=True):
    """The content of the progress file."""

    version: Literal[1]
    stopped: bool
    """Whether the run has reported its totals."""
    dropped: int
    writers: Writers
    exact_since: dict[str, PortableTime] = field(default_factory=dict)
    """The writers of which no later sample is stored or counted, and when reading them ended."""


class WriterProgress:
    """Tracks and saves each writer's last stored sequence number. It lasts for the process."""

    def __init__(self, report: Report) -> None:
        self._report = report
        self.boot = BootEvidence(report.recording)
        self._path: Path | None = None
        """`None` without a spool, in which case nothing is saved."""
        self._seen: set[str] = set()
        """The GUIDs of the writers whose first sample this process has accounted for."""
        self._stored: Writers = {}
        self._inherited: set[str] = set()
        """Writers of the previous run from which no sample has come."""
        self._exact_since: dict[str, PortableTime] = {}
        """`SavedProgress.exact_since` of the previous run."""
        self._unconfirmed: set[str] = set()
        """The previous run's writers that have not continued exactly where it stopped."""
        self._has_missed = False
        """Whether any writer's first sample has shown a jump in its numbers."""
        self._was_killed = False
        """Whether the previous run was killed. It is cleared once its absent writers are
        reported."""
        self._is_unreadable = False
        """If so, the earlier samples of a writer may well have been stored."""
        self._gone_at = 0.0
        """When the inherited writers that have not been discovered count as gone."""
        self._saved: SavedProgress | None = None
        """The content of the last write; `None` before the first."""
        self._disk = ThreadPoolExecutor(1, "orderwire-dds-progress")

    def open(self, directory: Path, is_selected: Callable[[str], bool]) -> None:
        """Take over from the previous run with this directory, once."""
        if self._path is not None:
            return
        self._path = directory / FILE
        self._gone_at = time.monotonic() + GONE_S
        try:
            saved = read_state(self._path, SavedProgress)
        except FileNotFoundError:
            return
        except (OSError, *UNREADABLE) as error:
            text = f"cannot count what the restart has missed: {self._path}: {error}"
            self._report.gap(text, reason=None)
            self._is_unreadable = True
            return
        self._stored = {k: v for k, v in saved.writers.items() if is_selected(v[0])}
        self._inherited = set(self._stored)
        self._was_killed = not saved.stopped
        self._exact_since = saved.exact_since
        self._unconfirmed = set(self._stored)
        if self._was_killed:
            text = f"the previous run was killed after it had dropped {saved.dropped} samples"
            self._report.drop("in", "before_kill", text, saved.dropped, is_in_status=True)

    def knows(self, guid: str) -> bool:
        """Return whether this process or the previous one has followed a writer's numbers."""
        return guid in self._seen or bool(self.stored_number(guid))

    def stored_number(self, guid: str) -> int:
        """Return the number of a writer's last stored sample, or 0."""
        return self._stored.get(guid, ("", 0))[1]

    @property
    def inherited_topics(self) -> dict[str, str]:
        """By GUID, the DDS topic of each of the previous run's writers that has had no sample."""
        return {guid: self._stored[guid][0] for guid in self._inherited}

    def has_seen(self, guid: str) -> bool:
        """Return whether this process has received a sample of a writer."""
        return guid in self._seen

    def forget(self, guid: str) -> None:
        """Record that the receiver no longer has a departed writer's numbers."""
        self._seen.discard(guid)

    def first_sample(
        self,
        guid: str,
        sequence: int,
        *,
        has_history: bool,
        is_exact: bool = True,
        name: str = "",
        known_s: float | None = None,
    ) -> None:
        """Account for a writer's samples before the first one that this process has received.

        The count is not exact under exclusive ownership, where another writer may have been owner.
        `name` is that of the topic in Orderwire. `known_s` is when the bridge learned the number,
        if that was earlier.
        """
        if guid in self._seen:  # the receiver counts across a rejoin
            return
        self._seen.add(guid)
        self._inherited.discard(guid)
        topic, last = self._stored.get(guid, ("", 0))
        if (missed := sequence - last - 1) > 0 and last:
            bound = "" if is_exact and not self._was_killed else "up to "
            text = f"{bound}{missed} samples of {topic!r} were published "
            text += "while the bridge was down"
            self._report.drop("in", "restart", text, missed, is_in_status=True)
        elif missed > 0 and not (has_history or self._is_unreadable):
            self._report.events["in", "earlier"] += missed
        if missed > 0 and last and is_exact and guid in self._exact_since:
            since_s = self._exact_since[guid].monotonic_s()
            self._report.recording.add(name, "restart", missed, since_s)
        elif missed > 0:
            self._report.recording.postpone_start(known_s)
        self._check_stop_for_loss(guid, has_missed=missed > 0)

    def _check_stop_for_loss(self, guid: str, *, has_missed: bool) -> None:
        """Report whether the last stop has cost any samples, given one writer's first sample.

        A stop has cost nothing if every writer continues without a jump in its numbers.
        """
        if has_missed or guid in self._unconfirmed:
            self._unconfirmed.discard(guid)
            self._has_missed |= has_missed
            self._report.recording.set_missed_nothing(not (self._has_missed or self._unconfirmed))

    async def keep_saving(
        self,
        writers: Callable[[], Writers],
        flush: Callable[[], Awaitable[None]],
        interval_s: float = SAVE_S,
    ) -> None:
        """Save the released samples' numbers once `flush` has stored them, until cancelled."""
        while self._path is not None:
            present = writers()
            await flush()
            if time.monotonic() > self._gone_at:
                self._report_absent(present)
                self._inherited &= present.keys()
            saved = self._update(present, stopped=False)
            await asyncio.wrap_future(self._disk.submit(self._write, saved))
            await asyncio.sleep(max(interval_s, len(present) / SAVED_WRITERS_PER_S))

    def stop(self, present: Writers, inexact: Container[str] = ()) -> None:
        """Record that this run ends in order. Later samples of `inexact` writers may be counted."""
        if self._path is None:
            return
        self._report_absent(present)
        ended = PortableTime.of(self._report.recording.ended_s or time.monotonic())
        since = {guid: at for guid, at in self._exact_since.items() if guid in self._inherited}
        for guid in present:
            if guid not in self._inherited and guid not in inexact:
                since[guid] = ended
        saved = replace(self._update(present, stopped=True), exact_since=since)
        self._disk.submit(self._write, saved).result()

    def _report_absent(self, present: Writers) -> None:
        if self._was_killed and (absent := self._inherited - present.keys()):
            self._was_killed = False
            self._report.gap(
                f"the previous run was killed, and {len(absent)} of its writers have left, such as "
                f"one of {self._stored[min(absent)][0]!r}; their last samples may be missing",
                reason=None,
            )

    def _update(self, present: Writers, *, stopped: bool) -> SavedProgress:
        before = self._stored
        self._stored = {guid: before[guid] for guid in self._inherited} | {
            guid: max(now, before.get(guid, now)) for guid, now in present.items()
        }
        dropped = sum(count for (way, _), count in self._report.dropped.items() if way == "in")
        return SavedProgress(version=1, stopped=stopped, dropped=dropped, writers=self._stored)

    def _write(self, saved: SavedProgress) -> None:
        assert self._path is not None
        if saved != self._saved:
            try:  # the first sync shows a later run that there was a power cut
                write_state(self._path, saved, sync=self._saved is None)
            except OSError as error:
                self._report.warn(f"a restart may count too many lost samples: {error}")
            self._saved = saved
