"""Header prediction changes nothing but the speed."""

import os
import subprocess
import sys

import pytest
from order_harness.predicted_group import ORDERS, PATHS, compare_participants
from order_harness.prediction import ALGORITHMS, compare_cores


@pytest.mark.parametrize(
    "seeds",
    [
        range(25),
        *(range(at, at + 75) for at in range(25, 1_000, 75)),
    ],
    ids=str,
)
@pytest.mark.parametrize("name", ALGORITHMS)
def test_a_predictor_gives_the_bytes_and_the_state_of_its_core(name, seeds):
    hits, misses = zip(*(compare_cores(name, seed) for seed in seeds), strict=True)
    assert sum(hits) > 50 * len(seeds)
    assert sum(misses) > 5 * len(seeds)


@pytest.mark.parametrize(
    "seeds",
    [
        range(2),
        *(range(at, at + 14) for at in range(2, 100, 14)),
    ],
    ids=str,
)
def test_long_tags_are_predicted_too(seeds):
    runs = [compare_cores("bounded-jang", seed, 1_000, crowded=True) for seed in seeds]
    assert sum(hits for hits, _ in runs) > 100 * len(seeds)


@pytest.mark.parametrize(
    "seeds",
    [
        range(1),
        *(range(at, min(at + 5, 30)) for at in range(1, 30, 5)),
    ],
    ids=str,
)
@pytest.mark.parametrize("order", ORDERS)
@pytest.mark.parametrize("path", PATHS)
def test_participants_observe_the_same_with_and_without_prediction(path, order, seeds):
    runs = [compare_participants(path, order, seed) for seed in seeds]
    by_incarnation = [sum(each) for each in zip(*runs, strict=True)]
    assert len(by_incarnation) == 6  # three founders, a join and two restarts
    assert min(by_incarnation) > 0
    assert sum(by_incarnation) > 100 * len(seeds)


def test_traces_have_the_same_events():
    assert sum(compare_participants("network", "causal", 1, traced=True)) > 100


def test_the_comparisons_notice_deliberate_bugs():
    done = subprocess.run(
        [sys.executable, "-m", "mutants.prediction_mutants"],
        env=os.environ | {"ORDERWIRE_INTERPRETED": "1", "PYTHONPATH": os.pathsep.join(sys.path)},
        capture_output=True,
        text=True,
    )
    assert done.stdout == "[]\n", done.stderr
