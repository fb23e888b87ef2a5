"""The tests that run whatever they cost, and those that run again in another set-up."""

import re
from collections.abc import Iterable, Sequence
from pathlib import Path

import msgspec

from selection.cases import TESTS, Case

PATH = TESTS / "selection.toml"


class SelectionError(Exception):
    """The rules or the costs do not fit the tests."""


class Repeat(msgspec.Struct, forbid_unknown_fields=True):
    """A second run of some tests, in another set-up."""

    arguments: list[str] = []
    environment: dict[str, str] = {}
    functions: list[str] = []
    cheap_functions: list[str] = []
    excluded: list[str] = []


class Rules(msgspec.Struct, forbid_unknown_fields=True):
    """`tests/selection.toml` explains the fields. The lists hold patterns for `matching`."""

    main_job: list[str] = []
    computations: list[str] = []
    release_needs: list[str] = []
    required: dict[str, list[str]] = {}
    workloads: dict[str, list[str]] = {}
    repeats: dict[str, Repeat] = {}

    @classmethod
    def read(cls, path: Path = PATH) -> "Rules":
        text = path.read_text(encoding="utf-8-sig") if path.exists() else ""
        try:
            return msgspec.toml.decode(text, type=cls)
        except msgspec.DecodeError as error:
            raise SelectionError(f"{path} is not valid: {error}. Correct it.") from None

    def check(self, cases: Sequence[Case]) -> None:
        """Refuse a pattern without a test, so that a renamed test cannot leave CI unnoticed."""
        lists = [self.main_job, self.computations, *self.required.values()]
        lists += self.workloads.values()
        for repeat in self.repeats.values():
            lists += [repeat.functions, repeat.cheap_functions, repeat.excluded]
        for patterns in lists:
            for pattern in patterns:
                if not matching([pattern], cases):
                    raise SelectionError(
                        f"{PATH.name}: no test matches {pattern!r}. Correct or remove it."
                    )


def matching(patterns: Iterable[str], cases: Iterable[Case]) -> list[Case]:
    """Return the cases whose id begins with `tests/PATTERN`. Only `*` is a wildcard."""
    starts = [re.escape(f"tests/{pattern}").replace(r"\*", ".*") for pattern in patterns]
    if not starts:
        return []
    expression = re.compile("|".join(starts))
    return [case for case in cases if expression.match(case.id)]
