"""What a counter's readings add up to."""

import random
import re

import numpy as np
import pytest
from snippets import section

from orderwire.pipeline.views.counters import DOUBTS, steps

SUMS = {
    "a zero": ([15_500, 15_503, 0, 15_505, 15_508], 8),
    "many zeros": ([100, 103, *[0] * 5_000, 120], 20),
    "three drops": ([15_500, 0, 15_501, 0, 15_502, 3, 15_503], 3),
    "a drop that is not to zero": ([15_500, 12_000, 12_000, 15_501], 1),
    "a drop in steps": ([15_500, 8_000, 5, 0, 15_501], 1),
    "counting during the drop": ([15_500, 0, 0.5, 1, 15_501], 1),
    "a return to the last saved value": ([15_500, 0, 15_499, 15_502], 2),
    "a drop that lasts": ([15_500, 15_503, 0, 0], 3),
    "a reset": ([15_500, 15_503, 0, 2, 7], 10),
    "a reset that passes the old value": ([9, 10, 0, 4, 8, 12, 16], 17),
    "a drop after a reset": ([100, 0, 40, 88, 0, 92, 105, 0, 106], 106),
    "a reset after a drop": ([100, 0, 101, 1, 3], 4),
    "a spike after a reset": ([99, 100, 0, 1, 2, 5_000, 3], 4),
    "a daily counter": ([0, 10, 20, 30, 0, 10, 20, 0, 5], 55),
    "a small part of a large total is reset": ([15_500, 15_501, *range(15_496, 15_504)], 8),
    "spikes in a row": ([100, 101, 5_000, 102, 5_000, 103, 6_000, 6_001, 104], 4),
    "a spike of an idle counter": ([100, 100, 65_535, 65_535, 100, 101], 1),
    "a small spike": ([100, 101, 110, 102], 2),
    "a signed rollover": ([32_765, 32_767, -32_767, -32_765], 6),
    "a meter with five digits": ([99_996, 99_998, 1, 3], 7),
    "a reset near a limit": ([65_000, 65_001, 1, 2], 3),
    "noise": ([100.25, *random.Random(1).choices([99.75, 100, 100.25], k=999), 101], 0.75),
    "a read error and then a dip": ([500, 501, 502, 65_535, 0, 505, 506], 6),
    "a read error and then a reset": ([500, 501, 502, 65_535, 1, 2, 3], 5),
    "old values are sent again": ([1_087, 1_088, 1_088.5, 1_086, 1_086.5, 1_087, 1_089, 1_090], 3),
    "one reading": ([5], 0),
}


@pytest.mark.parametrize("case", SUMS)
def test_faults_add_nothing(case):
    readings, total = SUMS[case]
    increases, _ = steps(np.array(readings, float))
    assert (increases.sum(), increases.min()) == (pytest.approx(total), 0)


def test_the_guides_examples():
    text = section("docs/guides/readings.md", "Increases")
    examples = re.findall(r"\| `(\w+)` \| ([\d., ]+) \| ([\d.]+) \|", text)
    assert {doubt for doubt, *_ in examples} == set(DOUBTS[1:])
    for doubt, readings, total in examples:
        increases, doubts = steps(np.array(readings.split(", "), float))
        assert increases.sum() == pytest.approx(float(total))
        assert [DOUBTS[each] for each in doubts if each] == [doubt]
