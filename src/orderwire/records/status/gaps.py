"""A gap in a recording, and the gaps that status records show in a requested window.

Times are record times, in nanoseconds since 1970.
"""

from math import inf
from typing import Literal

import msgspec
from msgspec.structs import replace

from orderwire.base.names import includes, overlap
from orderwire.records.requests import UploadRequest
from orderwire.records.status.records import TRIGGER_STORM
from orderwire.records.status.runs import StatusSource

State = Literal[
    "lost",
    "dead_letter",
    "pending",
    "unknown",
    "stopped",
    "duplicate",
    "late",
    "kept",
    "overwritten",
    "startup",
]
_FAILURES = "lost", "unknown", "duplicate", "late"


class Explanation(msgspec.Struct, frozen=True, kw_only=True):
    """An operator's reason for the gaps within an interval, from `orderwire lake explain`."""

    id: str
    source: str
    """`*` and `?` are wildcards."""
    start_ns: int
    end_ns: int
    reason: str
    entered_ns: int


class TopicScope(msgspec.Struct, frozen=True):
    """The part of a shared Kafka topic that a table takes, as Orderwire names and patterns."""

    selected: tuple[str, ...] = ("**",)
    excluded: tuple[str, ...] = ()

    def may_have(self, pattern: str) -> bool:
        """Return whether a topic, or one of a pattern's topics, may belong to this scope."""
        is_selected = any(overlap(each, pattern) for each in self.selected)
        return is_selected and not any(includes(each, pattern) for each in self.excluded)


class Gap(msgspec.Struct, frozen=True, kw_only=True):
    """Samples with no row, several rows or a late time, between `start_ns` and `end_ns`."""

    source: str
    """A bridge's or participant's name. Empty if the gap may concern any source of the topic."""
    topic: str
    """A topic, or the pattern of a shared Kafka topic."""
    start_ns: int | None
    """None if nothing shows when the gap began."""
    end_ns: int | None
    """None if the gap has not ended."""
    state: State
    count: int | None
    """None for `unknown`, `late` and `INTENDED`, and for uncounted duplicates and start-ups."""
    reason: str | None = None
    table: str = ""
    """The table that lacks the samples. Empty for the tables of a fleet."""
    is_lower_bound: bool = False
    """Whether more than `count` may be missing."""
    backfilled: tuple[str, ...] = ()
    """The topics of its pattern that bags have supplied, so that it no longer concerns them."""
    explanation: Explanation | None = None
    scope: TopicScope | None = None
    """If it concerns only some topics of its pattern: their `selected` and `excluded` patterns."""

    @property
    def is_failure(self) -> bool:
        """Whether the gap is `lost`, `unknown`, `duplicate` or `late`, and has no explanation."""
        return self.state in _FAILURES and self.explanation is None

    @property
    def bounds(self) -> tuple[float, float]:
        """The start and the end, with infinity for an open one."""
        return (
            -inf if self.start_ns is None else self.start_ns,
            inf if self.end_ns is None else self.end_ns,
        )

    def overlaps(self, start_ns: int | None, end_ns: int | None) -> bool:
        """Return whether the gap overlaps this interval, whose ends may be open."""
        start, end = self.bounds
        return (start_ns is None or start_ns <= end) and (end_ns is None or start <= end_ns)


def kept_patterns(source: StatusSource) -> set[str]:
    """Return the patterns of `--keep` in any run of a source."""
    return {pattern for run in source.runs if run.ring for pattern in run.ring.patterns}


def window_losses(source: StatusSource, request: UploadRequest) -> list[Gap]:
    """Return the drops and downtimes that may concern a requested window."""
    kept = kept_patterns(source)
    gaps = []
    for run in source.runs:
        windows = {each.id for each in run.streams() if each.is_window}
        for drop in run.drops() if run.ring else ():
            if drop.reason != TRIGGER_STORM and (not drop.stream or drop.stream in windows):
                gap = Gap(
                    source=source.name,
                    topic=drop.topic or "**",
                    start_ns=drop.start_ns,
                    end_ns=drop.end_ns,
                    state="unknown" if drop.count is None else "lost",
                    count=drop.count,
                    reason=drop.reason,
                    is_lower_bound=drop.count is not None and drop.is_lower_bound,
                )
                gaps.append(replace(gap, state="startup") if drop.is_startup else gap)
    for run, start_ns, end_ns, reason, excuse in source.uncovered():
        if run.ring and end_ns is not None and not excuse:
            gap = Gap(
                source=source.name,
                topic="**",
                start_ns=start_ns,
                end_ns=end_ns,
                state="unknown",
                count=None,
                reason=reason,
            )
            gaps.append(gap)
    return [
        gap
        for gap in gaps
        if gap.overlaps(request.start_ns, request.end_ns)
        and any(overlap(pattern, gap.topic) for pattern in request.topics or kept)
    ]
