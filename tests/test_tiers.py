"""The test plugins: every test is in exactly one tier, and tests are isolated from each other."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from tiers import TESTS, next_unit

pytestmark = pytest.mark.extended

SAMPLE = """
import pytest

@pytest.fixture(params=["a", "b"])
def mode(request): pass

@pytest.mark.default_cases()
@pytest.mark.parametrize("case", [1, 2])
def test_case(case): pass

@pytest.mark.extended
def test_marked(): pass

@pytest.mark.slow(sweeps="test_marked")
@pytest.mark.extended
def test_sweep(): pass

@pytest.mark.default_cases("b-1")
@pytest.mark.ci_cases("b-*")
@pytest.mark.parametrize("seed", [0, 1])
def test_matrix(mode, seed): pass
"""
ONLY_RELEASE = """
import pytest

@pytest.mark.release
@pytest.mark.parametrize("seed", [0, 1])
def test_seeds(seed): pass
"""
UNKNOWN_CASE = ONLY_RELEASE.replace("release", 'ci_cases("2")')
ONLY_SLOW = ONLY_RELEASE.replace("release", "slow")
SWEEPS_ITSELF = ONLY_RELEASE.replace("release", 'slow(sweeps="test_seeds")')
SHIFTED = """
def test_samples():
    assert [f"sample {n} a" for n in range(5_000)] == [f"sample {n} b" for n in range(5_000)]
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
    plugins = [f"tests/support/{name}.py" for name in ("tiers", "isolation", "short_diffs")]
    for name in ("pyproject.toml", *plugins):
        shutil.copy(TESTS.parent / name, folder / name)
    (folder / "tests/properties/test_a.py").write_text(tests)
    command = [sys.executable, "-m", "pytest", "-rpfE", f"--basetemp={folder / 'tmp'}", *arguments]
    return subprocess.run(command, cwd=folder, text=True, stdout=subprocess.PIPE).stdout


@pytest.mark.parametrize(
    ("arguments", "expected", "parallel"),
    [
        ([], {"case[1]", "matrix[b-1]"}, True),
        (["-n0", "-m", "extended and not serial"], {"case[2]", "marked", "matrix[b-0]"}, False),
        (["-n0", "-m", "slow"], {"sweep"}, False),
        (["-n0", "-m", "release"], {"matrix[a-0]", "matrix[a-1]"}, False),
        (["tests/properties"], {"case[1]", "matrix[b-1]"}, False),
        (
            ["tests/properties/test_a.py", "-k", "not b-"],
            {"case[1]", "case[2]", "marked", "sweep", "matrix[a-0]", "matrix[a-1]"},
            False,
        ),
        (["tests/properties/test_a.py::test_matrix[a-1]"], {"matrix[a-1]"}, False),
    ],
)
def test_selection(
    tmp_path: Path, arguments: list[str], expected: set[str], parallel: bool
) -> None:
    output = run_pytest(tmp_path, SAMPLE, *arguments)
    assert set(re.findall(r"PASSED \S+::test_(\S+)", output)) == expected
    assert ("workers" in output) == parallel


@pytest.mark.parametrize(
    ("tests", "error"),
    [
        pytest.param(ONLY_RELEASE, "CI would run no case", id="only release cases"),
        pytest.param(ONLY_SLOW, "CI would run no case", id="only slow cases"),
        pytest.param(SWEEPS_ITSELF, "CI would run no case", id="a sweep of a sweep"),
        pytest.param(UNKNOWN_CASE, "selects none of the cases", id="unknown case"),
    ],
)
def test_a_function_that_ci_would_not_run_is_a_collection_error(tmp_path, tests, error):
    output = run_pytest(tmp_path, tests, "-n0")
    assert error in output
    assert "1 error during collection" in output


def test_workers_keep_to_their_spark_group_and_then_help_the_others():
    waiting = [f"pipeline/{name}" for name in ("test_a", "test_b", "test_c", "test_d", "typed/e")]
    waiting += ["interop/", "unit/f"]
    owners = {}
    for worker, expected in [
        ("first", "pipeline/test_a"),
        ("second", "pipeline/typed/e"),
        ("third", "interop/"),
        ("first", "pipeline/test_b"),
        ("second", "pipeline/test_c"),
        ("third", "unit/f"),
        ("third", "pipeline/test_d"),
    ]:
        assert next_unit(waiting, worker, owners) == expected
        waiting.remove(expected)


def test_long_lists_are_compared_without_a_full_diff(tmp_path, monkeypatch):
    monkeypatch.setenv("CI", "true")
    output = run_pytest(tmp_path, SHIFTED, "-n0", "-v")
    assert "At index 0 diff: 'sample 0 a' != 'sample 0 b'" in output
    assert "Full diff" not in output


@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")
def test_tests_have_their_own_ports_and_fail_if_they_leak(tmp_path: Path) -> None:
    output = run_pytest(tmp_path, LEAKS, "tests/properties")
    assert re.findall(r"^(?:ERROR|FAILED) \S+::test_(\S+)", output, re.M) == ["client"]
    assert "4 passed, 1 error" in output
    assert "left 1 Kafka clients" in output
