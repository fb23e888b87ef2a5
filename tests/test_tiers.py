"""The test plugins: every test is in exactly one tier, and tests are isolated from each other."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from rotation import CASES_PER_TEST, PARTS
from tiers import RULES, TESTS, prefixes

SAMPLE = """
import pytest

@pytest.mark.parametrize("case", [1, 2])
def test_case(case): pass

@pytest.mark.extended
def test_marked(): pass

@pytest.mark.slow
@pytest.mark.extended
def test_sweep(): pass

@pytest.mark.release
@pytest.mark.extended
def test_matrix(): pass
"""
SWEEP = """
import pytest

@pytest.mark.slow
@pytest.mark.parametrize("seed", range(100))
def test_seeds(seed): pass
"""
LEAKS = """
import os, socket, subprocess, isolation, pytest
from confluent_kafka import Producer

isolation.ENDING_S = 1
kept = []

@pytest.fixture(scope="module")
def shared():
    return Producer({"log_level": 0})

def test_shared_client(shared): pass

def test_client():
    kept.append(Producer({"log_level": 0}))

def test_unreachable_client():
    cycle = [Producer({"log_level": 0})]
    cycle.append(cycle)

def test_ports():
    own = os.readlink("/proc/thread-self/ns/net")
    with isolation.host_network():
        host = os.readlink("/proc/thread-self/ns/net")
    assert host == os.readlink(f"/proc/{os.getppid()}/ns/net")
    assert (own != host) == (subprocess.call(["unshare", "--net", "true"]) == 0)
    with socket.create_server(("127.0.0.1", 0)) as server:
        socket.create_connection(server.getsockname()).close()
"""


def run_pytest(folder: Path, tests: str, *arguments: str) -> str:
    """Run these tests with the project's settings and plugins, and return the output."""
    for each in ("support", "properties"):
        (folder / "tests" / each).mkdir(parents=True)
    plugins = [f"tests/support/{name}.py" for name in ("tiers", "rotation", "isolation")]
    for name in ("pyproject.toml", "tests/tiers.toml", *plugins):
        shutil.copy(TESTS.parent / name, folder / name)
    (folder / "tests/properties/test_a.py").write_text(tests)
    command = [sys.executable, "-m", "pytest", "-rpfE", f"--basetemp={folder / 'tmp'}", *arguments]
    return subprocess.run(command, cwd=folder, text=True, stdout=subprocess.PIPE).stdout


def test_every_rule_matches_a_test() -> None:
    tests = [
        f"{path.relative_to(TESTS)}::{name}"
        for path in TESTS.rglob("test_*.py")
        for name in re.findall(r"def (test_\w+)", path.read_text())
    ]
    patterns = [each.partition("[")[0] for rule in RULES.values() for each in rule]
    assert [each for each in patterns if not any(map(prefixes([each]).match, tests))] == []


@pytest.mark.extended
@pytest.mark.parametrize(
    ("arguments", "expected", "parallel"),
    [
        ([], {"case[1]"}, True),
        (["-n0", "-m", "extended"], {"case[2]", "marked"}, False),
        (["-n0", "-m", "slow"], {"sweep"}, False),
        (["-n0", "-m", "release"], {"matrix"}, False),
        (["tests/properties"], {"case[1]"}, False),
        (
            ["tests/properties/test_a.py"],
            {"case[1]", "case[2]", "marked", "sweep", "matrix"},
            False,
        ),
        (["tests/properties/test_a.py::test_sweep"], {"sweep"}, False),
    ],
)
def test_selection(
    tmp_path: Path, arguments: list[str], expected: set[str], parallel: bool
) -> None:
    output = run_pytest(tmp_path, SAMPLE, *arguments)
    assert set(re.findall(r"PASSED \S+::test_(\S+)", output)) == expected
    assert ("workers" in output) == parallel


@pytest.mark.extended
def test_a_file_is_in_exactly_one_part(tmp_path):
    outputs = [run_pytest(tmp_path / f"{n}", SAMPLE, "-n0", f"--part={n}") for n in range(PARTS)]
    assert "".join(outputs).count("PASSED") == 1


@pytest.mark.extended
def test_the_seed_selects_a_slice_of_both_tiers(tmp_path):
    def passed(folder, seed):
        options = ("-n0", "-m", "release or slow", f"--slice={seed}")
        output = run_pytest(tmp_path / folder, SAMPLE + SWEEP, *options)
        return re.findall(r"PASSED \S+::test_(\S+)", output)

    first = passed("a", 1)
    assert first == passed("b", 1) != passed("c", 2)
    tests = sorted(name.partition("[")[0] for name in first)
    assert tests == ["matrix", *["seeds"] * CASES_PER_TEST, "sweep"]


@pytest.mark.extended
def test_a_slice_reports_a_failure_and_names_the_test_that_it_interrupts(tmp_path):
    options = ("-n0", "--slice=1")
    assert "1 failed" in run_pytest(tmp_path / "a", "def test_it(): assert False", *options)
    endless = "import threading\ndef test_it(): threading.Event().wait()"
    output = run_pytest(tmp_path / "b", endless, *options, "--slice-seconds=1")
    assert re.search("UNFINISHED .*::test_it", output)
    assert "passed" not in output


@pytest.mark.extended
@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")
def test_tests_have_their_own_ports_and_fail_if_they_leak(tmp_path: Path) -> None:
    output = run_pytest(tmp_path, LEAKS, "tests/properties")
    assert re.findall(r"^(?:ERROR|FAILED) \S+::test_(\S+)", output, re.M) == ["client"]
    assert "4 passed, 1 error" in output
    assert "left 1 Kafka clients" in output
