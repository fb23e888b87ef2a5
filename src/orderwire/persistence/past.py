"""The causal past of a participant: a vector clock with one entry per stream."""

from collections.abc import Callable, Iterable
from typing import Any

from orderwire.persistence.merge import Entry
from orderwire.persistence.records import Cause

STREAMS_MAX = 1_024
"""Beyond this, the stream that has been idle for longest is forgotten."""
REPEATED = 4
"""Recent entries that a record carries even if unchanged, for readers that start in mid-stream."""


class PastBase:
    """The compiled part of `Past`."""

    def __init__(self, repeated: int) -> None:
        self._repeated = repeated
        self._entries: dict[int, list[Any]] = {}
        """Stream → sequence, version, topic and timestamp, in order of version."""
        self._newest: list[Any] | None = None
        self._included: tuple[Cause, ...] = ()
        self.version = 0
        self.on_first: list[Callable[[], None]] = []
        """Called when the first sample is added."""

    def add(self, stream: int, sequence: int, topic: str, stamp: int) -> None:
        """Include a sample and the earlier ones of its stream."""
        entries = self._entries
        if (known := entries.get(stream)) is not None:
            if known[0] >= sequence:
                return
            if known is self._newest:
                self.version += 1
                known[0], known[1], known[2], known[3] = sequence, self.version, topic, stamp
                return
            del entries[stream]
        elif not entries:
            for notify in self.on_first:
                notify()
        elif len(entries) >= STREAMS_MAX:
            del entries[next(iter(entries))]
        self.version += 1
        entries[stream] = self._newest = [sequence, self.version, topic, stamp]

    def update(self, causes: tuple[Cause, ...]) -> None:
        """Include the causes of a sample, so that the order survives topics a reader skips."""
        if causes is not self._included:
            self._included = causes
            for cause in causes:
                self.add(*cause)

    def extend(self, entries: Iterable[Entry]) -> None:
        """Include released samples and their causes. Plain Kafka records are not tracked."""
        last: dict[int, Entry] = {}
        for entry in entries:
            previous = last.get(entry.stream)
            if entry.causes and (previous is None or previous.causes != entry.causes):
                self.update(entry.causes)
            last[entry.stream] = entry
        for stream, entry in last.items():
            if stream > 0:
                self.add(stream, entry.sequence, entry.topic, entry.stamp)

    def causes(self, stream: int = 0, since: int = 0) -> tuple[Cause, ...]:
        """Return the entries that changed since this stream's last sample, or since a version."""
        entries = self._entries
        own = entries.get(stream)
        since = since if own is None else own[1]
        causes: list[Cause] = []
        for other, (sequence, version, topic, stamp) in reversed(entries.items()):
            if version <= since and len(causes) >= self._repeated:
                break
            if other != stream:
                causes.append(Cause(other, sequence, topic, stamp))
        return tuple(reversed(causes))


class Past(PastBase):
    """The last sample of each stream that precedes the participant's next write."""

    def __init__(self, repeated: int = REPEATED) -> None:
        super().__init__(repeated)
