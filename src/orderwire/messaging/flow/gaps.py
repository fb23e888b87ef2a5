"""Samples that never reached a reader, and the later sample that reports them.

A loss can become known while earlier samples are still in the reader's queue. Each gap therefore
has two times, and counts in the `dropped_before` of its source's first sample that reaches both.
"""

from collections import deque
from collections.abc import Callable
from threading import Lock
from typing import NamedTuple

from orderwire.base import ProcessId
from orderwire.base.caches import remember
from orderwire.messaging.samples import Sample

GAPS_MAX = 1_024
"""Gaps per source that a reader keeps apart; further ones are merged into the last."""
TOTALS_MAX = 65_536


class WritingMember(NamedTuple):
    """A writing member, as in `Sample.source` and `Sample.incarnation`."""

    name: str
    incarnation: int


class ReaderGaps:
    """One reader's unreported gaps. A callback's thread may call `take`.

    An incarnation that has ended sends no sample that could report its last gaps. The next sample
    with its name reports them, because a restarted participant usually keeps its name.
    """

    def __init__(self) -> None:
        self.pending: dict[str, dict[int, deque[tuple[int, int, int]]]] = {}
        """By name and incarnation, the `samples`, `stamp` and `delivered` of each gap, as in
        `add`."""
        self.has_ended: Callable[[int], bool] = lambda incarnation: False
        self._lock = Lock()

    def add(self, source: WritingMember, samples: int, stamp: int, delivered: int) -> None:
        """Record a gap before the source's first sample with at least these times."""
        with self._lock:
            gaps = self.pending.setdefault(source.name, {}).setdefault(source.incarnation, deque())
            if len(gaps) >= GAPS_MAX:
                samples += gaps.pop()[0]
            gaps.append((samples, stamp, delivered))

    def take(self, sample: Sample) -> int:
        """Return the number of missing samples that this one reports."""
        missing = 0
        with self._lock:
            namesakes = self.pending.get(sample.source, {})
            for incarnation, gaps in list(namesakes.items()):
                if incarnation != sample.incarnation and not self.has_ended(incarnation):
                    continue
                while gaps and sample.stamp >= gaps[0][1] and sample.delivered >= gaps[0][2]:
                    missing += gaps.popleft()[0]
                if not gaps:
                    del namesakes[incarnation]
            if not namesakes:
                self.pending.pop(sample.source, None)
        return missing


class SkipTotals:
    """The writers' cumulative counts of skipped samples, which may be repeated or reordered."""

    def __init__(self) -> None:
        self._totals: dict[tuple[ProcessId, int, int], int] = {}
        """The highest count by member, session and topic. The least recently updated one is
        first."""
        self.samples = 0

    def update(self, source: ProcessId, session: int, topic: int, total: int) -> int:
        """Return how many of `total` are new."""
        known = self._totals.get((source, session, topic), 0)
        new = max(0, total - known)
        remember(self._totals, (source, session, topic), known + new, TOTALS_MAX)
        self.samples += new
        return new
