"""Searches the folders of `--types` again, because an update can add or move files."""

import math
import time
from concurrent.futures import Future, ThreadPoolExecutor
from typing import TYPE_CHECKING

from orderwire.recorder.dds.naming import Naming

if TYPE_CHECKING:
    from orderwire.records.schemas.ros2 import Ros2Types

REPEAT_S = 10.0
"""The shortest interval between searches while a type stays unknown."""
PAUSE_RATIO = 3
"""The pause after a search, as a multiple of its duration, if there is a new writer."""
REPEAT_RATIO = 200
"""The same without a new writer."""


class FileSearch:
    """Repeats the search for type definition files.

    It works in a thread, because a ROS installation has thousands of files.
    """

    def __init__(self, naming: Naming) -> None:
        self._naming = naming
        self._thread = ThreadPoolExecutor(1, "orderwire-dds-types")
        self._running: Future[Ros2Types] | None = None
        self._began_s = -math.inf
        self._duration_s = 0.0
        self.covered_s = -math.inf if naming.has_files else math.inf
        """The files that existed at this time are known."""

    def poll(self, newest_writer_s: float, now_s: float) -> bool:
        """Start a search if one is due. Return whether one has ended since the last call."""
        if self._running is None:
            if newest_writer_s > self.covered_s:
                pause_s = PAUSE_RATIO * self._duration_s
            else:
                pause_s = max(REPEAT_S, REPEAT_RATIO * self._duration_s)
            if self._naming.has_files and now_s >= self._began_s + self._duration_s + pause_s:
                self._began_s = now_s
                self._running = self._thread.submit(self._search)
            return False
        if not self._running.done():
            return False
        self._naming.types = self._running.result()
        self._running = None
        self.covered_s = self._began_s
        return True

    def _search(self) -> "Ros2Types":
        began_s = time.monotonic()
        types = self._naming.types.searched_again()
        self._duration_s = time.monotonic() - began_s
        return types
