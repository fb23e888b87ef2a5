"""The reasons that operators give for gaps. They change no count, only what is a failure."""

from collections.abc import Iterable, Sequence
from fnmatch import fnmatchcase
from functools import cache
from math import inf

from msgspec.structs import replace

from orderwire.base import NS_PER_MS
from orderwire.pipeline.account.amendments.entries import Entries
from orderwire.pipeline.account.report import GapReport
from orderwire.records.status.gaps import Explanation

EXPLANATIONS = Entries("_explanations", Explanation)
_ROUNDING_NS = NS_PER_MS


def explained(
    report: GapReport,
    explanations: Iterable[Explanation],
    start_ns: int | None = None,
    end_ns: int | None = None,
) -> GapReport:
    """Mark the failures whose part in a window lies wholly within explained intervals.

    An open start counts from 1970, and an open end until the window or the account ends.
    """
    by_start = sorted(explanations, key=lambda each: (each.start_ns, -each.entered_ns))

    @cache
    def of_source(source: str) -> list[Explanation]:
        return [each for each in by_start if concerns(each, source)]

    gaps = list(report.gaps)
    for index, gap in enumerate(gaps):
        if (gap.is_failure or gap.explanation) and (own := of_source(gap.source)):
            first = max(gap.bounds[0], start_ns or 0)
            last = min(gap.bounds[1], inf if end_ns is None else end_ns)
            if last == inf:
                last = max(first, report.as_of_ns or inf)
            gaps[index] = replace(gap, explanation=_covering(own, first, last))
    return replace(report, gaps=tuple(gaps))


def concerns(explanation: Explanation, source: str) -> bool:
    """Return whether an explanation is about this source."""
    return source == explanation.source or fnmatchcase(source, explanation.source)


def _covering(by_start: Sequence[Explanation], first: float, last: float) -> Explanation | None:
    """Return the explanation that completes an unbroken cover of an interval."""
    for each in by_start:
        if each.start_ns - _ROUNDING_NS > first:
            break
        if each.end_ns + _ROUNDING_NS >= last:
            return each
        first = max(first, each.end_ns)
    return None
