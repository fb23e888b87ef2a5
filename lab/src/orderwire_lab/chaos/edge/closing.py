"""The checks at the end of a run, after the ingest has stopped.

Deleted rows stop an ingest, and a start of Spark is slow. The `delete-rows` faults of all rounds
therefore happen here, and share one recomputation.
"""

import shutil
from collections import Counter
from collections.abc import Callable, Iterable

from orderwire_lab.chaos.edge import gap_checker, window_checker
from orderwire_lab.chaos.edge.deployment import EdgeDeployment
from orderwire_lab.chaos.edge.history import DEAD_LETTERS, LakeRow, Site
from orderwire_lab.chaos.edge.plan import EdgePlan
from orderwire_lab.chaos.edge.reports import GapListing
from orderwire_lab.chaos.edge.rounds import keep_evidence, survey
from orderwire_lab.chaos.edge.silent_faults import choose_rows, delete_rows
from orderwire_lab.chaos.edge.sites import StuckError
from orderwire_lab.chaos.journal import Journal, Journals
from orderwire_lab.chaos.rounds import RoundResult, describe


class ClosingChecks:
    """Adds violations to the rounds' results. Those of the whole lake go to the last round."""

    def __init__(self, deployment: EdgeDeployment, progress: Callable[[str], None]) -> None:
        self._deployment, self._progress = deployment, progress
        self._folder = deployment.servers.folder
        self._rounds: list[tuple[EdgePlan, RoundResult]] = []
        self._checked: Counter[str] = Counter()
        self._rows: dict[str, list[LakeRow]] = {}

    def add(self, plan: EdgePlan, outcome: RoundResult, rows: int) -> None:
        """Include a round that was checked with this number of rows."""
        self._rounds.append((plan, outcome))
        self._checked[plan.name] = rows

    async def check(self) -> None:
        """Later faults must not change a round's rows or gaps. Valid rounds are deleted."""
        self._deployment.kill_ingest()
        self._rows = self._deployment.tables.rows()
        self._check_rows()
        try:
            self._check_gaps(await self._deployment.reports.stored(), "at the end of the run")
            if any(plan.having("delete-rows") for plan, _ in self._valid()):
                await self._check_deletion()
        except StuckError as error:
            self._fail_run([("recovery", str(error))])
        for plan, _ in self._valid():
            shutil.rmtree(self._folder / plan.name)

    def _valid(self) -> list[tuple[EdgePlan, RoundResult]]:
        return [(plan, outcome) for plan, outcome in self._rounds if not outcome.violations]

    def _fail_run(self, found: Iterable[tuple[str, str]]) -> None:
        _, last = self._rounds[-1]
        last.violations.extend(found)

    def _rows_of(self, plan: EdgePlan) -> list[LakeRow]:
        return self._rows.get(plan.name, []) + self._rows.get(DEAD_LETTERS, [])

    def _survey(self, plan: EdgePlan) -> list[Site]:
        return survey(plan, Journals(self._folder / plan.name).read(), self._rows_of(plan))

    def _check_rows(self) -> None:
        invalid = {plan.name for plan, outcome in self._rounds if outcome.violations}
        for name in sorted((self._rows.keys() | self._checked.keys()) - invalid - {DEAD_LETTERS}):
            count, checked = len(self._rows.get(name, ())), self._checked[name]
            if count != checked:
                text = f"the run ends with {count} rows of {name!r} instead of {checked}"
                self._fail_run([("integrity", text)])

    def _check_gaps(self, report: GapListing, when: str) -> None:
        for plan, outcome in self._valid():
            sites = self._survey(plan)
            if found := window_checker.check(sites, report.gaps):
                outcome.violations.extend((rule, f"{text}, {when}") for rule, text in found)
                folder, rows = self._folder / plan.name, self._rows_of(plan)
                self._progress(describe(outcome))
                self._progress(keep_evidence(folder, sites, rows, report.gaps, outcome.violations))
        sources = {plan.prefix(site) for plan, _ in self._rounds for site in plan.sites}
        self._fail_run(gap_checker.check_lake(report.gaps, sources, report.status))

    async def _check_deletion(self) -> None:
        chosen = []
        for plan, outcome in self._valid():
            rows = self._choose_rows(plan)
            outcome.counts["deleted_rows"] = len(rows)
            self._checked[plan.name] -= len(rows)
            chosen += rows
        delete_rows(self._folder / "lake", chosen)
        self._rows = self._deployment.tables.rows()
        self._check_rows()
        self._check_gaps(await self._deployment.reports.stored(), "after rows were deleted")
        self._check_gaps(await self._deployment.reports.recomputed(), "as recomputed")

    def _choose_rows(self, plan: EdgePlan) -> list[LakeRow]:
        chosen, journal = [], Journal(self._folder / plan.name, "run")
        for name, fault in plan.having("delete-rows").items():
            site = self._survey(plan)[plan.sites.index(name)]
            for row in choose_rows(site, fault):
                journal.record("removed", process=name, id=row.id, timestamp_ms=row.timestamp_ms)
                chosen.append(row)
        return chosen
