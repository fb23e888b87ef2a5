"""Divides a run's status into pages, so that only changes have to be sent."""

from collections.abc import Iterator
from typing import Generic, Self, TypeVar

import msgspec
from msgspec.structs import replace

from orderwire.base import NS_PER_MS
from orderwire.records.status.records import Page, RunHeartbeat

_T = TypeVar("_T")

PAGE_ENTRIES = 16


class Slots(Generic[_T]):
    """Entries that keep their page. A new entry takes the slot of one that was removed."""

    def __init__(self) -> None:
        self._entries: dict[int, _T] = {}
        self._free: list[int] = []
        self._changed: set[int] = set()
        """The numbers of the pages that have changed since `take_changes`."""

    def __len__(self) -> int:
        return len(self._entries)

    def __getitem__(self, slot: int) -> _T:
        return self._entries[slot]

    def __setitem__(self, slot: int, entry: _T) -> None:
        if self._entries.get(slot) != entry:
            self._entries[slot] = entry
            self._changed.add(slot // PAGE_ENTRIES)

    def add(self, entry: _T) -> int:
        """Return the new entry's slot."""
        slot = self._free.pop() if self._free else len(self._entries)
        self[slot] = entry
        return slot

    def pop(self, slot: int) -> _T:
        """Remove an entry."""
        self._free.append(slot)
        self._changed.add(slot // PAGE_ENTRIES)
        return self._entries.pop(slot)

    def take_changes(self) -> Iterator[tuple[int, tuple[_T, ...]]]:
        """Yield the index and the entries of each page that has changed since the last call."""
        changed, self._changed = self._changed, set()
        for index in sorted(changed):
            slots = range(index * PAGE_ENTRIES, (index + 1) * PAGE_ENTRIES)
            yield index, tuple([self._entries[slot] for slot in slots if slot in self._entries])


class StatusSnapshot(msgspec.Struct, frozen=True):
    """A run's whole status at one moment."""

    kafka_topic: str
    heartbeat: RunHeartbeat
    pages: tuple[Page, ...]
    boot: str
    """Identifies the monotonic clock. Empty if that is unknown."""
    origin_ns: int
    """Record time minus monotonic time."""

    def ended(self, origin_ns: int) -> Self:
        """Return what a later process sends for this run. It replaces all of the run's records."""
        serial = self.heartbeat.serial + 1
        heartbeat = replace(self.heartbeat, serial=serial, page_serials=serial * len(self.pages))
        if heartbeat.state == "running":
            heartbeat = replace(heartbeat, state="killed")
        if heartbeat.clock_offset_ms is not None:
            moved_ms = (origin_ns - self.origin_ns) // NS_PER_MS
            heartbeat = replace(heartbeat, clock_offset_ms=heartbeat.clock_offset_ms + moved_ms)
        pages = tuple(replace(page, serial=serial) for page in self.pages)
        return replace(self, heartbeat=heartbeat, pages=pages, origin_ns=origin_ns)

    def dated_heartbeat(self) -> RunHeartbeat:
        """Return the heartbeat with record times."""
        heartbeat, backlog = self.heartbeat, self.heartbeat.backlog
        if backlog.oldest_ns is not None:
            backlog = replace(backlog, oldest_ns=backlog.oldest_ns + self.origin_ns)
        return replace(
            heartbeat,
            started_ns=heartbeat.started_ns + self.origin_ns,
            time_ns=heartbeat.time_ns + self.origin_ns,
            backlog=backlog,
        )

    def dated(self, page: Page) -> Page:
        """Return a page with record times. Kept intervals and windows have them already."""
        origin_ns = self.origin_ns
        streams = tuple(
            replace(each, first_ns=each.first_ns + origin_ns, last_ns=each.last_ns + origin_ns)
            for each in page.streams
        )
        drops = tuple(
            replace(each, start_ns=each.start_ns + origin_ns, end_ns=each.end_ns + origin_ns)
            for each in page.drops
        )
        writers = tuple(each.shifted(origin_ns) for each in page.writers)
        return replace(page, streams=streams, drops=drops, writers=writers)
