"""The measured cost of each test function, in `tests/costs.toml`.

A cost is in core-seconds: the time for which one case keeps one of CI's two cores from other
work. A function's entry is the cost of its typical case. A case that differs much has an entry of
its own, and so has a shared fixture.
"""

import json
import re
import tomllib
from collections import defaultdict
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from statistics import fmean, median
from typing import Annotated

import msgspec

from selection.cases import TESTS, file_of, function_of
from selection.rules import SelectionError

PATH = TESTS / "costs.toml"
CORES = 2
WORKERS = 5
"""More than there are cores, because many tests wait for timers."""
UNMEASURED_S = 0.1
"""The assumed cost of a case of a new function. It is low, so that the README's command has it."""
NOISE_RATIO = 1.5
NOISE_S = 0.1
"""Two costs are equal if they differ by less than this ratio or by less than this time."""
REFERENCES_MIN = 20
"""How many known costs of a second or more must be measured again to compare two machines."""
_Seconds = Annotated[float, msgspec.Meta(ge=0)]
_HEADER = "# Core-seconds per case, from `.ci/run costs`. See tests/support/selection/costs.py.\n"


def core_seconds(cpu_s: float, elapsed_s: float, *, is_serial: bool) -> float:
    """Return a case's cost. While it waits, it occupies a worker or, if serial, the machine."""
    if is_serial:
        return elapsed_s * CORES
    return max(cpu_s, elapsed_s * CORES / WORKERS)


@dataclass
class Costs:
    seconds: dict[str, float] = field(default_factory=dict)
    """By the id of a function, a case or a shared fixture."""
    passed: str = ""
    """The last commit on which `.ci/run all` passed before a refresh."""

    @classmethod
    def read(cls, path: Path = PATH) -> "Costs":
        costs, file = cls(), ""
        try:
            tables = tomllib.loads(path.read_text(encoding="utf-8-sig")) if path.exists() else {}
            costs.passed = msgspec.convert(tables.pop("passed", ""), str)
            for file, table in tables.items():
                entries = msgspec.convert(table, dict[str, _Seconds])
                costs.seconds.update({f"{file}::{name}": cost for name, cost in entries.items()})
        except ValueError as error:
            place = f", at [{file!r}]" if file else ""
            raise SelectionError(
                f"{path} is damaged{place}: {error}. Restore it with git (either side of a "
                "conflict will do), and run `.ci/run costs`."
            ) from None
        return costs

    def write(self, path: Path = PATH) -> None:
        lines = [f'{_HEADER}passed = "{self.passed}"']
        last_file = None
        for each in sorted(self.seconds):
            file, _, name = each.partition("::")
            if file != last_file:
                lines.append(f"\n[{json.dumps(file)}]")
                last_file = file
            key = name if re.fullmatch(r"\w+", name, re.ASCII) else json.dumps(name)
            lines.append(f"{key} = {self.seconds[each]:g}")
        path.write_text("\n".join(lines) + "\n")

    def is_measured(self, function: str) -> bool:
        return function in self.seconds

    def of(self, test_id: str) -> float:
        if test_id in self.seconds:
            return self.seconds[test_id]
        return self.seconds.get(function_of(test_id), UNMEASURED_S)

    def refresh(self, measured: Mapping[str, float], existing: Collection[str]) -> None:
        """Take over the measured cases and fixtures, and forget those that no longer exist."""
        slowdown = self.slowdown(measured)
        functions = defaultdict(dict)
        for each in existing:
            if each in measured:
                functions[function_of(each)][each] = measured[each] / slowdown
        for function, cases in functions.items():
            self._refresh_function(function, cases)
        known = {*existing, *map(function_of, existing)}
        self.seconds = {each: cost for each, cost in self.seconds.items() if each in known}

    def slowdown(self, measured: Mapping[str, float]) -> float:
        """Return how much slower the measuring machine was than the one of the stored costs.

        Tests of a few files are no reference, because they may have been made cheaper together.
        """
        ratios = {
            file_of(each): cost / self.of(each)
            for each, cost in measured.items()
            if self.is_measured(function_of(each)) and self.of(each) >= 1 and cost > 0
        }
        return median(ratios.values()) if len(ratios) >= REFERENCES_MIN else 1.0

    def _refresh_function(self, function: str, cases: dict[str, float]) -> None:
        # A case that is known to be unusual says nothing about the cases that did not run.
        unusual = {each for each in cases if each != function and each in self.seconds}
        usual = [cost for each, cost in cases.items() if each not in unusual]
        if usual:
            middle = median(usual)
            typical = [cost for cost in usual if not _is_unusual(cost, middle)]
            self._store(function, fmean(typical or usual))
        for each, cost in cases.items():
            if _is_unusual(cost, self.seconds[function]):
                self._store(each, cost)
            elif each != function:
                self.seconds.pop(each, None)

    def _store(self, key: str, cost: float) -> None:
        """Keep the stored cost if the new one is within noise, so that a refresh changes little."""
        stored = self.seconds.get(key)
        if stored is None or _differ(cost, stored, NOISE_RATIO, NOISE_S):
            self.seconds[key] = max(0.001, round(float(f"{cost:.2g}"), 3))


def _is_unusual(cost: float, typical: float) -> bool:
    return _differ(cost, typical, ratio=2, seconds=0.5)


def _differ(first: float, second: float, ratio: float, seconds: float) -> bool:
    low, high = sorted([first, second])
    return high > ratio * low and high - low > seconds
