"""The gaps and totals of a lake or a log. Times are record times, in nanoseconds since 1970."""

import msgspec

from orderwire.records.status.gaps import Gap, State, TopicScope

INTENDED: tuple[State, ...] = "stopped", "kept", "overwritten"
"""The states in which nothing was meant to reach the lake."""
AFTER_ACCOUNT = "after_account"
"""The reason of the time after a source's last status."""
NO_ACCOUNT = "no_account"
"""The reason for a table or a selection that was not checked."""
ANY_SOURCE = ""
"""The source of a gap that may concern any source of its topic."""


def unknown(source: str, topic: str, start_ns: int | None, end_ns: int | None, reason: str) -> Gap:
    """Return a gap of unknown size."""
    return Gap(
        source=source,
        topic=topic,
        start_ns=start_ns,
        end_ns=end_ns,
        state="unknown",
        count=None,
        reason=reason,
    )


class Assumption(msgspec.Struct, frozen=True, kw_only=True):
    """A condition that the account cannot check. If it is false, an interval may hide a loss."""

    source: str
    topic: str
    start_ns: int
    end_ns: int
    reason: str
    """A name, such as `trusted_session` or `mqtt_3`."""
    text: str
    """The condition as a sentence."""

    def overlaps(self, start_ns: int | None, end_ns: int | None) -> bool:
        """Return whether the assumption overlaps this interval, whose ends may be open."""
        is_earlier = start_ns is not None and self.end_ns < start_ns
        is_later = end_ns is not None and end_ns < self.start_ns
        return not (is_earlier or is_later)


class Coverage(msgspec.Struct, frozen=True, kw_only=True):
    """One source's topic in one table: `announced = rows + dead_letters + lost + pending`."""

    source: str
    topic: str
    table: str = ""
    start_ns: int | None
    end_ns: int | None
    """The last status or, except with MQTT, sample. The account says nothing about later times."""
    announced: int
    rows: int
    """Samples that were ingested, even if an upsert or a transform has left no row of them."""
    dead_letters: int
    lost: int
    pending: int
    has_status: bool
    """Without status records, samples that are missing after the last row go unnoticed."""
    is_bridge: bool = False
    has_stopped: bool = False
    """Whether the source has stopped in order. Unlike a bridge, an application then misses none."""
    has_ended: bool = False
    """Whether the source was retired or renamed, so that nothing later is expected of it."""
    scope: TopicScope | None = None
    """As in `Gap`. The totals still count all topics of the pattern."""


class GapReport(msgspec.Struct, frozen=True, kw_only=True):
    """The result of `find_gaps`."""

    gaps: tuple[Gap, ...] = ()
    coverage: tuple[Coverage, ...] = ()
    """The totals are those of the whole span, whatever times were selected."""
    as_of_ns: int | None = None
    """When the least recent of the selected ingests last read the status records."""
    warnings: tuple[str, ...] = ()
    """What the account cannot show, such as a table whose ingest may not read status records."""
    assumptions: tuple[Assumption, ...] = ()
    """What the absence of further gaps rests on."""
    unchecked: tuple[str, ...] = ()
    """The tables that no account covers. Another program's rows of a log are also a gap."""

    @property
    def has_losses(self) -> bool:
        """Whether a gap is `lost` or `unknown`."""
        return any(gap.state in ("lost", "unknown") for gap in self.gaps)

    @property
    def has_failures(self) -> bool:
        """Whether a gap `is_failure`, for which `orderwire lake gaps` exits with status 1."""
        return any(gap.is_failure for gap in self.gaps)
