"""The comparisons run from a clone, clean up, and explain what is not installed."""

import importlib
import json
import os
import subprocess
import sys
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

BENCHMARKS = Path(__file__).parents[2] / "benchmarks"

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the benchmarks need Linux")


@pytest.fixture
def testbed(monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    monkeypatch.syspath_prepend(str(BENCHMARKS))
    return importlib.import_module("peers.testbed")


@pytest.fixture
def network(testbed: ModuleType) -> None:
    if problem := importlib.import_module("peers.prerequisites").missing_network():
        pytest.skip(problem)


def run(command: str, **environment: str) -> Any:
    script, *options = command.split()
    line = [sys.executable, str(BENCHMARKS / script), *options, "--repeats=1", "--json"]
    return json.loads(subprocess.check_output(line, env=os.environ | environment))


@pytest.mark.parametrize(
    ("command", "peer", "program"),
    [
        ("peers_order.py --rivals", "cpg", "corosync"),
        (
            "peers_total.py --plaintext --rivals",
            "jgroups-seq",
            "apt-get install default-jdk-headless",
        ),
    ],
)
def test_a_missing_peer_is_reported(command: str, peer: str, program: str, tmp_path: Path) -> None:
    result = run(f"{command} {peer} --harness ignored", PATH=str(tmp_path))
    assert program in result["rivals"][peer]["missing"]
    assert result["ratios"] == {}


@pytest.mark.needs("root")
@pytest.mark.usefixtures("network")
def test_everyday_cases_that_need_no_other_library_complete() -> None:
    rows = run("everyday.py encrypted-1k log-replay --quick --delay-ms=1")
    assert [row["peer"] for row in rows.values()] == ["plain", "kafka"]
    assert all(row["ours"] > 0 and row["theirs"] > 0 for row in rows.values())


@pytest.mark.needs("root")
@pytest.mark.usefixtures("network")
def test_a_robot_case_completes_without_peers() -> None:
    row = run("robot.py scan --quick --peers")["scan"]
    assert 0 < row["ours"]["p50_us"] <= row["ours"]["p99_us"]
    assert row["ours"]["cpu_us"] > 0
    assert row["ratios"] == {}


@pytest.mark.needs("root")
@pytest.mark.usefixtures("network")
def test_hosts_have_no_route_out_and_are_deleted(testbed: ModuleType) -> None:
    with testbed.testbed(1) as bed:
        routes = json.loads(bed.start(0, "ip", "-j", "route").expect("["))
    assert {route["dst"] for route in routes} == {"10.77.0.0/24", "224.0.0.0/4"}
    assert not any(os.path.exists(each.path) for each in (bed.switch, *bed.hosts))


def test_a_failed_node_is_reported_and_the_others_are_stopped(testbed: ModuleType) -> None:
    with testbed.testbed(0) as bed:
        waiting = bed.start(0, "cat")
        with pytest.raises(testbed.RunError, match="exited: no such peer"):
            bed.start(0, "sh", "-c", "echo no such peer >&2").expect("ready")
        with pytest.raises(testbed.RunError, match="timed out"):
            waiting.expect("ready", timeout_s=0)
    assert waiting.process.returncode is not None


def test_dds_is_not_configured_outside_the_test_network() -> None:
    line = [sys.executable, "-c", "import clients; clients.configure_cyclone()"]
    done = subprocess.run(line, cwd=BENCHMARKS / "peers", capture_output=True, text=True)
    assert done.returncode == 1
    assert "only on the test network" in done.stderr
