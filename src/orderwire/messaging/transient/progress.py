"""Which of a writer's samples a reader has received, and when it requests the others."""

from bisect import bisect_right
from collections import deque
from operator import itemgetter

from orderwire.base import ProcessId
from orderwire.messaging.control import HISTORY_RANGES_MAX

ANNOUNCEMENTS_MAX = 1_024
"""Beyond this, the newest announcement replaces the one before it."""


class HistoryProgress:
    """A reader's progress in one history. Sequence numbers are consecutive from 1."""

    def __init__(self) -> None:
        self.member: ProcessId | None = None
        self.depth = 1
        self.live_from: int | None = None
        """`None` until the history has arrived."""
        self.end = 1
        """The sequence number after the highest one received."""
        self.source = ""
        """The writer's member name, once a history has arrived. Only later gaps are losses."""
        self.incarnation = 0
        """The `Sample.incarnation` of its samples, or 0 if that is not known yet."""
        self.interrupted = False
        """Whether the connection has ended since the history arrived."""
        self.withdrawn = False
        """Whether the writer is known to have closed, and not merely to be unreachable."""
        self.requested = 0
        """The end of the request that awaits its response, or 0."""
        self.settled = 0
        """Samples below this one have been received or counted as lost."""
        self.announced: deque[tuple[float, int]] = deque()
        """Arrival times and ends of the writer's announcements that cover a missing sample."""
        self._missing: list[tuple[int, int]] = []
        """Ascending ranges below `end`. A range may include samples that were received."""

    def receive(self, sequence: int) -> None:
        """Record that a sample has arrived."""
        missing = self._missing
        if sequence >= self.end:
            self._skip_to(sequence)
            self.end = sequence + 1
        elif (at := bisect_right(missing, sequence, key=itemgetter(0)) - 1) >= 0:
            first, end = missing[at]
            parts = [(a, b) for a, b in ((first, sequence), (sequence + 1, end)) if a < b]
            if sequence < end and len(missing) + len(parts) <= HISTORY_RANGES_MAX:
                missing[at : at + 1] = parts

    def _skip_to(self, sequence: int) -> None:
        if sequence > self.end:
            full = len(self._missing) >= HISTORY_RANGES_MAX
            self._missing.append((self._missing.pop()[0] if full else self.end, sequence))
            self.end = sequence

    def announce(self, now: float, end: int) -> None:
        """Record that the writer has written all samples below `end`."""
        self._prune()
        if end > self._complete:
            if len(self.announced) >= ANNOUNCEMENTS_MAX:
                self.announced.pop()
            self.announced.append((now, end))

    def overdue(self, announced_before: float) -> list[tuple[int, int]]:
        """Return the missing ranges that were announced before this time."""
        self._prune()
        end = max((end for at, end in self.announced if at <= announced_before), default=0)
        tail = [(self.end, end)] if self.end < end else []
        return [(a, min(b, end)) for a, b in self._missing + tail if a < end][:HISTORY_RANGES_MAX]

    def settle(self, end: int) -> list[tuple[int, int]]:
        """Remove and return the missing ranges below `end`."""
        self._skip_to(end)
        self.settled = max(self.settled, end)
        if not self._missing or self._missing[0][0] >= end:
            return []
        below = [(a, min(b, end)) for a, b in self._missing if a < end]
        self._missing = [(max(a, end), b) for a, b in self._missing if b > end]
        return below

    @property
    def _complete(self) -> int:
        return self._missing[0][0] if self._missing else self.end

    def _prune(self) -> None:
        while self.announced and self.announced[0][1] <= self._complete:
            self.announced.popleft()
