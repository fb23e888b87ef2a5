"""Decide which cases run. The result depends only on the arguments, not on the machine.

The README's command runs the cheapest cases. A budgeted run of CI adds what is required, and then
costly functions until its budget is spent. A complete run adds every function instead.

A costly function often has many seeds or modes. A run takes only a *share* of them, and the seed of
the run decides which. So no case needs a marker to stay out of a run, and each has its turn.
"""

import hashlib
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence

import msgspec

from selection.cases import Case, Fixture, by_function
from selection.changes import UNRELATED, Changes
from selection.costs import Costs
from selection.rules import Rules, SelectionError, matching

# All of these are in core-seconds.
CHEAP_S = 0.5
"""Every run takes as many cases of each function as fit in this."""
SHARE_S = 5.0
"""A chosen function runs as many cases as fit in this, and at least one."""
README_S = 260.0
BUDGET_S = 1_750.0
"""For the tests of `.ci/run`. Installing, checking and collecting take the rest of its time."""
UNMEASURED_MAX = 200
"""With more functions of unknown cost, the budget would mean little."""

README, PARALLEL, SERIAL, COMPUTATIONS = "readme", "parallel", "serial", "computations"
"""The parts of a run. Each repeat of `Rules` is a further one."""
CHEAP, CHANGED, FURTHER = "cheap", "new or changed", "further cases of changed files"
RELATED, ROTATION, COMPLETE = "changed packages", "rotation", "every function"
"""Why a case runs. The names of required tests and of workloads are further reasons."""
OPTIONAL = (FURTHER, RELATED, ROTATION)
"""A slow machine drops these when its time is up."""


class Planned(msgspec.Struct, frozen=True):
    part: str
    id: str
    reason: str
    cost_s: float
    """It includes the shared fixtures that no earlier case of the plan has paid for."""


class Plan:
    """The chosen cases, in the order of their priority."""

    def __init__(self, cases: Sequence[Case], costs: Costs, rules: Rules, seed: str = "") -> None:
        self.chosen: dict[tuple[str, str], Planned] = {}
        """By the name of the repeat, which is empty for a case's first run, and the case's id."""
        self.spent_s = 0.0
        self._cases = sorted(cases, key=lambda case: case.id)
        self._costs = costs
        self._rules = rules
        self._seed = seed
        self._paid: set[Fixture] = set()
        self._computations = {case.id for case in matching(rules.computations, cases)}
        self._users = Counter(
            fixture
            for function in by_function(cases).values()
            for fixture in {fixture for case in function for fixture in case.fixtures}
        )

    def add_readme(self) -> None:
        """Add the main job, and then the cheapest functions that need only Python and Java."""
        portable = [case for case in self._cases if not case.needs and not case.is_serial]
        self._add(matching(self._rules.main_job, portable), README, part=README)
        shares = [self._cheap_cases(function) for function in by_function(portable).values()]
        for share in sorted(shares, key=self._typical_cost):
            if self.spent_s + self._added_cost(share) <= README_S:
                self._add(share, README, part=README)

    def add_required(self, changes: Changes) -> None:
        """Add what every run of CI has, even if that exceeds the budget."""
        functions = by_function(self._without_release_needs())
        unmeasured = [name for name in functions if not self._costs.is_measured(name)]
        if len(unmeasured) > UNMEASURED_MAX:
            raise SelectionError(
                f"{len(unmeasured)} test functions have no measured cost, and the limit is "
                f"{UNMEASURED_MAX}. Run `.ci/run costs`, and commit tests/costs.toml."
            )
        self._add_cheap_and_listed()
        for name, function in functions.items():
            if changes.has_function(name) or name in unmeasured:
                self._add(self._share(function), CHANGED)

    def fill(self, changes: Changes, distances: Mapping[str, int]) -> None:
        """Spend the rest of the budget, on whole files where they fit, which share fixtures."""
        cases = self._without_release_needs()
        for case in cases:
            if case.file in changes.paths:
                self._add_if_it_fits([case], FURTHER)
        files = defaultdict(list)
        for repeat, function in self._functions_and_repeats(cases):
            files[function[0].file, repeat].append(function)
        for file, repeat in sorted(files, key=lambda key: (distances[key[0]], self._turn(*key))):
            reason = ROTATION if distances[file] == UNRELATED else RELATED
            for function in files[file, repeat]:
                self._add_if_it_fits(self._share(function), reason, repeat)

    def add_every_function(self) -> None:
        self._add_cheap_and_listed()
        for repeat, function in self._functions_and_repeats(self._without_release_needs()):
            self._add(self._share(function), COMPLETE, repeat)

    def add_every_case(self) -> None:
        for repeat, function in self._functions_and_repeats(self._cases):
            self._add(function, COMPLETE, repeat)

    def add_unmeasured(self, changes: Changes) -> None:
        """Add the cases whose cost is unknown or may have changed."""
        for case in self._without_release_needs():
            if case.file in changes.paths or not self._costs.is_measured(case.function):
                self._add([case], CHANGED)

    def _add_cheap_and_listed(self) -> None:
        cases = self._without_release_needs()
        for function in by_function(cases).values():
            self._add(self._cheap_cases(function), CHEAP)
        for reason, patterns in self._rules.required.items():
            self._add(matching(patterns, cases), reason)
        for workload, patterns in self._rules.workloads.items():
            for function in by_function(matching(patterns, cases)).values():
                shortest = min(function, key=lambda case: self._costs.of(case.id))
                self._add([shortest], f"workload: {workload}")

    def _without_release_needs(self) -> list[Case]:
        lacking = set(self._rules.release_needs)
        return [case for case in self._cases if lacking.isdisjoint(case.needs)]

    def _functions_and_repeats(self, cases: Sequence[Case]) -> list[tuple[str, list[Case]]]:
        """Return the cases of each function, and again under the name of each of its repeats."""
        found = [("", function) for function in by_function(cases).values()]
        for name, repeat in self._rules.repeats.items():
            excluded = set(matching(repeat.excluded, cases))
            allowed = [case for case in cases if not case.is_serial and case not in excluded]
            repeated = set(matching(repeat.functions, allowed))
            for function in by_function(matching(repeat.cheap_functions, allowed)).values():
                repeated.update(self._cheap_cases(function))
            functions = by_function(case for case in allowed if case in repeated)
            found += [(name, function) for function in functions.values()]
        return found

    def _cheap_cases(self, function: Sequence[Case]) -> list[Case]:
        """Return the cases that fit in `CHEAP_S`. They do not depend on the seed."""
        in_turn = sorted(function, key=lambda case: _hashed(case.id))
        return self._fitting(in_turn, CHEAP_S - self._fixture_share(function[0]))

    def _share(self, function: Sequence[Case]) -> list[Case]:
        first, *others = sorted(function, key=lambda case: self._turn(case.id))
        return [first, *self._fitting(others, SHARE_S - self._costs.of(first.id))]

    def _fitting(self, cases: Iterable[Case], left_s: float) -> list[Case]:
        taken = []
        for case in cases:
            if (cost := self._costs.of(case.id)) <= left_s:
                taken.append(case)
                left_s -= cost
        return taken

    def _turn(self, *names: str) -> bytes:
        return _hashed(" ".join([self._seed, *names]))

    def _fixture_share(self, case: Case) -> float:
        """Return what the case's fixtures cost for each function that uses them."""
        return sum(self._fixture_cost(each) / self._users[each] for each in case.fixtures)

    def _fixture_cost(self, fixture: Fixture) -> float:
        return self._costs.seconds.get(fixture.id, 0.0)

    def _typical_cost(self, cases: Sequence[Case]) -> float:
        own = sum(self._costs.of(case.id) for case in cases)
        return own + max(map(self._fixture_share, cases), default=0.0)

    def _added_cost(self, cases: Iterable[Case], repeat: str = "") -> float:
        added = [case for case in cases if (repeat, case.id) not in self.chosen]
        fixtures = {fixture for case in added for fixture in case.fixtures} - self._paid
        own = sum(self._costs.of(case.id) for case in added)
        return own + sum(sorted(map(self._fixture_cost, fixtures)))

    def _add_if_it_fits(self, cases: Sequence[Case], reason: str, repeat: str = "") -> None:
        if self.spent_s + self._added_cost(cases, repeat) <= BUDGET_S:
            self._add(cases, reason, repeat)

    def _add(self, cases: Iterable[Case], reason: str, repeat: str = "", part: str = "") -> None:
        for case in cases:
            if (repeat, case.id) in self.chosen:
                continue
            cost = self._added_cost([case], repeat)
            planned = Planned(repeat or part or self._part_of(case), case.id, reason, cost)
            self.chosen[repeat, case.id] = planned
            self._paid.update(case.fixtures)
            self.spent_s += cost

    def _part_of(self, case: Case) -> str:
        if case.is_serial:
            return SERIAL
        return COMPUTATIONS if case.id in self._computations else PARALLEL


def _hashed(text: str) -> bytes:
    return hashlib.sha256(text.encode()).digest()
