"""The pytest plugins: which cases a command runs, and the isolation of tests from each other."""

import re
import sys
from pathlib import Path

import pytest
from selection.workers import next_unit
from selection_harness import Project

SAMPLE = """
import pytest

def test_cheap(): pass

def test_costly(): pass

def test_new(): pass

@pytest.mark.needs("mosquitto")
def test_program(): pass

@pytest.mark.serial
def test_alone(): pass

@pytest.mark.parametrize("size", [1, 100])
def test_sizes(size): pass
"""
COSTS = """
["tests/unit/test_a.py"]
test_alone = 0.01
test_cheap = 0.01
test_costly = 5
test_program = 0.01
test_sizes = 0.1
"test_sizes[100]" = 10
"""
CHEAP = {"cheap", "new", "sizes[1]"}
EVERY = CHEAP | {"costly", "program", "alone", "sizes[100]"}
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
    project = Project(folder, {"tests/unit/test_a.py": tests, "tests/costs.toml": COSTS})
    return project.pytest(*arguments)


@pytest.mark.parametrize(
    ("arguments", "expected", "parallel"),
    [
        ([], CHEAP, True),
        (["tests/unit"], CHEAP, False),
        (["tests/unit", "--cases", "all"], EVERY, False),
        (["tests/unit/test_a.py"], EVERY, False),
        (["tests/unit/test_a.py", "--cases", "cheap"], CHEAP, False),
        (["tests/unit/test_a.py::test_sizes[100]"], {"sizes[100]"}, False),
    ],
)
def test_selection(
    tmp_path: Path, arguments: list[str], expected: set[str], parallel: bool
) -> None:
    output = run_pytest(tmp_path, SAMPLE, *arguments)
    assert set(re.findall(r"PASSED \S+::test_(\S+)", output)) == expected
    assert ("workers" in output) == parallel


def test_an_unknown_need_is_refused(tmp_path):
    output = run_pytest(tmp_path, SAMPLE.replace("mosquitto", "mosquito"), "-n0")
    assert "test_program needs 'mosquito'. Use one of" in output
    assert "PASSED" not in output


def test_workers_keep_to_their_spark_group_and_then_help_the_others():
    waiting = [f"pipeline/{name}" for name in ("test_a", "test_b", "test_c", "test_d", "typed/e")]
    waiting += ["broker/interop/", "unit/f"]
    owners = {}
    for worker, expected in [
        ("first", "pipeline/test_a"),
        ("second", "pipeline/typed/e"),
        ("third", "broker/interop/"),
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
    output = run_pytest(tmp_path, LEAKS, "tests/unit/test_a.py")
    assert re.findall(r"^(?:ERROR|FAILED) \S+::test_(\S+)", output, re.M) == ["client"]
    assert "4 passed, 1 error" in output
    assert "left 1 Kafka clients" in output
