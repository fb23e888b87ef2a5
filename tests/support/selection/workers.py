"""Pytest plugin: distribute the selected files over workers, so that costly servers start once."""

from collections.abc import Collection
from random import Random

import pytest
from xdist import get_xdist_worker_id, is_xdist_worker
from xdist.remote import Producer
from xdist.scheduler import LoadFileScheduling
from xdist.workermanage import WorkerController

from selection.cases import ROOT, TESTS
from selection.plugin import named_paths

WORKERS = 4
"""More than a small machine has cores, because many tests wait for timers."""
SHARING_SPARK = (
    ("pipeline/test_", "pipeline/cluster/", "demo/test_demo.py", "lab/experiments/test_lab_sweep"),
    ("pipeline/typed/", "pipeline/upkeep/", "pipeline/upserts/"),
    (
        "pipeline/",
        "recorder/incidents/test_reference_robot",
        "recorder/incidents/test_gaps",
        "recorder/incidents/test_incident",
        "recorder/test_bridge_guides",
        "server/sql/",
    ),
)
"""Path prefixes of the files that one worker runs, so that Spark starts once for them.

A worker that has finished its group, or has nothing else to do, takes files from the others.
"""
SHARING_BROKERS = (
    ("broker/interop/",),
    (  # these also run on Apache Kafka
        "messaging/persistent/test_log_faults.py",
        "messaging/persistent/test_persistent_topics.py",
        "messaging/persistent/test_positions.py",
        "recorder/incidents/test_record_times.py",
        "spool/test_spool_uplink.py",
        "spool/test_status.py",
    ),
)
"""Path prefixes of the files that always run on one worker, so that the brokers start once."""
GROUPS = SHARING_SPARK + SHARING_BROKERS
"""These take longest, and start first. Every other file goes to the next free worker."""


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

    def remove_node(self, node: WorkerController) -> str | None:
        """Return the case during which a worker died, if any. xdist would run it again."""
        units = self.assigned_work[node].values()
        pending = [(unit, case) for unit in units for case, is_done in unit.items() if not is_done]
        if pending:
            unit, fatal = pending[0]
            unit[fatal] = True
        super().remove_node(node)
        return fatal if pending else None


def pytest_xdist_make_scheduler(config: pytest.Config, log: Producer) -> _Scheduler:
    return _Scheduler(config, log)


@pytest.hookimpl(tryfirst=True)
def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    """Start workers only for the whole suite."""
    return WORKERS if named_paths(config) & {TESTS.resolve(), ROOT.resolve()} else 0


@pytest.hookimpl(trylast=True)
def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> None:
    """End the session's fixtures after a group with brokers, which use CPU time even when idle."""
    group = _group(item.nodeid)
    if _shares_brokers(group) and nextitem and _group(nextitem.nodeid) != group:
        item.session._setupstate.teardown_exact(None)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector):
    """Import in another order in each worker, so that a fresh clone is compiled only once."""
    report = yield
    if isinstance(collector, pytest.Directory) and is_xdist_worker(collector.session):
        Random(get_xdist_worker_id(collector.session)).shuffle(report.result)
    return report


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(session: pytest.Session, items: list[pytest.Item]):
    if is_xdist_worker(session):
        items.sort(key=lambda item: item.path.parts)
    yield  # pytest orders the tests by their fixtures' parameters
    items.sort(key=lambda item: _group(item.nodeid))
