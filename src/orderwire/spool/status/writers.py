"""Lists when each latched DDS writer of a run was present, and how many samples it holds."""

from collections import deque
from collections.abc import Mapping
from typing import NamedTuple

from msgspec.structs import replace

from orderwire.records.status.records import FORGOTTEN_WRITERS, WriterPresence
from orderwire.spool.status.pages import Slots

DEPARTED_MAX = 1_024
"""Older departures are merged into the one entry `FORGOTTEN_WRITERS`."""


class SeenWriter(NamedTuple):
    """What a bridge knows about a latched writer. Times are monotonic."""

    depth: int
    found_ns: int
    left_ns: int | None = None
    is_certain: bool = False
    """Whether discovery has reported that it has left. Otherwise `left_ns` may be withdrawn."""


class WriterTable:
    """Maintains a status entry for each period in which a latched writer was present.

    A period is *open* until `update` gives it an end. That end is *provisional*, and can be
    withdrawn, until it `is_certain` or the writer is omitted. The period is then *closed*, and a
    writer that returns begins another.
    """

    def __init__(self) -> None:
        self.slots: Slots[WriterPresence] = Slots()
        self.revision = 0
        """Grows with each change."""
        self._latest: dict[str, int] = {}
        """By writer, the slot of its last period."""
        self._present: set[str] = set()
        """The writers whose last period is not closed."""
        self._departed: deque[int] = deque()
        """The slots of the closed periods, oldest first."""
        self._forgotten: int | None = None
        """The slot of the entry `FORGOTTEN_WRITERS`, once there is one."""

    def update(self, writers: Mapping[str, SeenWriter], now_ns: int) -> None:
        """Compare the entries with the writers that are present or have just left."""
        for writer in self._present - writers.keys():
            period = self.slots[self._latest[writer]]
            self._revise(writer, SeenWriter(period.depth, period.since_ns, now_ns, is_certain=True))
        for writer, seen in writers.items():
            if writer not in self._latest:
                self._begin(writer, seen.found_ns)
            elif writer not in self._present and not seen.is_certain:
                self._begin(writer, now_ns)
            if writer in self._present:
                self._revise(writer, seen)

    def latest(self) -> list[WriterPresence]:
        """Return the last period of each listed writer."""
        return [self.slots[slot] for slot in self._latest.values()]

    def _begin(self, writer: str, since_ns: int) -> None:
        self._latest[writer] = self.slots.add(WriterPresence(writer, 1, since_ns))
        self._present.add(writer)
        self.revision += 1

    def _revise(self, writer: str, seen: SeenWriter) -> None:
        """Update a period that has no certain end yet. An end stays until it is withdrawn."""
        slot = self._latest[writer]
        period = self.slots[slot]
        until_ns = None
        if seen.left_ns is not None:
            until_ns = period.until_ns or max(period.since_ns, seen.left_ns)
        if (period.depth, period.until_ns) != (seen.depth, until_ns):
            self.slots[slot] = replace(period, depth=seen.depth, until_ns=until_ns)
            self.revision += 1
        if seen.is_certain:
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
