"""Pytest plugin: assign tests to tiers, select a tier and distribute it over workers.

`pytest` runs the default tier; `-m extended`, `-m release` and `-m slow` run the others. A test
file or id on the command line runs whatever its tier.

The markers `extended`, `release` and `slow` set the tier of a module, a function or a case. Two
more divide the cases of a parametrized function, also if a fixture supplies the parameters:

    @pytest.mark.default_cases("0-*")  # the other cases are extended
    @pytest.mark.ci_cases("0-*", "1-*")  # the other cases are in the release tier

Their arguments are shell patterns of case ids. Without arguments they select the first case.

CI runs neither the release tier nor the slow one, so a function without a case in the others is a
collection error. The exception is a pure sweep, which repeats the check of another function with
more seeds or a larger size. It names that function, which must be in its module and run in CI:

    @pytest.mark.slow(sweeps="test_guarantees_hold")
"""

import re
from collections.abc import Collection
from fnmatch import fnmatchcase
from pathlib import Path
from random import Random

import pytest
from xdist import get_xdist_worker_id, is_xdist_worker
from xdist.remote import Producer
from xdist.scheduler import LoadFileScheduling
from xdist.workermanage import WorkerController

TESTS = Path(__file__).parents[1]
TIERS = ("slow", "release", "extended")
"""The tiers after the default one. A test with several of these markers is in the first."""
WORKERS = 4
"""More than a small machine has cores, because many tests wait for timers."""
SHARING_SPARK = (
    ("pipeline/test_", "pipeline/cluster/"),
    ("pipeline/typed/", "pipeline/upkeep/", "pipeline/upserts/"),
    ("pipeline/",),
)
"""Path prefixes of the files that one worker runs, so that Spark starts once for them.

A worker that has finished its group, or has nothing else to do, takes files from the others.
"""
SHARING_BROKERS = (
    ("interop/",),
    (  # these also run on Apache Kafka
        "persistence/test_log_faults.py",
        "persistence/test_persistent_topics.py",
        "persistence/test_positions.py",
        "persistence/test_record_times.py",
        "persistence/test_spool_uplink.py",
        "persistence/test_status.py",
    ),
)
"""Path prefixes of the files that always run on one worker, so that the brokers start once."""
GROUPS = SHARING_SPARK + SHARING_BROKERS
"""These take longest, and start first. Every other file goes to the next free worker."""


def _paths(config: pytest.Config) -> set[Path]:
    here = config.invocation_params.dir
    return {(here / each.partition("::")[0]).resolve() for each in config.args}


def _group(nodeid: str) -> int:
    """Return the test's index in `GROUPS`, or the number of groups if it is in none."""
    path = nodeid.removeprefix("tests/")
    matches = (at for at, prefixes in enumerate(GROUPS) if path.startswith(prefixes))
    return next(matches, len(GROUPS))


def _shares_brokers(group: int) -> bool:
    return len(SHARING_SPARK) <= group < len(GROUPS)


def next_unit(waiting: Collection[str], worker: object, owners: dict[int, object]) -> str:
    """Choose a worker's next unit of work. `owners` records the worker of each Spark group."""
    on_spark = [unit for unit in waiting if _group(unit) < len(SHARING_SPARK)]
    for unit in on_spark:
        if owners.setdefault(_group(unit), worker) is worker:
            return unit
    others = [unit for unit in waiting if unit not in on_spark]
    return (on_spark + others if worker in owners.values() else others + on_spark)[0]


class _Scheduler(LoadFileScheduling):
    def __init__(self, config: pytest.Config, log: Producer) -> None:
        super().__init__(config, log)
        self._owners: dict[int, object] = {}

    def _split_scope(self, nodeid: str) -> str:
        group = _group(nodeid)
        return GROUPS[group][0] if _shares_brokers(group) else super()._split_scope(nodeid)

    def _assign_work_unit(self, node: WorkerController) -> None:
        self.workqueue.move_to_end(next_unit(self.workqueue, node, self._owners), last=False)
        super()._assign_work_unit(node)


def pytest_xdist_make_scheduler(config: pytest.Config, log: Producer) -> _Scheduler:
    return _Scheduler(config, log)


@pytest.hookimpl(tryfirst=True)
def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    """Start workers only for the whole suite."""
    return WORKERS if _paths(config) & {TESTS.resolve(), TESTS.resolve().parent} else 0


@pytest.hookimpl(trylast=True)
def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> None:
    """End the session's fixtures after a group with brokers, which use CPU time even when idle."""
    group = _group(item.nodeid)
    if _shares_brokers(group) and nextitem and _group(nextitem.nodeid) != group:
        item.session._setupstate.teardown_exact(None)


def tier_of(item: pytest.Item) -> str:
    markers = {marker.name for marker in item.iter_markers()}
    return next((tier for tier in TIERS if tier in markers), "default")


def _in_ci(cases: list[pytest.Function]) -> list[pytest.Function]:
    return [case for case in cases if tier_of(case) in ("default", "extended")]


def _move_other_cases(cases: list[pytest.Function], marker_name: str, tier: str) -> None:
    """Move the cases that the function's marker does not select to `tier`."""
    marker = cases[0].get_closest_marker(marker_name)
    if marker is None:
        return
    candidates = _in_ci(cases)
    selected = set() if marker.args else set(candidates[:1])
    for pattern in marker.args:
        matching = [case for case in candidates if fnmatchcase(case.callspec.id, pattern)]
        if not matching:
            raise pytest.Collector.CollectError(
                f"{cases[0].originalname}: {marker_name}({pattern!r}) selects none of the cases "
                f"{[case.callspec.id for case in candidates]}"
            )
        selected.update(matching)
    for case in candidates:
        if case not in selected:
            case.add_marker(tier)


def _is_pure_sweep(case: pytest.Function) -> bool:
    """Return whether the function's `slow` marker names a function that has to run in CI."""
    marker = case.get_closest_marker("slow")
    swept = marker and getattr(case.module, marker.kwargs.get("sweeps", ""), None)
    return bool(swept) and all(each.name != "slow" for each in getattr(swept, "pytestmark", ()))


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem():
    """Assign the cases of one function, before a test id on the command line selects among them."""
    cases = yield
    if not isinstance(cases, list) or not cases:
        return cases
    if cases[0].get_closest_marker("serial"):
        for case in cases:
            case.add_marker("extended")
    _move_other_cases(cases, "ci_cases", "release")
    _move_other_cases(cases, "default_cases", "extended")
    if not _in_ci(cases) and not _is_pure_sweep(cases[0]):
        raise pytest.Collector.CollectError(
            f"{cases[0].originalname}: CI would run no case; mark the function `extended` and "
            "select its cases with `ci_cases`, or name the test that it repeats in `slow(sweeps=…)`"
        )
    return cases


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector):
    """Import in another order in each worker, so that a fresh clone is compiled only once."""
    report = yield
    if isinstance(collector, pytest.Directory) and is_xdist_worker(collector.session):
        Random(get_xdist_worker_id(collector.session)).shuffle(report.result)
    return report


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(
    session: pytest.Session, config: pytest.Config, items: list[pytest.Item]
):
    if is_xdist_worker(session):
        items.sort(key=lambda item: item.path.parts)
    yield  # pytest applies -m and -k, and orders the tests by their fixtures' parameters
    expression, named = config.option.markexpr, _paths(config)
    hidden = {"slow", "release"} - set(re.findall(r"\w+", expression))
    if not expression:
        hidden.add("extended")
    selected, deselected = [], []
    for item in items:
        runs = tier_of(item) not in hidden or item.path in named
        (selected if runs else deselected).append(item)
    config.hook.pytest_deselected(items=deselected)
    items[:] = sorted(selected, key=lambda item: _group(item.nodeid))
