"""What one run of a bridge leaves in its spool for the next, so that a stop can be judged.

The file is written when a run begins, and again if it ends with all its input stored. A missing,
corrupt or outdated file proves nothing, which leaves the time between two runs unknown.
"""

import logging
from pathlib import Path
from typing import Literal

from msgspec.structs import replace

from orderwire.base import NS_PER_MS
from orderwire.base.parsing import UNREADABLE
from orderwire.net.clock import GroupClock
from orderwire.recorder.state_files import CheckedFile, read_state, write_state
from orderwire.records.status.records import Continuity
from orderwire.spool.status.run import RunStatus

_LOG = logging.getLogger(__name__)

FILE = "last-run.json"
FORMER_NAMES_MAX = 8


class LastRun(CheckedFile, frozen=True):
    """The content of the file."""

    version: Literal[1]
    run: int
    source: str
    boot: str
    selection: tuple[str, ...]
    """The patterns of `--in`."""
    renamed_from: tuple[int, ...]
    is_resumable: bool
    """Whether it has stored all its input, and its source can keep or count what follows."""


class Handover:
    """Sets the `Continuity` of one run.

    Attributes:
        can_resume (bool): Whether the previous run was resumable, and had the same topics.
    """

    def __init__(self, run: RunStatus, directory: Path, selection: tuple[str, ...]) -> None:
        self._path, clock = directory / FILE, GroupClock()
        self.can_resume = False
        if (last := self._read()) is not None:
            self.can_resume = last.is_resumable and last.selection == selection
            former = last.renamed_from
            # A bridge with other patterns may merely have adopted an idle default spool.
            if last.source != run.source and last.selection == selection:
                former = (*former, last.run)[-FORMER_NAMES_MAX:]
            has_booted = last.boot and clock.boot_id and last.boot != clock.boot_id
            run.continuity = Continuity(
                previous=last.run,
                since_boot_ms=clock.monotonic_ns() // NS_PER_MS if has_booted else None,
                renamed_from=former,
            )
        former = run.continuity.renamed_from
        self._own = LastRun(1, run.id, run.source, clock.boot_id, selection, former, False)
        self._write(self._own)

    def mark_resumable(self) -> None:
        """Let the next run claim that nothing was missed."""
        self._write(replace(self._own, is_resumable=True))

    def _read(self) -> LastRun | None:
        try:
            return read_state(self._path, LastRun)
        except FileNotFoundError:
            return None
        except (OSError, *UNREADABLE) as error:
            _LOG.warning("the time before this run stays unknown: %s: %s", self._path, error)
            return None

    def _write(self, content: LastRun) -> None:
        try:
            write_state(self._path, content, sync=True)
        except OSError as error:
            _LOG.warning("the time after this run will be unknown: %s: %s", self._path, error)
