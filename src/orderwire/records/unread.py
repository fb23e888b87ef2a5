"""Tracks a reader's queued entries, so that a commit need not examine the whole queue.

A committed position must not pass a sample that is still in the reader's queue, or a restart would
skip it. Only each stream's oldest queued entry matters for that.
"""

from collections import deque

from orderwire.records.entries import Entry


class Unread:
    """Released entries that the application has not consumed."""

    def __init__(self) -> None:
        self._new: deque[Entry] = deque()
        """Indexed only on demand, which keeps that work out of delivery."""
        self._indexed: deque[int] = deque()
        """The stream of each entry in `_streams`, oldest first. All are older than those in
        `_new`."""
        self._streams: dict[int, deque[Entry]] = {}
        """The indexed entries by stream, oldest first. No queue is empty."""
        self.append = self._new.append
        self.extend = self._new.extend

    def __len__(self) -> int:
        return len(self._indexed) + len(self._new)

    def keep(self, count: int) -> None:
        """Forget all but the newest `count` entries."""
        for _ in range(len(self) - count):
            if self._indexed:
                stream = self._indexed.popleft()
                self._streams[stream].popleft()
                if not self._streams[stream]:
                    del self._streams[stream]
            else:
                self._new.popleft()

    def diverge(self, plain: int, offset: int) -> None:
        """Make a commit restart at this offset at the latest: see `Merge.diverge`."""
        self.firsts()
        for stream, entries in self._streams.items():
            if stream > 0 or stream == plain:
                for entry in entries:
                    entry.offset = min(entry.offset, offset)
                    if entry.bounds and plain in entry.bounds:
                        entry.bounds[plain] = min(entry.bounds[plain], offset)
                    if stream == plain:
                        entry.sequence = entry.offset + 1

    def firsts(self, *, without_oldest: bool = False) -> list[Entry]:
        """Return the oldest entry of each stream, optionally ignoring the oldest of all."""
        for entry in self._new:
            if entry.stream not in self._streams:
                self._streams[entry.stream] = deque()
            self._streams[entry.stream].append(entry)
            self._indexed.append(entry.stream)
        self._new.clear()
        ignored = self._indexed[0] if without_oldest else None
        return [
            entries[at]
            for stream, entries in self._streams.items()
            if (at := int(stream == ignored)) < len(entries)
        ]
