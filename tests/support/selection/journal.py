"""Record the outcome and the cost of each case, one line of JSON each.

A journal lets a run resume, accounts for every planned case, and is the source of new costs.
"""

import contextlib
import resource
import time
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import msgspec
import psutil
import pytest

from selection.cases import ROOT, file_of
from selection.changes import digest_of
from selection.costs import core_seconds

MESSAGE_CHARACTERS = 300
PASSED, SKIPPED, FAILED = "passed", "skipped", "failed"


class Result(msgspec.Struct):
    id: str
    digest: str
    """Of the test's file. The result does not hold for another version of that."""
    outcome: str = PASSED
    message: str = ""
    cost_s: float = 0.0
    """Without the shared fixtures."""
    fixtures: dict[str, float] = {}
    """The cost of each shared fixture that this case has set up."""


def read(path: Path) -> dict[str, Result]:
    """Return the results that still hold, by id. A killed run may have left half a line."""
    results = {}
    for line in path.read_bytes().splitlines() if path.exists() else []:
        with contextlib.suppress(msgspec.DecodeError):
            result = msgspec.json.decode(line, type=Result)
            if result.digest == _digest(file_of(result.id)):
                results[result.id] = result
    return results


def fixture_id(definition: pytest.FixtureDef) -> str | None:
    """Return the id of one of our shared fixtures, and None for any other."""
    file = Path(definition.func.__code__.co_filename)
    if definition.scope == "function" or not file.is_relative_to(ROOT / "tests"):
        return None
    return f"{file.relative_to(ROOT)}::fixture {definition.argname}"


class Recorder:
    """A pytest plugin. Each worker appends to the same file."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._result = Result("", "")
        self._is_serial = False
        self._fixture_names: set[str] = set()
        self._counted_s = 0.0
        """The sum of all costs so far, by which a measurement leaves out those nested in it."""

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item):
        self._result = Result(item.nodeid, _digest(file_of(item.nodeid)))
        self._is_serial = item.get_closest_marker("serial") is not None
        self._fixture_names = set(item.fixturenames)
        with self._measuring() as cost:
            finished = yield  # an interrupted case has no result
        self._result.cost_s = cost[0]
        self._append(self._result)
        return finished

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef: pytest.FixtureDef):
        name = fixture_id(fixturedef)
        # A plan cannot foresee `getfixturevalue`, so such a fixture counts for its caller.
        if name is None or fixturedef.argname not in self._fixture_names:
            return (yield)
        with self._measuring() as cost:
            value = yield
        self._result.fixtures[name] = cost[0]
        return value

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.passed or self._result.outcome == FAILED or hasattr(report, "wasxfail"):
            return
        self._result.outcome = report.outcome
        self._result.message = _message(report)

    @pytest.hookimpl(optionalhook=True)
    def pytest_handlecrashitem(self, crashitem: str) -> None:
        """Record the case during which a worker died. This runs in the controlling process."""
        self._append(Result(crashitem, _digest(file_of(crashitem)), FAILED, "its worker died"))

    def _append(self, result: Result) -> None:
        with self._path.open("ab", buffering=0) as file:
            file.write(b"\n" + msgspec.json.encode(result))

    @contextlib.contextmanager
    def _measuring(self) -> Iterator[list[float]]:
        cost = []
        cpu_s, elapsed_s, counted_s = _cpu_seconds(), _unhindered_seconds(), self._counted_s
        yield cost
        cpu_s, elapsed_s = _cpu_seconds() - cpu_s, _unhindered_seconds() - elapsed_s
        whole_s = core_seconds(cpu_s, elapsed_s, is_serial=self._is_serial)
        cost.append(max(0.0, whole_s - (self._counted_s - counted_s)))
        self._counted_s += cost[0]


@cache
def _digest(file: str) -> str:
    return digest_of(ROOT / file)


def _message(report: pytest.TestReport) -> str:
    if report.skipped:
        return report.longrepr[2]
    crash = getattr(report.longrepr, "reprcrash", None)
    return " ".join(str(crash or report.longrepr).split())[:MESSAGE_CHARACTERS]


def _cpu_seconds() -> float:
    """Return the CPU time of this process and of its descendants, ended or not."""
    ended = resource.getrusage(resource.RUSAGE_CHILDREN)
    seconds = time.process_time() + ended.ru_utime + ended.ru_stime
    for process in _descendants("self"):
        with contextlib.suppress(psutil.Error):
            seconds += sum(psutil.Process(int(process)).cpu_times()[:4])
    return seconds


def _descendants(process: str) -> Iterator[str]:
    """Follow Linux's lists of children. psutil would read the state of every process instead."""
    children = []
    with contextlib.suppress(OSError):
        for thread in Path(f"/proc/{process}/task").iterdir():
            with contextlib.suppress(OSError):
                children += (thread / "children").read_text().split()
    for child in children:
        yield child
        yield from _descendants(child)


def _unhindered_seconds() -> float:
    """Return a clock that stops while this thread waits for a core, where Linux reports that."""
    statistics = Path("/proc/thread-self/schedstat")
    waited_ns = int(statistics.read_text().split()[1]) if statistics.exists() else 0
    return time.monotonic() - waited_ns / 1e9
