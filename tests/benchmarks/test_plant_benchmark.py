"""The plant benchmark notices a backlog, and lost or doubled rows."""

import importlib
import json
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

BENCHMARKS = Path(__file__).parents[2] / "benchmarks"
TRIGGER_S = 2

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the benchmarks need Linux")


@pytest.fixture
def plant(monkeypatch):
    monkeypatch.syspath_prepend(str(BENCHMARKS))
    return importlib.import_module("plant")


@pytest.mark.parametrize(
    ("delays", "sustained"),
    [
        ([2.3, 2.2, 2.4, 2.3, 2.3, 2.2], True),
        ([6.1, 5.8, 6.2, 6.0, 5.9, 4.0], True),
        ([2.3, 2.5, 2.7, 2.9, 3.1, 2.2], False),
        ([12, 12, 12, 12, 12, 12], False),
        ([4, 9], False),
    ],
)
def test_a_growing_or_long_delay_is_a_backlog(plant, delays, sustained):
    commits = [np.array([[n, n * TRIGGER_S, delay]]) for n, delay in enumerate(delays)]
    assert plant.keeps_up(commits, TRIGGER_S) == sustained


def test_a_doubled_row_does_not_hide_a_lost_one(plant):
    plant.check_each_once(np.array([0, 0, 3, 1, 2]), 3)
    with pytest.raises(plant.RunError, match="1 are lost and 1 are doubled"):
        plant.check_each_once(np.array([1, 2, 2]), 3)


@pytest.mark.parametrize("system", ["script", "ours", "spark"])
@pytest.mark.needs("mosquitto", "root")
def test_every_reading_arrives(plant, system):
    if problem := importlib.import_module("peers.prerequisites").missing_network():
        pytest.skip(problem)
    options = ["--quick", "--json", "--seconds=1", "--trigger=1", "--systems", system]
    result = json.loads(subprocess.check_output([sys.executable, plant.__file__, *options]))
    figures = (result["ours"] or result["rivals"][system])["200"]
    assert figures["rows"] == figures["sent"] == 200
    assert figures["memory_mib"] > 0
