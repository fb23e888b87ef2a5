"""A robot of an earlier release works with a server of this one, and the reverse."""

import contextlib
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
import released
from bridge_harness.released_bridges import BROKERS
from namespaces import network
from polling import DEADLINE_S
from release_harness import black_box
from release_harness.installations import install_release

RUN_COMMANDS = """
import json, sys, released
print(json.dumps([released.run_inline(*each)[-1] for each in json.loads(sys.argv[1])]))
"""


def environment(source):
    """Select a release's package, and its own `released.py`, which knows its import paths."""
    return os.environ | {"PYTHONPATH": f"{source}:{source.parent / 'tests/support'}"}


def run_commands(env, *commands):
    """Run them in one process, and return their results. Each must exit with status 0."""
    program = [sys.executable, "-c", RUN_COMMANDS, json.dumps(commands)]
    return json.loads(subprocess.check_output(program, env=env, timeout=DEADLINE_S))


@pytest.mark.needs("git", "packages", "root")
@pytest.mark.parametrize(
    ("older", "release"),
    [*(("robot", each) for each in released.RELEASES[-2:]), ("server", released.RELEASES[-1])],
)
def test_triggered_and_fetched_windows_become_rows_without_gaps(older, release, tmp_path):
    robot_python, server_source = sys.executable, Path(__file__).parents[2] / "src"
    if older == "robot":  # its bridge needs that release's Cyclone DDS
        robot_python = install_release(release, "ros2,persistent,metrics,tls", tmp_path)
    else:
        server_source = released.check_out(release, tmp_path, "tests/support")
    server = environment(server_source)
    lake = tmp_path / "lake"
    with network(1) as [host], host.entered(), contextlib.ExitStack() as stack:
        options = f"--listen={BROKERS}", f"--data={tmp_path / 'broker'}", "--json"
        broker = host.python("-m", "orderwire", "broker", *options, env=server)
        assert broker.stdout.readline()
        robot = black_box.Robot(stack, host, tmp_path / "spool", robot_python)
        robot.film(1, 2, 3)
        robot.raise_alarm(1)
        black_box.wait_for_windows(1)
        robot.film(4)
        fetched, _, report = run_commands(
            server,
            [*black_box.fetch_command(*robot.film(5, 6)), "--wait"],
            [*black_box.INGEST, f"--lake={lake}"],
            ["lake", "gaps", f"--lake={lake}"],
        )
        assert robot.bridge.stop() == 0
    assert (fetched["samples"], fetched["complete"]) == (2, True)
    assert black_box.numbers(lake, "camera") == [1, 2, 3, 5, 6]
    assert black_box.numbers(lake, "alarm") == [1]
    assert {gap["state"] for gap in report["gaps"]} == {"kept"}
    assert report["warnings"] == []
