"""Lists when each latched DDS writer of a run was present, and how many samples it holds."""

from collections import deque
from collections.abc import Mapping
from typing import NamedTuple

from msgspec.structs import replace

from orderwire.kernel import NS_PER_MS
from orderwire.persistence.status.records import FORGOTTEN_WRITERS, WriterPresence
from orderwire.recorder.status.pages import Slots

DEPARTED_MAX = 1_024
"""Older departures are merged into the one entry `FORGOTTEN_WRITERS`."""
_JITTER_NS = 10 * NS_PER_MS
"""Two conversions of one time between clocks may differ by this much."""


class Seen(NamedTuple):
    """What a bridge knows about a latched writer. Times are monotonic."""

    depth: int
    found_ns: int
    left_ns: int | None = None


class WriterTable:
    """Maintains a status entry for each period in which a latched writer was present."""

    def __init__(self) -> None:
        self.slots: Slots[WriterPresence] = Slots()
        self.revision = 0
        """Grows with each change."""
        self._latest: dict[str, int] = {}
        """By writer, the slot of its last period."""
        self._present: set[str] = set()
        self._departed: deque[int] = deque()
        self._forgotten: int | None = None

    def update(self, writers: Mapping[str, Seen], now_ns: int) -> None:
        """Compare the entries with the writers that are present or have just left."""
        for writer in self._present - writers.keys():
            self._end(writer, now_ns)
        for writer, seen in writers.items():
            if writer not in self._latest:
                self._begin(writer, seen.depth, seen.found_ns)
            elif writer not in self._present and seen.left_ns is None:
                self._begin(writer, seen.depth, now_ns)
            if seen.left_ns is not None:
                self._end(writer, seen.left_ns)

    def latest(self) -> list[WriterPresence]:
        """Return the last period of each listed writer."""
        return [self.slots[slot] for slot in self._latest.values()]

    def _begin(self, writer: str, depth: int, since_ns: int) -> None:
        self._latest[writer] = self.slots.add(WriterPresence(writer, depth, since_ns))
        self._present.add(writer)
        self.revision += 1

    def _end(self, writer: str, until_ns: int) -> None:
        """End a writer's last period, or move its end to an earlier time."""
        slot = self._latest[writer]
        period = self.slots[slot]
        if period.until_ns is not None and period.until_ns <= until_ns + _JITTER_NS:
            return
        self.slots[slot] = replace(period, until_ns=max(period.since_ns, until_ns))
        self.revision += 1
        if writer in self._present:
            self._present.remove(writer)
            self._departed.append(slot)
        if len(self._departed) > DEPARTED_MAX:
            self._forget(self._departed.popleft())

    def _forget(self, slot: int) -> None:
        period = self.slots.pop(slot)
        if self._latest[period.writer] == slot:
            del self._latest[period.writer]
        if self._forgotten is None:
            self._forgotten = self.slots.add(replace(period, writer=FORGOTTEN_WRITERS, depth=1))
            return
        earlier = self.slots[self._forgotten]
        assert earlier.until_ns is not None
        assert period.until_ns is not None
        self.slots[self._forgotten] = replace(
            earlier,
            since_ns=min(earlier.since_ns, period.since_ns),
            until_ns=max(earlier.until_ns, period.until_ns),
        )
