"""Pytest plugin: select the cases to run.

Of a folder, pytest runs what the README's command would. A file or an id runs whole.
"""

import time
from pathlib import Path

import msgspec
import pytest
from xdist.workermanage import WorkerController

from selection import journal
from selection.cases import ROOT, Case, Fixture, file_of
from selection.costs import Costs
from selection.planning import OPTIONAL, Plan, Planned
from selection.rules import Rules, SelectionError

NEEDS = {
    "root": "root, for namespaces and mounts, with iproute2, nftables and ethtool",
    "git": "git, and the history with the earlier releases",
    "packages": "a package index, uv and a C compiler",
    "maven": "Maven and a JDK",
    "ros2": "the ROS 2 test peer, which needs CMake and Ninja",
    "fastdds": "Fast DDS and a C++ compiler",
    "compiler": "a C compiler",
    "oldest-spark": "the oldest supported PySpark",
    "other-sparks": "the supported versions of PySpark between the oldest and the newest",
    "chromium": "Chromium",
    "curl": "curl",
    "go": "Go 1.27",
    "kcat": "kcat",
    "mariadb": "MariaDB's client and ODBC driver, and unixODBC",
    "mosquitto": "Mosquitto and its clients",
    "mysqld": "MySQL's server",
    "node": "Node.js 26 with npm",
    "postgresql": "PostgreSQL",
    "prometheus": "Prometheus",
    "seaweedfs": "SeaweedFS",
    "strace": "strace",
    "systemd": "systemd and its tools, including systemd-nspawn",
}
"""The arguments of the marker `needs`. `.ci/run` installs all of them."""
TIME_IS_UP = "the run's time is up"
_PART = pytest.StashKey[dict[str, Planned]]()
_PATHS = pytest.StashKey[set[Path]]()
_FILES = pytest.StashKey[tuple[Costs, Rules]]()
_DONE = pytest.StashKey[list[str]]()


def pytest_addoption(parser: pytest.Parser) -> None:
    option = parser.getgroup("selection").addoption
    option("--cases", choices=["cheap", "all"], help="default: cheap of a folder, all of a file")
    option("--write-cases", type=Path, metavar="FILE", help="list the selected cases as JSON")
    option("--part", type=Path, metavar="FILE", help="run the cases of this part of a plan")
    option("--journal", type=Path, metavar="FILE", help="record results, and run no case twice")
    option("--stop-at", type=float, metavar="TIME", help="skip optional cases after this Unix time")


def pytest_configure(config: pytest.Config) -> None:
    try:
        config.stash[_FILES] = Costs.read(), Rules.read()
    except SelectionError as error:
        raise pytest.UsageError(str(error)) from None
    config.stash[_DONE] = _done(config)
    if config.option.journal:
        config.pluginmanager.register(journal.Recorder(config.option.journal.resolve()))
    if config.option.part:
        part = msgspec.json.decode(config.option.part.read_bytes(), type=list[Planned])
        config.stash[_PART] = {planned.id: planned for planned in part}
        config.stash[_PATHS] = {ROOT / file_of(planned.id) for planned in part}


@pytest.hookimpl(optionalhook=True)
def pytest_configure_node(node: WorkerController) -> None:
    """Give each worker the same list, so that a dead one's successor collects the same cases."""
    node.workerinput["done"] = node.config.stash[_DONE]


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Import only the files of the part."""
    if _PATHS in config.stash and collection_path.match("test_*.py"):
        return collection_path not in config.stash[_PATHS] or None
    return None


def named_paths(config: pytest.Config) -> set[Path]:
    here = config.invocation_params.dir
    return {(here / file_of(argument)).resolve() for argument in config.args}


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Function]):
    yield  # pytest applies -m and -k
    wanted = _wanted(config, items).difference(config.stash[_DONE])
    config.hook.pytest_deselected(items=[item for item in items if item.nodeid not in wanted])
    items[:] = [item for item in items if item.nodeid in wanted]
    if config.option.write_cases:
        config.option.write_cases.write_bytes(msgspec.json.encode([_case(it) for it in items]))


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    stop_at = item.config.option.stop_at
    planned = item.config.stash.get(_PART, {}).get(item.nodeid)
    if stop_at and planned and planned.reason in OPTIONAL and time.time() > stop_at:
        pytest.skip(TIME_IS_UP)


def _done(config: pytest.Config) -> list[str]:
    """Return the cases that had a result when this run began."""
    if hasattr(config, "workerinput"):
        return config.workerinput["done"]
    return list(journal.read(config.option.journal)) if config.option.journal else []


def _wanted(config: pytest.Config, items: list[pytest.Function]) -> set[str]:
    if _PART in config.stash:
        return set(config.stash[_PART])
    if config.option.cases == "all":
        return {item.nodeid for item in items}
    plan = Plan([_case(item) for item in items], *config.stash[_FILES])
    plan.add_readme()
    wanted = {planned.id for planned in plan.chosen.values()}
    if config.option.cases is None:
        named = named_paths(config)
        wanted.update(item.nodeid for item in items if item.path in named)
    return wanted


def _case(item: pytest.Function) -> Case:
    needs = sorted({need for marker in item.iter_markers("needs") for need in marker.args})
    for need in needs:
        if need not in NEEDS:
            raise pytest.UsageError(f"{item.nodeid} needs {need!r}. Use one of {sorted(NEEDS)}.")
    is_serial = item.get_closest_marker("serial") is not None
    return Case(item.nodeid, tuple(needs), is_serial, tuple(_shared_fixtures(item)))


def _shared_fixtures(item: pytest.Function) -> list[Fixture]:
    parameters = item.callspec.indices if hasattr(item, "callspec") else {}
    fixtures = []
    for name, definitions in item._fixtureinfo.name2fixturedefs.items():
        definition = definitions[-1]
        if fixture := journal.fixture_id(definition):
            scope = "" if definition.scope == "session" else file_of(item.nodeid)
            fixtures.append(Fixture(fixture, f"{scope} {parameters.get(name, '')}"))
    return fixtures
