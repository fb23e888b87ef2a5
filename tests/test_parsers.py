"""A seeded sample of what `python -m fuzzing` does with coverage guidance."""

from random import Random

import fuzzing
import pytest

INPUTS = 1_500
EXTREMES = (b"\0", b"\x7f", b"\x80", b"\xff", b"\xff" * 4, b"\x7f\xff\xff\xff", b"\xff" * 8)


def mutated(rng, seed):
    data = bytearray(seed)
    for _ in range(rng.randint(1, 3)):
        at = rng.randrange(len(data) + 1)
        new = rng.choice((rng.randbytes(1), rng.choice(EXTREMES)))
        data[at : at + rng.choice((len(new),) * 5 + (0, 8, len(data)))] = new
    return bytes(data)


@pytest.mark.parametrize("name", fuzzing.TARGETS)
def test_mutated_input_is_parsed_or_rejected(name):
    target = fuzzing.load(name)
    seeds = list(target.seeds())
    for seed in seeds:
        target.parse(seed)
    rng = Random(name)
    outcomes = {fuzzing.accepts(target, mutated(rng, rng.choice(seeds))) for _ in range(INPUTS)}
    assert outcomes == {True, False}
