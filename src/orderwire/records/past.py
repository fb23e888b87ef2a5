"""The causal past of a participant: a vector clock with one entry per stream."""

from collections.abc import Callable, Iterable

from orderwire.records.entries import Entry
from orderwire.records.records import Cause, encode_header

STREAMS_MAX = 1_024
"""Beyond this, the stream that has been idle for longest is forgotten."""
REPEATED = 4
"""Recent entries that a record carries even if unchanged, for readers that start in mid-stream."""
_NUMBERS_BYTES = 64
"""The most that a cause's JSON takes besides its topic."""
_new_tuple = tuple.__new__


class _Latest:
    """The last sample of one stream."""

    stream: int
    sequence: int
    version: int
    """`PastBase.version` after this entry's last change."""
    topic: str
    stamp: int
    cause: Cause | None
    """Built on demand, and shared by the records that list it."""
    json_bytes: int
    """An upper bound, or 0 until it is needed."""
    older: "_Latest | None"
    newer: "_Latest | None"

    def as_cause(self) -> Cause:
        if self.cause is None:
            self.cause = _new_tuple(Cause, (self.stream, self.sequence, self.topic, self.stamp))
        if not self.json_bytes:
            self.json_bytes = _NUMBERS_BYTES + len(encode_header(self.topic))
        return self.cause


class PastBase:
    """The compiled part of `Past`."""

    def __init__(self, repeated: int) -> None:
        self._repeated = repeated
        self._entries: dict[int, _Latest] = {}
        """By stream."""
        self._oldest: _Latest | None = None
        self._newest: _Latest | None = None
        """The ends of a linked list of the entries, in order of version."""
        self.listed_bytes = 0
        """The most that the last result of `causes` takes in a record's header."""
        self._included: tuple[Cause, ...] = ()
        """The last argument of `update`, which consecutive samples often share."""
        self.version = 0
        """Increases by one whenever an entry is added or advanced."""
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
                assert self._oldest is not None
                self._unlink(entries.pop(self._oldest.stream))
            latest = entries[stream] = _Latest.__new__(_Latest)
            latest.stream = stream
            latest.topic = topic
            latest.json_bytes = 0
            self._append(latest)
        elif latest.sequence >= sequence:
            return
        elif latest is not self._newest:
            self._unlink(latest)
            self._append(latest)
        if topic != latest.topic:
            latest.topic = topic
            latest.json_bytes = 0
        self.version += 1
        latest.sequence = sequence
        latest.stamp = stamp
        latest.version = self.version
        latest.cause = None

    def _append(self, latest: _Latest) -> None:
        latest.older = self._newest
        latest.newer = None
        if self._newest is None:
            self._oldest = latest
        else:
            self._newest.newer = latest
        self._newest = latest

    def _unlink(self, latest: _Latest) -> None:
        if latest.older is None:
            self._oldest = latest.newer
        else:
            latest.older.newer = latest.newer
        if latest.newer is None:
            self._newest = latest.older
        else:
            latest.newer.older = latest.older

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
        return self.list_causes(stream, since, self._repeated)

    def list_causes(self, stream: int, since: int, count_min: int) -> tuple[Cause, ...]:
        """Like `causes`, with unchanged entries only until there are `count_min`."""
        entries = self._entries
        own = entries.get(stream)
        since = since if own is None else own.version
        causes: list[Cause] = []
        latest = self._newest
        self.listed_bytes = 0
        while latest is not None and (latest.version > since or len(causes) < count_min):
            if latest is not own:
                causes.append(latest.as_cause())
                self.listed_bytes += latest.json_bytes
            latest = latest.older
        causes.reverse()
        return tuple(causes)


class Past(PastBase):
    """The last sample of each stream that precedes the participant's next write."""

    def __init__(self, repeated: int = REPEATED) -> None:
        super().__init__(repeated)
