"""The causal past of a participant: a vector clock with one entry per stream."""

from collections.abc import Callable, Iterable

from orderwire.persistence.merge import Entry
from orderwire.persistence.records import Cause

STREAMS_MAX = 1_024
"""Beyond this, the stream that has been idle for longest is forgotten."""
REPEATED = 4
"""Recent entries that a record carries even if unchanged, for readers that start in mid-stream."""
_new_tuple = tuple.__new__


class _Latest:
    """The last sample of one stream."""

    stream: int
    sequence: int
    version: int
    topic: str
    stamp: int
    cause: Cause | None
    """Built on demand, and shared by the records that list it."""


class PastBase:
    """The compiled part of `Past`."""

    def __init__(self, repeated: int) -> None:
        self._repeated = repeated
        self._entries: dict[int, _Latest] = {}
        """By stream, in order of version."""
        self._newest: _Latest | None = None
        self._included: tuple[Cause, ...] = ()
        self.version = 0
        self.on_first: list[Callable[[], None]] = []
        """Called when the first sample is added."""

    def add(self, stream: int, sequence: int, topic: str, stamp: int) -> None:
        """Include a sample and the earlier ones of its stream."""
        entries = self._entries
        latest = entries.get(stream)
        if latest is None:
            if not entries:
                for notify in self.on_first:
                    notify()
            elif len(entries) >= STREAMS_MAX:
                del entries[next(iter(entries))]
            latest = entries[stream] = _Latest.__new__(_Latest)
            latest.stream = stream
        elif latest.sequence >= sequence:
            return
        elif latest is not self._newest:
            entries[stream] = entries.pop(stream)
        self.version += 1
        latest.sequence, latest.topic, latest.stamp = sequence, topic, stamp
        latest.version, latest.cause = self.version, None
        self._newest = latest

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
        since = since if own is None else own.version
        causes: list[Cause] = []
        for latest in reversed(entries.values()):
            if latest.version <= since and len(causes) >= self._repeated:
                break
            if latest is own:
                continue
            if latest.cause is None:
                fields = latest.stream, latest.sequence, latest.topic, latest.stamp
                latest.cause = _new_tuple(Cause, fields)
            causes.append(latest.cause)
        causes.reverse()
        return tuple(causes)


class Past(PastBase):
    """The last sample of each stream that precedes the participant's next write."""

    def __init__(self, repeated: int = REPEATED) -> None:
        super().__init__(repeated)
