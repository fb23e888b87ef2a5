"""Selects the sources that the Fleet page shows."""

import heapq
from collections.abc import Collection, Container, Iterable

from orderwire.records.status.runs import StatusSource
from orderwire.server.console.fleet.history import FleetFold
from orderwire.server.console.fleet.sources import RunTotals, SourceSummary
from orderwire.server.console.polling import Row

UNSTABLE_MAX = 2_000
"""Sources without a stable name that are shown: those with the latest status."""
FINISHED_MAX = 50
"""How many of them may be applications that have ended without a loss."""


class SourceRoster:
    """The summaries of a fold's sources."""

    def __init__(self) -> None:
        self.fold = FleetFold()
        self._summaries: dict[str, list[SourceSummary]] = {}
        """By status topic."""
        self._outdated: set[str] = set()
        self._unreadable: Collection[str] = ()

    def keep_only(self, existing: Container[str]) -> None:
        """Forget the status topics that have been deleted."""
        known = {*self.fold.topics, *self._summaries}
        for topic in [each for each in known if each not in existing]:
            self.fold.forget(topic)
            self._summaries.pop(topic, None)
            self._outdated.discard(topic)

    def update(self, changed: Iterable[str], unreadable: Collection[str] = ()) -> None:
        """Summarise these topics again, each once it has been read to its end."""
        self._unreadable = unreadable
        self._outdated.update(changed)
        fold = self.fold
        for topic in list(fold.invalid):  # its summaries stay until it has been read again
            fold.forget(topic)
            fold.held.add(topic)
            self._outdated.discard(topic)
        for topic in self._outdated.difference(unreadable):
            fold.held.discard(topic)
            fold.sum_past_runs(topic)
            self._summaries[topic] = [
                SourceSummary(each, fold.past(topic, each)) for each in self._shown(topic)
            ]
            self._outdated.remove(topic)

    def rows(self, now_ms: int) -> list[Row]:
        """Return the sources, those with a problem first. A renamed one has only its new name."""
        sources = [each for own in self._summaries.values() for each in own]
        claims = [claim for each in sources for claim in each.renamed_ms.items()]
        renamed_ms = dict(sorted(claims, reverse=True))  # the earliest claim of each run
        rows = [
            summary.row(now_ms, is_readable=topic not in self._unreadable)
            for topic, summaries in self._summaries.items()
            for summary in summaries
            if not summary.is_renamed(renamed_ms)
        ]
        rows.sort(key=_urgency)
        return rows

    def losses(self) -> list[Row]:
        """Return the latest losses of each source."""
        return [loss for own in self._summaries.values() for each in own for loss in each.losses]

    def startups(self) -> list[Row]:
        """Return the startup drops of each source's current runs.

        These are the samples that starting publishers have sent too early.
        """
        return [row for own in self._summaries.values() for each in own for row in each.startups]

    def kept(self) -> list[Row]:
        """Return the intervals that are only in the sources' rings."""
        return [row for own in self._summaries.values() for each in own for row in each.kept]

    def windows(self) -> list[Row]:
        """Return each source's unfinished windows and its latest finished ones."""
        return [row for own in self._summaries.values() for each in own for row in each.windows]

    def _shown(self, topic: str) -> list[StatusSource]:
        finished = []
        others = []
        for source in filter(None, map(self.fold.unretired, self.fold.sources([topic]))):
            if _has_finished_cleanly(source, self.fold.past(topic, source)):
                finished.append(source)
            else:
                others.append(source)
        finished.sort(key=_logged_ms, reverse=True)
        for source in finished[FINISHED_MAX:]:  # they send nothing more
            for run in source.runs:
                del self.fold.topics[topic].runs[run.id]
            self.fold.histories[topic].totals.pop(source.name, None)
        return heapq.nlargest(UNSTABLE_MAX, others + finished[:FINISHED_MAX], key=_logged_ms)


def _urgency(row: Row) -> tuple[bool, bool, bool, str]:
    return not row["problem"], not row["certificate_due"], row["state"] == "finished", row["source"]


def _logged_ms(source: StatusSource) -> int:
    return source.runs[-1].logged_ms


def _has_finished_cleanly(source: StatusSource, past: RunTotals) -> bool:
    return not (source.is_stable or past.losses) and all(
        run.heartbeat.state == "stopped" and not (run.heartbeat.backlog.samples or run.drops())
        for run in source.runs
    )
