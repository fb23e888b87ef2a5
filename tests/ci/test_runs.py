"""The steps of `.ci/run` on a small project: plan, run, resume, report and measure."""

import re
import shlex

import pytest
from selection.costs import Costs
from selection_harness import Project

pytestmark = pytest.mark.needs("git")

FILE = "tests/test_a.py"
TESTS = """
import os, signal, subprocess, sys, pytest
from pathlib import Path

pytestmark = pytest.mark.serial

@pytest.fixture(autouse=True)
def note(request):
    with open("runs/started", "a") as file:
        print(request.node.name, file=file)

@pytest.mark.parametrize("text", ["it's a b"])
def test_fails(text):
    assert text == "right"

def test_passes(): pass

def test_power_cut():
    if not Path("runs/cut").exists():
        Path("runs/cut").touch()
        os.kill(os.getpid(), signal.SIGKILL)
"""
KILLER = """
import os

def test_before(): pass

def test_killer():
    with open("runs/kills", "a") as file:
        file.write("1")
    os._exit(0)

def test_later(): pass
"""
BUSY = """
import subprocess, sys, pytest

SPIN = "import time\\nwhile time.process_time() < 0.6: pass\\nprint(flush=True)\\ninput()"

@pytest.fixture(scope="module")
def server():
    with subprocess.Popen([sys.executable, "-c", SPIN], stdin=-1, stdout=-1) as process:
        process.stdout.readline()
        yield
        process.communicate(b"\\n")

def test_first(server): pass

def test_last(server): pass
"""


def test_a_killed_run_resumes_retries_nothing_and_prints_how_to_repeat_a_failure(tmp_path):
    project = Project(tmp_path, {FILE: TESTS})
    project.commit({})
    project.plan("all")
    project.selection("run", "serial", "runs")
    report = project.selection("report", "runs")
    assert report.returncode == 1
    assert f"pytest {FILE}::test_power_cut\n  `serial` ended with 1 cases not run" in report.stdout

    assert project.selection("run", "serial", "runs").returncode == 1
    started = (project.results / "started").read_text().splitlines()
    assert started == ["test_fails[it's a b]", "test_passes", "test_power_cut", "test_power_cut"]
    report = project.selection("report", "runs")
    assert report.returncode == 1
    assert "2 passed, 1 failed, 0 skipped" in report.stdout
    (command,) = re.findall("^uv run pytest .*", report.stdout, re.M)
    assert "1 failed in" in project.run(*shlex.split(command)).stdout

    project.commit({FILE: TESTS.replace("==", "!=")})
    project.selection("run", "serial", "runs")
    report = project.selection("report", "runs")
    assert report.returncode == 0
    assert "3 of 3 functions ran" in report.stdout


def test_a_case_that_kills_its_worker_fails_alone_and_runs_once(tmp_path):
    project = Project(tmp_path, {FILE: KILLER})
    project.commit({})
    project.plan("all")
    project.selection("run", "readme", "runs", "--", "-n1")
    report = project.selection("report", "runs").stdout
    assert f"{FILE}::test_killer\n  its worker died" in report
    assert "2 passed, 1 failed, 0 skipped" in report
    assert (project.results / "kills").read_text() == "1"


def test_a_run_reports_what_its_budget_and_its_time_left_out(tmp_path):
    names = {"cheap": 0.1, "optional": 5, "huge": 99_999}
    tests = "".join(f"@pytest.mark.serial\ndef test_{name}(): pass\n" for name in names)
    project = Project(tmp_path, {FILE: f"import pytest\n{tests}"})
    costs = Costs({f"{FILE}::test_{name}": cost for name, cost in names.items()})
    costs.write(tmp_path / "tests/costs.toml")
    project.commit({})
    project.plan("budget")
    project.selection("run", "serial", "runs", "--", "--stop-at", "1")
    report = project.selection("report", "runs")
    assert report.returncode == 0
    assert report.stdout.splitlines() == [
        f"left out: {FILE}: test_huge, test_optional",
        "1 of 3 functions ran (33.3%), with 1 of 3 cases.",
        "1 planned cases were left out because the time was up.",
        "1 passed, 0 failed, 0 skipped",
    ]


def test_a_refresh_counts_a_running_child_for_its_fixture(tmp_path):
    project = Project(tmp_path, {FILE: BUSY})
    commit = project.commit({})
    project.plan("costs")
    project.selection("run", "parallel", "runs", "--", "-n1")
    project.selection("refresh", "runs")
    costs = Costs.read(tmp_path / "tests/costs.toml")
    names = ["fixture server", "test_first", "test_last"]
    assert list(costs.seconds) == [f"{FILE}::{name}" for name in names]
    assert costs.of(f"{FILE}::fixture server") >= 0.5
    assert costs.passed == commit
