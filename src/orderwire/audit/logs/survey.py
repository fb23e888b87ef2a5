"""The incarnations and persistent streams of a trace: a summary that every task receives."""

from bisect import bisect_right
from collections.abc import Iterable, Iterator
from typing import NamedTuple, TypeAlias

import msgspec

from orderwire.audit.report import promised
from orderwire.base.parsing import UNREADABLE
from orderwire.trace.errors import TraceError
from orderwire.trace.events import RunSettings
from orderwire.trace.log_progress import REASON, LogProgress

Incarnation: TypeAlias = tuple[str, int, int]
"""Run, process, and the number of times that it has started; 0 if no start is traced."""


class TracedEvent(NamedTuple):
    """The trace columns that the log audit reads."""

    run_id: str
    process: int
    position: int
    kind: str
    time_ns: int
    source: int
    number: int
    stamp_ns: int
    reason: str
    detail: str

    def progress(self) -> LogProgress | None:
        """Return the log progress that this event records, if any. Raises TraceError."""
        if self.kind != "receive" or self.reason != REASON:
            return None
        try:
            return msgspec.json.decode(self.detail, type=LogProgress)
        except UNREADABLE as error:
            raise TraceError(
                f"corrupt or newer log progress in run {self.run_id!r}, process {self.process},"
                f" position {self.position}: {error}"
            ) from None


def landmarks(events: Iterable[TracedEvent]) -> Iterator[TracedEvent]:
    """Keep the starts, the ends, and the last progress of each stream."""
    last: dict[int, TracedEvent] = {}
    for event in events:
        if event.kind in ("start", "end"):
            yield event
        elif progress := event.progress():
            last[progress.stream] = max(event, last.get(progress.stream, event))
    yield from last.values()


class TraceSurvey:
    """Summarises the `landmarks` of a trace."""

    def __init__(self, events: Iterable[TracedEvent]) -> None:
        self._starts: dict[tuple[str, int], list[int]] = {}
        self.guarantees: dict[str, frozenset[str]] = {}
        """Check ids by run."""
        self.closed: set[Incarnation] = set()
        self.streams: dict[int, LogProgress] = {}
        self.writers: dict[int, Incarnation] = {}
        for event in sorted(set(events), key=lambda event: (event.time_ns, event.position)):
            if event.kind == "start":
                self._starts.setdefault((event.run_id, event.process), []).append(event.time_ns)
                self.guarantees[event.run_id] = _guarantees(event.detail)
            elif progress := event.progress():
                self.streams[progress.stream] = progress
                self.writers[progress.stream] = self.incarnation(event)
                self.guarantees.setdefault(event.run_id, frozenset())
            else:
                self.closed.add(self.incarnation(event))

    def incarnation(self, event: TracedEvent) -> Incarnation:
        """Return the incarnation that recorded an event."""
        process = event.run_id, event.process
        return (*process, bisect_right(self._starts.get(process, ()), event.time_ns))

    def is_complete(self, run: str, process: int) -> bool:
        """Whether the process is traced, and all its incarnations closed."""
        count = len(self._starts.get((run, process), ()))
        return count > 0 and all((run, process, n + 1) in self.closed for n in range(count))


def _guarantees(settings: str) -> frozenset[str]:
    try:
        return promised(msgspec.json.decode(settings, type=RunSettings))
    except UNREADABLE:  # W1 reports it
        return frozenset()
