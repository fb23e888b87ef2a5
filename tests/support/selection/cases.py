"""A collected test, reduced to what selection needs."""

from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path

import msgspec

ROOT = Path(__file__).parents[3]
TESTS = ROOT / "tests"


class Fixture(msgspec.Struct, frozen=True):
    """A fixture that several tests share, so that a run pays for it once."""

    id: str
    """`FILE::NAME`, with the file that defines it."""
    instance: str = ""
    """Distinguishes its set-ups: one for each parameter and, with module scope, for each file."""


class Case(msgspec.Struct, frozen=True):
    id: str
    """pytest's node id: `FILE::FUNCTION` or `FILE::FUNCTION[PARAMETERS]`."""
    needs: tuple[str, ...] = ()
    is_serial: bool = False
    fixtures: tuple[Fixture, ...] = ()

    @property
    def file(self) -> str:
        return file_of(self.id)

    @property
    def function(self) -> str:
        return function_of(self.id)


def file_of(test_id: str) -> str:
    return test_id.partition("::")[0]


def function_of(test_id: str) -> str:
    return test_id.partition("[")[0]


def by_function(cases: Iterable[Case]) -> dict[str, list[Case]]:
    functions = defaultdict(list)
    for case in cases:
        functions[case.function].append(case)
    return dict(functions)
