"""Pytest plugin: assign tests to tiers, select a tier and distribute it over workers.

`pytest` runs the default tier; `-m extended`, `-m release` and `-m slow` run the others. A test
file or id on the command line runs whatever its tier. A marker or `tests/tiers.toml` sets the tier.
"""

import re
import sys
import tomllib
from pathlib import Path

import pytest
from xdist.remote import Producer
from xdist.scheduler import LoadFileScheduling

TESTS = Path(__file__).parents[1]
RULES: dict[str, list[str]] = tomllib.loads((TESTS / "tiers.toml").read_text())
WORKERS = 4
"""More than a small machine has cores, because many tests wait for timers."""
SHARING_SERVERS = ("pipeline", "interop")
"""Each of these folders, and each subfolder, runs on one worker, so that its servers start once."""
ON_THEIR_OWN = ("test_lab_sweep.py", "test_field_reports_broker.py")
"""Files of those folders that take long enough to be worth another worker."""


def prefixes(patterns: list[str]) -> re.Pattern[str]:
    """Compile prefixes of test ids in which `*` is a wildcard."""
    return re.compile("|".join(re.escape(each).replace(r"\*", ".*") for each in patterns))


def _paths(config: pytest.Config) -> set[Path]:
    here = config.invocation_params.dir
    return {(here / each.partition("::")[0]).resolve() for each in config.args}


def _folder(nodeid: str) -> str:
    return nodeid.removeprefix("tests/").partition("/")[0]


class _Scheduler(LoadFileScheduling):
    def _split_scope(self, nodeid: str) -> str:
        folder, file = _folder(nodeid), super()._split_scope(nodeid)
        if folder in SHARING_SERVERS and file.count("/") > 2:
            return file.rpartition("/")[0]
        return folder if folder in SHARING_SERVERS and not file.endswith(ON_THEIR_OWN) else file


def pytest_xdist_make_scheduler(config: pytest.Config, log: Producer) -> _Scheduler:
    return _Scheduler(config, log)


@pytest.hookimpl(tryfirst=True)
def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    """Start workers only for the whole suite."""
    return WORKERS if _paths(config) & {TESTS.resolve(), TESTS.resolve().parent} else 0


def _mark(items: list[pytest.Item]) -> None:
    rules = {name: prefixes(patterns) for name, patterns in RULES.items()}
    names = [item.nodeid.removeprefix("tests/") for item in items]
    sampled = {name.partition("[")[0] for name in names if rules["one_case"].match(name)}
    seen: set[str] = set()
    for item, name in zip(items, names, strict=True):
        function = name.partition("[")[0]
        found = {rule for rule, pattern in rules.items() if pattern.match(name)}
        if "linux" in found and sys.platform != "linux":
            item.add_marker(pytest.mark.skip(reason="needs Linux"))
        if item.get_closest_marker("slow"):
            continue
        if "serial" in found:
            item.add_marker("serial")
        further = function in sampled and "one_case" not in found
        if further or "release" in found or item.get_closest_marker("release"):
            item.add_marker("release")
            continue
        extended = "extended" in found or ("first_case" in found and function in seen)
        seen.add(function)
        if (extended and "default" not in found) or item.get_closest_marker("serial"):
            item.add_marker("extended")


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]):
    _mark(items)
    yield  # pytest applies -m and -k, and orders the tests by their fixtures' parameters
    expression, named = config.option.markexpr, _paths(config)
    hidden = {"slow", "release"} - set(re.findall(r"\w+", expression))
    if not expression:
        hidden.add("extended")
    selected, deselected = [], []
    for item in items:
        runs = not any(map(item.get_closest_marker, hidden)) or item.path.resolve() in named
        (selected if runs else deselected).append(item)
    config.hook.pytest_deselected(items=deselected)
    # The longest units of work start first.
    first = {folder: rank for rank, folder in enumerate(SHARING_SERVERS)}
    items[:] = sorted(selected, key=lambda item: first.get(_folder(item.nodeid), len(first)))
